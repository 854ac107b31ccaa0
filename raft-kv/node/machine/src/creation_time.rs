//! When a cluster was created or restored, in microseconds since 1970.
//!
//! The revisions of a restored store and the fencing tokens of leaders count from this time. A
//! backup does not know what has happened after it, such as an earlier restore. But no cluster keeps
//! up a million revisions or terms per second, so the time is above all their numbers. It stays
//! below 2⁵³, so a double holds it exactly.
//!
//! The data directories are created at different times, and all nodes must use the same one. So
//! each has its time in its incarnation. All members know those of the first membership.

use std::time::SystemTime;

use raft_core::{Incarnation, Membership};

/// The lower bits of an incarnation are random. The others are the time in milliseconds.
const RANDOM_BITS: u32 = 21;
/// Lower incarnations have no time. A clock before 2025 was never set.
const EARLIEST: u64 = 1_735_689_600_000 << RANDOM_BITS;

/// The incarnation of a data directory that is created at this time. It is never 0.
#[must_use]
pub fn incarnation_at(time: SystemTime, random: u64) -> Incarnation {
    let time = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    match u64::try_from(time.as_millis() << RANDOM_BITS) {
        Ok(upper) if upper >= EARLIEST => Incarnation(upper + random % (1 << RANDOM_BITS)),
        _ => Incarnation((random % EARLIEST).max(1)),
    }
}

/// When a data directory was created. 0 if its clock was not set.
#[must_use]
pub fn of_directory(incarnation: Incarnation) -> u64 {
    if incarnation.0 < EARLIEST {
        return 0;
    }
    (incarnation.0 >> RANDOM_BITS) * 1000
}

/// The median of the first members, so that a minority of wrong clocks does no harm.
#[must_use]
pub fn of_cluster(initial_membership: &Membership) -> u64 {
    let members = initial_membership.members();
    let mut times: Vec<_> = members
        .map(|(id, _)| of_directory(id.incarnation))
        .collect();
    times.sort_unstable();
    times.swap_remove(times.len() / 2)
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
        of_cluster(&Membership::of_voters(voters).unwrap())
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_count() {
        assert_eq!(created_at(&[NOW, 2 * NOW, NOW - 60]), NOW * 1_000_000);
        assert_eq!(created_at(&[NOW + 60, 0, NOW]), NOW * 1_000_000);
    }

    #[test]
    fn an_impossible_time_counts_as_none() {
        assert_eq!(created_at(&[3600]), 0);
        assert_eq!(created_at(&[10 * NOW]), 0);
    }
}
