//! Helpers for the unit tests of the components: an in-memory cluster of Raft cores, and an outbox.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use raft_core::tuning::{self, DiskSummary};
use raft_core::{
    Boot, ChangeStep, Config, Effect, HardState, Identity, Incarnation, Index, LogId, MemberId,
    Membership, MembershipChange, NodeId, Raft, RoleName, Term,
};
use raft_node_machine::wire::{SnapshotFile, cluster_id};
use raft_node_machine::{ApplyError, StateMachine, StateSnapshot};

use super::LocalNode;
use super::local_node::{ClusterPhase, MemberState};
use crate::{Action, MemoryBackend, Notice, PeerMessage, ReplicaConfig};

/// The election timeout of all nodes, in ticks.
pub(crate) const ELECTION_TIMEOUT_TICKS: u32 = 100;

/// An outbox whose waiters are numbers.
pub(crate) type Actions = VecDeque<Action<MemoryBackend<TickRecorder>, u32, u32>>;

/// A stateless state machine that records the arguments of each call to `tick`.
#[derive(Debug, Default)]
pub(crate) struct TickRecorder {
    pub(crate) ticks: Vec<(Option<Term>, u32)>,
}

impl StateMachine for TickRecorder {
    type Output = ();

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<(), ApplyError> {
        Ok(())
    }

    fn upgrade_command(&self, _: u16) -> Option<Bytes> {
        Some(Bytes::from_static(b"upgrade"))
    }

    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        self.ticks.push((leading, elapsed_ms));
        Vec::new()
    }

    fn snapshot(&self) -> StateSnapshot {
        StateSnapshot::new(|_| Ok(()))
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _: LogId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

impl TickRecorder {
    pub(crate) fn backend() -> MemoryBackend<Self> {
        MemoryBackend::default()
    }
}

pub(crate) fn member(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(node),
    }
}

/// A membership with `nodes` as its voters. The address of node 1 is "n1".
pub(crate) fn voters(nodes: &[u64]) -> Membership {
    let members = nodes
        .iter()
        .map(|&node| (member(node), Bytes::from(format!("n{node}"))));
    Membership::of_voters(members).unwrap()
}

pub(crate) fn snapshot_file(index: u64) -> SnapshotFile {
    SnapshotFile {
        last: LogId::new(index, 1),
        bytes: 1000,
        checksum: 7,
    }
}

/// Creates one of the voters 1 to 3 of a new cluster. It has received no messages yet.
pub(crate) fn node(node: u64) -> LocalNode {
    node_with_core(node, |config, identity| {
        Raft::bootstrap(config, identity, voters(&[1, 2, 3])).unwrap()
    })
}

/// Creates node 1 of three after corruption: its log ended at `claim`, but only the first entry is
/// left.
pub(crate) fn corrupt_node(claim: LogId) -> LocalNode {
    let first = node(1).status().unwrap().membership_at;
    node_with_core(1, |config, identity| {
        let hard_state = HardState {
            term: claim.term,
            claim: Some(claim),
            ..HardState::default()
        };
        let disk = DiskSummary {
            identity,
            hard_state,
            base: LogId::ZERO,
            snapshot: None,
            runs: vec![(first.index, first.term)],
            last: first.index,
            memberships: vec![(first, voters(&[1, 2, 3]))],
            applied: Index::ZERO,
        };
        tuning::recover_from_summary(config, disk).unwrap()
    })
}

fn node_with_core(node: u64, core: impl FnOnce(Config, Identity) -> Raft) -> LocalNode {
    let config = ReplicaConfig::new(Config::new(node));
    let membership = voters(&[1, 2, 3]);
    let identity = Identity {
        cluster: cluster_id(&membership),
        member: member(node),
        boot: Boot(1),
    };

    let member = MemberState {
        core: core(config.core.clone(), identity),
        initial_membership: Some(membership),
        is_durable: true,
    };
    LocalNode::new(
        config,
        identity,
        ClusterPhase::Formed(Box::new(member)),
        LogId::ZERO,
    )
}

pub(crate) fn advance_ticks(local: &mut LocalNode, ticks: u32) {
    for _ in 0..ticks {
        local.now_ticks += 1;
        local.tick(1);
    }
}

/// A cluster of three nodes whose messages, writes and state machines take no time. Node 1 leads.
pub(crate) struct Cluster {
    pub(crate) nodes: [LocalNode; 3],
    /// The collected effects of the cores, except for sending, persisting and applying.
    pub(crate) effects: Vec<Effect>,
    /// A node to which all messages are dropped.
    pub(crate) dead_node: Option<NodeId>,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let mut cluster = Self {
            nodes: [1, 2, 3].map(node),
            effects: Vec::new(),
            dead_node: None,
        };

        // Only the clock of node 1 advances, so only node 1 starts an election.
        for _ in 0..3 * ELECTION_TIMEOUT_TICKS {
            advance_ticks(cluster.leader(), 1);
            cluster.settle();
        }
        assert_eq!(cluster.leader().role(), RoleName::Leader);
        cluster
    }

    pub(crate) fn leader(&mut self) -> &mut LocalNode {
        &mut self.nodes[0]
    }

    pub(crate) fn follower(&mut self) -> &mut LocalNode {
        &mut self.nodes[1]
    }

    /// Advances the leader's clock by `ticks`, and carries out all effects after each tick.
    pub(crate) fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            advance_ticks(self.leader(), 1);
            self.settle();
        }
    }

    pub(crate) fn change_membership(&mut self, steps: Vec<ChangeStep>) {
        let core = self.leader().raft_mut().unwrap();
        let expect = core.status().membership_at;
        core.change_membership(MembershipChange { steps }, expect)
            .unwrap();
        self.run(ELECTION_TIMEOUT_TICKS / 2);
    }

    /// Carries out the effects of all cores until none are left.
    pub(crate) fn settle(&mut self) {
        while let Some((at, effect)) = self.next_effect() {
            let local = &mut self.nodes[at];
            match effect {
                Effect::Send(envelope) if Some(envelope.to.node) == self.dead_node => {}
                Effect::Send(envelope) => {
                    let to = self.nodes.iter_mut().find(|node| node.me() == envelope.to);
                    if let Some(core) = to.and_then(LocalNode::raft_mut) {
                        let _ = core.receive(envelope);
                    }
                }
                Effect::Persist(job) => local.raft_mut().unwrap().persisted(job.id).unwrap(),
                Effect::Apply(job) => {
                    let last = job.entries.last().unwrap().id;
                    local.applied = last.index;
                    local.applied_term = last.term;
                    local.raft_mut().unwrap().applied(last.index).unwrap();
                }
                other => self.effects.push(other),
            }
        }
    }

    fn next_effect(&mut self) -> Option<(usize, Effect)> {
        let mut nodes = self.nodes.iter_mut().enumerate();
        nodes.find_map(|(at, local)| Some((at, local.raft_mut()?.next_effect()?)))
    }
}

/// Empties an outbox, and returns its messages with their receivers.
pub(crate) fn take_sent_messages(out: &mut Actions) -> Vec<(u64, PeerMessage)> {
    let messages = out.drain(..).filter_map(|action| match action {
        Action::Send { to, message } => Some((to.0, message)),
        _ => None,
    });
    messages.collect()
}

/// Empties an outbox, and returns its notices.
pub(crate) fn take_notices(out: &mut Actions) -> Vec<Notice> {
    let notices = out.drain(..).filter_map(|action| match action {
        Action::Notice(notice) => Some(notice),
        _ => None,
    });
    notices.collect()
}

/// Empties an outbox, and returns a short description of each action.
pub(crate) fn take_action_summaries(out: &mut Actions) -> Vec<String> {
    let summarize = |action| match action {
        Action::Send { to, .. } => format!("send to {}", to.0),
        Action::RunJob(job) => variant_name(&job),
        Action::UpdatePeerAddresses(nodes) => nodes.into_values().collect::<Vec<_>>().join(" "),
        Action::ReadReady(waiter) => format!("{waiter} ready"),
        Action::ReadFailed { waiter, reason } => format!("{waiter} {}", variant_name(&reason)),
        Action::WriteFailed { waiter, reason } => format!("{waiter} {reason:?}"),
        Action::Notice(notice) => variant_name(&notice),
        other => variant_name(&other),
    };
    out.drain(..).map(summarize).collect()
}

fn variant_name(value: &impl std::fmt::Debug) -> String {
    let text = format!("{value:?}");
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}
