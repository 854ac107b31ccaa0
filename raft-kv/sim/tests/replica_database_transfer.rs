//! The race between the log and a transfer: both can bring a follower the state that it lacks. The
//! transfer must not win with an older database. Nor must it fail because its sources are a little
//! behind.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use raft_core::{Config, Incarnation, MemberId, NodeId, RoleName, SnapshotPolicy};
use raft_kv_sim::scripted::ScriptedNode;
use raft_kv_sim::{Chain, DatabaseWorkload};
use raft_log::Options;
use raft_log_sim::SimDisk;
use raft_node_database::{
    DATABASE_DIR, Database, DatabaseBackend, DatabaseFiles, DatabaseHost, ReadAccess,
};
use raft_node_disk::{load_state, open_with};
use raft_node_machine::wire::SnapshotFile;
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, OpaqueCommand};
use raft_node_replica::fetch_objects::Object;
use raft_node_replica::wire::{FetchMessage, SnapshotMessage, SnapshotProgress};
use raft_node_replica::{Action, ClusterOrigin, PeerMessage, ReplicaConfig, SessionBackend};

use crate::replica_harness::initial_members;

const TICK: Duration = Duration::from_millis(10);
const ELECTION_TICKS: u32 = 100;
const SNAPSHOT_ENTRIES: u64 = 20;

fn dir() -> &'static Path {
    Path::new("/data")
}

struct Node {
    scripted: ScriptedNode<DatabaseFiles<SimDisk>>,
    disk: SimDisk,
}

impl Node {
    fn start(id: u64) -> Self {
        let disk = SimDisk::new();
        let engine_disk = disk.clone();
        let host = DatabaseHost::new(move |dir| Chain::open(&engine_disk, dir, id));
        let mut backend = DatabaseBackend::new(host);

        let mut options = Options::default();
        options.segment_bytes = 8192;
        options.record_bytes_max = 1024;
        options.advanced.background = false;
        let incarnation = || Incarnation(id);
        let directory = open_with(disk.clone(), dir(), id, options, &backend, incarnation).unwrap();
        load_state(&disk, &directory, dir(), &mut backend).unwrap();

        let mut policy = SnapshotPolicy::new();
        policy.entries_max = SNAPSHOT_ENTRIES;
        policy.retained_entries = 0;

        let mut settings = Config::new(id);
        settings.snapshots = Some(policy);
        settings.election_timeout_ticks = ELECTION_TICKS;
        settings.heartbeat_ticks = 3;
        let config = ReplicaConfig::new(settings);
        let origin = ClusterOrigin::Bootstrap(initial_members(1..=3));
        let mut scripted = ScriptedNode::start(directory, origin, config, backend).unwrap();
        scripted.start_worker(disk.clone(), dir());
        Self { scripted, disk }
    }

    fn member(&self) -> MemberId {
        self.scripted.replica.identity().member
    }

    fn read_access(&self) -> Option<ReadAccess> {
        self.scripted.replica.backend().read_access()
    }

    fn report_corruption(&self) {
        let access = self.read_access().unwrap();
        let read = access.read::<<Chain as DatabaseWorkload>::Database, ()>(|_| {
            Err(ErrorKind::InvalidData.into())
        });
        read.unwrap().unwrap_err();
    }

    /// The number of sessions in the database on its disk.
    fn sessions(&self) -> usize {
        let database = Chain::open(&self.disk.fork(), &dir().join(DATABASE_DIR), 0);
        // One record belongs to no session.
        database.unwrap().records().unwrap().len() - 1
    }

    /// Returns the database's salt, which shows which node has created the database.
    fn salt(&self) -> Vec<u8> {
        let file = dir().join(DATABASE_DIR).join("salt");
        self.disk.content(&file).unwrap()
    }
}

struct Packet {
    from: MemberId,
    to: NodeId,
    sent_at: u32,
    message: PeerMessage,
}

/// Three nodes. The test delays the messages to one follower.
#[derive(Default)]
struct Cluster {
    nodes: Vec<Node>,
    leader: usize,
    follower: usize,
    /// In ticks.
    now: u32,
    network: VecDeque<Packet>,
    /// Messages of the core are delayed if they were sent after this time.
    log_delayed_after: Option<u32>,
    /// Delays all messages of the core once the leader has applied a session.
    is_commit_delayed: bool,
    is_transfer_delayed: bool,
    /// Delays the requests for databases, but not those for snapshot files.
    are_images_delayed: bool,
    /// What the follower has reported about snapshots.
    reports: Vec<SnapshotProgress>,
    /// The announced snapshots. Their files never arrive, but the database needs none of them.
    snapshots: Vec<SnapshotFile>,
}

impl Cluster {
    fn with_leader() -> Self {
        let mut cluster = Self {
            nodes: (1..=3).map(Node::start).collect(),
            ..Self::default()
        };
        cluster.run(5 * ELECTION_TICKS);

        cluster.find_leader();
        cluster.follower = (cluster.leader + 1) % 3;
        cluster
    }

    /// Only the leader has applied a session. Then a read has found corruption in its database.
    fn with_corrupt_leader() -> Self {
        let mut cluster = Self::with_leader();
        cluster.is_commit_delayed = true;
        cluster.open_session();
        assert_eq!(cluster.nodes.iter().map(Node::sessions).sum::<usize>(), 1);

        cluster.leader().report_corruption();
        cluster
    }

    /// The follower has no session. It has asked for a database, and the leader has made an image
    /// with one session. Both the log and the transfer are delayed.
    fn with_transfer() -> Self {
        let mut cluster = Self::with_leader();
        cluster.log_delayed_after = Some(cluster.now);
        cluster.is_transfer_delayed = true;

        cluster.open_session();
        cluster.announce_snapshot();
        assert_eq!(cluster.follower().sessions(), 0);
        cluster
    }

    fn find_leader(&mut self) {
        let leads = |node: &Node| node.scripted.replica.view().role == RoleName::Leader;
        self.leader = self.nodes.iter().position(leads).unwrap();
    }

    fn leader(&self) -> &Node {
        &self.nodes[self.leader]
    }

    fn follower(&self) -> &Node {
        &self.nodes[self.follower]
    }

    fn open_session(&mut self) {
        let command = encode_command(&Command::<OpaqueCommand>::register_session());
        let replica = &mut self.nodes[self.leader].scripted.replica;
        replica.write(vec![(command, ())]);
        self.run(5);
    }

    /// Tells the follower that it needs a snapshot with all entries of the leader.
    fn announce_snapshot(&mut self) {
        let raft = self.leader().scripted.replica.raft().unwrap();
        let file = SnapshotFile {
            last: raft.last(),
            bytes: 1000,
            checksum: 0,
        };
        let announcement = SnapshotMessage::Announce {
            file,
            term: raft.term(),
            sources: Vec::new(),
        };

        let leader = self.leader().member();
        let replica = &mut self.nodes[self.follower].scripted.replica;
        replica.receive_message(leader, PeerMessage::Snapshot(announcement));
        self.snapshots.push(file);
        self.run(2);
    }

    fn finish_transfer(&mut self) {
        self.is_transfer_delayed = false;
        self.run(ELECTION_TICKS / 2);
    }

    /// Panics if the database of the follower ever goes back.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += 1;
            for node in &mut self.nodes {
                node.scripted.advance(TICK);
            }

            loop {
                let before = self.follower().sessions();
                self.settle();
                assert!(self.follower().sessions() >= before, "it has lost entries");

                let Some(packet) = self.next_packet() else {
                    break;
                };
                if let PeerMessage::Snapshot(SnapshotMessage::Progress { progress, .. }) =
                    packet.message
                {
                    self.reports.push(progress);
                }
                let replica = &mut self.nodes[packet.to.0 as usize - 1].scripted.replica;
                replica.receive_message(packet.from, packet.message);
            }
        }
    }

    fn settle(&mut self) {
        for node in &mut self.nodes {
            let from = node.member();
            let settled = node.scripted.settle(|_, action| {
                if let Action::Send { to, message } = action {
                    self.network.push_back(Packet {
                        from,
                        to,
                        sent_at: self.now,
                        message,
                    });
                }
            });
            settled.unwrap();
        }
    }

    fn next_packet(&mut self) -> Option<Packet> {
        let at = self
            .network
            .iter()
            .position(|packet| !self.is_delayed(packet))?;
        self.network.remove(at)
    }

    fn is_delayed(&self, packet: &Packet) -> bool {
        let is_to_follower = packet.to == self.follower().member().node;
        match &packet.message {
            PeerMessage::Raft(_) if self.is_commit_delayed => {
                self.leader().scripted.replica.backend().session_count() > 0
            }
            PeerMessage::Raft(_) if is_to_follower => {
                (self.log_delayed_after).is_some_and(|time| packet.sent_at > time)
            }
            PeerMessage::Fetch(FetchMessage::Response(_)) => self.is_transfer_delayed,
            PeerMessage::Fetch(FetchMessage::Request(request)) if self.are_images_delayed => {
                Object::from_name(&request.object).is_none()
            }
            PeerMessage::Fetch(FetchMessage::Request(request)) => {
                let mut names = self
                    .snapshots
                    .iter()
                    .map(|file| Object::snapshot(*file).name());
                names.any(|name| name == request.object)
            }
            _ => false,
        }
    }
}

#[test]
fn follower_installs_a_database_image_that_arrives_before_the_log() {
    let mut cluster = Cluster::with_transfer();
    cluster.open_session();

    cluster.finish_transfer();
    assert_eq!(cluster.follower().salt(), cluster.leader().salt());
    assert_eq!(cluster.follower().sessions(), 1);
    assert_eq!(cluster.leader().sessions(), 2);
}

#[test]
fn database_transfer_is_abandoned_once_the_log_has_caught_up() {
    let mut cluster = Cluster::with_transfer();
    cluster.open_session();

    cluster.log_delayed_after = None;
    cluster.run(5);
    assert_eq!(cluster.follower().sessions(), 2);

    cluster.finish_transfer();
    assert_ne!(cluster.follower().salt(), cluster.leader().salt());
}

#[test]
fn a_transfer_asks_for_a_newer_image_when_the_follower_needs_a_later_snapshot() {
    let mut cluster = Cluster::with_transfer();
    cluster.open_session();
    let after_second = cluster.now;
    cluster.open_session();
    cluster.announce_snapshot();

    // The log brings more than the first image has, but less than the follower needs by now.
    cluster.log_delayed_after = Some(after_second);
    cluster.run(5);
    assert_eq!(cluster.follower().sessions(), 2);

    cluster.finish_transfer();
    assert_eq!(cluster.follower().sessions(), 3);
}

#[test]
fn corrupt_leader_serves_no_reads_until_its_database_is_replaced() {
    let mut cluster = Cluster::with_corrupt_leader();
    let corrupt_salt = cluster.leader().salt();

    cluster.run(ELECTION_TICKS / 4);
    assert!(cluster.leader().read_access().is_none());

    cluster.is_commit_delayed = false;
    cluster.run(ELECTION_TICKS / 2);
    assert_ne!(cluster.leader().salt(), corrupt_salt);
    assert!(cluster.leader().read_access().is_some());
}

#[test]
fn corrupt_node_serves_reads_again_if_no_peer_has_a_recent_database() {
    let mut cluster = Cluster::with_corrupt_leader();
    let corrupt_salt = cluster.leader().salt();

    cluster.run(4 * ELECTION_TICKS);

    assert_eq!(cluster.leader().salt(), corrupt_salt);
    assert!(cluster.leader().read_access().is_some());
}

/// Otherwise, each member would wait for an image of another one.
#[test]
fn corrupt_nodes_keep_applying_if_the_only_intact_node_needs_a_transfer() {
    let mut cluster = Cluster::with_transfer();
    cluster.leader().report_corruption();
    cluster.nodes[(cluster.follower + 1) % 3].report_corruption();
    cluster.run(1);

    cluster.finish_transfer();
    // A corrupt leader tries to transfer its leadership, and takes no writes meanwhile.
    cluster.run(ELECTION_TICKS);
    cluster.find_leader();
    cluster.open_session();

    assert_eq!(cluster.follower().sessions(), 0);
    assert_eq!(cluster.leader().sessions(), 2);
}

/// A node with an outdated membership learns of useful sources only from the snapshot.
#[test]
fn announced_snapshot_is_installed_although_an_earlier_database_fetch_fails() {
    let mut cluster = Cluster::with_leader();
    cluster.log_delayed_after = Some(cluster.now);
    cluster.are_images_delayed = true;
    cluster.follower().report_corruption();
    cluster.run(2 * ELECTION_TICKS);

    // The leader compacts entries that the follower never gets, and announces its snapshot.
    for _ in 0..SNAPSHOT_ENTRIES {
        cluster.open_session();
    }
    cluster.network.clear();
    cluster.log_delayed_after = None;
    cluster.run(2 * ELECTION_TICKS);
    assert!(!cluster.reports.is_empty());
    assert!(cluster.follower().read_access().is_none());

    // The attempt fails, so the corrupt database serves reads.
    cluster.run(3 * ELECTION_TICKS);
    assert!(cluster.follower().read_access().is_some());
    assert!(!cluster.reports.contains(&SnapshotProgress::NotStored));

    cluster.are_images_delayed = false;
    cluster.run(2 * ELECTION_TICKS);
    assert!(cluster.reports.contains(&SnapshotProgress::Complete));
    assert_eq!(cluster.follower().sessions(), cluster.leader().sessions());
}
