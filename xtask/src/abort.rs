//! Ends all threads of a run after the first failure, or after Ctrl-C.
//!
//! The threads return with an error, so that the processes are killed when their owners are
//! dropped.

use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::local::wait_for;

/// How long to wait for something that must happen, on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

const INTERRUPTED: &str = "interrupted";

static REASON: OnceLock<String> = OnceLock::new();

pub(crate) fn on_signals() -> Result<()> {
    let mut signals =
        Signals::new([SIGHUP, SIGINT, SIGTERM]).context("cannot watch for signals")?;
    thread::spawn(move || {
        signals.forever().next();
        REASON.get_or_init(|| INTERRUPTED.to_owned());
    });
    Ok(())
}

pub(crate) fn was_interrupted() -> bool {
    REASON.get().is_some_and(|reason| reason == INTERRUPTED)
}

/// Aborts the run if `outcome` is an error, and returns the first error of any thread instead.
pub(crate) fn on_error<T>(outcome: Result<T>) -> Result<T> {
    outcome.map_err(|error| anyhow!(REASON.get_or_init(|| format!("{error:#}"))))
}

/// Fails if the run was aborted.
pub(crate) fn check() -> Result<()> {
    REASON.get().map_or(Ok(()), |reason| Err(anyhow!(reason)))
}

/// Sleeps, unless the run is aborted.
pub(crate) fn sleep(time: Duration) -> Result<()> {
    let begun = Instant::now();
    while let Some(left) = time.checked_sub(begun.elapsed()) {
        check()?;
        thread::sleep(left.min(Duration::from_millis(100)));
    }
    check()
}

/// Repeats `ask` until it succeeds, unless the run is aborted.
pub(crate) fn retry<T>(what: &str, mut ask: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for(what, WAIT_TIMEOUT, || match check() {
        Ok(()) => ask().map(Ok),
        Err(reason) => Ok(Err(reason)),
    })?
}
