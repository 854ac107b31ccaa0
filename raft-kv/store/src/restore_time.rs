//! The first revision of a restored store is the time of the restore, in microseconds since 1970.
//!
//! A backup does not know what has happened after it, such as an earlier restore. But no cluster
//! keeps up a million revisions per second, so the time is above all their revisions. It stays
//! below 2⁵³, up to which every reader of JSON is exact.
//!
//! The nodes are restored at different times, and must begin with equal states. So each has its
//! time in its incarnation. The bootstrap makes sure that all know the same incarnations.

use std::time::{Duration, SystemTime};

use raft_core::{Incarnation, Membership};
use raft_kv_api::Revision;

use crate::Store;

/// The lower bits of an incarnation stay random. The others are the time in milliseconds.
const RANDOM_BITS: u32 = 21;
/// A clock before 2025 was never set.
const EARLIEST: Duration = Duration::from_secs(1_735_689_600);

/// Puts the time of a restore into a random incarnation. An impossible time counts as 0.
#[must_use]
pub fn incarnation_at(time: SystemTime, random: Incarnation) -> Incarnation {
    let time = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let upper = match u64::try_from(time.as_millis() << RANDOM_BITS) {
        Ok(upper) if time >= EARLIEST => upper,
        _ => 0,
    };

    // The incarnation 0 is that of an unstarted member.
    let lower = (random.0 % (1 << RANDOM_BITS)).max(1);
    Incarnation(upper | lower)
}

/// The time in such an incarnation, as a revision.
#[must_use]
pub fn revision_of(incarnation: Incarnation) -> Revision {
    (incarnation.0 >> RANDOM_BITS) * 1000
}

impl Store {
    /// Raises the revision to the time at which these first members of a cluster were restored,
    /// and discards the history. The median counts, so a minority of wrong clocks does no harm.
    pub fn advance_to_restore_time(&mut self, members: &Membership) {
        let mut times: Vec<_> = members
            .members()
            .map(|(id, _)| revision_of(id.incarnation))
            .collect();
        times.sort_unstable();
        let median = times.get(times.len() / 2).expect("a cluster has a member");

        self.revision = self.revision.max(*median);
        self.discard_history();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_core::{MemberId, NodeId};

    use super::*;
    use crate::{FIRST_REVISION, Settings};

    const NOW: u64 = 1_800_000_000;

    /// The first revision of nodes that were restored at these Unix times.
    fn first_revision(seconds: &[u64]) -> Revision {
        let voters = (1..).zip(seconds).map(|(node, seconds)| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
            let member = MemberId {
                node: NodeId(node),
                incarnation: incarnation_at(time, Incarnation(u64::MAX)),
            };
            (member, Bytes::new())
        });

        let mut store = Store::new(Settings::default());
        store.advance_to_restore_time(&Membership::of_voters(voters).unwrap());
        assert_eq!(store.oldest_revision(), store.revision());
        store.revision()
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_count() {
        assert_eq!(first_revision(&[NOW, 2 * NOW, NOW - 60]), NOW * 1_000_000);
        assert_eq!(first_revision(&[NOW + 60, 0, NOW]), NOW * 1_000_000);
    }

    #[test]
    fn an_impossible_time_raises_nothing() {
        assert_eq!(first_revision(&[3600]), FIRST_REVISION);
        assert_eq!(first_revision(&[10 * NOW]), FIRST_REVISION);
    }
}
