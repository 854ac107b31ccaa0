//! Rolling upgrades. Some nodes start with an older release, are upgraded during the faults, and
//! are sometimes downgraded again.
//!
//! The cluster version must not be upgraded while a member does not support the new one, and has to
//! be upgraded in the end. A downgraded node must stop before a command that it does not know.
//!
//! All nodes run the same build. The older release is simulated by a node that supports only
//! version 1. Some commands declare that they need version 2. That version itself only raises the
//! limit on deletions, which no run comes near.

use std::time::Duration;

use raft_core::Raft;
use raft_kv_api::CLUSTER_VERSION_MAX;

use crate::app::App;
use crate::coverage::Mark;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::random::{Purpose, rng_stream};
use crate::setup::Setup;
use crate::world::{Checked, World};

/// The cluster version that the older release supports.
const OLDER_VERSION: u16 = 1;
/// The cluster version that the newer release supports.
const NEWER_VERSION: u16 = 2;

/// Returns the cluster version that each node supports at the start. Without upgrades, this is the
/// newest one.
pub(crate) fn initial_versions(setup: &Setup) -> Vec<u16> {
    let mut rng = rng_stream(setup.seed, Purpose::Setup, 7);
    let draw = |_| match setup.faults.has(Fault::Upgrade) {
        false => CLUSTER_VERSION_MAX,
        true if rng.u8(0..4) == 0 => NEWER_VERSION,
        true => OLDER_VERSION,
    };
    (0..setup.hosts()).map(draw).collect()
}

impl<A: App> World<A> {
    /// Stops a node and starts it with another release, usually a newer one.
    pub(crate) fn upgrade(&mut self, host: usize, amount: u64, time: Duration) {
        let back = self.hosts[host].version_max == NEWER_VERSION;
        if back && amount >= 300 {
            return;
        }

        self.hosts[host].version_max = if back { OLDER_VERSION } else { NEWER_VERSION };
        self.hosts[host].downgraded |= back;
        let which = if back { "older" } else { "newer" };

        self.kill_process(host, "killed, to change its release");
        self.record_fault(format!("node {} gets the {which} release", host + 1));
        self.start_in(host, time / 4);
    }

    /// In every fourth run with upgrades, downgrades the first node that applies the new version.
    /// A moment later, a snapshot replaces the command that the older release must stop at.
    pub(crate) fn downgrade_before_snapshot(&mut self, host: usize) {
        let is_wanted = self.setup.faults.has(Fault::Upgrade) && self.setup.seed % 4 == 3;
        if !is_wanted || self.now() >= self.setup.horizon {
            return;
        }

        let process = self.hosts[host].process.as_ref();
        let has_risen = process.is_some_and(|process| process.replica.awaits_upgrade_snapshot());
        if has_risen && !self.hosts.iter().any(|machine| machine.downgraded) {
            self.upgrade(host, 0, Duration::from_millis(100));
        }
    }

    /// Upgrades all nodes that still have the older release.
    pub(crate) fn upgrade_all(&mut self) {
        if !self.setup.faults.has(Fault::Upgrade) {
            return;
        }

        for host in 0..self.hosts.len() {
            if self.hosts[host].version_max != NEWER_VERSION {
                self.hosts[host].version_max = NEWER_VERSION;
                self.kill_process(host, "killed, to upgrade it");
            }
        }
    }

    /// A node has stopped because it does not know a command. This is correct after a downgrade, or
    /// if the node may not be a member. It is started again with the newer release.
    pub(crate) fn on_release_too_old(&mut self, host: usize, why: &str) -> Checked {
        let member = self.hosts[host].member;
        let counts = member.is_some_and(|member| {
            let mut all = self.checks.possible_memberships();
            all.all(|membership| membership.contains(member))
        });

        let machine = &mut self.hosts[host];
        if machine.version_max == OLDER_VERSION && (machine.downgraded || !counts) {
            machine.version_max = NEWER_VERSION;
            self.hit_mark(Mark::TooOldStopped);
            self.start_in(host, Duration::from_millis(500));
            return Ok(());
        }

        Err(Violation {
            invariant: "a node does not stop by itself",
            what: format!("node {} stops: {why}", host + 1),
        })
    }

    pub(super) fn leading_raft(&self, hosts: &[usize]) -> Option<&Raft> {
        let mut processes = hosts
            .iter()
            .filter_map(|&host| self.hosts[host].process.as_ref());
        processes.find(|process| process.leads())?.replica.raft()
    }

    /// Returns whether a member is not among these hosts. Then the cluster version cannot be
    /// upgraded.
    pub(crate) fn is_member_missing(&self, hosts: &[usize]) -> bool {
        let is_here = |member| {
            let mut all = hosts.iter();
            all.any(|&host| self.hosts[host].member == Some(member))
        };

        self.leading_raft(hosts).is_some_and(|raft| {
            let mut members = raft.membership().members();
            !members.all(|(member, _)| is_here(member))
        })
    }

    /// Returns whether clients need the newer version, and a member that is down holds it back.
    pub(crate) fn is_upgrade_blocked(&self) -> bool {
        let running: Vec<usize> = (0..self.hosts.len())
            .filter(|&host| self.hosts[host].process.is_some())
            .collect();
        let mut processes = self.hosts.iter().flat_map(|host| &host.process);

        self.app.sends_newer_commands()
            && self.is_member_missing(&running)
            && processes.all(|process| process.replica.cluster_version() < NEWER_VERSION)
    }

    /// Returns whether the cluster version is the newest one that all members support, or cannot be
    /// upgraded.
    pub(crate) fn is_version_upgraded(&self, hosts: &[usize]) -> bool {
        let Some(raft) = self.leading_raft(hosts) else {
            return false;
        };

        // An upgrade needs a response from every member.
        if self.is_member_missing(hosts) {
            return true;
        }

        hosts.iter().all(|&host| {
            let belongs = |member| raft.membership().contains(member);
            let process = self.hosts[host].process.as_ref();
            !self.hosts[host].member.is_some_and(belongs)
                || process.is_some_and(|process| {
                    process.replica.cluster_version() >= process.replica.release().version_max
                })
        })
    }
}
