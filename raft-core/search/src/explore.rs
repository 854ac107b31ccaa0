//! The state space exploration. It first looks for violations without faults, then with one, and so
//! on. Each part is breadth-first, so the path to a violation is short.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::describe;
use crate::world::{Action, State, World};

/// The result of a search.
pub struct SearchResult {
    pub states: usize,
    pub transitions: u64,
    /// The number of actions in the longest path.
    pub depth: u32,
    pub duration: Duration,
    /// The violation, if one was found.
    pub violation: Option<Violation>,
    /// Whether all reachable states were visited.
    pub is_complete: bool,
}

/// A violated property, with a shortest path to it.
pub struct Violation {
    pub description: String,
    pub path: Vec<String>,
}

/// The visited states in order, each with the state before it. Only a fingerprint of each is
/// stored. With n states, the probability that two have the same one is about n² / 2^65.
struct VisitedStates {
    fingerprints: Vec<u64>,
    parents: Vec<u32>,
    /// A hash table of all fingerprints. 0 marks a free slot.
    table: Vec<u64>,
}

impl VisitedStates {
    fn new() -> Self {
        Self {
            fingerprints: Vec::new(),
            parents: Vec::new(),
            table: vec![0; 1 << 16],
        }
    }

    fn len(&self) -> usize {
        self.fingerprints.len()
    }

    fn contains(&self, state: &State) -> bool {
        let fingerprint = state.fingerprint();
        self.table[self.slot_of(fingerprint)] == fingerprint
    }

    /// Adds a new state, and returns its number.
    fn insert(&mut self, state: &State, from: u32) -> u32 {
        if self.len() * 5 > self.table.len() * 4 {
            self.grow();
        }

        let fingerprint = state.fingerprint();
        let slot = self.slot_of(fingerprint);
        self.table[slot] = fingerprint;
        self.fingerprints.push(fingerprint);
        self.parents.push(from);

        u32::try_from(self.len() - 1).expect("fewer than 2^32 states")
    }

    /// The position of this fingerprint, or where to insert it.
    fn slot_of(&self, fingerprint: u64) -> usize {
        let mask = self.table.len() - 1;
        let mut slot = fingerprint as usize & mask;
        while self.table[slot] != 0 && self.table[slot] != fingerprint {
            slot = (slot + 1) & mask;
        }
        slot
    }

    fn grow(&mut self) {
        self.table = vec![0; self.table.len() * 2];
        for at in 0..self.len() {
            let fingerprint = self.fingerprints[at];
            let slot = self.slot_of(fingerprint);
            self.table[slot] = fingerprint;
        }
    }
}

/// Visits the states that can be reached from `start`, until one violates a property or
/// `states_max` is reached.
pub fn explore(
    world: &mut World,
    start: State,
    states_max: usize,
    visit: &mut dyn FnMut(State),
) -> SearchResult {
    let begun = Instant::now();
    let mut visited = VisitedStates::new();
    visited.insert(&start, 0);
    visit(start);

    // States that were found and not visited yet, by the number of crashes and repeated messages.
    // The lowest number comes first.
    let mut waiting = vec![VecDeque::from([(start, 0, 0_u32)])];
    let mut transitions = 0;
    let mut depth = 0;
    let mut expanded = 0_usize;
    let mut reported_at = Instant::now();
    let mut violation = world
        .check(&start)
        .err()
        .map(|description| (description, 0, None));

    while violation.is_none()
        && visited.len() < states_max
        && let Some((state, at, steps)) = waiting.iter_mut().find_map(VecDeque::pop_front)
    {
        depth = depth.max(steps);
        expanded += 1;

        if expanded.is_multiple_of(1024) && reported_at.elapsed() > Duration::from_secs(20) {
            reported_at = Instant::now();
            let left: Vec<usize> = waiting.iter().map(VecDeque::len).collect();
            println!(
                "   {} states, of them to be looked at: {left:?}, {} s",
                visited.len(),
                begun.elapsed().as_secs()
            );
        }

        for action in world.actions(&state) {
            let Some(outcome) = world.act(&state, action) else {
                continue;
            };

            let checked = outcome.and_then(|after| {
                for state in after {
                    transitions += 1;
                    // A state that was reached with fewer crashes and repetitions can do everything
                    // that this one can.
                    if visited.contains(&state)
                        || world
                            .with_fewer_faults(&state)
                            .any(|fewer| visited.contains(&fewer))
                    {
                        continue;
                    }

                    let number = visited.insert(&state, at);
                    visit(state);
                    let uses = world.fault_count(&state);
                    while waiting.len() <= uses {
                        waiting.push(VecDeque::new());
                    }
                    waiting[uses].push_back((state, number, steps + 1));
                    world.check(&state)?;
                }
                Ok(())
            });

            if let Err(description) = checked {
                violation = Some((description, at, Some(action)));
                break;
            }
        }
    }

    SearchResult {
        states: visited.len(),
        transitions,
        depth,
        duration: begun.elapsed(),
        is_complete: violation.is_none() && waiting.iter().all(VecDeque::is_empty),
        violation: violation.map(|(description, at, last)| Violation {
            description,
            path: describe_path(world, start, &visited, at, last),
        }),
    }
}

/// The actions from the start to the state `at`, followed by `last`.
fn describe_path(
    world: &mut World,
    start: State,
    visited: &VisitedStates,
    at: u32,
    last: Option<Action>,
) -> Vec<String> {
    let mut state_numbers = vec![at];
    while let Some(&at) = state_numbers.last().filter(|&&at| at != 0) {
        state_numbers.push(visited.parents[at as usize]);
    }

    let mut before = start;
    let mut lines = Vec::new();
    for &at in state_numbers.iter().rev().skip(1) {
        let fingerprint = visited.fingerprints[at as usize];
        let (action, after) =
            find_action_to(world, &before, fingerprint).expect("it was found by one");
        lines.push(describe::action(world, &before, action));
        lines.push(describe::state(world, &after));
        before = after;
    }

    lines.extend(last.map(|action| describe::action(world, &before, action)));
    lines
}

/// The action that leads from `before` to the state with this fingerprint.
fn find_action_to(world: &mut World, before: &State, fingerprint: u64) -> Option<(Action, State)> {
    for action in world.actions(before) {
        let after = world.act(before, action);
        let found = after.and_then(|after| {
            (after.ok()?.into_iter()).find(|state| state.fingerprint() == fingerprint)
        });
        if let Some(after) = found {
            return Some((action, after));
        }
    }
    None
}
