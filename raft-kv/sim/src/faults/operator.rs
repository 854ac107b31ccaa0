//! The simulated operator, who changes the membership and transfers leadership during the faults.

use fastrand::Rng;
use raft_core::{ChangeStep, MemberId, MemberRole, Membership, MembershipChange, NodeId, Outcome};
use raft_node_replica::unstarted_members::is_unstarted;
use raft_node_replica::{
    ContactedNode, MemberCommand, MemberCommandProgress, NewMemberRole, NodeProcess,
    type_conversions,
};

use crate::app::App;
use crate::coverage::Mark;
use crate::node::host::{address, second_address};
use crate::world::{Event, World};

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
        } else if amount % 12 == 1 {
            self.demote_voter(leader, rng);
        } else if let Some(command) = self.draw_command(&status.membership, rng) {
            let progress = self.run_member_command(leader, &command);
            if let MemberCommand::Remove { id, force: false } = command
                && let Some(MemberCommandProgress::Deferred(_)) = progress
            {
                let delay = self.setup.tuning.election_timeout / 2;
                self.events
                    .schedule_in(delay, Event::RepeatRemoval { leader, id });
            }
        }

        self.schedule_round(leader);
    }

    /// Asks for a removal once more, because the first request only starts a test write.
    pub(crate) fn repeat_removal(&mut self, leader: usize, id: u64) {
        let membership = self.membership_at(leader);
        if self.faults_active && membership.is_some_and(|now| self.may_leave(&now, NodeId(id))) {
            self.run_member_command(leader, &MemberCommand::Remove { id, force: false });
        }
    }

    /// Gives a member command to the leader. Returns `None` if it is rejected.
    pub(super) fn run_member_command(
        &mut self,
        leader: usize,
        command: &MemberCommand,
    ) -> Option<MemberCommandProgress> {
        let own = self.contact(leader)?;
        let process = self.hosts[leader].process.as_mut();
        let replica = &mut process.expect("the node has responded").replica;

        let progress = replica.run_member_command(command, own.process);
        self.record_fault(format!(
            "the operator asks node {}: {command:?}: {progress:?}",
            leader + 1
        ));
        self.schedule_round(leader);

        let is_proposed = matches!(progress, Ok(MemberCommandProgress::Proposed(_)));
        if is_proposed && matches!(command, MemberCommand::Update { .. }) {
            self.hit_mark(Mark::MemberMoved);
        }
        progress.ok()
    }

    /// Returns what a handshake with the node on this machine would show, if the node runs.
    fn contact(&self, host: usize) -> Option<ContactedNode> {
        let replica = &self.hosts[host].process.as_ref()?.replica;
        let identity = replica.identity();
        Some(ContactedNode {
            member: identity.member,
            boot: identity.boot,
            process: NodeProcess::new(identity.member, self.process_id(host)),
            release: replica.release().clone(),
            has_cluster: replica.raft().is_some(),
        })
    }

    /// Makes a voter a learner. No command does that, but the core offers it to other drivers.
    fn demote_voter(&mut self, leader: usize, rng: &mut Rng) {
        let process = self.hosts[leader].process.as_ref();
        let Some(status) = process.and_then(|process| process.replica.status()) else {
            return;
        };

        let now = &status.membership;
        let members = now.members().map(|(member, _)| member);
        let voters: Vec<MemberId> = members.filter(|member| now.is_voter(*member)).collect();
        if let Some(&voter) = rng.choice(&voters)
            && self.may_leave(now, voter.node)
            && let Some(process) = &mut self.hosts[leader].process
        {
            let change = MembershipChange::of(ChangeStep::Role(voter, MemberRole::Learner));
            let result = process
                .replica
                .change_membership(change, status.membership_at);
            self.record_fault(format!("the operator demotes {voter}: {result:?}"));
        }
    }

    /// Builds the command that adds the node on this machine. If the node does not run, it becomes
    /// an unstarted member.
    pub(super) fn add_command(
        &self,
        host: usize,
        now: &Membership,
        role: NewMemberRole,
        force: bool,
    ) -> MemberCommand {
        let address = current_address(host, now);
        match self.contact(host) {
            Some(node) => MemberCommand::Add {
                node,
                has_explicit_id: true,
                address,
                role,
                force,
            },
            None => add_unstarted_command(host, address, role),
        }
    }

    /// Generates a command after which a majority of the voters still has its data.
    fn draw_command(&self, now: &Membership, rng: &mut Rng) -> Option<MemberCommand> {
        let host = rng.usize(0..self.hosts.len());
        let id = host as u64 + 1;
        // A command without force may need a test write.
        let force = rng.bool() || !A::HAS_SESSIONS;
        let role = if rng.u8(0..4) == 0 {
            NewMemberRole::Learner
        } else {
            NewMemberRole::Voter
        };

        let Some(known) = now.member(NodeId(id)) else {
            // A node that the leader cannot reach at first is added as an unstarted member too.
            if rng.u8(0..3) == 0 {
                return Some(add_unstarted_command(host, address(host), role));
            }
            return Some(self.add_command(host, now, role, force));
        };

        let member = MemberId {
            node: NodeId(id),
            incarnation: known.incarnation,
        };
        let is_wiped = self.contact(host).is_some_and(|node| node.member != member);
        if is_wiped && !is_unstarted(now, member.node) {
            return Some(self.add_command(host, now, NewMemberRole::Voter, force));
        }

        match rng.u8(0..5) {
            0 => Some(self.update_command(host, now, force)),
            1 | 2 if !now.is_voter(member) => Some(MemberCommand::Promote { id }),
            _ if !now.is_voter(member) || self.may_leave(now, member.node) => {
                Some(MemberCommand::Remove { id, force })
            }
            _ => None,
        }
    }

    /// Builds the command that moves a member to the other address of its machine.
    fn update_command(&self, host: usize, now: &Membership, force: bool) -> MemberCommand {
        let address = if current_address(host, now) == address(host) {
            second_address(host)
        } else {
            address(host)
        };
        let node = if force { None } else { self.contact(host) };
        MemberCommand::Update {
            id: host as u64 + 1,
            address,
            node: node.map(Ok),
        }
    }

    /// Returns whether the remaining voters have a majority with data.
    pub(super) fn may_leave(&self, now: &Membership, node: NodeId) -> bool {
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

/// The address that the membership has for the node on this machine, or else its first address.
fn current_address(host: usize, now: &Membership) -> String {
    let member = now.member(NodeId(host as u64 + 1));
    let known = member.and_then(|member| type_conversions::member_address(&member.context));
    known.unwrap_or_else(|| address(host))
}

fn add_unstarted_command(host: usize, address: String, role: NewMemberRole) -> MemberCommand {
    MemberCommand::AddUnstarted {
        id: Some(NodeId(host as u64 + 1)),
        address,
        role,
        unreachable_reason: "no response".into(),
    }
}
