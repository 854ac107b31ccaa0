//! Typed states on real nodes: `State` and `Replicated`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_node::testing::{Cluster, ClusterError};
use raft_node::{
    Exit, Fatal, NodeConfig, NodeError, NodeId, NodeRole, Replicated, State, assert_convertible,
};
use raft_node_client::{Client, Options};
use raft_node_protocol::Opaque;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use xtask_cluster::local::Forwarder;
use xtask_process::hermetic_command;
use xtask_testing::free_ports::{addresses, port};

use crate::helpers::{
    SHORT_TIMEOUT, WAIT_TIMEOUT, new_cluster, node_by_id, use_ports, wait_for_some, with_timeout,
};

/// The first version of a bank application. Version 2 can also transfer money.
mod v1 {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Bank(pub(super) BTreeMap<String, i64>);

    #[derive(Serialize, Deserialize)]
    pub(super) enum Command {
        Deposit { account: String, amount: i64 },
    }

    impl State for Bank {
        type Command = Command;
        type Output = i64;

        fn apply(&mut self, Command::Deposit { account, amount }: Command) -> i64 {
            let balance = self.0.entry(account).or_default();
            *balance += amount;
            *balance
        }
    }

    pub(super) fn deposit(amount: i64) -> Command {
        let account = "ann".into();
        Command::Deposit { account, amount }
    }
}

mod v2 {
    use raft_node::{OldState, StateError};

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Bank {
        pub(super) transfers: u64,
        pub(super) accounts: BTreeMap<String, i64>,
    }

    #[derive(Serialize, Deserialize)]
    pub(super) enum Command {
        Deposit {
            account: String,
            amount: i64,
        },
        Transfer {
            from: String,
            to: String,
            amount: i64,
        },
    }

    impl State for Bank {
        type Command = Command;
        type Output = i64;
        const VERSION: u16 = 2;

        fn apply(&mut self, command: Command) -> i64 {
            match command {
                Command::Deposit { account, amount } => self.add(account, amount),
                Command::Transfer { from, to, amount } => {
                    self.transfers += 1;
                    self.add(from, -amount);
                    self.add(to, amount)
                }
            }
        }

        fn needs(command: &Command) -> u16 {
            match command {
                Command::Deposit { .. } => 1,
                Command::Transfer { .. } => 2,
            }
        }

        fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
            let v1::Bank(accounts) = old.decode()?;
            let transfers = 0;
            Ok(Self {
                transfers,
                accounts,
            })
        }
    }

    impl Bank {
        fn add(&mut self, account: String, amount: i64) -> i64 {
            let balance = self.accounts.entry(account).or_default();
            *balance += amount;
            *balance
        }
    }

    pub(super) fn deposit(amount: i64) -> Command {
        let account = "ann".into();
        Command::Deposit { account, amount }
    }

    pub(super) fn transfer(amount: i64) -> Command {
        let from = "ann".into();
        let to = "bob".into();
        Command::Transfer { from, to, amount }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn every_node_applies_commands_and_reads_them() {
    let mut cluster = new_cluster(3);
    let mut balance = 0;
    for _ in 0..2 {
        let nodes = cluster
            .start_all(Replicated::<v1::Bank>::start)
            .await
            .unwrap();
        for node in &nodes {
            balance += 5;
            assert_eq!(node.apply(v1::deposit(5)).await, Ok(balance));
            for reader in &nodes {
                assert_eq!(reader.read(|bank| bank.0["ann"]).await, Ok(balance));
            }
        }
        for id in 1..=3 {
            assert_eq!(cluster.stop(id).await, Exit::Stopped);
        }
    }
}

/// Checks that requests share round trips. Otherwise, this test would take minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_multi_region_cluster_with_default_settings_serves_ten_thousand_tasks() {
    const TASKS: i64 = 10_000;
    let network = Forwarder::new();
    network.delay(Duration::from_millis(150));

    let addresses = addresses(3);
    let mut cluster = new_cluster(3);
    cluster.configure(|config| {
        let id = config.id;
        *config = NodeConfig::new(id, &config.data_dir, addresses.clone());
        config.request_timeout = WAIT_TIMEOUT;
        for (&to, address) in addresses.iter().filter(|(to, _)| **to != id) {
            let link = network.open(id as u8, to as u8, address.parse().unwrap());
            config.dial_override.insert(to, link.unwrap().to_string());
        }
    });
    let nodes = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();

    let mut crowd = JoinSet::new();
    for (_, node) in (0..TASKS).zip(nodes.iter().cycle()) {
        let node = node.clone();
        crowd.spawn(async move {
            let balance = node.apply(v1::deposit(1)).await.unwrap();
            assert!(node.read(|bank| bank.0["ann"]).await.unwrap() >= balance);
            balance
        });
    }

    let mut balances = with_timeout(crowd.join_all()).await;
    balances.sort_unstable();
    assert!(balances.into_iter().eq(1..=TASKS));
}

/// An application can keep a view of the state, and read it while the cluster does not work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn follow_streams_changes_until_the_node_stops() {
    let mut cluster = new_cluster(2);
    let mut nodes = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();
    assert_eq!(nodes[0].apply(v1::deposit(5)).await, Ok(5));
    let follower = nodes.remove(1);
    let (balance, mut changes) = follower.follow(|bank| bank.0["ann"]).await.unwrap();
    assert_eq!(balance, 5);
    for balance in 6..=10 {
        assert_eq!(nodes[0].apply(v1::deposit(1)).await, Ok(balance));
        assert_eq!(changes.next().await.unwrap().1, balance);
    }
    assert_eq!(changes.end_reason(), None);

    cluster.stop(1).await;
    assert_eq!(follower.read_local(|bank| bank.0["ann"]).await, Ok(10));
    cluster.stop(2).await;
    assert!(changes.next().await.is_none());
    assert!(changes.next().await.is_none());
    assert_eq!(changes.end_reason(), Some(raft_node::ChangesEnd::Stopped));
}

/// A leader that dies has an unknown number of commands in progress. They are sent again, but
/// applied once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_survive_a_change_of_the_leader() {
    let mut cluster = new_cluster(3);
    let mut nodes = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();
    let stopped = nodes.remove(cluster.leader().await.unwrap().0 as usize - 1);
    let mut deposits = Vec::new();
    for number in 0..200 {
        let node = nodes[number % 2].clone();
        deposits.push(tokio::spawn(
            async move { node.apply(v1::deposit(1)).await },
        ));
        if number == 100 {
            stopped.stop();
        }
    }
    for deposit in deposits {
        assert!(deposit.await.unwrap().is_ok());
    }
    assert_eq!(nodes[0].read(|bank| bank.0["ann"]).await, Ok(200));
    assert_eq!(stopped.ended().await, Exit::Stopped);
    assert_eq!(
        stopped.apply(v1::deposit(1)).await,
        Err(NodeError::NotApplied("the node has stopped".into()))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_a_read_does_not_stop_the_node() {
    let mut cluster = new_cluster(1);
    let nodes = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();
    let reader = nodes[0].clone();
    let read = tokio::spawn(async move { reader.read(|bank| bank.0["nobody"]).await });
    assert!(read.await.unwrap_err().is_panic());
    assert_eq!(nodes[0].apply(v1::deposit(1)).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn new_commands_are_accepted_only_after_the_last_node_is_upgraded() {
    let mut cluster = new_cluster(3);
    let mut old = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();
    let mut new: Vec<Replicated<v2::Bank>> = Vec::new();
    let mut balance = 0;
    for id in 1..=3 {
        drop(old.remove(0));
        new.push(cluster.restart(id, Replicated::start).await.unwrap());
        // Both applications work all the time.
        for node in &old {
            balance += 1;
            assert_eq!(node.apply(v1::deposit(1)).await, Ok(balance));
        }
        for node in &new {
            balance += 1;
            assert_eq!(node.apply(v2::deposit(1)).await, Ok(balance));
        }
        if !old.is_empty() {
            let with_short_timeout = new[0].timeout(SHORT_TIMEOUT);
            let rejected = with_short_timeout.apply(v2::transfer(1)).await.unwrap_err();
            assert!(matches!(rejected, NodeError::NotApplied(_)), "{rejected}");
            let rejected = rejected.to_string();
            assert!(rejected.contains("needs version 2"), "{rejected}");
            assert!(!rejected.ends_with(": "), "{rejected}");
        }
    }
    assert_eq!(new[0].apply(v2::transfer(3)).await, Ok(3));
    let bank = new[2].read(|bank| (bank.transfers, bank.accounts["ann"]));
    assert_eq!(bank.await, Ok((1, balance - 3)));
    cluster.check().await.unwrap();
    cluster.stop_all().await;

    let rejected = cluster
        .start(1, Replicated::<v1::Bank>::start)
        .await
        .unwrap_err()
        .to_string();
    assert!(rejected.contains("start the new program"), "{rejected}");
}

#[tokio::test]
async fn an_upgrade_keeps_the_accounts() -> Result<(), Box<dyn std::error::Error>> {
    // The new application reads the old state from a snapshot, or else the old commands.
    for mut cluster in [Cluster::new(3), Cluster::new(3).without_snapshots()] {
        let old = cluster.start_all(Replicated::<v1::Bank>::start).await?;
        old[0]
            .apply(v1::Command::Deposit {
                account: "ann".into(),
                amount: 5,
            })
            .await?;

        for id in 1..=3 {
            let new = cluster.restart(id, Replicated::<v2::Bank>::start).await?;
            assert_eq!(new.read(|bank| bank.accounts["ann"]).await?, 5);
        }
        cluster.check().await?;
    }
    Ok(())
}

#[test]
fn assert_convertible_accepts_a_correct_conversion() {
    assert_convertible::<v1::Bank, v2::Bank>((1..5).map(v1::deposit));
}

/// A version 2 whose default state differs from the converted default of version 1.
#[derive(Default, Serialize, Deserialize)]
struct BankWithOtherDefault(u64, BTreeMap<String, i64>);

impl State for BankWithOtherDefault {
    type Command = v1::Command;
    type Output = i64;
    const VERSION: u16 = 2;

    fn apply(&mut self, _: v1::Command) -> i64 {
        0
    }

    fn convert(old: &raft_node::OldState<'_>) -> Result<Self, raft_node::StateError> {
        let v1::Bank(accounts) = old.decode()?;
        Ok(Self(100, accounts))
    }
}

#[test]
#[should_panic(expected = "after 0 commands, `convert` returns another state")]
fn assert_convertible_detects_a_default_that_differs_from_the_converted_default() {
    assert_convertible::<v1::Bank, BankWithOtherDefault>([]);
}

/// Divides a number by each command. The corrected version ignores a division by zero.
#[derive(Serialize, Deserialize)]
struct Quotient<const CORRECT: bool>(u64);

impl<const CORRECT: bool> Default for Quotient<CORRECT> {
    fn default() -> Self {
        Self(1000)
    }
}

impl<const CORRECT: bool> State for Quotient<CORRECT> {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, by: u64) -> u64 {
        self.0 = match by {
            0 if CORRECT => self.0,
            0 => panic!("cannot divide {} by zero", self.0),
            by => self.0 / by,
        };
        self.0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_panic_in_apply_stops_the_node_and_a_fixed_application_resumes() {
    let mut cluster = new_cluster(3);
    let nodes = cluster
        .start_all(Replicated::<Quotient<false>>::start)
        .await
        .unwrap();
    assert_eq!(nodes[0].apply(10).await, Ok(100));
    let leader = node_by_id(&nodes, cluster.leader().await.unwrap());
    let failed = leader.apply(0).await.unwrap_err();
    let exit = &leader.ended().await;
    assert_eq!(
        failed,
        NodeError::Unknown(format!("the node has stopped: {exit}"))
    );
    let Exit::Fatal(Fatal::ApplyPanicked { at, message }) = exit else {
        panic!("{exit}");
    };
    assert_eq!(message, "cannot divide 100 by zero");
    let message_text = exit.to_string();
    for part in [&at.to_string()[..], message, "continues from this entry"] {
        assert!(message_text.contains(part), "{message_text}");
    }
    assert!(!message_text.contains("disk"), "{message_text}");
    assert_eq!(
        leader.read(|_| ()).await,
        Err(NodeError::Stopped(exit.clone()))
    );
    for id in 1..=3 {
        // The last node alone cannot know that the entry is committed.
        let exit = cluster.stop(id).await;
        let panicked = Exit::Fatal(Fatal::ApplyPanicked {
            at: *at,
            message: message.clone(),
        });
        assert!(exit == panicked || exit == Exit::Stopped, "{exit}");
    }

    let nodes = cluster
        .start_all(Replicated::<Quotient<true>>::start)
        .await
        .unwrap();
    for node in &nodes {
        assert_eq!(node.read(|divided| divided.0).await, Ok(100));
    }
    assert_eq!(nodes[0].apply(4).await, Ok(25));
}

/// A nondeterministic state. It counts in a static variable, so every node gets another number.
#[derive(Default, Serialize, Deserialize)]
struct Nondeterministic(u64);

static CALLS: AtomicU64 = AtomicU64::new(0);

impl State for Nondeterministic {
    type Command = ();
    type Output = ();

    fn apply(&mut self, (): ()) {
        self.0 = CALLS.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_divergence_check_detects_a_nondeterministic_state() {
    let mut cluster = new_cluster(3);
    let nodes = cluster
        .start_all(Replicated::<Nondeterministic>::start)
        .await
        .unwrap();
    let node = &nodes[0];
    cluster.check().await.unwrap();
    node.apply(()).await.unwrap();
    let error = cluster.check().await.unwrap_err();
    let ClusterError::Diverged(compared) = error else {
        panic!("{error}")
    };
    assert_eq!(compared.hashes.len(), 3);
}

/// Waits until a node's view of the cluster satisfies `wanted`.
async fn wait_for_view<T: State>(
    node: &Replicated<T>,
    wanted: impl FnMut(&raft_node::ClusterView) -> bool,
) {
    let mut view = node.watch_cluster();
    with_timeout(view.wait_for(wanted)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn members_are_added_moved_replaced_and_removed() {
    let mut cluster = new_cluster(3);
    use_ports(&mut cluster);
    let nodes = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();
    nodes[0].apply(v1::deposit(7)).await.unwrap();
    let first = nodes[0].control();
    let start_node = Replicated::<v1::Bank>::start_without_waiting;
    let give_port = |config: &mut NodeConfig| {
        config.transport = None;
        config.listen = format!("127.0.0.1:{}", port());
        config.listen.clone()
    };

    // A fourth node, which reads the state when it is ready.
    let id = cluster.add_node();
    let address = give_port(cluster.config_mut(id));
    let fourth = cluster.start(id, start_node).await.unwrap();
    // If a client knows only this node, the error says what it waits for.
    let client = Client::<Opaque>::connect([&*address], Options::default())
        .unwrap()
        .timeout(Duration::from_millis(200));
    let has_expected_error = async {
        let ask = || client.transfer_leadership(None);
        while !ask()
            .await
            .unwrap_err()
            .to_string()
            .contains("waiting to be added")
        {}
    };
    with_timeout(has_expected_error).await;
    let members = first.add_member(4, &address).await.unwrap();
    assert_eq!(members.len(), 4);
    with_timeout(fourth.ready()).await.unwrap();
    assert_eq!(fourth.read(|bank| bank.0["ann"]).await, Ok(7));
    wait_for_view(&fourth, |view| view.members.get(&id) == Some(&address)).await;

    // Node 3 loses its disk, and comes back at another address.
    assert_eq!(cluster.stop(3).await, Exit::Stopped);
    let config = cluster.config_mut(3);
    config.data_dir.set_extension("new");
    config.cluster.clear();
    config.join = true;
    let address = give_port(config);
    let third = cluster.start(3, start_node).await.unwrap();
    first.remove_member(3).await.unwrap();
    first.add_member(3, &address).await.unwrap();
    with_timeout(third.ready()).await.unwrap();
    assert_eq!(third.read(|bank| bank.0["ann"]).await, Ok(7));

    // Node 2 moves.
    let address = give_port(cluster.config_mut(2));
    let second = cluster.start(2, start_node).await.unwrap();
    first.move_member(2, &address).await.unwrap();
    with_timeout(second.ready()).await.unwrap();
    wait_for_view(&third, |view| {
        view.members.get(&NodeId(2)) == Some(&address)
    })
    .await;

    // On a busy machine, there may have been an election.
    let (id, next) = if fourth.watch_cluster().borrow().is_leader {
        (3, &third)
    } else {
        (4, &fourth)
    };
    first
        .transfer_leadership(Some(NodeId(0)))
        .await
        .unwrap_err();
    assert_eq!(
        first.transfer_leadership(Some(NodeId(id))).await,
        Ok(NodeId(id))
    );
    wait_for_view(next, |view| view.is_leader).await;
    wait_for_view(&second, |view| view.leader == Some(NodeId(id))).await;
    // The address of the leader changes, without an election.
    let address = format!("localhost:{}", next.control().local_addr().port());
    first.move_member(id, &address).await.unwrap();
    wait_for_view(&second, |view| {
        view.leader_address.as_ref() == Some(&address)
    })
    .await;
    let left = first.remove_member(1).await.unwrap();
    assert_eq!(left.len(), 3);
    assert_eq!(second.status().await.unwrap().role, NodeRole::Follower);
    assert_eq!(second.apply(v1::deposit(1)).await, Ok(8));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_as_a_new_cluster() {
    let mut cluster = new_cluster(3);
    let nodes = cluster
        .start_all(Replicated::<v1::Bank>::start)
        .await
        .unwrap();
    nodes[0].apply(v1::deposit(7)).await.unwrap();
    let backup = cluster.path().join("backup.snap");
    nodes[1].backup(&backup).await.unwrap();
    assert!(nodes[1].backup(&backup).await.is_err(), "the file exists");

    assert_eq!(nodes[0].apply(v1::deposit(2)).await, Ok(9));

    let mut other = new_cluster(1);
    other.restore(backup).unwrap();
    let restored = other.start(1, Replicated::<v1::Bank>::start).await.unwrap();
    assert_eq!(restored.watch_cluster().borrow().members.len(), 1);
    assert_eq!(restored.apply(v1::deposit(1)).await, Ok(8));
}

/// A state that stores all its commands.
#[derive(Default, Serialize, Deserialize)]
struct ByteList(Vec<Bytes>);

impl State for ByteList {
    type Command = Bytes;
    type Output = u64;

    fn apply(&mut self, more: Bytes) -> u64 {
        self.0.push(more);
        self.0.len() as u64
    }
}

/// 64 MiB is the documented limit for a typed state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_snapshot_of_the_largest_state_causes_no_election() {
    const CHUNKS: u64 = 64;
    let mut cluster = new_cluster(3);
    cluster.configure(|config| {
        config.snapshot_every = CHUNKS + 10;
        config.snapshot_tail = 1;
        config.segment_bytes = 16 << 20;
        config.election_timeout = Duration::from_secs(1);
        config.heartbeat = Duration::from_millis(100);
    });
    let nodes = cluster
        .start_all(Replicated::<ByteList>::start)
        .await
        .unwrap();
    let leader = node_by_id(&nodes, cluster.leader().await.unwrap());
    for _ in 0..CHUNKS {
        leader.apply(vec![7; 1 << 20].into()).await.unwrap();
    }
    let before = leader.status().await.unwrap();
    // The log is compacted after a snapshot. Every node takes one of the whole state.
    for node in &nodes {
        let has_snapshot = async {
            while node.status().await.unwrap().first <= CHUNKS {
                leader.apply(Bytes::new()).await.unwrap();
            }
        };
        with_timeout(has_snapshot).await;
    }
    let after = leader.status().await.unwrap();
    assert_eq!((after.role, after.term), (before.role, before.term));
}

/// Removes white space and trailing commas from code, so that formatting does not matter.
fn strip_formatting(code: &str) -> String {
    let code: String = code.split_whitespace().collect();
    [",}", ",)", ",]"]
        .iter()
        .fold(code, |code, end| code.replace(end, &end[1..]))
}

/// Returns the example at the beginning of the guide.
fn example_in_the_guide() -> &'static str {
    let guide = include_str!("../GUIDE.md");
    let begin = guide.find("#[derive(Default").unwrap();
    let begin = guide[..begin].rfind("```").unwrap();
    let (_, code) = guide[begin..].split_once('\n').unwrap();
    code.split_once("```").unwrap().0
}

#[test]
fn the_code_in_the_guide_matches_the_bank_example_and_fits_in_30_lines() {
    let guide_code = example_in_the_guide();
    assert!(guide_code.lines().count() <= 30, "{guide_code}");
    let example = include_str!("../examples/bank.rs").replace("pub(crate)", "");
    assert!(strip_formatting(&example).contains(&strip_formatting(guide_code)));
}

#[test]
fn the_tests_in_the_guide_match_tests_that_run() {
    let ours = strip_formatting(concat!(
        include_str!("../examples/bank.rs"),
        include_str!("replicated.rs")
    ));
    let guide = include_str!("../GUIDE.md");
    let tests: Vec<_> = guide.split("#[tokio::test]\n").skip(1).collect();

    assert_eq!(tests.len(), 2);
    for test in tests {
        let (test, _) = test.split_once("```").unwrap();
        assert!(ours.contains(&strip_formatting(test)), "{test}");
    }
}

#[path = "../examples/bank.rs"]
mod bank;

/// Not a test: `the_bank_example_runs_as_three_processes` starts it as a process.
#[test]
fn bank_process() {
    if std::env::var_os(IS_BANK).is_some() {
        bank::main().unwrap();
    }
}

const IS_BANK: &str = "RAFT_KV_TEST_BANK";

#[tokio::test]
async fn the_bank_example_runs_as_three_processes() {
    // The example has fixed ports, which another run of this test may use at the moment. They
    // belong to the process that has bound the first one for UDP.
    let reserve = async || std::net::UdpSocket::bind("127.0.0.1:7201").ok();
    let _reservation = wait_for_some(reserve).await;

    let home = tempfile::tempdir().unwrap();
    let mut processes = Vec::new();
    for id in ["1", "2", "3"] {
        processes.push(Process::start(home.path(), id));
    }
    let balances = processes.iter_mut().map(Process::balance);
    let mut balances: Vec<u64> = balances.collect();
    balances.sort_unstable();
    assert_eq!(balances, [5, 10, 15]);
}

/// A child process of this test binary that runs only `bank_process`.
struct Process(xtask_process::Process);

impl Process {
    fn start(home: &Path, id: &str) -> Self {
        let test = "replicated::bank_process";
        // The example reads its id from the first argument, which the harness also uses as a
        // filter.
        let child = hermetic_command(std::env::current_exe().unwrap())
            .args([id, test, "--exact", "--nocapture"])
            .env(IS_BANK, "")
            .current_dir(home)
            .stdout(std::process::Stdio::piped())
            .spawn();
        Self(child.unwrap().into())
    }

    /// Reads the balance that the example prints after its deposit.
    fn balance(&mut self) -> u64 {
        use std::io::BufRead;

        let output = std::io::BufReader::new(self.0.stdout.take().unwrap());
        let mut lines = output.lines().map(Result::unwrap);
        let line = lines.find(|line| line.contains("ann has ")).unwrap();
        let (_, balance) = line.split_once("ann has Some(").unwrap();
        balance.split_once(')').unwrap().0.parse().unwrap()
    }
}
