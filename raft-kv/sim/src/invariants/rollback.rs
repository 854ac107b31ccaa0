//! Tracks disk rollbacks. I4, I6 and I13 then check that a rollback costs no entry and no vote.

use std::collections::BTreeMap;

use raft_core::{Boot, Index, LogId, MemberId, Membership};

use super::disk_image::DiskImage;
use super::{Checked, InvariantChecker, check_invariant};

/// The content that a node must find when it starts from an old copy of its disk.
#[derive(Clone)]
pub(crate) struct ExpectedDisk {
    image: DiskImage,
    boot: Boot,
}

impl InvariantChecker {
    /// Returns what a copy of a node's disk would contain now.
    pub(crate) fn expected_disk(&self, host: usize) -> ExpectedDisk {
        ExpectedDisk {
            image: self.disk_images[host].clone(),
            boot: self.boots[host],
        }
    }

    /// An old copy replaces the disk of a member.
    pub(crate) fn on_rollback(&mut self, host: usize, member: MemberId, copy: ExpectedDisk) {
        let before = std::mem::replace(&mut self.disk_images[host], copy.image);
        self.former_disks.push((member, before));
        self.boots[host] = copy.boot;
    }

    /// Records that a member is about to lose data in a rollback. Returns how up to date its log
    /// has to become, so that the log alone keeps all of its promises again.
    pub(crate) fn before_rollback(&mut self, host: usize, member: MemberId) -> LogId {
        // A vote for itself has promised nothing, unless the node has won. Its campaign is over.
        self.votes.retain(|&(voter, term), candidate| {
            voter != member || *candidate != member || self.leaders.get(&term) == Some(&member)
        });

        let votes = self.votes.keys().filter(|(voter, _)| *voter == member);
        let terms = votes.map(|&(_, term)| LogId {
            index: Index::ZERO,
            term,
        });
        terms.fold(self.last_on_disk(host), LogId::max)
    }

    /// Returns the last durable entry of a node.
    pub(crate) fn last_on_disk(&self, host: usize) -> LogId {
        let index = self.disk_images[host].last();
        let last = self.disk_images[host].on_disk(index);
        last.map_or(LogId::ZERO, |digest| LogId {
            index,
            term: digest.term,
        })
    }

    /// Returns the newest committed membership, and all later ones.
    pub(crate) fn current_memberships(&self) -> BTreeMap<LogId, &Membership> {
        // A node that catches up appends earlier memberships again.
        let mut all: BTreeMap<_, _> = self
            .memberships
            .iter()
            .map(|(at, membership)| (*at, membership))
            .collect();
        let committed = all.keys().copied().rfind(|at| self.is_committed(*at));
        all.split_off(&committed.unwrap_or_default())
    }

    /// A node reports that a member lacks entries that it has acknowledged (I31).
    pub(crate) fn on_loss_reported(&self, host: usize, member: MemberId) -> Checked {
        let has_cause = self.former_disks.iter().any(|(hit, _)| *hit == member);
        check_invariant(
            has_cause,
            "I31 no member loses acknowledged entries",
            || format!("node {} says that {member} has", host + 1),
        )
    }
}
