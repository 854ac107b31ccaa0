//! The time at which a cluster was created or restored, in microseconds since 1970.
//!
//! The revisions of a restored store and the fencing tokens of leaders count from this time. A
//! backup does not know what has happened after it, such as an earlier restore. But the time rises
//! faster than revisions and terms, so it is above all their numbers. It stays below 2⁵³, so a
//! double holds it exactly. Revisions use a coarser unit: see [`time_to_revision`].
//!
//! All nodes must use the same time, so it is part of the initial membership, which they all know.
//! Each member's incarnation contains the time at which its data directory was created. That is
//! enough for a new cluster, whose nodes create their directories when they start. A restored
//! directory may wait for months, so a restored cluster [records](with_formation_time) when it has
//! formed.

use std::time::SystemTime;

use raft_core::{Incarnation, Membership, NodeId};

/// The number of random low bits in an incarnation. The other bits are the time in milliseconds.
const INCARNATION_RANDOM_BITS: u32 = 21;
/// The start of 2025, in milliseconds since 1970. A clock before that was never set.
const START_OF_2025_UNIX_MS: u64 = 1_735_689_600_000;
/// The lowest incarnation that contains a creation time. Lower ones are entirely random.
const TIMESTAMPED_INCARNATION_MIN: u64 = START_OF_2025_UNIX_MS << INCARNATION_RANDOM_BITS;

/// The first time that is too late for an incarnation, in the year 2248.
const MICROS_END: u64 = (1 << (u64::BITS - INCARNATION_RANDOM_BITS)) * 1000;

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

/// Converts the reading of a clock to microseconds since 1970. 0 if the clock is not set.
#[must_use]
pub fn clock_micros(time: SystemTime) -> u64 {
    directory_created_micros(incarnation_at(time, 0))
}

/// The creation time of a cluster: when it has formed, if that is recorded, but at least the median
/// of the times at which its directories were created.
#[must_use]
pub fn cluster_created_micros(initial_membership: &Membership) -> u64 {
    let members = initial_membership.members();
    let directories = median(members.map(|(id, _)| directory_created_micros(id.incarnation)));

    match initial_membership.removed() {
        [NodeId(formed)] if *formed < MICROS_END => directories.max(*formed),
        _ => directories,
    }
}

/// Records in an initial membership when its cluster forms: at the median of `clocks`, which has
/// the [reading](clock_micros) of each member.
///
/// The time takes the place of a removed node, because no node is removed before a cluster exists.
/// So the cluster id covers the time, and every file and message with that membership carries it.
///
/// # Panics
/// If `clocks` is empty.
#[must_use]
pub fn with_formation_time(
    initial_membership: Membership,
    clocks: impl Iterator<Item = u64>,
) -> Membership {
    let mut formed = median(clocks);
    if formed == 0 {
        return initial_membership;
    }

    // A membership is invalid if it lists a member as removed.
    while initial_membership.member(NodeId(formed)).is_some() {
        formed = formed.wrapping_add(1).max(1);
    }
    with_removed(&initial_membership, vec![NodeId(formed)])
}

/// Returns the membership with which the core of a cluster starts. It has no formation time.
#[must_use]
pub fn without_formation_time(initial_membership: &Membership) -> Membership {
    with_removed(initial_membership, Vec::new())
}

fn with_removed(membership: &Membership, removed: Vec<NodeId>) -> Membership {
    let mut parts = membership.to_parts();
    parts.removed = removed;
    Membership::from_parts(parts).expect("no member is listed as removed")
}

/// The median of the members' times, with which a minority of wrong clocks does no harm.
fn median(times: impl Iterator<Item = u64>) -> u64 {
    let mut times: Vec<_> = times.collect();
    times.sort_unstable();
    times.swap_remove(times.len() / 2)
}

/// Converts a creation time to a revision, for a store that was restored at `revision`.
///
/// The revision counts units of 10 µs since 2025. A store that has reached 10¹⁴ may have
/// counted microseconds since 1970. It keeps that rule, because revisions must never decrease.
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
    use raft_core::MemberId;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    /// The initial membership of a cluster whose directories were created at these Unix times.
    fn membership(seconds: &[u64]) -> Membership {
        let voters = (1..).zip(seconds).map(|(node, seconds)| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
            let member = MemberId {
                node: NodeId(node),
                incarnation: incarnation_at(time, u64::MAX),
            };
            (member, Bytes::new())
        });
        Membership::of_voters(voters).unwrap()
    }

    fn created_at(seconds: &[u64]) -> u64 {
        cluster_created_micros(&membership(seconds))
    }

    #[test]
    fn formation_time_counts_unless_most_clocks_are_behind_or_implausible() {
        let restored = membership(&[NOW - 90, NOW - 60, NOW - 30]);
        for (clocks, expected) in [
            ([NOW, NOW + 1, NOW + 2], NOW + 1),
            ([2 * NOW, NOW, NOW], NOW),
            ([0, NOW, NOW], NOW),
            ([0, 0, NOW], NOW - 60),
            ([NOW - 99, NOW - 99, NOW], NOW - 60),
            ([10 * NOW, 10 * NOW, NOW], NOW - 60),
        ] {
            let micros = clocks.into_iter().map(|seconds| seconds * 1_000_000);
            let formed = with_formation_time(restored.clone(), micros);

            assert_eq!(cluster_created_micros(&formed), expected * 1_000_000);
            assert_eq!(without_formation_time(&formed), restored);
        }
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
