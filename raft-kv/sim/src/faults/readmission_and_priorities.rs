//! Readmissions and priorities, in runs with
//! [`Setup::is_orchestrated`](crate::Setup::is_orchestrated), and their checks (L13, L14).

use fastrand::Rng;
use raft_core::{Boot, MemberId, NodeId, health};
use raft_net_tcp::Hello;
use raft_node_replica::{MemberCommand, standbys, type_conversions};

use super::standby::host_of;
use crate::app::App;
use crate::world::{Checked, World};

/// The longest time for which a preferred voter has to be fit, in election timeouts.
const FIT_TIMEOUTS_MAX: u32 = 640;

const L13: &str = "L13 leadership returns to the preferred voter, and stays";

impl<A: App> World<A> {
    /// Tells a node about a node that it has just connected to, as its node loop does.
    pub(crate) fn report_connection(&mut self, host: usize, hello: &Hello) {
        self.report_connections(host);
        if !self.setup.is_orchestrated || hello.identity.has_cluster() {
            return;
        }
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        let node = type_conversions::member_from_handshake(&hello.identity);
        let release = type_conversions::node_info(hello).release;
        let boot = Boot(hello.identity.boot);
        process.replica.on_node_without_cluster(node, boot, release);
        self.schedule_round(host);
    }

    /// Lets the operator give a random voter a random priority.
    pub(super) fn shuffle_priorities(&mut self, leader: usize, rng: &mut Rng) {
        let voters = self.voters_at(&[leader]);
        if let Some(&voter) = rng.choice(&voters) {
            self.set_priority(leader, voter, rng.u8(0..3));
        }
    }

    fn set_priority(&mut self, leader: usize, voter: MemberId, priority: u8) {
        let id = voter.node.0;
        self.run_member_command(leader, &MemberCommand::SetPriority { id, priority });
    }

    /// The voters, according to the leader among these machines.
    fn voters_at(&self, hosts: &[usize]) -> Vec<MemberId> {
        let Some(raft) = self.leading_raft(hosts) else {
            return Vec::new();
        };
        let members = raft.membership().members().map(|(member, _)| member);
        members
            .filter(|member| raft.membership().is_voter(*member))
            .collect()
    }

    /// Checks L13 and L14 in a cluster that has recovered from all other faults.
    pub(crate) fn check_orchestration(&mut self, intact_hosts: &[usize]) -> Checked {
        if !self.setup.is_orchestrated || self.is_member_missing(intact_hosts) {
            return Ok(());
        }
        self.check_preferred_leader(intact_hosts)?;
        self.check_readmission(intact_hosts)
    }

    /// Waits until the leader is not about to hand over. Otherwise, a check that counts elections
    /// would count that one, and no leader can foresee that its successor is about to get slow.
    pub(super) fn wait_for_preferred_leader(&mut self, hosts: &[usize]) -> Checked {
        if !self.setup.is_orchestrated {
            return Ok(());
        }

        let timeout = self.setup.tuning.election_timeout;
        self.run_until(self.now() + timeout * 4)?;
        self.wait_for(timeout * (FIT_TIMEOUTS_MAX + 20), L13, |world| {
            let raft = world.leading_raft(hosts);
            raft.is_some_and(|raft| health::preferred_leaders(raft).next().is_none())
        })
    }

    fn check_preferred_leader(&mut self, intact_hosts: &[usize]) -> Checked {
        let timeout = self.setup.tuning.election_timeout;
        let Some(leader) = self.leader(intact_hosts) else {
            return Ok(());
        };
        let voters = self.voters_at(intact_hosts);
        let Some(&preferred) = voters.iter().find(|voter| host_of(**voter) != leader) else {
            return Ok(());
        };

        self.set_priority(leader, preferred, u8::MAX);
        self.run_until(self.now() + timeout * 4)?;
        // A leader remembers for a long time that a voter was slow, or that its disk has stalled.
        let is_preferred = |node: NodeId| node == preferred.node;
        let raft = self.leading_raft(intact_hosts);
        if !raft.is_some_and(|raft| health::preferred_leaders(raft).any(is_preferred)) {
            return Ok(());
        }

        let leads = |world: &Self| world.leader(intact_hosts) == Some(host_of(preferred));
        self.wait_for(timeout * (FIT_TIMEOUTS_MAX + 20), L13, leads)?;
        let elections = self.checks.election_count();
        self.run_until(self.now() + timeout * 15)?;
        crate::invariants::check_invariant(self.checks.election_count() == elections, L13, || {
            format!("{preferred} has lost its leadership without a fault")
        })
    }

    fn check_readmission(&mut self, intact_hosts: &[usize]) -> Checked {
        const NAME: &str = "L14 a wiped voter is readmitted";
        let after = self.replace_after();
        self.wait_for(after * 10, NAME, |world| world.have_caught_up(intact_hosts))?;

        let voters = self.voters_at(intact_hosts);
        let Some(&old) = self.rngs.nodes.choice(&voters) else {
            return Ok(());
        };
        let host = host_of(old);
        self.wipe(host, after / 3);
        // The others would be no quorum.
        if !self.hosts[host].wiped {
            return Ok(());
        }

        self.wait_for(after * 15, NAME, |world| {
            let new = world.hosts[host].member;
            let now = world
                .leading_raft(intact_hosts)
                .map(raft_core::Raft::membership);
            // A standby may have replaced the wiped voter.
            now.zip(new).is_some_and(|(now, new)| {
                now.is_voter(new) || standbys(now).any(|standby| standby == new)
            })
        })?;
        self.wait_for(after * 10, NAME, |world| world.have_caught_up(intact_hosts))
    }
}
