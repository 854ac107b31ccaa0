//! Start states and limits of the searches.

use bytes::Bytes;
use raft_core::{
    ChangeStep, Entry, Envelope, HardState, Index, Member, MemberId, MemberRole, Membership,
    MembershipChange, MembershipParts, Message, NodeId, Term,
};

use crate::node::{Disk, Node, Rollback, member};
use crate::world::{Action, Bounds, MESSAGES_MAX, Reduction, State, World};

/// The logs of the nodes, and the membership before their first entries.
pub struct Start {
    pub voters: &'static [usize],
    pub learners: &'static [usize],
    /// The log of each node, from index 1 on.
    pub logs: Vec<Vec<Entry>>,
    pub term: u64,
    /// The commit index that all nodes know.
    pub commit: usize,
    /// The real commit index.
    pub committed: usize,
    /// Whether the elected leader has already committed its no-op, on all nodes.
    pub is_settled: bool,
}

/// A search: its start state and its limits.
pub struct Scenario {
    pub name: &'static str,
    pub description: &'static str,
    pub start: Start,
    pub bounds: Bounds,
    /// The leader at the start, and the nodes that have elected it.
    pub elected: Option<(usize, &'static [usize])>,
}

impl Scenario {
    pub fn world(&self) -> (World, State) {
        let start = &self.start;
        let base = membership(start.voters, start.learners);
        let mut world = World::new(self.bounds.clone(), base.clone());

        let nodes = (1..).zip(&start.logs).map(|(id, log)| {
            let disk = Disk {
                hard_state: HardState {
                    term: Term(start.term),
                    commit: Index(start.commit as u64),
                    ..HardState::default()
                },
                log: log.clone(),
            };
            let rollback = if self.bounds.rollback == Some(id - 1) {
                Rollback::Possible(Vec::new())
            } else {
                Rollback::Never
            };
            Node::start(member(id), &base, disk, rollback)
        });

        let state = world.initial_state(nodes.collect(), start.committed);
        let state = match self.elected {
            Some((leader, by)) if start.is_settled => {
                // No message is lost before the search begins.
                world.bounds.messages = MESSAGES_MAX;
                let state = elect(&mut world, state, leader, by);
                let state = settle(&mut world, state);
                world.bounds.messages = self.bounds.messages;
                state
            }
            Some((leader, by)) => elect(&mut world, state, leader, by),
            None => state,
        };
        let state = world.reduce(Reduction::Full, &state);
        (world, state)
    }
}

/// Elects a leader. Afterwards, only its first `AppendEntries` are in flight.
fn elect(world: &mut World, state: State, leader: usize, by: &[usize]) -> State {
    let mask = by.iter().fold(0, |mask, node| mask | 1 << node);
    let mut state = act(world, &state, Action::Campaign(leader, mask));
    state = act(world, &state, Action::Persist(leader));

    loop {
        let asked = |envelope: &Envelope| by.contains(&(envelope.to.node.0 as usize - 1));
        let other = world
            .messages(&state)
            .find(|(_, envelope)| !asked(envelope));
        let Some((message, _)) = other else { break };
        state = act(world, &state, Action::Lose { message });
    }

    for &voter in by {
        // Deliver the `RequestVote` first, then its response.
        for to in [voter, leader] {
            let wanted = world.messages(&state).find(|(_, envelope)| {
                let votes = matches!(
                    envelope.message,
                    Message::RequestVote { .. } | Message::RequestVoteResponse { .. }
                );
                votes && envelope.to.node.0 as usize == to + 1
            });
            let (message, _) = wanted.expect("a vote is on its way");

            state = act(
                world,
                &state,
                Action::Deliver {
                    message,
                    stays: false,
                },
            );
            if to == voter {
                state = act(world, &state, Action::Persist(voter));
            }
        }
    }

    assert!(world.facts(&state, leader).leads(), "it was not elected");
    state
}

/// Delivers all messages and completes all writes.
fn settle(world: &mut World, mut state: State) -> State {
    loop {
        let delivery = world
            .messages(&state)
            .next()
            .map(|(message, _)| Action::Deliver {
                message,
                stays: false,
            });
        let writer = (0..world.nodes()).find(|&at| world.facts(&state, at).pending_writes > 0);

        match delivery.or(writer.map(Action::Persist)) {
            Some(action) => state = act(world, &state, action),
            None => return state,
        }
    }
}

fn act(world: &mut World, state: &State, action: Action) -> State {
    let outcome = world
        .act(state, action)
        .unwrap_or_else(|| panic!("{action:?} cannot happen"));
    outcome.unwrap()[0]
}

pub fn membership(voters: &[usize], learners: &[usize]) -> Membership {
    let role = |&id: &usize| {
        let MemberId { node, incarnation } = member(id);
        (node, Member::new(incarnation, Bytes::new()))
    };
    Membership::from_parts(MembershipParts {
        members: voters.iter().chain(learners).map(role).collect(),
        voters: voters.iter().map(|&id| NodeId(id as u64)).collect(),
        ..MembershipParts::default()
    })
    .unwrap()
}

/// Limits that allow only elections, replication and slow disks.
pub fn fault_free_bounds(terms: u64) -> Bounds {
    Bounds {
        terms,
        campaigners: &[0, 1, 2],
        entries: usize::MAX,
        proposals: false,
        messages: 3,
        crashes: 0,
        repeats: 0,
        heartbeats: 0,
        prevotes: false,
        pre_vote_counts: &[1],
        reads: 0,
        readers: &[],
        changes: Vec::new(),
        changes_max: 0,
        wiped_node: None,
        corruptions: 0,
        rollback: None,
        surveys: true,
    }
}

/// Like [`fault_free_bounds`], but with at most this many entries in a log.
pub fn short_log_bounds(terms: u64, entries: usize) -> Bounds {
    Bounds {
        entries,
        ..fault_free_bounds(terms)
    }
}

/// A start state in which all logs are empty.
pub fn empty_start(nodes: usize) -> Start {
    Start {
        voters: &[1, 2, 3],
        learners: &[],
        logs: vec![Vec::new(); nodes],
        term: 0,
        commit: 0,
        committed: 0,
        is_settled: false,
    }
}

/// Searches that take minutes.
pub fn full() -> Vec<Scenario> {
    vec![joint(2, 2, 1), cluster(3, 3, 0, 0), cluster(2, 3, 1, 1)]
}

/// All faults combined: 110,714,398 states.
pub fn combined() -> Scenario {
    cluster(3, 3, 1, 1)
}

/// Searches that take seconds.
pub fn ci() -> Vec<Scenario> {
    vec![
        cluster(1, 3, 1, 1),
        cluster(2, 2, 0, 0),
        joint(1, 2, 1),
        corruption(1, 2, 1),
    ]
}

/// Searches that are compared with a visit of every state.
pub fn small() -> Vec<Scenario> {
    vec![
        cluster(1, 1, 1, 1),
        cluster(1, 2, 0, 0),
        cluster(2, 1, 0, 0),
        rollback(1, 1),
    ]
}

/// Starts with empty logs, and allows all faults up to these limits.
fn cluster(terms: u64, messages: usize, crashes: u8, repeats: u8) -> Scenario {
    Scenario {
        name: "cluster",
        description: "three nodes, from empty logs",
        start: empty_start(3),
        bounds: Bounds {
            proposals: true,
            messages,
            crashes,
            repeats,
            ..short_log_bounds(terms, 2)
        },
        elected: None,
    }
}

/// Starts with empty logs. Corruption can destroy the end of any log, or the newest term and vote
/// too.
fn corruption(terms: u64, messages: usize, corruptions: u8) -> Scenario {
    let cluster = cluster(terms, messages, 0, 0);
    Scenario {
        name: "damage",
        description: "three nodes, whose disks lose entries and votes",
        bounds: Bounds {
            corruptions,
            ..cluster.bounds
        },
        ..cluster
    }
}

/// Starts with empty logs. One node may be rolled back as a follower, a candidate or a leader.
pub fn rollback(terms: u64, messages: usize) -> Scenario {
    Scenario {
        name: "rollback",
        description: "three nodes, one of which forgets terms, votes and entries",
        start: empty_start(3),
        bounds: Bounds {
            rollback: Some(1),
            messages,
            ..short_log_bounds(terms, 2)
        },
        elected: None,
    }
}

/// Two voters and a learner, which becomes a voter through a joint membership.
fn joint(terms: u64, messages: usize, crashes: u8) -> Scenario {
    let vote = MembershipChange::of(ChangeStep::Role(member(3), MemberRole::Voter));
    Scenario {
        name: "joint",
        description: "from two voters to three, through a joint configuration",
        start: Start {
            voters: &[1, 2],
            learners: &[3],
            ..empty_start(3)
        },
        bounds: Bounds {
            messages,
            crashes,
            changes: vec![(0, vote.clone()), (1, vote)],
            changes_max: 1,
            ..fault_free_bounds(terms)
        },
        elected: None,
    }
}
