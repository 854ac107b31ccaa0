//! The time at which a cluster was created or restored, in microseconds since 1970.
//!
//! The revisions of a restored store and the fencing tokens of leaders count from this time. A
//! backup does not know what has happened after it, such as an earlier restore. But the time rises
//! faster than revisions and terms, so it is above all their numbers. It stays below 2⁵³, so a
//! double holds it exactly. Revisions use a coarser unit: see [`time_to_revision`].
//!
//! The data directories are created at different times, but all nodes must use the same time. So
//! each directory's incarnation contains its creation time, and all members know the incarnations
//! in the initial membership.

use std::time::SystemTime;

use raft_core::{Incarnation, Membership};

/// The number of random low bits in an incarnation. The other bits are the time in milliseconds.
const INCARNATION_RANDOM_BITS: u32 = 21;
/// The start of 2025, in milliseconds since 1970. A clock before that was never set.
const START_OF_2025_UNIX_MS: u64 = 1_735_689_600_000;
/// The lowest incarnation that contains a creation time. Lower ones are entirely random.
const TIMESTAMPED_INCARNATION_MIN: u64 = START_OF_2025_UNIX_MS << INCARNATION_RANDOM_BITS;

/// The first revision with 15 digits. Some etcd clients round such revisions, because Lua prints
/// only 14 digits.
const SHORT_REVISIONS_END: u64 = 10_u64.pow(14);
/// The microseconds of creation time that count as one revision. Revisions derived from the clock
/// then stay below [`SHORT_REVISIONS_END`] until 2056, and ahead of a cluster that averages fewer
/// than 100,000 revisions per second.
const MICROS_PER_REVISION: u64 = 10;

/// Returns the incarnation (unique id) for a data directory that is created at `time`: a timestamp
/// plus random bits. It is never 0.
#[must_use]
pub fn incarnation_at(time: SystemTime, random: u64) -> Incarnation {
    let time = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    match u64::try_from(time.as_millis() << INCARNATION_RANDOM_BITS) {
        Ok(upper) if upper >= TIMESTAMPED_INCARNATION_MIN => {
            Incarnation(upper + random % (1 << INCARNATION_RANDOM_BITS))
        }
        _ => Incarnation((random % TIMESTAMPED_INCARNATION_MIN).max(1)),
    }
}

/// The creation time of a data directory, in microseconds since 1970. 0 if its clock was not set.
#[must_use]
pub fn directory_created_micros(incarnation: Incarnation) -> u64 {
    if incarnation.0 < TIMESTAMPED_INCARNATION_MIN {
        return 0;
    }
    (incarnation.0 >> INCARNATION_RANDOM_BITS) * 1000
}

/// The creation time of a cluster: the median of its initial members' times, so that a minority of
/// wrong clocks does no harm.
#[must_use]
pub fn cluster_created_micros(initial_membership: &Membership) -> u64 {
    let members = initial_membership.members();
    let mut times: Vec<_> = members
        .map(|(id, _)| directory_created_micros(id.incarnation))
        .collect();
    times.sort_unstable();
    times.swap_remove(times.len() / 2)
}

/// Converts a creation time to a revision, for a store that was restored at `revision`.
///
/// The revision counts units of 10 µs since 2025. But release 0.1.0 counted microseconds since
/// 1970, and revisions must never decrease. So a store that has reached 10¹⁴ keeps that rule.
#[must_use]
pub fn time_to_revision(time: u64, revision: u64) -> u64 {
    if revision >= SHORT_REVISIONS_END {
        return time;
    }
    time.saturating_sub(START_OF_2025_UNIX_MS * 1000) / MICROS_PER_REVISION
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use raft_core::{MemberId, NodeId};

    use super::*;

    const NOW: u64 = 1_800_000_000;

    /// The time of a cluster whose directories were created at these Unix times.
    fn created_at(seconds: &[u64]) -> u64 {
        let voters = (1..).zip(seconds).map(|(node, seconds)| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
            let member = MemberId {
                node: NodeId(node),
                incarnation: incarnation_at(time, u64::MAX),
            };
            (member, Bytes::new())
        });
        cluster_created_micros(&Membership::of_voters(voters).unwrap())
    }

    #[test]
    fn cluster_creation_time_ignores_one_wrong_clock_of_three() {
        assert_eq!(created_at(&[NOW, 2 * NOW, NOW - 60]), NOW * 1_000_000);
        assert_eq!(created_at(&[NOW + 60, 0, NOW]), NOW * 1_000_000);
    }

    #[test]
    fn restored_revision_has_at_most_14_digits_unless_the_backup_had_more() {
        let start_of_2056 = created_at(&[2_713_910_400]);
        assert_eq!(time_to_revision(start_of_2056, 7), 97_822_080_000_000);
        assert_eq!(
            time_to_revision(start_of_2056, 10_u64.pow(14)),
            start_of_2056
        );
        assert_eq!(time_to_revision(0, 7), 0);
    }

    #[test]
    fn implausible_clock_gives_creation_time_zero() {
        assert_eq!(created_at(&[3600]), 0);
        assert_eq!(created_at(&[10 * NOW]), 0);
    }
}
