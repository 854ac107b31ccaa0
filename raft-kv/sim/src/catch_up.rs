//! The liveness check that all nodes catch up with the leader (L3), and its deadlines.
//!
//! The limits of some seeds let one entry, or one block of a snapshot, take a whole round trip. So
//! a deadline has a fixed part, and a part that follows from the amount of data.

use std::time::Duration;

use raft_core::repair;

use crate::app::App;
use crate::node::host::{COMMAND_BYTES_MAX, host_at};
use crate::run::POLL_INTERVAL;
use crate::world::{Checked, World};

const ALL_NODES_CATCH_UP: &str = "L3 all nodes catch up";

impl<A: App> World<A> {
    /// Checks L3 for all of these nodes that are not [stranded](Self::is_stranded). Stops the
    /// stranded ones, which an operator has to replace, and returns them.
    pub(crate) fn catch_up_or_stop_stranded(
        &mut self,
        wait_timeout: Duration,
        hosts: &[usize],
    ) -> Checked<Vec<usize>> {
        let violation = match self.wait_for_catch_up(wait_timeout, hosts) {
            Err(violation) if violation.invariant == ALL_NODES_CATCH_UP => violation,
            result => return result.map(|()| Vec::new()),
        };

        let is_stranded = |host: &usize| self.is_stranded(*host, hosts);
        let (stranded, others): (Vec<_>, Vec<_>) = hosts.iter().copied().partition(is_stranded);
        if stranded.is_empty() || !self.have_caught_up(&others) {
            return Err(violation);
        }

        for &host in &stranded {
            self.hosts[host].is_abandoned = true;
            self.kill_process(host, "stopped for good");
        }
        Ok(stranded)
    }

    /// Returns whether a node has missed the move of a member, and knows no member that still runs.
    /// It must ignore the others, because they look just like a cluster of copies.
    fn is_stranded(&self, host: usize, running_hosts: &[usize]) -> bool {
        let replica_at = |host: usize| Some(&self.hosts[host].process.as_ref()?.replica);
        let leader = self.leader(running_hosts).and_then(replica_at);
        let (Some(replica), Some(leader)) = (replica_at(host), leader) else {
            return false;
        };
        let Some(status) = replica.status() else {
            return false;
        };

        // A node that has a leader, or knows of its removal, accepts new addresses.
        let me = status.identity.member;
        let knows_of_removal = status.membership.contains(me) && status.member_role.is_none();
        if status.leader.is_some() || knows_of_removal {
            return false;
        }

        let current = leader.member_addresses();
        let mut known = replica.member_addresses();
        known.retain(|node, _| *node != me.node && current.contains_key(node));

        // Both addresses of a machine lead to it, so a member that has moved is still reached.
        let is_running =
            |address: &String| host_at(address).is_some_and(|other| running_hosts.contains(&other));
        let has_missed_move = known
            .iter()
            .any(|(node, address)| current[node] != *address);
        has_missed_move && !known.values().any(is_running)
    }

    /// Checks L3. Runs until these nodes have caught up.
    ///
    /// Each block of the longest snapshot transfer extends the timeout by the most that a block can
    /// take without faults. So a transfer fails the check if it hangs, crawls or keeps restarting.
    pub(crate) fn wait_for_catch_up(&mut self, wait_timeout: Duration, hosts: &[usize]) -> Checked {
        // Snapshot transfers before this wait must not extend the deadline.
        for process in self.hosts.iter_mut().flat_map(|host| &mut host.process) {
            process.snapshots.reported_blocks = 0;
        }

        let begun = self.now();
        while !self.have_caught_up(hosts) {
            let allowed = wait_timeout + self.time_for_reported_blocks(hosts);
            if self.now() >= begun + allowed {
                return Err(self.timed_out(ALL_NODES_CATCH_UP, allowed));
            }
            self.run_until(self.now() + POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Returns whether all members have applied the whole log.
    pub(crate) fn have_caught_up(&self, hosts: &[usize]) -> bool {
        let committed = self.checks.committed();
        let members = self
            .leader(hosts)
            .and_then(|leader| self.hosts[leader].process.as_ref()?.replica.raft())
            .map(raft_core::Raft::membership);
        let Some(members) = members else { return false };

        let belongs = |host: &&usize| {
            let member = self.hosts[**host].member;
            member.is_some_and(|member| members.contains(member))
        };

        hosts.iter().filter(belongs).all(|&host| {
            let process = self.hosts[host].process.as_ref();
            process.is_some_and(|process| {
                let raft = process.replica.raft();
                process.replica.view().applied.0 == committed
                    && raft.is_some_and(|raft| {
                        raft.last().index.0 == committed
                            && repair::claim(raft).is_none()
                            && !raft.membership().is_joint()
                    })
            })
        })
    }

    /// Returns how long the leader may need to send these nodes the entries that they lack. That is
    /// next to nothing, unless the window of a seed holds only a few entries: faults can leave a
    /// thousand, and new requests wait behind them.
    pub(crate) fn time_for_backlog(&self, hosts: &[usize]) -> Duration {
        let leader = self.leader(hosts);
        let process = leader.and_then(|leader| self.hosts[leader].process.as_ref());
        let Some(status) = process.and_then(|process| process.replica.status()) else {
            return Duration::ZERO;
        };

        let is_among = |member| {
            hosts
                .iter()
                .any(|&host| self.hosts[host].member == Some(member))
        };
        let followers = status.peers.iter().filter(|peer| is_among(peer.member));
        let lacking = followers.map(|peer| status.last.index.0.saturating_sub(peer.match_index.0));
        let backlog = lacking.max().unwrap_or(0);

        // An `AppendEntries` holds at least one entry.
        let tuning = &self.setup.tuning;
        let entries_per_append = (tuning.batch_bytes_max / COMMAND_BYTES_MAX).max(1);
        let window = (tuning.inflight_appends_max * entries_per_append) as u64;
        let round_trip = tuning.latency.1 * 2 + tuning.write.1;
        round_trip * backlog.div_ceil(window) as u32
    }

    /// Returns how long one of these nodes may have needed for the blocks that it has stored.
    fn time_for_reported_blocks(&self, hosts: &[usize]) -> Duration {
        // A database reports steps, which include requests that get no response.
        if self.setup.has_database {
            return Duration::ZERO;
        }

        let processes = hosts.iter().flat_map(|&host| &self.hosts[host].process);
        let reports = processes.map(|process| process.snapshots.reported_blocks);
        let blocks = reports.max().unwrap_or(0);

        // A response holds at least one block. One node reads it, and the other writes it. Round
        // trips overlap, but the operations of a disk do not.
        let tuning = &self.setup.tuning;
        let round_trips = blocks.div_ceil(tuning.window as u64);
        tuning.latency.1 * 2 * round_trips as u32 + tuning.write.1 * 2 * blocks as u32
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_files::data::DataConfig;

    use super::*;
    use crate::faults::Faults;
    use crate::kv::Kv;
    use crate::setup::{Coordination, Setup};

    const HOSTS: [usize; 3] = [0, 1, 2];
    const FOLLOWER: usize = 2;
    const TIMEOUT: Duration = Duration::from_millis(500);
    const MINUTE: Duration = Duration::from_secs(60);

    /// A cluster in which a follower has stored the first blocks of a snapshot. Each takes a
    /// round trip.
    fn cluster_in_slow_snapshot_transfer() -> World<Kv> {
        let mut setup = Setup {
            nodes: HOSTS.len(),
            faults: Faults::NONE,
            coordination: Coordination::NONE,
            ..Setup::draw(11)
        };
        setup.tuning.segment_bytes = 8 << 10;
        setup.tuning.snapshot = (20, 0);
        setup.tuning.response_bytes = 100;
        setup.tuning.window = 1;
        setup.tuning.latency = (Duration::from_millis(2), Duration::from_millis(4));
        setup.tuning.has_large_values = true;
        setup.tuning.data = DataConfig::new(0);
        let mut world = World::new(setup.clone(), Kv::new(&setup), false);
        world.wait_for_acknowledged(MINUTE, 10).unwrap();

        world.hosts[FOLLOWER].is_abandoned = true;
        world.kill_process(FOLLOWER, "stopped");
        world.wait_for_acknowledged(MINUTE * 5, 1000).unwrap();
        world.stop_clients().unwrap();

        world.hosts[FOLLOWER].is_abandoned = false;
        world.start(FOLLOWER).unwrap();
        let has_begun = |world: &World<Kv>| !world.time_for_reported_blocks(&HOSTS).is_zero();
        world
            .wait_for(MINUTE, "the transfer begins", has_begun)
            .unwrap();
        world
    }

    #[test]
    fn slow_snapshot_transfer_extends_the_catch_up_deadline() {
        let mut world = cluster_in_slow_snapshot_transfer();
        let begun = world.now();

        world.wait_for_catch_up(TIMEOUT, &HOSTS).unwrap();

        let waited = world.now().saturating_sub(begun);
        assert!(waited > TIMEOUT * 2, "the transfer took only {waited:?}");
    }

    #[test]
    fn stalled_snapshot_transfer_fails_the_catch_up_check() {
        let mut world = cluster_in_slow_snapshot_transfer();
        let begun = world.now();
        world.hosts[FOLLOWER].stalled_until = begun + MINUTE;

        let result = world.catch_up_or_stop_stranded(TIMEOUT, &HOSTS);

        assert_eq!(result.unwrap_err().invariant, ALL_NODES_CATCH_UP);
        let waited = world.now().saturating_sub(begun);
        assert!(waited < TIMEOUT * 2, "the check waited for {waited:?}");
    }
}
