//! Checks the memberships in the logs (I11).

use std::collections::BTreeSet;

use raft_core::{MemberId, Membership, NodeId, Payload, PersistJob, Raft, RoleName};

use super::{Checked, InvariantChecker, check_invariant};

impl InvariantChecker {
    /// Checks the memberships in a write (I11). Each has to follow from the previous one in the
    /// log, so that their majorities overlap. A leader appends a membership only when the previous
    /// one is committed.
    pub(super) fn on_memberships(&mut self, host: usize, job: &PersistJob, raft: &Raft) -> Checked {
        const NAME: &str = "I11 one membership change at a time";
        let leads = raft.role() == RoleName::Leader;

        if let Some(from) = job.truncate_from {
            self.disk_images[host].truncate_memberships(from);
        }

        for entry in job.entries.iter() {
            let Payload::Membership(next) = &entry.payload else {
                continue;
            };

            let at = entry.id;
            // Each node appends the same entry.
            if !self.memberships.iter().any(|(known, _)| *known == at) {
                self.memberships.push((at, next.clone()));
            }

            let before = self.disk_images[host].membership_before(at.index);
            self.disk_images[host].add_membership(at.index, next);
            let Some((index, before)) = before else {
                continue;
            };

            let committed = !leads || index <= raft.commit();
            check_invariant(committed, NAME, || {
                format!(
                    "node {} appends {at}, but {index} is not committed",
                    host + 1
                )
            })?;

            let follows = is_valid_successor(&before, next);
            check_invariant(follows, NAME, || {
                format!(
                    "node {} appends {next:?} at {at} after {before:?}",
                    host + 1
                )
            })?;
        }

        Ok(())
    }
}

/// Returns whether `next` may directly follow `before`. The voters have to be the same members, or
/// `next` starts or ends a joint configuration.
fn is_valid_successor(before: &Membership, next: &Membership) -> bool {
    let voters = |of: &Membership, ids: &[NodeId]| -> Option<BTreeSet<MemberId>> {
        let member = |id: &NodeId| {
            let incarnation = of.member(*id)?.incarnation;
            Some(MemberId {
                node: *id,
                incarnation,
            })
        };
        ids.iter().map(member).collect()
    };

    let was = voters(before, before.voters());
    // Outside of a joint configuration, only the learners may change.
    if !next.is_joint() {
        return voters(next, next.voters()) == was;
    }

    let old = voters(next, next.outgoing()).map(|mut old| {
        old.extend(next.replaced().iter().copied());
        old
    });
    !before.is_joint() && old == was
}
