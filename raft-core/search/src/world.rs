//! The states of a cluster. `world/actions.rs` defines their transitions, and
//! `world/request_renaming.rs` how equivalent ones become equal.

use raft_core::test_hooks::RequestNumbers;
use raft_core::{Envelope, MemberId, Membership, Message, RequestId};

mod actions;
mod obsolete_messages;
mod request_renaming;
mod symmetry;

use crate::interning::{FastMap, Interner};
use crate::node::{Input, Node};
use crate::safety::{Facts, History};
use request_renaming::requests;
use symmetry::{PermutedCache, Symmetry};

/// The most nodes in a cluster.
pub const NODES_MAX: usize = 4;
/// The most messages in flight.
pub const MESSAGES_MAX: usize = 3;
const NONE: u32 = u32::MAX;

/// A state, as numbers of its parts in the tables. The messages are a set. A second copy would add
/// nothing, because each message may be delivered twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct State {
    nodes: [u32; NODES_MAX],
    messages: [u32; MESSAGES_MAX],
    history: u32,
}

impl State {
    /// This state with another history.
    fn with_history(self, history: u32) -> Self {
        Self { history, ..self }
    }

    /// A 64-bit hash in which each bit depends on the whole state (SplitMix64).
    pub fn fingerprint(&self) -> u64 {
        let parts = self.nodes.iter().chain(&self.messages);
        let mut fingerprint = 0_u64;
        for part in parts.chain([&self.history]) {
            fingerprint = (fingerprint ^ u64::from(*part)).wrapping_add(0x9e37_79b9_7f4a_7c15);
            fingerprint = (fingerprint ^ (fingerprint >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            fingerprint = (fingerprint ^ (fingerprint >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            fingerprint ^= fingerprint >> 31;
        }

        // 0 marks a free slot in the hash table.
        fingerprint.max(1)
    }
}

/// Which states the search can skip. `main.rs` explains why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reduction {
    /// Skips states that can do nothing that a visited one cannot.
    Full,
    /// Skips states that only differ in node ids.
    SymmetryOnly,
    /// Skips no state. This shows that the other searches miss nothing.
    Off,
}

/// The limits of a search.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The highest term in which a node campaigns.
    pub terms: u64,
    /// The nodes that may campaign.
    pub campaigners: &'static [usize],
    /// Nodes with this many entries neither campaign nor propose.
    pub entries: usize,
    /// The most messages in flight.
    pub messages: usize,
    /// How often nodes may crash and restart.
    pub crashes: u8,
    /// How often a message may be delivered a second time.
    pub repeats: u8,
    /// Whether leaders propose commands.
    pub proposals: bool,
    /// How often leaders may send heartbeats.
    pub heartbeats: u8,
    /// Whether pre-votes are separate messages. Otherwise, their responses arrive at once.
    pub prevotes: bool,
    /// The possible numbers of nodes that respond to pre-votes at once.
    pub pre_vote_counts: &'static [u32],
    /// How many reads may occur, one at a time.
    pub reads: u8,
    /// The nodes that may read although they do not lead.
    pub readers: &'static [usize],
    /// The membership change that each node requests when it leads. At most this many in total.
    pub changes: Vec<(usize, raft_core::MembershipChange)>,
    pub changes_max: u8,
    /// The node that loses its disk once.
    pub wiped_node: Option<usize>,
    /// How often disks may be corrupted.
    pub corruptions: u8,
    /// The node that restarts once from any earlier content of its disk.
    pub rollback: Option<usize>,
    /// Whether the rolled-back node surveys the voters, in this and in each later restart.
    pub surveys: bool,
}

/// A transition that the search can try in a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A message arrives. It may stay in flight, and arrive again.
    Deliver {
        message: u32,
        stays: bool,
    },
    Lose {
        message: u32,
    },
    /// A response with a later term arrives.
    LearnTerm(usize, u64),
    /// A node is disconnected for an election timeout.
    Silence(usize),
    Persist(usize),
    Restart(usize, usize),
    /// A node hears no leader for an election timeout, and asks for pre-votes.
    Timeout(usize),
    /// Like `Timeout`, but the nodes in the mask grant their pre-votes at once. They have heard no
    /// leader either.
    Campaign(usize, u32),
    Heartbeat(usize),
    Propose(usize),
    Read(usize),
    Change(usize),
    Wipe(usize),
    /// A node restarts with this many entries, and may or may not know how its log ended.
    Corrupt(usize, usize, bool),
    /// A node restarts from the copy of its disk that has this position.
    RollBack(usize, usize),
    /// The first node asks the second one in its survey, and receives the response at once.
    Survey(usize, usize),
}

/// The result of a node's step, as numbers.
struct Step {
    node: u32,
    sent: Vec<u32>,
    numbers: RequestNumbers,
    reads: usize,
    violation: Option<String>,
}

/// A state that is being computed.
#[derive(Clone)]
struct DraftState {
    nodes: Vec<u32>,
    messages: Vec<u32>,
    history: History,
}

struct NodeFacts {
    facts: Facts,
    /// The requests of each member that the node stores.
    requests: Vec<Vec<RequestId>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageKind {
    PreVote,
    Survey,
    Vote,
    Request,
    Response,
}

struct MessageFacts {
    from: MemberId,
    to: usize,
    requester: MemberId,
    request: RequestId,
    kind: MessageKind,
    term: u64,
    /// Whether the message requests a vote, or rejects such a request.
    asks_for_vote: bool,
    rejects_vote: bool,
}

/// The tables, and all steps that were computed.
pub struct World {
    pub bounds: Bounds,
    pub reduction: Reduction,
    pub base: Membership,
    members: Vec<MemberId>,
    nodes: Interner<Node, NodeFacts>,
    messages: Interner<Envelope, MessageFacts>,
    histories: Interner<History, ()>,
    /// For each history, the ones with one crash less, one repeated message less, or both.
    histories_with_fewer_faults: Vec<Option<[u32; 3]>>,
    inputs: Interner<Input, ()>,
    steps: FastMap<(u32, u32), Option<Box<Step>>>,
    renamed_nodes: FastMap<(u32, usize, Vec<RequestId>), u32>,
    renamed_messages: FastMap<(u32, RequestId), u32>,
    /// The ways to exchange nodes, with their computed results.
    symmetries: Vec<Symmetry>,
    images: PermutedCache,
}

/// The states after an action, or the violation.
pub type Outcome = Result<Vec<State>, String>;

impl World {
    pub fn new(bounds: Bounds, base: Membership) -> Self {
        Self {
            bounds,
            // Before the search starts, nodes keep their ids.
            reduction: Reduction::Off,
            base,
            members: Vec::new(),
            nodes: Interner::new(),
            messages: Interner::new(),
            histories: Interner::new(),
            histories_with_fewer_faults: Vec::new(),
            inputs: Interner::new(),
            steps: FastMap::default(),
            renamed_nodes: FastMap::default(),
            renamed_messages: FastMap::default(),
            symmetries: Vec::new(),
            images: PermutedCache::default(),
        }
    }

    /// The state in which these nodes have just started. The first `committed` entries of the first
    /// node are committed.
    pub fn initial_state(&mut self, nodes: Vec<Node>, committed: usize) -> State {
        self.members = nodes.iter().map(Node::member).collect();
        self.symmetries = symmetry::all(&self.members, &self.base, &self.bounds);

        let mut history = History::default();
        let log = Facts::of(&nodes[0]).log;
        let first = log[..committed].iter().map(|&mark| (mark, mark.0));
        history.committed.extend(first);

        let draft = DraftState {
            nodes: nodes
                .into_iter()
                .map(|node| self.intern_node(node))
                .collect(),
            messages: Vec::new(),
            history,
        };
        self.intern_state(draft)
    }

    /// The number of crashes and repeated messages.
    pub fn fault_count(&self, state: &State) -> usize {
        let history = self.history(state);
        usize::from(history.crashes) + usize::from(history.repeats)
    }

    /// Variants of `state` with fewer crashes and repeated messages. If one of them was visited, it
    /// can do everything that `state` can.
    pub fn with_fewer_faults(&mut self, state: &State) -> impl Iterator<Item = State> + use<> {
        let state = *state;
        let at = state.history as usize;
        if self.histories_with_fewer_faults.len() <= at
            || self.histories_with_fewer_faults[at].is_none()
        {
            let history = self.histories.get(state.history).clone();
            let less = |crashes: u8, repeats: u8| History {
                crashes: history.crashes.saturating_sub(crashes),
                repeats: history.repeats.saturating_sub(repeats),
                ..history.clone()
            };
            let fewer = [less(1, 0), less(0, 1), less(1, 1)]
                .map(|history| self.histories.intern(history, |_| ()));

            if self.histories_with_fewer_faults.len() <= at {
                self.histories_with_fewer_faults.resize(at + 1, None);
            }
            // Histories that were not reached cannot have been visited.
            self.histories_with_fewer_faults[at] = Some(fewer.map(|number| {
                if number == state.history {
                    NONE
                } else {
                    number
                }
            }));
        }

        let fewer = self.histories_with_fewer_faults[at].unwrap_or([NONE; 3]);
        let reduced = self.reduction == Reduction::Full;
        let fewer = fewer
            .into_iter()
            .filter(move |&history| reduced && history != NONE);
        fewer.map(move |history| state.with_history(history))
    }

    /// The number of different nodes, messages and histories.
    pub fn table_sizes(&self) -> [usize; 3] {
        [self.nodes.len(), self.messages.len(), self.histories.len()]
    }

    pub fn nodes(&self) -> usize {
        self.members.len()
    }

    pub fn message(&self, message: u32) -> &Envelope {
        self.messages.get(message)
    }

    pub fn facts(&self, state: &State, node: usize) -> &Facts {
        &self.nodes.facts(state.nodes[node]).facts
    }

    pub fn messages(&self, state: &State) -> impl Iterator<Item = (u32, &Envelope)> + use<'_> {
        let present = state.messages.into_iter().take_while(|&at| at != NONE);
        present.map(|at| (at, self.messages.get(at)))
    }

    pub fn history(&self, state: &State) -> &History {
        self.histories.get(state.history)
    }

    /// Checks the safety properties.
    pub fn check(&self, state: &State) -> Result<(), String> {
        let present = state.nodes.iter().take_while(|&&at| at != NONE);
        let facts: Vec<&Facts> = present.map(|&at| &self.nodes.facts(at).facts).collect();
        self.history(state).check_all(&facts, &self.base)
    }

    fn draft(&self, state: &State) -> DraftState {
        let present = |at: &u32| *at != NONE;
        DraftState {
            nodes: state.nodes.into_iter().take_while(present).collect(),
            messages: state.messages.into_iter().take_while(present).collect(),
            history: self.histories.get(state.history).clone(),
        }
    }

    /// Finishes a state. If there are too many messages, every possible selection of them is lost.
    fn finish_draft(&mut self, mut draft: DraftState) -> Vec<State> {
        self.drop_useless_messages(&mut draft);
        let count = draft.messages.len();
        let most = self.bounds.messages;
        if count <= most {
            return vec![self.intern_state(draft)];
        }

        let kept = (0..1_u32 << count).filter(|kept| kept.count_ones() as usize == most);
        let mut states: Vec<State> = kept
            .map(|kept| {
                let messages = draft
                    .messages
                    .iter()
                    .enumerate()
                    .filter(|(at, _)| kept & (1 << at) != 0);
                let draft = DraftState {
                    messages: messages.map(|(_, &message)| message).collect(),
                    ..draft.clone()
                };
                self.intern_state(draft)
            })
            .collect();

        states.sort_unstable();
        states.dedup();
        states
    }

    /// Drops duplicates, and messages without any effect.
    fn drop_useless_messages(&mut self, draft: &mut DraftState) {
        let messages = &mut draft.messages;
        messages.retain(|&message| !self.is_obsolete(&draft.nodes, message));
        messages.sort_unstable();
        messages.dedup();
    }

    fn intern_state(&mut self, draft: DraftState) -> State {
        let mut state = State {
            nodes: [NONE; NODES_MAX],
            messages: [NONE; MESSAGES_MAX],
            history: self.histories.intern(draft.history, |_| ()),
        };
        state.nodes[..draft.nodes.len()].copy_from_slice(&draft.nodes);
        state.messages[..draft.messages.len()].copy_from_slice(&draft.messages);

        self.representative(state)
    }

    /// Switches to this kind of reduction. Returns the representative of the given state.
    pub fn reduce(&mut self, reduced: Reduction, state: &State) -> State {
        self.reduction = reduced;
        self.steps.clear();

        let mut draft = self.draft(state);
        for at in &mut draft.nodes {
            let mut node = self.nodes.get(*at).clone();
            node.forget(self.forgotten_state());
            *at = self.intern_node(node);
        }

        self.drop_useless_messages(&mut draft);
        self.intern_state(draft)
    }

    fn intern_node(&mut self, node: Node) -> u32 {
        let members = &self.members;
        self.nodes.intern(node, |node| NodeFacts {
            facts: Facts::of(node),
            requests: members
                .iter()
                .map(|&member| requests(node, member))
                .collect(),
        })
    }

    fn intern_message(&mut self, mut envelope: Envelope) -> u32 {
        if self.can_learn_terms_anytime() {
            envelope.forget_append_number();
        }

        self.messages.intern(envelope, |envelope| {
            let mut envelope = envelope.clone();
            let from = envelope.from;
            let to = envelope.to.node.0 as usize - 1;
            let (requester, id) = envelope.request_id_mut();
            let id = *id;
            MessageFacts {
                from: from.member,
                to,
                requester,
                request: id,
                kind: match envelope.message {
                    Message::PreVote { .. } | Message::PreVoteResponse { .. } => {
                        MessageKind::PreVote
                    }
                    Message::SurveyRequest { .. } | Message::SurveyResponse { .. } => {
                        MessageKind::Survey
                    }
                    Message::RequestVoteResponse { .. } => MessageKind::Vote,
                    _ if requester == from.member => MessageKind::Request,
                    _ => MessageKind::Response,
                },
                term: envelope.term.0,
                asks_for_vote: matches!(envelope.message, Message::RequestVote { .. }),
                rejects_vote: matches!(
                    envelope.message,
                    Message::RequestVoteResponse { granted: false, .. }
                ),
            }
        })
    }
}
