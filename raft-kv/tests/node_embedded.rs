//! Embedded nodes with a custom `StateMachine`, used through `NodeHandle`.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use raft_core::LogId;
use raft_kv::client::WriteError;
use raft_node::{
    ApplyError, COMMAND_BYTES_MAX, Encoded, JoinAs, MemberChange, NodeConfig, NodeError,
    NodeHandle, NodeId, RequestError, StartError, StateMachine, StateSnapshot,
};

use crate::http::get;
use crate::node_harness::{
    WAIT_TIMEOUT, client_of, configs, stop_node, wait_for_some, with_timeout,
};

/// Adds up the lengths of the commands.
#[derive(Default)]
pub(crate) struct Counter(u64);

impl StateMachine for Counter {
    type Output = Encoded;

    fn validate(command: &[u8]) -> Result<(), String> {
        match command {
            [] => Err("nothing to add".into()),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, _at: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        if command == "unknown" {
            return Err(ApplyError("an unknown command".into()));
        }
        self.0 += command.len() as u64;
        Ok(self.0.to_le_bytes().to_vec().into())
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.0;
        StateSnapshot::new(move |out| out.write_all(&state.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _at: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.0 = u64::from_le_bytes(state);
        Ok(())
    }
}

/// Starts nodes, and waits until their cluster is ready.
pub(crate) async fn start<M: StateMachine<Output = Encoded>>(
    configs: &[NodeConfig],
    machine: impl Fn() -> M,
) -> Vec<NodeHandle<M>> {
    let mut nodes = Vec::new();
    for config in configs {
        let node = NodeHandle::start_without_waiting(config.clone(), machine())
            .await
            .unwrap();
        nodes.push(node.timeout(WAIT_TIMEOUT));
    }
    for node in &nodes {
        node.ready().await.unwrap();
    }
    nodes
}

pub(crate) fn decode_count(output: Result<Bytes, NodeError>) -> u64 {
    u64::from_le_bytes(output.unwrap()[..].try_into().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn commands_are_replicated_and_survive_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 3);
    for round in 0..2 {
        let nodes = start(&configs, Counter::default).await;
        for (node, config) in nodes.iter().zip(&configs) {
            let before = node.read(|counter| counter.0).await.unwrap();
            assert_eq!(before, round * 9 + (config.id - 1) * 3);
            assert_eq!(decode_count(node.propose("+++").await), before + 3);
            // Nodes with other state machines serve HTTP too.
            let address = config.listen.clone();
            let status = tokio::task::spawn_blocking(move || get(&address, "/status.json"))
                .await
                .unwrap()
                .body;
            let status: serde_json::Value = serde_json::from_str(&status).unwrap();
            assert_eq!(status["id"], config.id);
        }
        for node in &nodes {
            stop_node(node).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_and_invalid_commands_are_rejected_before_the_log() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 3);
    let nodes = start(&configs, Counter::default).await;
    let largest = vec![1; COMMAND_BYTES_MAX - 100];
    let length = largest.len() as u64;
    assert_eq!(decode_count(nodes[1].propose(largest).await), length);
    let too_large = nodes[1].propose(vec![1; COMMAND_BYTES_MAX + 1]).await;
    assert!(
        matches!(
            too_large,
            Err(NodeError::Rejected(RequestError::TooLarge { .. }))
        ),
        "{too_large:?}"
    );
    let invalid = RequestError::Invalid("nothing to add".into());
    assert_eq!(
        nodes[1].propose("").await,
        Err(NodeError::Rejected(invalid))
    );

    // A client of the key-value store learns why its requests fail, but it can check the cluster.
    let client = client_of(&configs[0].listen);
    let rejected = client.put("a", "1").await.unwrap_err();
    assert!(matches!(rejected, WriteError::Rejected(_)), "{rejected}");
    assert!(
        rejected.to_string().contains("another program"),
        "{rejected}"
    );
    assert!(client.get("a").await.is_err());
    client.confirm_quorum().await.unwrap();
    assert_eq!(nodes[0].read(|counter| counter.0).await, Ok(length));
}

/// If the command were sent, an attempt without a response would make its outcome unknown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_command_is_rejected_without_a_leader() {
    let home = tempfile::tempdir().unwrap();
    let config = configs(home.path(), 3).remove(0);
    let node = NodeHandle::start_without_waiting(config, Counter::default()).await;

    let outcome = node.unwrap().propose(vec![1; COMMAND_BYTES_MAX + 1]).await;
    assert!(
        matches!(
            outcome,
            Err(NodeError::Rejected(RequestError::TooLarge { .. }))
        ),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_cannot_be_applied_ends_the_node() {
    let home = tempfile::tempdir().unwrap();
    let nodes = start(&configs(home.path(), 1), Counter::default).await;
    let ended = nodes[0].propose("unknown").await;
    let Err(NodeError::Unknown(why)) = ended else {
        panic!("{ended:?}");
    };
    assert!(why.contains("an unknown command"), "{why}");
    assert!(why.ends_with(&nodes[0].ended().await.to_string()), "{why}");
}

/// The `cluster` of the wiped node does not list the member that was added later, so it can ask
/// nobody. That member is a learner, so it leads no cluster and starts no election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_member_bootstraps_no_second_cluster() {
    let home = tempfile::tempdir().unwrap();
    let mut configs = configs(home.path(), 2);
    configs[0].cluster.remove(&2);
    configs[1].cluster.clear();
    configs[1].join = true;
    let first = start(&configs[..1], Counter::default).await.remove(0);
    let second = NodeHandle::start_without_waiting(configs[1].clone(), Counter::default())
        .await
        .unwrap();
    let learner = MemberChange::add(NodeId(2), &configs[1].listen, JoinAs::Learner);
    first.control().change_members(learner).await.unwrap();
    second.ready().await.unwrap();
    stop_node(&first).await;
    drop(first);
    std::fs::remove_dir_all(&configs[0].data_dir).unwrap();

    // The wiped node waits longer for the others, because this machine may be busy.
    let mut restarted = configs[0].clone();
    restarted.election_timeout = Duration::from_secs(5);
    restarted.heartbeat = Duration::from_millis(500);
    // Without an advertised address, the node would not wait at all, because only this machine can
    // reach it.
    restarted.advertise = Some(configs[0].listen.clone());
    let wiped = NodeHandle::start_without_waiting(restarted, Counter::default()).await;
    let exit = wiped.unwrap().ended().await;
    assert!(
        exit.to_string().contains("original directory was lost"),
        "{exit}"
    );
    stop_node(&second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_change_stream_closes_when_the_node_is_removed() {
    let home = tempfile::tempdir().unwrap();
    let nodes = start(&configs(home.path(), 3), Counter::default).await;
    let leader = wait_for_some(async || nodes[0].status().await.ok()?.leader).await;
    let id = 1 + leader.0 % 3;
    let node = |id: u64| &nodes[id as usize - 1];
    let (_, mut changes) = node(id).follow(|_| ()).await.unwrap();

    let remove = MemberChange::remove(NodeId(id)).force(true);
    node(leader.0)
        .control()
        .change_members(remove)
        .await
        .unwrap();
    with_timeout(async { while changes.next().await.is_some() {} }).await;
    assert_eq!(changes.end_reason(), Some(raft_node::ChangesEnd::Excluded));
    assert!(with_timeout(node(id).follow(|_| ())).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_last_handle_is_dropped() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 1);
    let nodes = start(&configs, Counter::default).await;
    let clone = nodes[0].clone();
    drop(nodes);
    assert_eq!(decode_count(clone.propose("+").await), 1);
    drop(clone);
    // The directory and the port are free again.
    let start = || NodeHandle::start_without_waiting(configs[0].clone(), Counter::default());
    let again = wait_for_some(async || start().await.ok()).await;
    assert_eq!(again.read(|counter| counter.0).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_start_without_a_member_list_fails_and_creates_no_directory() {
    let home = tempfile::tempdir().unwrap();
    let mut config = configs(home.path(), 1).remove(0);
    config.cluster = BTreeMap::new();
    let rejected = NodeHandle::start_without_waiting(config.clone(), Counter::default())
        .await
        .unwrap_err();
    assert!(matches!(rejected, StartError::Config(_)), "{rejected}");
    assert!(!config.data_dir.exists());
}
