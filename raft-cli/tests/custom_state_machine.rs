//! `raft-cli` with an application that replicates its own state machine, in three processes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdin, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raft_node::{NodeConfig, Replicated, State};
use serde::{Deserialize, Serialize};
use xtask_process::{Process, hermetic_command};
use xtask_testing::free_ports::addresses;

use crate::common::{CliOutput, assert_no_divergence, cli_command, run_with_input, wait_until};

/// The numbers that were added, and how often.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NumberCounts(BTreeMap<u64, u64>);

impl State for NumberCounts {
    type Command = u64;
    type Output = ();

    fn apply(&mut self, number: u64) {
        *self.0.entry(number).or_default() += 1;
    }
}

/// Not a test: `NodeProcess::start` runs the test harness with only this function. It adds each
/// number that it reads, and prints it when it was applied. After an empty line, it prints all
/// numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helper_process_runs_a_node() {
    let Ok(config) = std::env::var("RAFT_TEST_NODE") else {
        return;
    };
    let mut parts = config.split('|');
    let mut next = || parts.next().unwrap();
    let id = next().parse().unwrap();
    let dir = next();
    let listen = next();
    let cluster = next();
    let initial = cluster.split(',').filter_map(|node| node.split_once('='));
    let config = match cluster {
        "" => NodeConfig::joining(id, dir, listen),
        _ => NodeConfig::new(id, dir, initial.map(|(id, at)| (id.parse().unwrap(), at))),
    };
    let numbers = Replicated::<NumberCounts>::start(config)
        .await
        .unwrap()
        .timeout(Duration::from_secs(60));
    let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in std::io::stdin().lines() {
            sender.send(line.unwrap()).unwrap();
        }
    });
    while let Some(line) = lines.recv().await {
        let numbers = numbers.clone();
        match line.parse() {
            Ok(number) => {
                tokio::spawn(async move {
                    numbers.apply(number).await.unwrap();
                    println!("\n> {number}");
                });
            }
            Err(_) => {
                let all = numbers.read(|numbers| format!("{:?}", numbers.0)).await;
                println!("\n= {}", all.unwrap());
            }
        }
    }
}

/// A node in a process of its own.
struct NodeProcess {
    process: Process,
    stdin: Arc<Mutex<ChildStdin>>,
    /// The lines that the process has printed.
    printed: Arc<Mutex<Vec<String>>>,
    /// The thread that collects the printed lines until the process has ended.
    reader: thread::JoinHandle<()>,
}

impl NodeProcess {
    /// Starts the process. `cluster` is empty for a node that joins.
    fn start(id: u64, dir: &Path, listen: &str, cluster: &str) -> Self {
        let test = "custom_state_machine::helper_process_runs_a_node";
        let mut command = hermetic_command(std::env::current_exe().unwrap());
        command
            .args([test, "--exact", "--nocapture"])
            .env(
                "RAFT_TEST_NODE",
                format!("{id}|{}|{listen}|{cluster}", dir.display()),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Process::start(&mut command).unwrap();

        let stdin = Arc::new(Mutex::new(process.stdin.take().unwrap()));
        let printed = Arc::<Mutex<Vec<String>>>::default();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let printed_lines = printed.clone();
        let reader = thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                printed_lines.lock().unwrap().push(line);
            }
        });
        Self {
            process,
            stdin,
            printed,
            reader,
        }
    }

    /// Kills the process, and returns everything that it had acknowledged.
    fn kill(self) -> BTreeSet<u64> {
        drop(self.process);
        self.reader.join().unwrap();
        acknowledged(&self.printed)
    }

    /// Sends a line. Ignores the error if the process was killed.
    fn send(stdin: &Mutex<ChildStdin>, line: &str) {
        let _ = writeln!(stdin.lock().unwrap(), "{line}");
    }

    fn acknowledged(&self) -> BTreeSet<u64> {
        acknowledged(&self.printed)
    }

    /// All numbers in the state of this node, and how often each was added.
    fn number_counts(&self) -> BTreeMap<u64, u64> {
        Self::send(&self.stdin, "");
        let shown = || {
            let printed = self.printed.lock().unwrap();
            let shown = printed.iter().find_map(|line| line.strip_prefix("= {"));
            shown.map(str::to_owned)
        };
        wait_until("the node shows its state", || shown().is_some());
        let shown = shown().unwrap();
        let entries = shown.trim_end_matches('}').split(", ");
        let numbers = entries.map(|entry| entry.split_once(": ").unwrap());
        numbers
            .map(|(number, times)| (number.parse().unwrap(), times.parse().unwrap()))
            .collect()
    }
}

fn acknowledged(printed: &Mutex<Vec<String>>) -> BTreeSet<u64> {
    let printed = printed.lock().unwrap();
    let numbers = printed.iter().filter_map(|line| line.strip_prefix("> "));
    numbers.map(|number| number.parse().unwrap()).collect()
}

/// Runs `raft-cli` for the cluster, which must succeed.
fn cli(endpoints: &str, arguments: &[&str]) -> CliOutput {
    let mut command = cli_command();
    command.env("RAFT_ENDPOINTS", endpoints);
    let result = run_with_input(
        command
            .args(["--timeout", "30s", "-o", "json"])
            .args(arguments),
        "",
    );
    result.assert_exit_code(0);
    result
}

/// Starts a thread that sends unique numbers to all nodes until `stop` is set.
fn start_load(nodes: &[&NodeProcess], stop: &Arc<AtomicBool>) -> thread::JoinHandle<()> {
    let nodes: Vec<_> = nodes.iter().map(|node| node.stdin.clone()).collect();
    let stop = stop.clone();
    thread::spawn(move || {
        let mut numbers = 1_u64..;
        while !stop.load(Ordering::Relaxed) {
            for node in &nodes {
                NodeProcess::send(node, &numbers.next().unwrap().to_string());
            }
            thread::sleep(Duration::from_millis(2));
        }
    })
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn replacing_a_dead_leader_under_load_loses_and_duplicates_no_command() {
    let home = tempfile::tempdir().unwrap();
    let addresses: Vec<String> = addresses(4).into_values().collect();
    let cluster: Vec<String> = (1..=3)
        .map(|id| format!("{id}={}", addresses[id - 1]))
        .collect();
    let endpoints = addresses.join(",");
    let dir = |name: &str| home.path().join(name);
    let start = |id: usize| {
        let data = dir(&id.to_string());
        NodeProcess::start(id as u64, &data, &addresses[id - 1], &cluster.join(","))
    };
    let mut nodes = BTreeMap::from([1, 2, 3].map(|id| (id as u64, start(id))));
    cli(&endpoints, &["health", "--wait", "30s"]);
    assert_eq!(
        cli(&endpoints, &["status"]).json_lines()[0]["members"][0]["id"],
        1
    );

    let stop = Arc::new(AtomicBool::new(false));
    let loading = start_load(&nodes.values().collect::<Vec<_>>(), &stop);
    let total = |nodes: &BTreeMap<u64, NodeProcess>| -> usize {
        nodes.values().map(|node| node.acknowledged().len()).sum()
    };
    wait_until("commands are applied", || total(&nodes) > 300);
    let leader = cli(&endpoints, &["leader"]).json_lines()[0]["id"]
        .as_u64()
        .unwrap();
    let mut acknowledged = nodes.remove(&leader).unwrap().kill();
    let before = total(&nodes);
    wait_until("another node leads", || total(&nodes) > before + 300);

    // The same node on a new disk, at another address.
    let replacement = NodeProcess::start(leader, &dir("new"), &addresses[3], "");
    let id = leader.to_string();
    let left = cli(&endpoints, &["member", "remove", &id]);
    assert_eq!(left.json_lines()[0]["members"].as_array().unwrap().len(), 2);
    let add = ["member", "add", &id, &addresses[3], "--voter"];
    cli(&endpoints, &add);
    stop.store(true, Ordering::Relaxed);
    loading.join().unwrap();

    // Wait for the last acknowledgements, which come within a moment.
    let mut last = 0;
    wait_until("all commands are answered", || {
        thread::sleep(Duration::from_secs(1));
        std::mem::replace(&mut last, total(&nodes)) == last
    });
    for node in nodes.values() {
        acknowledged.extend(node.acknowledged());
    }
    let numbers = replacement.number_counts();
    assert!(acknowledged.len() > 600);
    for number in acknowledged {
        assert_eq!(numbers.get(&number), Some(&1), "{number}");
    }
    assert!(numbers.values().all(|&times| times == 1));
    check_admin_commands(&endpoints, &id, &dir("backup.snap"));
}

/// Checks the divergence check, a leadership transfer and a backup. `id` is a voter that does not
/// lead.
fn check_admin_commands(endpoints: &str, id: &str, backup: &Path) {
    assert_no_divergence(&["--endpoints", endpoints]);
    let moved = cli(endpoints, &["leader", "move", id]).json_lines();
    assert_eq!(moved[0]["id"].to_string(), id);
    let backup = backup.to_str().unwrap();
    let saved = cli(endpoints, &["snapshot", "save", backup]).json_lines();
    assert!(saved[0]["keys"].is_null() && saved[0]["bytes"].as_u64().unwrap() > 0);
    let verified = cli(endpoints, &["snapshot", "verify", backup]).json_lines();
    assert_eq!(verified, saved);
}
