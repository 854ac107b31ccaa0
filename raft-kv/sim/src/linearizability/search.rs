//! The search for an order: depth first, without visiting a state twice.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::bit_set::BitSet;
use super::verdict::{Line, Verdict, Violation};
use super::{History, Model, Operation};

/// Checks whether a history is linearizable. The search gives up after `budget` steps of the model.
pub fn check<M: Model>(model: &M, history: &History<M::Input, M::Output>, budget: u64) -> Verdict {
    let mut search = Search::new(model, history, budget);
    match search.run() {
        Some(true) => Verdict::Linearizable,
        Some(false) => Verdict::NotLinearizable(Box::new(search.violation())),
        None => Verdict::Inconclusive {
            steps: search.steps,
        },
    }
}

/// An operation that may be next in the order.
#[derive(Clone, Copy)]
enum Choice {
    /// An index into [`Search::completed`].
    Completed(usize),
    /// An index into [`Search::pending`].
    Pending(usize),
}

/// An operation without a response.
struct PendingOperation<'a, I, O> {
    operation: &'a Operation<I, O>,
    /// An earlier operation with the same input, which has to be placed first.
    before: Option<usize>,
}

/// A state on the current path, with the choices that were not tried yet.
struct Frame<S> {
    /// The operation that led to this state.
    placed: Option<Choice>,
    state: S,
    /// The time of the first response that is not placed yet. An operation that started later
    /// cannot be next.
    deadline: u64,
    /// The completed operations that can be next. The last one is tried first.
    completed_candidates: Vec<usize>,
    /// The first operation without a response that was not tried yet.
    next_pending: usize,
    /// Further states that the last choice can lead to.
    next: Vec<(Choice, S)>,
}

/// The longest order that the search found before it got stuck.
struct DeadEnd<S> {
    placed: Vec<Choice>,
    completed_count: usize,
    state: S,
    rejected: Vec<usize>,
}

struct Search<'a, M: Model> {
    model: &'a M,
    /// The completed operations, sorted by the time of the request.
    completed: Vec<&'a Operation<M::Input, M::Output>>,
    pending: Vec<PendingOperation<'a, M::Input, M::Output>>,
    /// The completed operations that are placed, and their number.
    placed: BitSet,
    placed_count: usize,
    /// The pending operations that are placed.
    placed_pending: BitSet,
    /// The visited states. The key has the completed operations that were placed. The value has the
    /// sets of pending ones.
    visited: HashMap<(BitSet, M::State), Vec<BitSet>>,
    longest_dead_end: Option<DeadEnd<M::State>>,
    steps: u64,
    budget: u64,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, history: &'a History<M::Input, M::Output>, budget: u64) -> Self {
        let mut operations: Vec<_> = history.operations().collect();
        operations.sort_by_key(|operation| operation.invoked);
        let (completed, unknown): (Vec<_>, Vec<_>) = operations
            .into_iter()
            .partition(|operation| operation.output().is_some());

        let mut pending: Vec<PendingOperation<'a, M::Input, M::Output>> = Vec::new();
        for operation in unknown {
            // Of equal operations, the search only tries the first unused one.
            let before = pending
                .iter()
                .rposition(|other| other.operation.input == operation.input);
            pending.push(PendingOperation { operation, before });
        }

        Self {
            model,
            completed,
            pending,
            placed: BitSet::default(),
            placed_count: 0,
            placed_pending: BitSet::default(),
            visited: HashMap::new(),
            longest_dead_end: None,
            steps: 0,
            budget,
        }
    }

    /// Returns whether there is an order, or `None` if the budget is used up.
    fn run(&mut self) -> Option<bool> {
        let mut path = vec![self.frame(self.model.initial(), None)];
        while self.placed_count < self.completed.len() {
            let Some(top) = path.last_mut() else {
                return Some(false);
            };

            if let Some((choice, state)) = self.next(top)? {
                self.place(choice);
                if self.is_new(&state) {
                    path.push(self.frame(state, Some(choice)));
                } else {
                    self.backtrack(choice);
                }
            } else {
                self.record_dead_end(&path);
                if let Some(choice) = path.pop().and_then(|frame| frame.placed) {
                    self.backtrack(choice);
                }
            }
        }

        Some(true)
    }

    fn frame(&self, state: M::State, placed: Option<Choice>) -> Frame<M::State> {
        let (mut completed_candidates, deadline) = self.candidates();
        // The last one is tried first. That is the one with the earliest response.
        completed_candidates.sort_by_key(|&at| {
            Reverse(
                self.completed
                    .get(at)
                    .copied()
                    .and_then(Operation::returned),
            )
        });

        Frame {
            placed,
            state,
            deadline,
            completed_candidates,
            next_pending: 0,
            next: Vec::new(),
        }
    }

    /// Returns the completed operations that can be next, and the time of the first response that
    /// is not placed.
    fn candidates(&self) -> (Vec<usize>, u64) {
        let mut deadline = u64::MAX;
        let mut candidates = Vec::new();
        let mut at = self.placed.next_absent(0);
        while let Some(operation) = self.completed.get(at)
            && operation.invoked <= deadline
        {
            deadline = deadline.min(operation.returned().unwrap_or(u64::MAX));
            candidates.push(at);
            at = self.placed.next_absent(at + 1);
        }

        (candidates, deadline)
    }

    /// Returns the next untried operation with the state after it, or `Some(None)` if there is
    /// none. Returns `None` if the budget is used up.
    fn next(&mut self, frame: &mut Frame<M::State>) -> Option<Option<(Choice, M::State)>> {
        loop {
            if let Some(next) = frame.next.pop() {
                return Some(Some(next));
            }

            let Some(choice) = self.choose(frame) else {
                return Some(None);
            };

            self.steps += 1;
            if self.steps > self.budget {
                self.steps = self.budget;
                return None;
            }

            let operation = self.operation(choice)?;
            let states = self
                .model
                .step(&frame.state, &operation.input, operation.output())
                .into_iter()
                // A pending operation that changes nothing does not help to explain a response.
                .filter(|state| matches!(choice, Choice::Completed(_)) || *state != frame.state);
            frame.next = states.map(|state| (choice, state)).collect();
            frame.next.reverse();
        }
    }

    /// Chooses the next operation to try. Completed operations go first.
    fn choose(&self, frame: &mut Frame<M::State>) -> Option<Choice> {
        if let Some(at) = frame.completed_candidates.pop() {
            return Some(Choice::Completed(at));
        }

        loop {
            let at = frame.next_pending;
            let open = self.pending.get(at)?;
            // The pending operations are sorted by their start, so none of the others can come next
            // either.
            if open.operation.invoked > frame.deadline {
                return None;
            }

            frame.next_pending += 1;
            let is_earliest_equal = open
                .before
                .is_none_or(|before| self.placed_pending.contains(before));
            if is_earliest_equal && !self.placed_pending.contains(at) {
                return Some(Choice::Pending(at));
            }
        }
    }

    fn operation(&self, choice: Choice) -> Option<&'a Operation<M::Input, M::Output>> {
        match choice {
            Choice::Completed(at) => self.completed.get(at).copied(),
            Choice::Pending(at) => self.pending.get(at).map(|open| open.operation),
        }
    }

    fn place(&mut self, choice: Choice) {
        match choice {
            Choice::Completed(at) => {
                self.placed.insert(at);
                self.placed_count += 1;
            }
            Choice::Pending(at) => self.placed_pending.insert(at),
        }
    }

    fn backtrack(&mut self, choice: Choice) {
        match choice {
            Choice::Completed(at) => {
                self.placed.remove(at);
                self.placed_count -= 1;
            }
            Choice::Pending(at) => self.placed_pending.remove(at),
        }
    }

    /// Records the current state, and returns whether it is new.
    ///
    /// A state is not new if the search was there with the same completed operations and fewer
    /// pending ones. Everything that is possible now was possible then.
    fn is_new(&mut self, state: &M::State) -> bool {
        match self.visited.entry((self.placed.clone(), state.clone())) {
            Entry::Vacant(entry) => {
                entry.insert(vec![self.placed_pending.clone()]);
                true
            }
            Entry::Occupied(mut entry) => {
                let with = entry.get_mut();
                if with.iter().any(|used| used.is_subset(&self.placed_pending)) {
                    return false;
                }
                with.retain(|used| !self.placed_pending.is_subset(used));
                with.push(self.placed_pending.clone());
                true
            }
        }
    }

    fn record_dead_end(&mut self, path: &[Frame<M::State>]) {
        let further = |stuck: &DeadEnd<M::State>| self.placed_count > stuck.completed_count;
        if !self.longest_dead_end.as_ref().is_none_or(further) {
            return;
        }

        if let Some(top) = path.last() {
            self.longest_dead_end = Some(DeadEnd {
                placed: path.iter().filter_map(|frame| frame.placed).collect(),
                completed_count: self.placed_count,
                state: top.state.clone(),
                rejected: self.candidates().0,
            });
        }
    }

    fn violation(&self) -> Violation {
        let line = |choice| {
            let operation = self.operation(choice)?;
            Some(Line::of(self.model, operation))
        };

        let mut rejected: Vec<Line> = self
            .longest_dead_end
            .iter()
            .flat_map(|stuck| &stuck.rejected)
            .filter_map(|&at| line(Choice::Completed(at)))
            .collect();
        // Show the earliest response first, because it blocks all operations that started after it.
        rejected.sort_by_key(|line| line.returned);

        let all = self.completed.len();
        let reason = self.longest_dead_end.as_ref().map_or_else(String::new, |stuck| {
            format!(
                "at most {} of {all} answered operations can be put in order; then nothing that could come next fits {:?}",
                stuck.completed_count, stuck.state
            )
        });

        Violation {
            reason,
            placed: self
                .longest_dead_end
                .iter()
                .flat_map(|stuck| &stuck.placed)
                .filter_map(|&choice| line(choice))
                .collect(),
            rejected,
        }
    }
}
