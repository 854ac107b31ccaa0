//! A client whose only route to the cluster is a TCP load balancer.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use raft_kv::{NodeConfig, Server};
use tempfile::TempDir;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use xtask_fixtures::certificates::{Authority, replace};
use xtask_fixtures::free_ports::addresses;
use xtask_process::Process;

use crate::common::{Ran, WAIT_TIMEOUT, command, run, wait_until, words};

/// The exit status for missing credentials or permissions.
const REFUSED: i32 = 9;

/// Three nodes with TLS. Nothing listens at their addresses in the membership. Only the nodes and
/// the load balancer know where they really are.
struct Hidden {
    nodes: BTreeMap<u64, Server>,
    runtime: Runtime,
    home: TempDir,
    ca: Authority,
    listed: BTreeMap<u64, String>,
    real: BTreeMap<u64, String>,
    balancer: String,
}

impl Hidden {
    fn start() -> Hidden {
        let home = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let real = addresses(3);
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let balancer = listener.local_addr().unwrap().to_string();
        runtime.spawn(balance(listener, real.values().cloned().collect()));

        let mut cluster = Hidden {
            nodes: BTreeMap::new(),
            runtime,
            ca: Authority::new(&home.path().join("certs")),
            home,
            listed: addresses(3),
            real,
            balancer,
        };
        cluster.ca.user("admin");
        for id in 1..=3 {
            cluster.start_node(id);
        }
        cluster.admin("health --all --wait 60s").exits(0);
        cluster
    }

    fn start_node(&mut self, id: u64) {
        let mut config = NodeConfig::new(id, self.path(&id.to_string()), self.listed.clone());
        config.listen = self.real[&id].clone();
        config.advertise = Some(self.listed[&id].clone());
        config.dial_override = self.real.clone();
        config.tls_dir = Some(self.ca.node(id));
        config.common_name_users = true;

        let node = self.runtime.block_on(Server::start(config)).unwrap();
        self.nodes.insert(id, node);
    }

    fn restart(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        node.stop();
        self.runtime.block_on(node.ended());

        self.start_node(id);
        self.admin("health --all --wait 60s").exits(0);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// A command with the certificate in `certs/USER`.
    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = command();
        command.current_dir(self.home.path());
        command.env("RAFT_ENDPOINTS", &self.balancer);
        command.env("RAFT_TLS_DIR", format!("certs/{user}"));
        command.arg("--timeout=60s").args(words(line));
        command
    }

    fn admin(&self, line: &str) -> Ran {
        run(&mut self.command("admin", line), "")
    }

    /// Runs a command three times, so that it connects to different nodes, and asserts its status.
    #[track_caller]
    fn always_exits(&self, user: &str, line: &str, status: i32) {
        for _ in 0..3 {
            run(&mut self.command(user, line), "").exits(status);
        }
    }

    fn leader(&self) -> u64 {
        let shown = self.admin("-o json leader");
        shown.exits(0).json()[0]["id"].as_u64().unwrap()
    }
}

/// Passes each connection to the next node that accepts it.
async fn balance(listener: TcpListener, nodes: Vec<String>) {
    let mut turns = nodes.iter().cycle();
    while let Ok((mut client, _)) = listener.accept().await {
        for address in turns.by_ref().take(nodes.len()) {
            if let Ok(mut node) = TcpStream::connect(address).await {
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut node).await });
                break;
            }
        }
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn all_commands_work() {
    let cluster = Hidden::start();
    for line in [
        "put colour red",
        "get colour",
        "lease grant 60s",
        "lock job -- true",
        "status",
        "member list",
        "check",
        "snapshot save --force backup.snap",
    ] {
        cluster.always_exits("admin", line, 0);
    }
    cluster.admin("check --files").exits(0);

    let next = cluster.leader() % 3 + 1;
    cluster.admin(&format!("leader move {next}")).exits(0);
    assert_eq!(cluster.leader(), next);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn each_user_keeps_its_permissions() {
    let cluster = Hidden::start();
    cluster.ca.user("web");
    // The certificates of etcd's clients have only a common name.
    for user in ["old", "boss", "stranger"] {
        cluster.ca.issue(user, &[], &[]);
    }
    for line in [
        "user add web --allow rw:web/*",
        "user add old --allow rw:old/*",
        "role add root",
        "user add boss --role root",
    ] {
        cluster.admin(line).exits(0);
    }
    // Even with authentication disabled, a common-name user cannot see password hashes.
    cluster.always_exits("old", "access show", REFUSED);
    cluster.admin("access close").exits(0);

    for user in ["web", "old"] {
        cluster.always_exits(user, &format!("put {user}/key 1"), 0);
        cluster.always_exits(user, "put other 1", REFUSED);
        cluster.always_exits(user, "snapshot save stolen.snap", REFUSED);
    }
    cluster.always_exits("boss", "put other 1", REFUSED);
    cluster.always_exits("stranger", "put other 1", REFUSED);

    // A token takes precedence over the certificate, until it is revoked.
    let token = cluster.admin("user token old").exits(0).out.clone();
    replace(&cluster.path("token"), &token);
    cluster.always_exits("web", "--token-file token put old/key 2", 0);
    cluster.always_exits("web", "--token-file token put web/key 2", REFUSED);
    cluster.admin("user remove old").exits(0);
    cluster.always_exits("web", "--token-file token put old/key 3", REFUSED);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_watch_ends_when_its_token_is_revoked() {
    let cluster = Hidden::start();
    cluster.ca.user("web");
    cluster.admin("user add web --allow r:key").exits(0);
    cluster.admin("put key 1").exits(0);
    let token = cluster.admin("user token web").exits(0).out.clone();
    replace(&cluster.path("token"), &token);

    let events = cluster.path("events");
    let mut watch = cluster.command("web", "--token-file token watch key --rev 1");
    let mut watch = Process::start(watch.stdout(File::create(&events).unwrap())).unwrap();
    wait_until("the first event", || !fs::read(&events).unwrap().is_empty());

    let users = cluster.admin("-o json user list").json();
    // The first user is admin.
    let id = users[0]["users"][1]["tokens"][0]["id"].as_str().unwrap();
    let revoke = format!("user token web --revoke {id}");
    cluster.admin(&revoke).exits(0);
    assert_eq!(watch.wait(WAIT_TIMEOUT).unwrap().code(), Some(REFUSED));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_lock_and_a_watch_survive_restarts_of_all_nodes() {
    let mut cluster = Hidden::start();
    let events = cluster.path("events");
    let mut watch = cluster.command("admin", "-o json watch count --rev 1");
    let _watch = Process::start(watch.stdout(File::create(&events).unwrap())).unwrap();

    let holds = "touch held; until test -e release; do sleep 0.1; done";
    let mut lock = cluster.command("admin", "lock job --ttl 30s -- sh -c");
    let mut lock = Process::start(lock.arg(holds)).unwrap();
    wait_until("the lock is held", || cluster.path("held").exists());

    for (count, id) in [cluster.leader(), 1, 2, 3].into_iter().enumerate() {
        cluster.restart(id);
        cluster.admin(&format!("put count {count}")).exits(0);
    }

    let seen = || fs::read_to_string(&events).unwrap();
    wait_until("the last event", || seen().contains(r#""value":"3""#));
    assert_eq!(seen().lines().count(), 4, "{}", seen());

    File::create(cluster.path("release")).unwrap();
    assert!(lock.wait(WAIT_TIMEOUT).unwrap().success());
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn leadership_moves_to_a_preferred_voter_and_the_voters_follow_a_list() {
    let cluster = Hidden::start();
    let preferred = cluster.leader() % 3 + 1;
    let listed = cluster.admin(&format!("member priority {preferred} 2"));
    assert!(listed.exits(0).out.contains("priority 2"), "{listed:?}");
    wait_until("it leads", || cluster.leader() == preferred);

    let voters = || {
        let replies = cluster.admin("-o json member list").json();
        let members = replies[0]["members"].as_array().unwrap();
        members
            .iter()
            .map(|member| member["id"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    let list = format!(
        "member set-voters 1={},2={}",
        cluster.listed[&1], cluster.listed[&2]
    );
    let third = &cluster.listed[&3];
    cluster.admin("member set-voters 1=other:1").exits(2);
    cluster
        .admin(&format!("{list},3={third},4=127.0.0.1:1"))
        .exits(0);
    assert_eq!(voters(), [1, 2, 3, 4]);
    cluster.admin(&list).exits(0);
    assert_eq!(voters(), [1, 2]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_node_forwards_its_own_removal() {
    let mut cluster = Hidden::start();
    let removed = cluster.leader() % 3 + 1;
    let other = removed % 3 + 1;

    // The first connection asks for the leader, and the second one is forwarded to it.
    let turns = [removed, removed, other].map(|id| cluster.real[&id].clone());
    let listener = cluster
        .runtime
        .block_on(TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    cluster.balancer = listener.local_addr().unwrap().to_string();
    cluster.runtime.spawn(balance(listener, turns.to_vec()));

    let left = cluster.admin(&format!("-o json member remove {removed}"));
    assert_eq!(
        left.exits(0).json()[0]["members"].as_array().unwrap().len(),
        2
    );
}
