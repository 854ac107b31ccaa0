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
use xtask_process::Process;
use xtask_testing::certificates::{Authority, replace};
use xtask_testing::free_ports::addresses;

use crate::common::{
    CliOutput, WAIT_TIMEOUT, cli_command, run_with_input, split_words, wait_until,
};

/// The exit status for missing credentials or permissions.
const EXIT_CODE_REJECTED: i32 = 9;

/// Three nodes with TLS. Nothing listens at their addresses in the membership. Only the nodes and
/// the load balancer know where they really are.
struct ClusterBehindBalancer {
    nodes: BTreeMap<u64, Server>,
    runtime: Runtime,
    home: TempDir,
    ca: Authority,
    advertised_addresses: BTreeMap<u64, String>,
    listen_addresses: BTreeMap<u64, String>,
    balancer_address: String,
}

impl ClusterBehindBalancer {
    fn start() -> ClusterBehindBalancer {
        let home = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let listen_addresses = addresses(3);
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let balancer_address = listener.local_addr().unwrap().to_string();
        runtime.spawn(run_round_robin_balancer(
            listener,
            listen_addresses.values().cloned().collect(),
        ));

        let mut cluster = ClusterBehindBalancer {
            nodes: BTreeMap::new(),
            runtime,
            ca: Authority::new(&home.path().join("certs")),
            home,
            advertised_addresses: addresses(3),
            listen_addresses,
            balancer_address,
        };
        cluster.ca.user("admin");
        for id in 1..=3 {
            cluster.start_node(id);
        }
        cluster
            .run_as_admin("health --all --wait 60s")
            .assert_exit_code(0);
        cluster
    }

    fn start_node(&mut self, id: u64) {
        let mut config = NodeConfig::new(
            id,
            self.path(&id.to_string()),
            self.advertised_addresses.clone(),
        );
        config.listen = self.listen_addresses[&id].clone();
        config.advertise = Some(self.advertised_addresses[&id].clone());
        config.dial_override = self.listen_addresses.clone();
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
        self.run_as_admin("health --all --wait 60s")
            .assert_exit_code(0);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// A command with the certificate in `certs/USER`.
    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = cli_command();
        command.current_dir(self.home.path());
        command.env("RAFT_ENDPOINTS", &self.balancer_address);
        command.env("RAFT_TLS_DIR", format!("certs/{user}"));
        command.arg("--timeout=60s").args(split_words(line));
        command
    }

    fn run_as_admin(&self, line: &str) -> CliOutput {
        run_with_input(&mut self.command("admin", line), "")
    }

    /// Runs a command three times, so that it connects to different nodes, and asserts its status.
    #[track_caller]
    fn assert_exit_code_via_each_node(&self, user: &str, line: &str, status: i32) {
        for _ in 0..3 {
            run_with_input(&mut self.command(user, line), "").assert_exit_code(status);
        }
    }

    fn leader(&self) -> u64 {
        let shown = self.run_as_admin("-o json leader");
        shown.assert_exit_code(0).json_lines()[0]["id"]
            .as_u64()
            .unwrap()
    }
}

/// Passes each connection to the next node that accepts it.
async fn run_round_robin_balancer(listener: TcpListener, nodes: Vec<String>) {
    let mut round_robin = nodes.iter().cycle();
    while let Ok((mut client, _)) = listener.accept().await {
        for address in round_robin.by_ref().take(nodes.len()) {
            if let Ok(mut node) = TcpStream::connect(address).await {
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut node).await });
                break;
            }
        }
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn all_commands_work_through_a_load_balancer() {
    let cluster = ClusterBehindBalancer::start();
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
        cluster.assert_exit_code_via_each_node("admin", line, 0);
    }
    cluster.run_as_admin("check --files").assert_exit_code(0);

    let next = cluster.leader() % 3 + 1;
    cluster
        .run_as_admin(&format!("leader move {next}"))
        .assert_exit_code(0);
    assert_eq!(cluster.leader(), next);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn the_steps_that_enable_authentication_also_succeed_in_a_new_cluster() {
    let cluster = ClusterBehindBalancer::start();
    for line in [
        "user add web --allow rw:web/*",
        "user add monitor",
        "user add backup --allow r:*",
        "access show",
        "access close",
        "user allow monitor r:probe",
    ] {
        cluster.run_as_admin(line).assert_exit_code(0);
    }
    let again = cluster.run_as_admin("user add monitor");
    again.assert_exit_code(EXIT_CODE_REJECTED);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn adding_the_user_backup_says_that_it_can_still_save_backups() {
    let cluster = ClusterBehindBalancer::start();

    let added = cluster.run_as_admin("user add backup --allow r:web/*");

    let said = &added.assert_exit_code(0).stdout;
    assert!(said.contains("can still save backups"), "{said}");
}

/// A company's CA may issue any common name, and nobody has granted anything to this one.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn the_common_name_backup_reads_nothing_in_a_new_cluster() {
    let cluster = ClusterBehindBalancer::start();
    cluster.run_as_admin("put secret 1").assert_exit_code(0);

    cluster.ca.user("backup");
    cluster.assert_exit_code_via_each_node("backup", "snapshot save --force backup.snap", 0);

    cluster.ca.issue("backup", &[], &[]);
    cluster.assert_exit_code_via_each_node("backup", "get secret", EXIT_CODE_REJECTED);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn permissions_are_enforced_through_a_load_balancer() {
    let cluster = ClusterBehindBalancer::start();
    cluster.ca.user("web");
    // The certificates of etcd's clients have only a common name.
    for user in ["old", "boss", "stranger"] {
        cluster.ca.issue(user, &[], &[]);
    }
    for line in [
        "access open",
        "user add web --allow rw:web/*",
        "user add old --allow rw:old/*",
        "role add root",
        "user add boss --role root",
    ] {
        cluster.run_as_admin(line).assert_exit_code(0);
    }
    // Even with authentication disabled, a common-name user cannot see password hashes.
    cluster.assert_exit_code_via_each_node("old", "access show", EXIT_CODE_REJECTED);
    cluster.run_as_admin("access close").assert_exit_code(0);

    for user in ["web", "old"] {
        cluster.assert_exit_code_via_each_node(user, &format!("put {user}/key 1"), 0);
        cluster.assert_exit_code_via_each_node(user, "put other 1", EXIT_CODE_REJECTED);
        cluster.assert_exit_code_via_each_node(
            user,
            "snapshot save stolen.snap",
            EXIT_CODE_REJECTED,
        );
    }
    cluster.assert_exit_code_via_each_node("boss", "put other 1", EXIT_CODE_REJECTED);
    cluster.assert_exit_code_via_each_node("stranger", "put other 1", EXIT_CODE_REJECTED);

    // A token takes precedence over the certificate, until it is revoked.
    let token = cluster
        .run_as_admin("user token old")
        .assert_exit_code(0)
        .stdout
        .clone();
    replace(&cluster.path("token"), &token);
    cluster.assert_exit_code_via_each_node("web", "--token-file token put old/key 2", 0);
    cluster.assert_exit_code_via_each_node(
        "web",
        "--token-file token put web/key 2",
        EXIT_CODE_REJECTED,
    );
    cluster.run_as_admin("user remove old").assert_exit_code(0);
    cluster.assert_exit_code_via_each_node(
        "web",
        "--token-file token put old/key 3",
        EXIT_CODE_REJECTED,
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_watch_ends_when_its_token_is_revoked() {
    let cluster = ClusterBehindBalancer::start();
    cluster.ca.user("web");
    cluster
        .run_as_admin("user add web --allow r:key")
        .assert_exit_code(0);
    cluster.run_as_admin("put key 1").assert_exit_code(0);
    let token = cluster
        .run_as_admin("user token web")
        .assert_exit_code(0)
        .stdout
        .clone();
    replace(&cluster.path("token"), &token);

    let events = cluster.path("events");
    let mut watch = cluster.command("web", "--token-file token watch key --rev 1");
    let mut watch = Process::start(watch.stdout(File::create(&events).unwrap())).unwrap();
    wait_until("the first event", || !fs::read(&events).unwrap().is_empty());

    let users = cluster.run_as_admin("-o json user list").json_lines();
    let web = users[0]["users"].as_array().unwrap().last().unwrap();
    let id = web["tokens"][0]["id"].as_str().unwrap();
    let revoke = format!("user token web --revoke {id}");
    cluster.run_as_admin(&revoke).assert_exit_code(0);
    assert_eq!(
        watch.wait(WAIT_TIMEOUT).unwrap().code(),
        Some(EXIT_CODE_REJECTED)
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_lock_and_a_watch_survive_restarts_of_all_nodes() {
    let mut cluster = ClusterBehindBalancer::start();
    let events = cluster.path("events");
    let mut watch = cluster.command("admin", "-o json watch count --rev 1");
    let _watch = Process::start(watch.stdout(File::create(&events).unwrap())).unwrap();

    let hold_script = "touch held; until test -e release; do sleep 0.1; done";
    let mut lock = cluster.command("admin", "lock job --ttl 30s -- sh -c");
    let mut lock = Process::start(lock.arg(hold_script)).unwrap();
    wait_until("the lock is held", || cluster.path("held").exists());

    for (count, id) in [cluster.leader(), 1, 2, 3].into_iter().enumerate() {
        cluster.restart(id);
        cluster
            .run_as_admin(&format!("put count {count}"))
            .assert_exit_code(0);
    }

    let seen = || fs::read_to_string(&events).unwrap();
    wait_until("the last event", || seen().contains(r#""value":"3""#));
    assert_eq!(seen().lines().count(), 4, "{}", seen());

    File::create(cluster.path("release")).unwrap();
    assert!(lock.wait(WAIT_TIMEOUT).unwrap().success());
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn member_priority_moves_leadership_and_set_voters_changes_the_membership() {
    let cluster = ClusterBehindBalancer::start();
    let preferred = cluster.leader() % 3 + 1;
    let listed = cluster.run_as_admin(&format!("member priority {preferred} 2"));
    assert!(
        listed.assert_exit_code(0).stdout.contains("priority 2"),
        "{listed:?}"
    );
    wait_until("it leads", || cluster.leader() == preferred);

    let voters = || {
        let replies = cluster.run_as_admin("-o json member list").json_lines();
        let members = replies[0]["members"].as_array().unwrap();
        members
            .iter()
            .map(|member| member["id"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    let list = format!(
        "member set-voters 1={},2={}",
        cluster.advertised_addresses[&1], cluster.advertised_addresses[&2]
    );
    let third = &cluster.advertised_addresses[&3];
    cluster
        .run_as_admin("member set-voters 1=other:1")
        .assert_exit_code(2);
    cluster
        .run_as_admin(&format!("{list},3={third},4=127.0.0.1:1"))
        .assert_exit_code(0);
    assert_eq!(voters(), [1, 2, 3, 4]);
    cluster.run_as_admin(&list).assert_exit_code(0);
    assert_eq!(voters(), [1, 2]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn member_remove_succeeds_when_forwarded_by_the_removed_node() {
    let mut cluster = ClusterBehindBalancer::start();
    let removed = cluster.leader() % 3 + 1;
    let other = removed % 3 + 1;

    // The first connection asks for the leader, and the second one is forwarded to it.
    let targets = [removed, removed, other].map(|id| cluster.listen_addresses[&id].clone());
    let listener = cluster
        .runtime
        .block_on(TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    cluster.balancer_address = listener.local_addr().unwrap().to_string();
    cluster
        .runtime
        .spawn(run_round_robin_balancer(listener, targets.to_vec()));

    let left = cluster.run_as_admin(&format!("-o json member remove {removed}"));
    assert_eq!(
        left.assert_exit_code(0).json_lines()[0]["members"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}
