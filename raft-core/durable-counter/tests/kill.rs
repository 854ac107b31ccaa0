//! Runs three processes of the counter, and kills them while clients add to it.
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

use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use raft_net_tcp::{Client, Dial, Local, Role, Versions};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use xtask_process::{Process, free_ports, hermetic_command};

const NODES: [usize; 3] = [1, 2, 3];
const CLIENTS: usize = 8;

/// After these writes, the other nodes have compacted the entries that a dead node needs.
const WRITES_FOR_A_SNAPSHOT: usize = 350;

/// Ends a test that hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(10);

fn address(node: usize) -> String {
    static PORTS: LazyLock<Vec<u16>> = LazyLock::new(|| free_ports(NODES.len()).unwrap());
    format!("127.0.0.1:{}", PORTS[node - 1])
}

async fn connect(node: usize) -> Option<Client> {
    let local = || Local::new(Versions::only(1), Default::default());
    let dial = Dial::new(Default::default(), Role::Client, local);
    Client::connect(&address(node), &dial).await.ok()
}

/// The text of the reply, or none if the connection has ended.
async fn request(client: &Client, text: &'static str) -> Option<String> {
    let reply = client.request(1, text).await.ok()?;
    Some(String::from_utf8(reply.body.to_vec()).unwrap())
}

struct Cluster {
    processes: [Option<Process>; 3],
    members: Vec<String>,
    dir: TempDir,
}

impl Cluster {
    /// Creates the directories, and collects the ids of the members.
    fn create() -> Cluster {
        let mut cluster = Cluster {
            processes: [None, None, None],
            members: Vec::new(),
            dir: tempfile::tempdir().unwrap(),
        };

        let member = |node| {
            let output = cluster.command(node).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let id = String::from_utf8(output.stdout).unwrap();
            format!("{}={}", id.trim(), address(node))
        };
        cluster.members = NODES.map(member).into();
        cluster
    }

    fn command(&self, node: usize) -> Command {
        let mut command = hermetic_command(env!("CARGO_BIN_EXE_counter"));
        command.arg(self.dir.path().join(node.to_string()));
        command.arg(node.to_string()).args(&self.members);
        command
    }

    fn start(&mut self, node: usize) {
        let process = Process::start(self.command(node).stdout(Stdio::null()));
        self.processes[node - 1] = Some(process.unwrap());
    }

    /// Sends SIGKILL.
    fn kill(&mut self, node: usize) {
        let mut process = self.processes[node - 1].take().unwrap();
        assert_eq!(process.reap().unwrap(), None, "node {node} has ended");
        process.kill().unwrap();
    }
}

/// What the clients have seen.
#[derive(Default)]
struct History {
    /// The replies to acknowledged writes.
    totals: Vec<u64>,
    /// The number of writes that were sent and not rejected.
    writes: u64,
    /// The node that has acknowledged the last write.
    leader: usize,
}

#[derive(Clone, Default)]
struct Clients(Arc<Mutex<History>>);

impl Clients {
    fn history<T>(&self, access: impl FnOnce(&mut History) -> T) -> T {
        access(&mut self.0.lock().unwrap())
    }

    /// Adds 1 again and again, on any node that accepts it.
    async fn write_forever(self) {
        for node in NODES.into_iter().cycle() {
            if let Some(client) = connect(node).await {
                while self.write(node, &client).await {}
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns whether the write was acknowledged.
    async fn write(&self, node: usize, client: &Client) -> bool {
        self.history(|history| history.writes += 1);
        let reply = request(client, "1").await.unwrap_or_default();
        if reply.starts_with("refused") {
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
    async fn check_read(&self, node: usize) -> u64 {
        loop {
            let least = self.history(|history| history.totals.iter().max().copied());
            if let Some(client) = connect(node).await
                && let Some(reply) = request(&client, "get").await
                && let Ok(total) = reply.parse::<u64>()
            {
                let possible = least.unwrap()..=self.history(|history| history.writes);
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
    async fn check_nodes_agree(&self) {
        let mut totals = Vec::new();
        for node in [1, 2, 3, 1] {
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

/// Kills the leader, then a follower, then all nodes.
async fn round(cluster: &mut Cluster, clients: &Clients, random: &mut fastrand::Rng) {
    // The old leader comes back too late for the log, and needs a snapshot.
    clients.wait_for_writes(random.usize(1..200)).await;
    let leader = clients.history(|history| history.leader);
    cluster.kill(leader);
    clients.wait_for_writes(WRITES_FOR_A_SNAPSHOT).await;
    cluster.start(leader);
    clients.check_read(leader).await;

    // A follower comes back at once.
    let follower = clients.history(|history| history.leader) % NODES.len() + 1;
    cluster.kill(follower);
    cluster.start(follower);
    clients.check_read(follower).await;

    // Afterwards, the disks have the only copies.
    clients.wait_for_writes(random.usize(1..200)).await;
    for node in NODES {
        cluster.kill(node);
    }
    for node in NODES {
        cluster.start(node);
    }
    for node in NODES {
        clients.check_read(node).await;
    }

    clients.wait_for_writes(CLIENTS * 2).await;
    clients.check_totals_are_unique();
}

#[tokio::test]
async fn acknowledged_writes_survive_kills() {
    let mut cluster = Cluster::create();
    for node in NODES {
        cluster.start(node);
    }

    let clients = Clients::default();
    let mut tasks = JoinSet::new();
    for _ in 0..CLIENTS {
        tasks.spawn(clients.clone().write_forever());
    }

    for seed in xtask_testing::seeds(0..1) {
        let mut random = fastrand::Rng::with_seed(seed);
        let ended = timeout(WAIT_TIMEOUT, round(&mut cluster, &clients, &mut random)).await;
        ended.expect("the cluster makes no progress");
    }

    tasks.shutdown().await;
    let ended = timeout(WAIT_TIMEOUT, clients.check_nodes_agree()).await;
    ended.expect("the cluster answers no reads");
    clients.history(|history| println!("{} acknowledged writes", history.totals.len()));
}

#[test]
fn a_node_that_has_lost_its_directory_does_not_bootstrap_again() {
    let cluster = Cluster::create();
    std::fs::remove_dir_all(cluster.dir.path().join("2")).unwrap();

    let mut command = cluster.command(2);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let output = Process::start(&mut command)
        .unwrap()
        .finish(WAIT_TIMEOUT)
        .unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(error.contains("not in the list of members"), "{error}");
}
