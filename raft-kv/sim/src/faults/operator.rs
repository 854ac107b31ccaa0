//! The simulated operator, who changes the membership and transfers leadership during the faults.

use fastrand::Rng;
use raft_core::{
    Boot, ChangeStep, MemberId, MemberRole, Membership, MembershipChange, NodeId, Outcome,
};
use raft_node_protocol::release::Release;

use crate::app::App;
use crate::coverage::Mark;
use crate::node::host::address;
use crate::world::World;

impl<A: App> World<A> {
    /// Requests a membership change or a leadership transfer from the leader.
    pub(crate) fn inject_operator_action(&mut self, amount: u64, rng: &mut Rng) {
        let leads = |host: &usize| {
            let process = self.hosts[*host].process.as_ref();
            !self.hosts[*host].paused && process.is_some_and(crate::node::process::Process::leads)
        };
        let Some(leader) = (0..self.hosts.len()).find(leads) else {
            return;
        };
        let Some(process) = &mut self.hosts[leader].process else {
            return;
        };
        let Some(status) = process.replica.status() else {
            return;
        };

        if self.setup.is_orchestrated && amount.is_multiple_of(5) {
            return self.shuffle_priorities(leader, rng);
        }

        if amount.is_multiple_of(4) {
            let voters = status.membership.voters();
            let to = rng.bool().then(|| voters[rng.usize(0..voters.len())]);
            if process.replica.transfer_leadership(to).is_ok() {
                self.hit_mark(Mark::Transfer);
            }
        } else if let Some((what, change)) = self.draw_change(&status.membership, amount, rng) {
            return self.request_membership_change(leader, &what, change);
        }

        self.schedule_round(leader);
    }

    /// Requests a membership change from the leader.
    pub(super) fn request_membership_change(
        &mut self,
        leader: usize,
        what: &str,
        change: MembershipChange,
    ) {
        let heard = self.releases_of_added_nodes(&change);
        let Some(process) = &mut self.hosts[leader].process else {
            return;
        };
        let Some(status) = process.replica.status() else {
            return;
        };

        // The leader knows the release of a new node from their connection.
        for (member, boot, release) in heard {
            process.replica.record_peer_release(member, boot, release);
        }

        let taken = process
            .replica
            .change_membership(change, status.membership_at);

        let outcome = match taken {
            Ok(_) => "taken".to_owned(),
            Err(why) => format!("{why:?}"),
        };
        self.record_fault(format!(
            "the operator asks node {} to {what}: {outcome}",
            leader + 1
        ));
        self.schedule_round(leader);
    }

    /// Returns the releases of the nodes that a change adds.
    fn releases_of_added_nodes(&self, change: &MembershipChange) -> Vec<(MemberId, Boot, Release)> {
        let added = change.steps.iter().filter_map(|step| match step {
            ChangeStep::Add { member, .. } => Some((member.node.0 - 1) as usize),
            _ => None,
        });

        let says = |host: usize| {
            let replica = &self.hosts[host].process.as_ref()?.replica;
            let identity = replica.identity();
            Some((identity.member, identity.boot, replica.release().clone()))
        };
        added.filter_map(says).collect()
    }

    /// Generates a change after which a majority of the voters still has its data.
    fn draw_change(
        &self,
        now: &Membership,
        amount: u64,
        rng: &mut Rng,
    ) -> Option<(String, MembershipChange)> {
        let hosts = self.hosts.len();
        let picked = rng.usize(0..hosts);
        let node = NodeId(picked as u64 + 1);

        // The operator reads the incarnation from the data directory.
        let here = self.hosts[picked]
            .process
            .as_ref()?
            .replica
            .identity()
            .member;

        let add = |role| ChangeStep::add(here, address(picked).into(), role);
        let role = if rng.u8(0..4) == 0 {
            MemberRole::Learner
        } else {
            MemberRole::Promotable
        };

        let Some(known) = now.member(node) else {
            return Some((format!("add {here}"), MembershipChange::of(add(role))));
        };

        let member = MemberId {
            node,
            incarnation: known.incarnation,
        };
        if member != here {
            // The node lost its disk, so it replaces its former incarnation.
            let steps = vec![ChangeStep::Remove(member), add(MemberRole::Promotable)];
            return Some((
                format!("replace {member} by {here}"),
                MembershipChange { steps },
            ));
        }

        let may_go = !now.is_voter(member) || self.may_leave(now, node);
        match amount % 3 {
            0 if !now.is_voter(member) => Some((
                format!("promote {member}"),
                MembershipChange::of(ChangeStep::Role(member, MemberRole::Promotable)),
            )),
            1 if may_go && now.is_voter(member) => Some((
                format!("demote {member}"),
                MembershipChange::of(ChangeStep::Role(member, MemberRole::Learner)),
            )),
            _ if may_go => Some((
                format!("remove {member}"),
                MembershipChange::of(ChangeStep::Remove(member)),
            )),
            _ => None,
        }
    }

    /// Returns whether the remaining voters have a majority with data.
    fn may_leave(&self, now: &Membership, node: NodeId) -> bool {
        let voters: Vec<NodeId> = now
            .voters()
            .iter()
            .copied()
            .filter(|id| *id != node)
            .collect();

        let intact = voters.iter().filter(|id| {
            let host = &self.hosts[(id.0 - 1) as usize];
            let known = now.member(**id).zip(host.member);
            known.is_some_and(|(known, here)| {
                known.incarnation == here.incarnation && host.is_intact(here)
            })
        });
        intact.count() * 2 > voters.len()
    }

    /// A membership change has ended.
    pub(crate) fn on_membership_change_outcome(&mut self, outcome: Outcome) {
        if matches!(outcome, Outcome::Committed(_)) {
            self.hit_mark(Mark::MembershipChanged);
        }
    }
}
