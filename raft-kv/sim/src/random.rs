//! Random numbers, with a separate stream for each purpose. So a fault can be left out without
//! changing the rest of the run.

use std::time::Duration;

use fastrand::Rng;

/// Seeds that differ by a multiple of this have the same setup and faults, but other requests and
/// delays. They are the best candidates to show a rare failure again after the code has changed.
const SEED_VARIANT_STEP: u64 = 1_000_000_000;

/// What random numbers are used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The setup of the run.
    Setup,
    /// Latencies, losses and duplicates.
    Net,
    /// The duration of disk operations.
    Disk,
    /// The delays of the node loops.
    Loop,
    /// The requests of the clients.
    Clients,
    /// The seeds of the nodes, and their incarnations.
    Nodes,
    /// The times of faults. Each class has its own stream.
    Faults,
    /// Clients that use more than single keys. Each has its own stream.
    Coordination,
    /// The effect of a fault. Each fault has its own stream.
    Fault,
}

/// Returns a stream. `part` distinguishes streams with the same purpose.
#[must_use]
pub(crate) fn rng_stream(seed: u64, purpose: Purpose, part: u64) -> Rng {
    let seed = match purpose {
        Purpose::Setup | Purpose::Faults | Purpose::Fault => seed % SEED_VARIANT_STEP,
        _ => seed,
    };

    // A generator for each step, so that similar numbers have independent streams.
    let mix = |mixed, number| Rng::with_seed(mixed ^ number).u64(..);
    Rng::with_seed([seed, purpose as u64, part].into_iter().fold(0, mix))
}

/// Returns true with this probability, in millionths.
pub(crate) fn with_probability(rng: &mut Rng, millionths: u32) -> bool {
    rng.u32(0..1_000_000) < millionths
}

/// Returns a random duration between `least` and `most`, in whole microseconds.
pub(crate) fn random_duration(rng: &mut Rng, least: Duration, most: Duration) -> Duration {
    let (least, most) = (micros(least), micros(most).max(micros(least)));
    Duration::from_micros(rng.u64(least..=most))
}

/// Returns a random delay with this mean. It is uniformly distributed from 0 to twice the mean, so
/// there are no very long delays.
pub(crate) fn random_delay(rng: &mut Rng, mean: Duration) -> Duration {
    random_duration(rng, Duration::from_micros(1), mean * 2)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
