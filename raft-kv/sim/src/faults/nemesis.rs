//! The nemesis: injects faults, and ends them again.

use std::time::Duration;

use fastrand::Rng;
use raft_core::{MemberId, Membership, NodeId};
use raft_log_sim::Fault as DiskFault;
use raft_node_replica::type_conversions;

use crate::app::App;
use crate::coverage::Mark;
use crate::event_queue::Time;
use crate::faults::corruption::DataState;
use crate::faults::{Fault, Occurrence};
use crate::network::{Channel, Endpoint, Link, LinkId};
use crate::node::process::Process;
use crate::random::{Purpose, random_delay, random_duration, rng_stream};
use crate::world::{Checked, Event, Heal, World};

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns the mean time between faults of a class, or `None` if the class has no single faults.
fn mean_interval(fault: Fault) -> Option<Duration> {
    Some(match fault {
        Fault::Loss | Fault::Duplicate | Fault::Reorder | Fault::Freeze => return None,
        // Only the freeze injects these.
        Fault::SlowLink | Fault::LargePacketLoss => return None,
        Fault::Replay => ms(2000),
        Fault::Partition => ms(7000),
        Fault::Reset => ms(3000),
        Fault::BlackHole => ms(5000),
        Fault::ForeignProcess => ms(4000),
        Fault::Garble => ms(3000),
        Fault::Kill => ms(8000),
        Fault::Power => ms(7000),
        Fault::Pause => ms(8000),
        Fault::Clock => ms(10_000),
        Fault::SlowDisk | Fault::SlowProcess => ms(9000),
        Fault::StalledDisk => ms(12_000),
        Fault::DiskError => ms(12_000),
        Fault::FullDisk => ms(15_000),
        Fault::Rot => ms(6000),
        Fault::Wipe => ms(30_000),
        Fault::Membership => ms(3000),
        Fault::Upgrade => ms(7000),
        Fault::Stop => ms(6000),
        Fault::Standby => ms(7000),
        Fault::Rollback => ms(4000),
        Fault::StalledEntries | Fault::OneWayLink | Fault::StarvedFollower => ms(20_000),
    })
}

impl<A: App> World<A> {
    /// Schedules the first fault of each class.
    pub(crate) fn schedule_faults(&mut self) {
        for fault in self.setup.faults.iter() {
            match fault {
                Fault::Loss => self.loss_ppm = self.fault_rng(fault).u32(1..300_000),
                Fault::Duplicate => self.duplicate_ppm = self.fault_rng(fault).u32(1..500_000),
                Fault::Reorder => self.reorder_ppm = self.fault_rng(fault).u32(1..300_000),
                _ => self.schedule_next_fault(fault),
            }
        }
    }

    fn fault_rng(&mut self, fault: Fault) -> &mut Rng {
        &mut self.rngs.faults[fault as usize]
    }

    fn schedule_next_fault(&mut self, fault: Fault) {
        if let Some(mean) = mean_interval(fault) {
            let delay = random_delay(self.fault_rng(fault), mean);
            self.events.schedule_in(delay, Event::Fault(fault));
        }
    }

    pub(crate) fn inject(&mut self, fault: Fault) -> Checked {
        if !self.faults_active {
            return Ok(());
        }

        // Schedule the next fault first, because a fault that is left out below must not end its
        // class.
        self.schedule_next_fault(fault);

        let number = self.fault_counts[fault as usize];
        self.fault_counts[fault as usize] += 1;
        let occurrence = Occurrence { fault, number };
        if let Some(only) = &self.setup.only
            && !only.contains(&occurrence)
        {
            return Ok(());
        }
        self.occurrences.push(occurrence);

        let part = (fault as u64) << 32 | u64::from(number);
        // Each fault has its own random numbers, so that leaving one out does not change the
        // others.
        self.inject_now(fault, rng_stream(self.setup.seed, Purpose::Fault, part))
    }

    /// Injects one fault of a class, and schedules its end.
    pub(super) fn inject_now(&mut self, fault: Fault, mut rng: Rng) -> Checked {
        let host = rng.usize(0..self.hosts.len());
        let amount = rng.u64(0..1000);
        let time = random_duration(&mut rng, ms(100), ms(4000));
        let running = self.hosts[host].process.is_some();

        match fault {
            Fault::Loss | Fault::Duplicate | Fault::Reorder => {}
            Fault::Replay => self.replay_old_frames(amount),
            Fault::Partition => self.partition(time, &mut rng),
            Fault::Reset => self.reset_random_connection(amount)?,
            Fault::BlackHole => self.black_hole_random_connection(amount),
            Fault::ForeignProcess if running => self.connect_foreign_process(host, amount)?,
            Fault::Garble => self.garble_random_connection(amount),
            Fault::Kill if running => {
                self.kill_process(host, "killed");
                self.start_in(host, time / 2);
            }
            Fault::Power if running => self.cut_power(host, amount),
            Fault::Pause if running && !self.hosts[host].paused => {
                self.record_fault(format!("node {} is suspended for {time:?}", host + 1));
                self.hosts[host].paused = true;
                // The process may have been replaced by then.
                let epoch = self.hosts[host].epoch;
                self.events
                    .schedule_in(time, Event::Heal(Heal::Resume { host, epoch }));
            }
            Fault::Clock => self.change_clock(host, amount, time),
            Fault::SlowDisk => self.slow_down_disk(host, amount, time),
            Fault::SlowProcess => self.slow_down_process(host, amount, time),
            Fault::StalledDisk => {
                self.record_fault(format!("node {}: the disk hangs for {time:?}", host + 1));
                self.hosts[host].stalled_until = self.now() + time;
            }
            Fault::DiskError if running => {
                let disk = &self.hosts[host].disk;
                // One of the next operations fails, whatever it is.
                disk.fail(disk.operations() + 1 + amount % 12, DiskFault::Io);
            }
            Fault::FullDisk => self.fill_disk(host, amount, time),
            Fault::Rot if running => self.corrupt_files(host, time, &mut rng),
            Fault::Wipe if running => self.wipe(host, time),
            Fault::Membership => self.inject_operator_action(amount, &mut rng),
            Fault::Upgrade if running => self.upgrade(host, amount, time),
            Fault::Stop if running => self.request_stop(host),
            Fault::Standby => self.provoke_replacement(host, amount),
            Fault::Rollback => self.plan_rollback(host, time, rng),
            Fault::StalledEntries => self.stall_entries(host, amount, time),
            Fault::OneWayLink => self.block_link(amount, time, &mut rng)?,
            Fault::StarvedFollower => self.starve_follower(time, &mut rng),
            Fault::SlowLink => self.slow_down_link(amount, time, &mut rng),
            Fault::LargePacketLoss => self.lose_large_packets(amount, time, &mut rng),
            _ => {}
        }

        Ok(())
    }

    /// Turns a machine off now, or during one of its next writes.
    fn cut_power(&mut self, host: usize, amount: u64) {
        if amount < 600 {
            let disk = &self.hosts[host].disk;
            disk.fail(disk.operations() + 1 + amount % 7, DiskFault::PowerLoss);
            return;
        }

        if !self.hosts[host]
            .process
            .as_ref()
            .is_some_and(Process::is_writing)
        {
            self.hit_mark(Mark::CrashAtRest);
        }

        self.power_off(host);
    }

    fn fill_disk(&mut self, host: usize, free_bytes: u64, time: Duration) {
        self.record_fault(format!("node {}: full disk for {time:?}", host + 1));

        let disk = &self.hosts[host].disk;
        let contents = disk
            .files()
            .into_iter()
            .filter_map(|file| disk.content(&file));
        let used: usize = contents.map(|content| content.len()).sum();
        disk.set_capacity(Some(used as u64 + free_bytes));

        self.events
            .schedule_in(time * 2, Event::Heal(Heal::Disk { host }));
    }

    pub(crate) fn heal(&mut self, heal: Heal) -> Checked {
        match heal {
            Heal::Links => {
                self.record_fault("the network heals");
                self.net.partitioned_pairs.clear();
                self.release_packets();
            }
            Heal::Resume { host, epoch } => {
                if self.hosts[host].epoch == epoch && self.hosts[host].paused {
                    self.resume(host);
                }
            }
            Heal::StalledEntries { host } => {
                self.net.stalled_entries.remove(&Endpoint::Host(host));
            }
            Heal::SlowLinks => self.net.delays.clear(),
            Heal::LargePacketLoss => self.net.lossy_pairs.clear(),
            Heal::OneWayLinks => self.net.blocked_channels.clear(),
            Heal::StarvedFollower { host } => {
                self.net.starved_nodes.remove(&Endpoint::Host(host));
            }
            Heal::Scrub { host, epoch } => self.scrub(host, epoch),
            Heal::Process { host } => self.hosts[host].cpu_wait = Duration::ZERO,
            Heal::Disk { host } => {
                self.hosts[host].disk_slowdown = 1;
                self.hosts[host].disk.set_capacity(None);
            }
        }
        Ok(())
    }

    pub(crate) fn resume(&mut self, host: usize) {
        self.record_fault(format!("node {} continues", host + 1));
        self.hosts[host].paused = false;

        let now = self.now();
        for event in std::mem::take(&mut self.hosts[host].deferred) {
            self.events.schedule(now, event);
        }
    }

    /// Sends old messages again.
    fn replay_old_frames(&mut self, amount: u64) {
        let count = (amount as usize % 8).min(self.frames_to_replay.len());
        let frames: Vec<_> = self.frames_to_replay.drain(..count).collect();
        for (host, to, frame) in frames {
            self.send_frame(host, to, frame);
        }
    }

    fn partition(&mut self, time: Duration, rng: &mut Rng) {
        let nodes = self.hosts.len();
        let clients = self.setup.clients;
        let sides: Vec<bool> = (0..nodes).map(|_| rng.bool()).collect();
        let mut client_sides: Vec<bool> = (0..clients).map(|_| rng.bool()).collect();
        let one = rng.usize(0..nodes);
        let kind = rng.u8(0..6);
        // These are drawn last, so that the other values do not depend on the number of these
        // clients.
        client_sides.extend((clients..self.setup.clients()).map(|_| rng.bool()));

        let mut cut = |from: Endpoint, to: Endpoint| {
            self.net.partitioned_pairs.insert((from, to));
        };
        let pairs = |a: usize, b: usize| (Endpoint::Host(a), Endpoint::Host(b));
        let what = match kind {
            0 => "into halves",
            1 => "around one node",
            2 => "in one direction, from one node",
            3 => "in one direction, to one node",
            4 => "except for a bridge",
            _ => "into a chain",
        };

        for a in 0..nodes {
            for b in (0..nodes).filter(|b| *b != a) {
                let parted = match kind {
                    0 => sides[a] != sides[b],
                    1 => a == one || b == one,
                    2 => a == one,
                    3 => b == one,
                    4 => a != one && b != one && sides[a] != sides[b],
                    _ => a.abs_diff(b) > 1,
                };
                if parted {
                    let (from, to) = pairs(a, b);
                    cut(from, to);
                }
            }

            for (client, side) in client_sides.iter().enumerate() {
                // The other kinds of partitions are only between nodes.
                if kind <= 1 && *side != sides[a] {
                    cut(Endpoint::Client(client), Endpoint::Host(a));
                    cut(Endpoint::Host(a), Endpoint::Client(client));
                }
            }
        }

        self.record_fault(format!("the network is partitioned {what} for {time:?}"));
        self.events.schedule_in(time, Event::Heal(Heal::Links));
    }

    /// Partitions a node from all other nodes, until the network heals.
    pub(super) fn isolate_node(&mut self, host: usize) {
        self.record_fault(format!("node {} is cut off from all nodes", host + 1));
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            let a = Endpoint::Host(host);
            let b = Endpoint::Host(other);
            self.net.partitioned_pairs.extend([(a, b), (b, a)]);
        }
    }

    fn pick_link(&self, amount: u64) -> Option<LinkId> {
        let count = self.net.links.len();
        self.net
            .links
            .keys()
            .nth(amount as usize % count.max(1))
            .copied()
    }

    fn reset_random_connection(&mut self, amount: u64) -> Checked {
        let Some(link) = self.pick_link(amount) else {
            return Ok(());
        };
        self.record_fault("a connection is reset");
        self.reset_connection(link)
    }

    fn black_hole_random_connection(&mut self, amount: u64) {
        let Some(link) = self
            .pick_link(amount)
            .and_then(|link| self.net.links.get_mut(&link))
        else {
            return;
        };

        // The connection does not recover, because TCP never skips lost bytes.
        link.to_acceptor.black_hole |= !amount.is_multiple_of(3);
        link.to_dialer.black_hole |= amount % 3 != 1;
        self.record_fault("a connection loses all data");
    }

    /// Stalls the entries of the leader, or else of `host`. The stall often lasts until the leader
    /// notices.
    fn stall_entries(&mut self, host: usize, amount: u64, time: Duration) {
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        let host = match self.leader(&all) {
            Some(leader) if amount < 750 => leader,
            _ => host,
        };
        let time = time + self.setup.tuning.election_timeout * 4;

        self.record_fault(format!("node {}: its entries stall for {time:?}", host + 1));
        self.net.stalled_entries.insert(Endpoint::Host(host));
        self.events
            .schedule_in(time, Event::Heal(Heal::StalledEntries { host }));
    }

    /// Returns the machines that do not lead, in random order.
    fn shuffled_followers(&self, rng: &mut Rng) -> Vec<usize> {
        let mut hosts: Vec<usize> = (0..self.hosts.len()).collect();
        let leader = self.leader(&hosts);
        hosts.retain(|host| Some(*host) != leader);
        rng.shuffle(&mut hosts);
        hosts
    }

    /// Keeps one follower from connecting to another, as a firewall does.
    fn block_link(&mut self, amount: u64, time: Duration, rng: &mut Rng) -> Checked {
        let [from, to, ..] = self.shuffled_followers(rng)[..] else {
            return Ok(());
        };

        let node = |host: usize| NodeId(host as u64 + 1);
        let mut blocked = vec![(Endpoint::Host(from), Channel::bulk(node(to)))];
        if amount < 600 {
            blocked.push((Endpoint::Host(from), Channel::messages(node(to))));
        } else if amount < 900 {
            // Either follower can win an election, but neither can then send its entries.
            blocked.push((Endpoint::Host(to), Channel::bulk(node(from))));
        }
        self.record_fault(format!("for {time:?}, these cannot connect: {blocked:?}"));
        self.net.blocked_channels.extend(&blocked);
        self.events
            .schedule_in(time, Event::Heal(Heal::OneWayLinks));

        let is_blocked = |link: &Link| link.channel().is_some_and(|key| blocked.contains(&key));
        let open = self.net.links.iter().filter(|(_, link)| is_blocked(link));
        for link in open.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.reset_connection(link)?;
        }
        Ok(())
    }

    /// Delays the link between two followers, or sometimes between any two nodes.
    fn slow_down_link(&mut self, amount: u64, time: Duration, rng: &mut Rng) {
        let mut hosts = self.shuffled_followers(rng);
        if amount >= 750 {
            hosts = (0..self.hosts.len()).collect();
            rng.shuffle(&mut hosts);
        }
        let [first, second, ..] = hosts[..] else {
            return;
        };

        let timeout = self.setup.tuning.election_timeout;
        let delay = random_duration(rng, timeout / 10, timeout * 3 / 2);
        self.record_fault(format!(
            "the link between nodes {} and {} takes {delay:?} each way",
            first + 1,
            second + 1
        ));
        for (from, to) in [(first, second), (second, first)] {
            let pair = (Endpoint::Host(from), Endpoint::Host(to));
            self.net.delays.insert(pair, delay);
        }
        self.events.schedule_in(time, Event::Heal(Heal::SlowLinks));
    }

    /// Loses the large packets among the followers, among all nodes, or of random links in one
    /// direction.
    fn lose_large_packets(&mut self, amount: u64, time: Duration, rng: &mut Rng) {
        let hosts = if amount < 400 {
            self.shuffled_followers(rng)
        } else {
            (0..self.hosts.len()).collect()
        };

        let mut pairs = Vec::new();
        for &from in &hosts {
            for &to in hosts.iter().filter(|to| **to != from) {
                if amount < 700 || rng.bool() {
                    pairs.push((Endpoint::Host(from), Endpoint::Host(to)));
                }
            }
        }
        self.record_fault(format!("these links lose large packets: {pairs:?}"));
        self.net.lossy_pairs.extend(pairs);
        self.events
            .schedule_in(time, Event::Heal(Heal::LargePacketLoss));
    }

    fn starve_follower(&mut self, time: Duration, rng: &mut Rng) {
        let Some(&host) = self.shuffled_followers(rng).first() else {
            return;
        };
        let time = time + self.setup.tuning.election_timeout * 4;

        self.record_fault(format!(
            "node {} receives no entries for {time:?}",
            host + 1
        ));
        self.net.starved_nodes.insert(Endpoint::Host(host));
        self.events
            .schedule_in(time, Event::Heal(Heal::StarvedFollower { host }));
    }

    fn garble_random_connection(&mut self, amount: u64) {
        let Some(link) = self
            .pick_link(amount)
            .and_then(|link| self.net.links.get_mut(&link))
        else {
            return;
        };

        let pipe = if amount < 500 {
            &mut link.to_acceptor
        } else {
            &mut link.to_dialer
        };
        pipe.garbles = true;
        self.record_fault("a connection changes a byte");
    }

    fn connect_foreign_process(&mut self, host: usize, amount: u64) -> Checked {
        let Some(process) = &self.hosts[host].process else {
            return Ok(());
        };

        let own = process.replica.identity();
        let mut identity = type_conversions::handshake_identity(own);
        identity.incarnation = amount + 1;

        // Without a committed membership, a node accepts every node of its cluster. So these
        // foreign processes are only sent to nodes that have one.
        let knows = |raft: &raft_core::Raft| {
            !raft.membership().voters().is_empty() && raft.commit() > raft_core::Index::ZERO
        };
        let formed = process.replica.raft().is_some_and(knows);

        match amount % 5 {
            4 => return self.send_forged_message(host, amount / 5),
            0 if formed => {
                identity.cluster[0] ^= 1;
                identity.node = identity.node % self.hosts.len() as u64 + 1;
            }
            1 if formed => {
                identity.cluster = raft_net_tcp::UNKNOWN_CLUSTER;
                identity.node = 99;
            }
            // The id of the node itself, with another data directory.
            2 => {}
            // Random bytes instead of a hello.
            _ => {
                self.dial_as_foreign_process(host, None);
                return Ok(());
            }
        }

        self.dial_as_foreign_process(host, Some(identity));
        Ok(())
    }

    fn change_clock(&mut self, host: usize, amount: u64, time: Duration) {
        let now = self.now();
        if amount < 300 {
            self.record_fault(format!("node {}: the clock jumps by {time:?}", host + 1));
            self.hosts[host].clock.jump(time);
        } else {
            let rate = 500 + ((amount as u32 - 300) * 1500 / 700);
            self.record_fault(format!("node {}: the clock runs at {rate} ‰", host + 1));
            self.hosts[host].clock.set_rate(now, rate);
        }

        self.clock_changed(host);
    }

    fn clock_changed(&mut self, host: usize) {
        let clock = self.hosts[host].clock;
        self.app.clock_changed(self.events.now(), host, clock);
        // Timers were scheduled with the old clock.
        self.reschedule_timers(host);
    }

    /// Returns whether a node may lose its data. In every membership that may be in force, a
    /// majority must still have its data. A node that has forgotten something needs all others.
    pub(super) fn may_lose_data(&self, host: usize) -> bool {
        let node = NodeId(host as u64 + 1);
        self.hosts[host].member.is_some()
            && self.rollbacks.rolled_back_host().is_none()
            && self.checks.committed() > 0
            && self.checks.possible_memberships().all(|membership| {
                // A learner may soon become a voter.
                let learns = membership.learners().any(|learner| learner == node);
                !learns && self.keeps_majority(membership, Some(host))
            })
    }

    /// Returns whether a majority of the voters has its data, not counting `without`. In a joint
    /// configuration, both majorities need it.
    pub(crate) fn keeps_majority(&self, membership: &Membership, without: Option<usize>) -> bool {
        let intact = |node: &&NodeId| {
            let host = (node.0 - 1) as usize;
            let incarnation = membership.member(**node).map(|known| known.incarnation);
            let member = incarnation.map(|incarnation| MemberId {
                node: **node,
                incarnation,
            });
            let here = self.hosts.get(host).zip(member);
            without != Some(host) && here.is_some_and(|(host, member)| host.is_intact(member))
        };

        let half = |voters: &[NodeId], silent: usize| {
            let all = voters.len() + silent;
            all == 0 || voters.iter().filter(intact).count() * 2 > all
        };
        half(membership.voters(), 0) && half(membership.outgoing(), membership.replaced().len())
    }

    pub(super) fn wipe(&mut self, host: usize, time: Duration) {
        if !self.may_lose_data(host) {
            return;
        }

        self.kill_process(host, "killed");
        self.record_fault(format!("node {}: its disk is wiped", host + 1));
        self.hosts[host].wiped = true;
        self.hosts[host].member = None;
        self.hosts[host].data_state = DataState::Intact;
        self.hosts[host].disk = raft_log_sim::SimDisk::new();

        // If there is an operator, the node starts as a new member. Otherwise it starts with its
        // old options and must be kept out.
        self.hosts[host].joins |= self.setup.changes_members();

        self.checks.on_wipe(host);
        self.start_in(host, time / 2);
    }

    /// Injects no further faults, but does not end those that last.
    pub(super) fn stop_new_faults(&mut self) {
        self.faults_active = false;
        self.loss_ppm = 0;
        self.duplicate_ppm = 0;
        self.reorder_ppm = 0;
        for host in &self.hosts {
            host.disk.cancel_faults();
        }
    }

    /// Ends all faults. Lost data stays lost.
    pub(crate) fn heal_all(&mut self) {
        self.stop_new_faults();
        self.net.starved_nodes.clear();
        self.net.blocked_channels.clear();
        self.net.partitioned_pairs.clear();
        self.net.stalled_entries.clear();
        self.net.delays.clear();
        self.net.lossy_pairs.clear();

        let now = self.now();
        for host in 0..self.hosts.len() {
            self.hosts[host].disk_slowdown = 1;
            self.hosts[host].cpu_wait = Duration::ZERO;
            self.hosts[host].stalled_until = Time::ZERO;
            self.hosts[host].disk.set_capacity(None);
            self.hosts[host].clock.set_rate(now, 1000);
            self.clock_changed(host);
            if self.hosts[host].paused {
                self.resume(host);
            }

            // A disk that was hanging continues.
            let epoch = self.hosts[host].epoch;
            self.events.schedule(now, Event::WriteDone { host, epoch });
        }

        self.release_packets();
        self.record_fault("all faults end");
    }
}
