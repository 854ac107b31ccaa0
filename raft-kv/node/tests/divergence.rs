//! Replica divergence: members detect different outputs and states, and raise no false alarms.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use raft_node::testing::Cluster;
use raft_node::{ClusterView, NodeError, NodeId, ProblemKind, Replicated, State};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::helpers::{
    full_divergence_check, new_cluster, wait_for_divergence_check_error, wait_for_some,
    with_timeout,
};

/// Three nodes that compare their states as often as they can.
fn cluster() -> Cluster {
    let mut cluster = new_cluster(3).without_snapshots();
    cluster.configure(|config| config.compare_interval = Duration::ZERO);
    cluster
}

/// A list of jobs. With `IS_ODD`, both commands have another result, so the replica diverges.
#[derive(Default, Serialize, Deserialize)]
struct Queue<const IS_ODD: bool>(Vec<u8>);

#[derive(Serialize, Deserialize)]
enum Command {
    Push(u8),
    Ask,
}

impl<const IS_ODD: bool> State for Queue<IS_ODD> {
    type Command = Command;
    type Output = bool;

    fn apply(&mut self, command: Command) -> bool {
        match command {
            Command::Push(job) if IS_ODD => self.0.insert(0, job),
            Command::Push(job) => self.0.push(job),
            Command::Ask => return IS_ODD,
        }
        false
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_with_a_diverged_output_is_reported_and_steps_down() {
    let mut cluster = new_cluster(3).without_snapshots();
    let nodes = cluster
        .start_all(Replicated::<Queue<false>>::start)
        .await
        .unwrap();
    let odd = cluster
        .restart(3, Replicated::<Queue<true>>::start)
        .await
        .unwrap();
    wait_for_some(async || {
        odd.control()
            .transfer_leadership(Some(NodeId(3)))
            .await
            .ok()?;
        odd.watch_cluster().borrow().is_leader.then_some(())
    })
    .await;

    let before = odd.status().await.unwrap().applied;
    odd.apply(Command::Ask).await.unwrap();

    let divergence = with_timeout(nodes[0].control().diverged()).await.unwrap();
    assert_eq!(divergence.members, [NodeId(3)]);
    assert!(divergence.has_different_outputs && !divergence.is_outvoted);
    assert!(*divergence.entries.start() > before, "{divergence}");
    with_timeout(odd.watch_cluster().wait_for(|view| !view.is_leader))
        .await
        .unwrap();

    let compared = full_divergence_check(nodes[0].control()).await;
    assert!(compared.has_equal_states() && !compared.is_equal());

    // The outvoted node rejects reads, and its commands get the majority's output.
    let read = odd.timeout(Duration::from_millis(100)).read(|_| ()).await;
    assert!(read.is_err());
    assert!(!odd.apply(Command::Ask).await.unwrap());
}

/// A counter whose outputs depend on the node.
#[derive(Default, Serialize, Deserialize)]
struct Tickets<const NODE: u8>;

impl<const NODE: u8> State for Tickets<NODE> {
    type Command = ();
    type Output = u8;

    fn apply(&mut self, (): ()) -> u8 {
        NODE
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn different_outputs_without_a_majority_stop_commands_until_they_are_accepted() {
    let mut cluster = cluster();
    let nodes = cluster
        .start_all(Replicated::<Tickets<1>>::start)
        .await
        .unwrap();
    let _second = cluster
        .restart(2, Replicated::<Tickets<2>>::start)
        .await
        .unwrap();
    let _third = cluster
        .restart(3, Replicated::<Tickets<3>>::start)
        .await
        .unwrap();

    let error = wait_for_some(async || nodes[0].apply(()).await.err()).await;
    assert!(matches!(error, NodeError::Rejected(_)), "{error}");
    assert!(error.to_string().contains("no majority agrees"), "{error}");
    nodes[0].read(|_| ()).await.unwrap();

    nodes[0].control().accept_divergence().await.unwrap();
    nodes[0].apply(()).await.unwrap();
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_diverged_list_order_is_reported_until_the_member_is_corrected() {
    let mut cluster = cluster();
    let nodes = cluster
        .start_all(Replicated::<Queue<false>>::start)
        .await
        .unwrap();
    let odd = cluster
        .restart(3, Replicated::<Queue<true>>::start)
        .await
        .unwrap();

    odd.apply(Command::Push(1)).await.unwrap();
    odd.apply(Command::Push(2)).await.unwrap();
    let divergence = with_timeout(nodes[0].control().diverged()).await.unwrap();
    assert!(!divergence.has_different_outputs);

    // A difference in the state alone only raises the alarm.
    let is_outvoted = |view: &ClusterView| {
        view.divergence
            .as_ref()
            .is_some_and(|divergence| divergence.is_outvoted)
    };
    with_timeout(odd.watch_cluster().wait_for(is_outvoted))
        .await
        .unwrap();
    odd.read(|_| ()).await.unwrap();

    let _corrected = cluster
        .restart(3, Replicated::<Queue<false>>::start)
        .await
        .unwrap();
    with_timeout(
        nodes[0]
            .watch_cluster()
            .wait_for(|view| view.divergence.is_none()),
    )
    .await
    .unwrap();
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Groups {
    groups: HashMap<u8, HashSet<u8>>,
}

impl State for Groups {
    type Command = u8;
    type Output = Self;

    fn apply(&mut self, count: u8) -> Self {
        self.groups
            .extend((0..count).map(|group| (group, (0..group).collect())));
        self.clone()
    }
}

/// The next release of [`Groups`], with the same version but another field in its state and output.
#[derive(Clone, Default, Serialize, Deserialize)]
struct CountedGroups {
    groups: HashMap<u8, HashSet<u8>>,
    #[serde(default)]
    count: u8,
}

impl State for CountedGroups {
    type Command = u8;
    type Output = Self;

    fn apply(&mut self, count: u8) -> Self {
        self.groups
            .extend((0..count).map(|group| (group, (0..group).collect())));
        self.count = count;
        self.clone()
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn hash_maps_and_a_new_field_cause_no_false_divergence() {
    let mut cluster = cluster();
    let old = cluster
        .start_all(Replicated::<Groups>::start)
        .await
        .unwrap();
    old[0].apply(10).await.unwrap();
    cluster.compare().await.unwrap();

    let mut new = Vec::new();
    for id in 1..=2 {
        new.push(
            cluster
                .restart(id, Replicated::<CountedGroups>::start)
                .await
                .unwrap(),
        );
        wait_for_divergence_check_error(new[0].control(), "different versions or types").await;
        assert_eq!(old[2].watch_cluster().borrow().divergence, None);
    }

    new.push(
        cluster
            .restart(3, Replicated::<CountedGroups>::start)
            .await
            .unwrap(),
    );
    cluster.compare().await.unwrap();
}

#[derive(Default, Serialize, Deserialize)]
struct HiddenSet(#[serde(serialize_with = "as_list", deserialize_with = "from_list")] HashSet<u8>);

fn from_list<'a, D: Deserializer<'a>>(from: D) -> Result<HashSet<u8>, D::Error> {
    Vec::deserialize(from).map(HashSet::from_iter)
}

fn as_list<S: Serializer>(set: &HashSet<u8>, out: S) -> Result<S::Ok, S::Error> {
    Vec::from_iter(set).serialize(out)
}

impl State for HiddenSet {
    type Command = u8;
    type Output = ();

    fn apply(&mut self, count: u8) {
        self.0.extend(0..count);
    }
}

#[tokio::test]
async fn a_state_without_a_stable_order_is_reported_as_not_comparable() {
    let mut cluster = cluster();
    let nodes = cluster
        .start_all(Replicated::<HiddenSet>::start)
        .await
        .unwrap();
    nodes[0].apply(20).await.unwrap();

    wait_for_some(async || {
        nodes[0]
            .status()
            .await
            .ok()?
            .problems
            .into_iter()
            .find(|problem| problem.kind == ProblemKind::DivergenceCheckImpossible)
    })
    .await;
    wait_for_divergence_check_error(nodes[0].control(), "HashSet").await;
    assert_eq!(nodes[0].watch_cluster().borrow().divergence, None);
}
