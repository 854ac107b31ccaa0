//! Runs processes of the counter, and kills, adds and removes them while clients add to it.
//!
//! Each client adds 1, and receives the new total. If an acknowledged write was lost, a later one
//! gets the same total. If a write was applied twice, the total exceeds the number of writes.
//!
//! `RAFT_SEED_FACTOR` sets the number of rounds.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use raft_core::{
    Boot, ClusterId, Entry, Envelope, Index, LogId, MemberId, Message, Payload, RequestId, Sender,
    Term,
};
use raft_net_tcp::{Client, Dial, Local, Role, Versions};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use xtask_process::{Process, free_port, hermetic_command};

const CLIENTS: usize = 8;

/// After these writes, the other nodes have compacted the entries that a dead node needs.
const WRITES_FOR_A_SNAPSHOT: usize = 350;

/// Ends a test that hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(10);

static DIAL: LazyLock<Dial> = LazyLock::new(|| {
    let local = || Local::new(Versions::only(1), Default::default());
    Dial::new(Default::default(), Role::Client, local)
});

/// The text of the reply, or none if the connection has ended.
async fn request(client: &Client, text: &str) -> Option<String> {
    let reply = client.request(1, text.to_owned()).await.ok()?;
    Some(String::from_utf8(reply.body.to_vec()).unwrap())
}

async fn request_once(address: &str, text: &str) -> Option<String> {
    request(&Client::connect(address, &DIAL).await.ok()?, text).await
}

struct Node {
    member: MemberId,
    address: String,
    /// The arguments after the directory and the node id.
    arguments: Vec<String>,
    process: Option<Process>,
}

struct Cluster {
    nodes: BTreeMap<u64, Node>,
    last_id: u64,
    clients: Clients,
    dir: TempDir,
}

impl Cluster {
    /// Creates the directories of three initial members.
    fn create() -> Cluster {
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            last_id: 0,
            clients: Clients::default(),
            dir: tempfile::tempdir().unwrap(),
        };

        let ids = [(); 3].map(|()| cluster.create_node());
        let members = ids.map(|id| cluster.member_with_address(id));
        for node in cluster.nodes.values_mut() {
            node.arguments = members.to_vec();
        }
        cluster
    }

    /// Creates a node that knows no address but its own.
    fn create_node(&mut self) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        let output = self.command(id, &[]).output().unwrap();
        assert!(output.status.success(), "{output:?}");

        let address = format!("127.0.0.1:{}", free_port().unwrap());
        self.clients
            .history(|history| history.addresses.insert(id, address.clone()));
        let node = Node {
            member: String::from_utf8(output.stdout)
                .unwrap()
                .trim()
                .parse()
                .unwrap(),
            arguments: vec![address.clone()],
            address,
            process: None,
        };
        self.nodes.insert(id, node);
        id
    }

    fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    fn member_with_address(&self, id: u64) -> String {
        format!("{}={}", self.nodes[&id].member, self.nodes[&id].address)
    }

    fn command(&self, id: u64, arguments: &[String]) -> Command {
        let mut command = hermetic_command(env!("CARGO_BIN_EXE_counter"));
        command.arg(self.dir.path().join(id.to_string()));
        command.arg(id.to_string()).args(arguments);
        command
    }

    fn start(&mut self, id: u64) {
        let mut command = self.command(id, &self.nodes[&id].arguments);
        let process = Process::start(command.stdout(Stdio::null())).unwrap();
        self.nodes.get_mut(&id).unwrap().process = Some(process);
    }

    /// Starts a node that must fail, and returns its error.
    fn start_and_fail(&self, id: u64) -> String {
        let mut command = self.command(id, &self.nodes[&id].arguments);
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let output = Process::start(&mut command)
            .unwrap()
            .finish(WAIT_TIMEOUT)
            .unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    }

    fn process(&mut self, id: u64) -> &mut Process {
        self.nodes.get_mut(&id).unwrap().process.as_mut().unwrap()
    }

    /// Sends SIGKILL.
    fn kill(&mut self, id: u64) {
        assert_eq!(
            self.process(id).reap().unwrap(),
            None,
            "node {id} has ended"
        );
        self.process(id).kill().unwrap();
    }

    /// Sends a request to all nodes, because only the leader accepts it. Returns their replies.
    async fn request_all(&self, text: &str) -> Vec<String> {
        let mut replies = Vec::new();
        for node in self.nodes.values() {
            replies.extend(request_once(&node.address, text).await);
        }
        replies
    }

    /// Adds a node, and waits until it is a voter.
    async fn add(&mut self, id: u64) {
        let member = self.member_with_address(id);
        let is_voter = |members: String| members.contains(&format!("{member} voter"));
        while !request_once(&self.nodes[&id].address, "members")
            .await
            .is_some_and(is_voter)
        {
            self.request_all(&format!("add {member}")).await;
            sleep(PAUSE).await;
        }
        self.clients.check_read(id).await;
    }

    /// Removes a node, and waits until it has learned that, and has exited.
    async fn remove(&mut self, id: u64) {
        let status = loop {
            self.request_all(&format!("remove {}", self.nodes[&id].member))
                .await;
            if let Some(status) = self.process(id).reap().unwrap() {
                break status;
            }
            sleep(PAUSE).await;
        };
        assert!(
            status.success(),
            "the removed node {id} ended with {status}"
        );

        self.nodes.remove(&id);
        self.clients
            .history(|history| history.addresses.remove(&id));
    }
}

/// What the clients have seen.
#[derive(Default)]
struct History {
    /// The nodes that the clients try.
    addresses: BTreeMap<u64, String>,
    /// The replies to acknowledged writes.
    totals: Vec<u64>,
    /// The number of writes that were sent and not rejected.
    writes: u64,
    /// The node that has acknowledged the last write.
    leader: u64,
}

#[derive(Clone, Default)]
struct Clients(Arc<Mutex<History>>);

impl Clients {
    fn history<T>(&self, access: impl FnOnce(&mut History) -> T) -> T {
        access(&mut self.0.lock().unwrap())
    }

    /// Adds 1 again and again, on any node that accepts it.
    async fn write_forever(self) {
        loop {
            for (node, address) in self.history(|history| history.addresses.clone()) {
                if let Ok(client) = Client::connect(&address, &DIAL).await {
                    while self.write(node, &client).await {}
                }
                sleep(PAUSE).await;
            }
        }
    }

    /// Returns whether the write was acknowledged.
    async fn write(&self, node: u64, client: &Client) -> bool {
        self.history(|history| history.writes += 1);
        let reply = request(client, "1").await.unwrap_or_default();
        if reply.starts_with("rejected") {
            self.history(|history| history.writes -= 1);
        }

        let Ok(total) = reply.parse() else {
            return false;
        };
        self.history(|history| {
            history.totals.push(total);
            history.leader = node;
        });
        true
    }

    async fn wait_for_writes(&self, count: usize) {
        let acknowledged = || self.history(|history| history.totals.len());
        let wanted = acknowledged() + count;
        while acknowledged() < wanted {
            sleep(PAUSE).await;
        }
    }

    /// Checks that a read on this node has all acknowledged writes, and none that was not sent.
    async fn check_read(&self, node: u64) -> u64 {
        let address = self.history(|history| history.addresses[&node].clone());
        loop {
            let least = self.history(|history| history.totals.iter().max().copied());
            if let Some(reply) = request_once(&address, "get").await
                && let Ok(total) = reply.parse::<u64>()
            {
                let possible = least.unwrap_or(0)..=self.history(|history| history.writes);
                assert!(
                    possible.contains(&total),
                    "node {node} has {total}, not {possible:?}"
                );
                return total;
            }
            sleep(PAUSE).await;
        }
    }

    /// Checks that no read is behind the one before it. Without writes, all nodes must then agree.
    async fn check_nodes_agree(&self, nodes: &[u64]) {
        let mut totals = Vec::new();
        for &node in nodes.iter().chain(nodes.first()) {
            totals.push(self.check_read(node).await);
        }
        assert!(totals.is_sorted(), "the nodes differ: {totals:?}");
    }

    fn check_totals_are_unique(&self) {
        let mut totals = self.history(|history| history.totals.clone());
        totals.sort_unstable();
        let twice = totals.windows(2).find(|pair| pair[0] == pair[1]);
        assert_eq!(twice, None, "an acknowledged write was lost");
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The leader comes back too late for the log, and needs a snapshot.
    KillLeader,
    RestartOne,
    /// Afterwards, the disks have the only copies.
    RestartAll,
    /// A new node replaces a member, and another node is killed during each of the two changes.
    ReplaceMember,
    /// While a member is down, new nodes replace both others. It then knows no running node.
    ReplaceAllOthers,
}

async fn inject(fault: Fault, cluster: &mut Cluster, random: &mut fastrand::Rng) {
    let clients = cluster.clients.clone();
    let mut ids = cluster.ids();
    random.shuffle(&mut ids);

    match fault {
        Fault::KillLeader => {
            let leader = clients.history(|history| history.leader);
            cluster.kill(leader);
            clients.wait_for_writes(WRITES_FOR_A_SNAPSHOT).await;
            cluster.start(leader);
        }
        Fault::RestartOne => {
            cluster.kill(ids[0]);
            cluster.start(ids[0]);
        }
        Fault::RestartAll => {
            ids.iter().for_each(|&id| cluster.kill(id));
            ids.iter().for_each(|&id| cluster.start(id));
        }
        Fault::ReplaceMember => {
            let new = cluster.create_node();
            cluster.start(new);
            let survivors = [ids[1], ids[2], new];
            let mut restart_one = |cluster: &mut Cluster| {
                let id = random.choice(survivors).unwrap();
                cluster.kill(id);
                cluster.start(id);
            };

            cluster
                .request_all(&format!("add {}", cluster.member_with_address(new)))
                .await;
            restart_one(cluster);
            cluster.add(new).await;

            // Do not wait for the reply, so that the kill can hit the joint consensus.
            let remove = format!("remove {}", cluster.nodes[&ids[0]].member);
            let _ = timeout(PAUSE, cluster.request_all(&remove)).await;
            restart_one(cluster);
            cluster.remove(ids[0]).await;
        }
        Fault::ReplaceAllOthers => {
            cluster.kill(ids[0]);
            for &old in &ids[1..] {
                let new = cluster.create_node();
                cluster.start(new);
                cluster.add(new).await;
                cluster.remove(old).await;
            }
            cluster.start(ids[0]);
        }
    }

    for id in cluster.ids() {
        clients.check_read(id).await;
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_kills_and_membership_changes() {
    let mut cluster = Cluster::create();
    cluster.ids().into_iter().for_each(|id| cluster.start(id));

    let clients = cluster.clients.clone();
    let mut tasks = JoinSet::new();
    for _ in 0..CLIENTS {
        tasks.spawn(clients.clone().write_forever());
    }

    for seed in xtask_testing::seeds(0..1) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut faults = [
            Fault::KillLeader,
            Fault::RestartOne,
            Fault::RestartAll,
            Fault::ReplaceMember,
            Fault::ReplaceAllOthers,
        ];
        random.shuffle(&mut faults);

        for fault in faults {
            let step = async {
                clients
                    .wait_for_writes(random.usize(CLIENTS * 2..200))
                    .await;
                inject(fault, &mut cluster, &mut random).await;
                clients.wait_for_writes(CLIENTS * 2).await;
            };
            let ended = timeout(WAIT_TIMEOUT, step).await;
            assert!(ended.is_ok(), "no progress after {fault:?}");
            clients.check_totals_are_unique();
        }
    }

    tasks.shutdown().await;
    let ended = timeout(WAIT_TIMEOUT, clients.check_nodes_agree(&cluster.ids())).await;
    ended.expect("the cluster answers no reads");
    clients.history(|history| println!("{} acknowledged writes", history.totals.len()));
}

#[test]
fn a_node_that_has_lost_its_directory_does_not_bootstrap_again() {
    let cluster = Cluster::create();
    std::fs::remove_dir_all(cluster.dir.path().join("2")).unwrap();

    let error = cluster.start_and_fail(2);
    assert!(error.contains("not in the list of members"), "{error}");
}

#[tokio::test]
async fn a_node_that_has_seen_a_fork_does_not_start_again() {
    let mut cluster = Cluster::create();
    cluster.ids().into_iter().for_each(|id| cluster.start(id));
    // After a read, node 1 has committed entry 2.
    timeout(WAIT_TIMEOUT, cluster.clients.check_read(1))
        .await
        .unwrap();

    // Play a leader that has committed another entry 2.
    let boot = Boot(1);
    let entry = Entry {
        id: LogId::new(2, 1000),
        payload: Payload::Noop,
    };
    let envelope = Envelope {
        cluster: ClusterId(*b"example counter."),
        from: Sender {
            member: cluster.nodes[&2].member,
            boot,
        },
        to: cluster.nodes[&1].member,
        term: Term(1000),
        message: Message::AppendEntries {
            id: RequestId { boot, number: 1 },
            prev: LogId::new(1, 1),
            entries: vec![entry].into(),
            commit: Index(2),
        },
    };
    let body = postcard::to_vec(&(envelope, None::<u64>)).unwrap();
    let client = Client::connect(&cluster.nodes[&1].address, &DIAL)
        .await
        .unwrap();
    // The node exits, and sends no reply.
    let reply = timeout(WAIT_TIMEOUT, client.request(2, body)).await;
    reply.expect("the node has not stopped").unwrap_err();

    assert!(!cluster.process(1).wait(WAIT_TIMEOUT).unwrap().success());
    let error = cluster.start_and_fail(1);
    assert!(error.contains("node 2 in term 1000"), "{error}");
}
