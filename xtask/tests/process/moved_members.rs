//! All members move to other addresses, one after the other. Clients that know only the old
//! addresses continue to work.

use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use xtask::local::{Client, Echo, Journal, Node, free_ports};
use xtask_process::Process;

use crate::harness::{T, WAIT_TIMEOUT, binaries, election_arguments, eventually};

const TTL: Duration = Duration::from_secs(3);

/// Three nodes whose addresses can change.
struct Nodes {
    folder: TempDir,
    founders: String,
    addresses: Vec<String>,
    nodes: Vec<Node>,
}

impl Nodes {
    fn start() -> Nodes {
        let addresses = addresses();
        let founders: Vec<String> = (1..)
            .zip(&addresses)
            .map(|(id, address)| format!("{id}={address}"))
            .collect();
        let journals = (1..=3).map(|id| Journal::new(id, Echo::Off));
        let mut nodes = Nodes {
            folder: tempfile::tempdir().unwrap(),
            founders: founders.join(","),
            addresses,
            nodes: journals.map(Node::new).collect(),
        };
        (0..3).for_each(|node| nodes.run(node));
        nodes.client().acknowledged_write().unwrap();
        nodes
    }

    fn run(&mut self, node: usize) {
        let id = (node + 1).to_string();
        let data_dir = self.folder.path().join(&id).display().to_string();
        let address = &self.addresses[node];
        let mut arguments = ["serve", "--exit-with-stdin", "--id", &id]
            .map(str::to_owned)
            .to_vec();
        arguments.extend(["--listen", address, "--data-dir", &data_dir].map(str::to_owned));
        arguments.extend(["--cluster".to_owned(), self.founders.clone()]);
        arguments.extend(election_arguments(T));
        self.nodes[node]
            .start(&binaries().server, &arguments)
            .unwrap();
    }

    /// A client with the current addresses.
    fn client(&self) -> Client {
        Client::new(&binaries().client, self.addresses.clone()).with_timeout(WAIT_TIMEOUT)
    }

    /// Changes the address of a node as in `docs/operations/members.md`, without a pause.
    fn relocate(&mut self, node: usize, address: String) {
        self.nodes[node].ask_to_stop().unwrap();
        assert!(self.nodes[node].wait(WAIT_TIMEOUT).unwrap().success());
        self.addresses[node] = address.clone();
        self.run(node);
        let id = (node + 1).to_string();
        let steps: [&[&str]; 2] = [
            &["member", "update", &id, &address],
            &["health", "--all", "--wait", "60s"],
        ];
        for step in steps {
            self.client().run(step).unwrap().success().unwrap();
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if thread::panicking() {
            for (id, node) in (1..).zip(&self.nodes) {
                eprintln!("n{id}: {:#?}", node.journal.lines());
            }
        }
    }
}

fn start(command: &mut Command) -> Process {
    Process::start(command).unwrap()
}

fn addresses() -> Vec<String> {
    let ports = free_ports(3).unwrap();
    ports
        .iter()
        .map(|port| format!("127.0.0.1:{port}"))
        .collect()
}

/// Known fault F-C15.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn clients_follow_members_that_all_move() {
    let mut nodes = Nodes::start();
    let before = nodes.client();

    // One client is idle, one watches and knows a single address, and one holds a lock.
    let mut idle = before.shell().unwrap();
    assert!(idle.ask("put before 1").unwrap()["revision"].is_u64());
    let mut watch = start(
        before
            .with_endpoints(vec![nodes.addresses[0].clone()])
            .command()
            .args(["watch", "after", "--rev", "1", "--count", "1"])
            .stdout(Stdio::null()),
    );
    let done = nodes.folder.path().join("done");
    let script = "touch held; while [ ! -e done ]; do sleep 0.05; done";
    let ttl = format!("{}s", TTL.as_secs());
    let mut lock = start(
        before
            .command()
            .args(["lock", "job", "--ttl", &ttl, "--", "sh", "-c", script])
            .current_dir(nodes.folder.path()),
    );
    eventually("the lock to be held", || {
        std::fs::metadata(nodes.folder.path().join("held")).context("it is not")
    });

    // Another one waits for the lock, and its command uses the cluster.
    let client = binaries().client.display().to_string();
    let mut next = start(
        before
            .command()
            .args(["lock", "job", "--ttl", &ttl, "--", &client, "get", "after"])
            .stdout(Stdio::null()),
    );

    for (node, address) in addresses().into_iter().enumerate() {
        nodes.relocate(node, address);
    }

    nodes
        .client()
        .run(&["put", "after", "2"])
        .unwrap()
        .success()
        .unwrap();
    let answer = idle.ask("get after").unwrap();
    assert_eq!(answer["value"], "2", "{answer}");
    // Administrative commands also find the leader.
    let answer = idle.ask("member list").unwrap();
    assert_eq!(
        answer["members"].as_array().map(Vec::len),
        Some(3),
        "{answer}"
    );
    assert!(watch.wait(WAIT_TIMEOUT).unwrap().success());
    // If the lease was not renewed, the lock would be lost by now.
    thread::sleep(TTL * 5 / 4);
    std::fs::write(done, "").unwrap();
    let ended = lock.wait(WAIT_TIMEOUT).unwrap();
    assert!(ended.success(), "the lock was lost");
    assert!(next.wait(WAIT_TIMEOUT).unwrap().success());
}
