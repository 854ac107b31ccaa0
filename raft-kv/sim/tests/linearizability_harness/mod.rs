//! Tools to test the linearizability checker. They parse histories from text, generate linearizable
//! histories, and check small histories by brute force.

pub(crate) mod models;
pub(crate) mod store;

use raft_kv_sim::linearizability::{
    History, Model, Operation, OperationId, Outcome, Violation, check_order,
};

/// Random choices from a seed.
pub(crate) struct Random(fastrand::Rng);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(fastrand::Rng::with_seed(seed))
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0.u64(0..end)
    }

    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// Parses a history with lines such as `A  write 1 -> ok  [0..3]`. `[0..?]` means an unknown
/// outcome, and `#` starts a comment.
pub(crate) fn parse<I, O>(
    text: &str,
    operation: impl Fn(&str) -> I,
    response: impl Fn(&I, &str) -> O,
) -> History<I, O> {
    let mut history = History::new();
    for line in text.lines() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let (what, when) = line
            .rsplit_once('[')
            .unwrap_or_else(|| panic!("no times: {line}"));
        let (client, what) = what
            .trim()
            .split_once(' ')
            .unwrap_or_else(|| panic!("{line}"));
        let (from, to) = when.trim_end_matches(']').split_once("..").unwrap();
        let (input, output) = match what.split_once("->") {
            Some((input, output)) => (input.trim(), Some(output.trim())),
            None => (what.trim(), None),
        };
        let input = operation(input);
        let output = output.map(|text| response(&input, text));
        let client = client
            .bytes()
            .fold(0, |number, byte| number * 256 + u64::from(byte));
        let id = history.invoke(client, input, from.trim().parse().unwrap());
        match (to.trim(), output) {
            ("?", None) => {}
            ("?", Some(_)) => panic!("an answer at no time: {line}"),
            (at, Some(output)) => history.complete(id, output, at.parse().unwrap()),
            (_, None) => panic!("a time without an answer: {line}"),
        }
    }
    history
}

/// Returns a history of these operations.
pub(crate) fn history<I: Clone, O: Clone>(operations: &[Operation<I, O>]) -> History<I, O> {
    let mut history = History::new();
    for operation in operations {
        let id = history.invoke(operation.client, operation.input.clone(), operation.invoked);
        if let Outcome::Returned { output, at } = &operation.outcome {
            history.complete(id, output.clone(), *at);
        }
    }
    history
}

/// Checks linearizability by trying every order, with every subset of the pending operations.
pub(crate) fn brute_force<M: Model>(model: &M, history: &History<M::Input, M::Output>) -> bool {
    let operations: Vec<_> = history.operations().collect();
    can_complete_order(model, &operations, 0, &model.initial())
}

fn can_complete_order<M: Model>(
    model: &M,
    operations: &[&Operation<M::Input, M::Output>],
    placed: u64,
    state: &M::State,
) -> bool {
    let left = || (0..operations.len()).filter(|at| placed & (1 << at) == 0);
    if left().all(|at| operations[at].returned().is_none()) {
        return true;
    }
    left().any(|at| {
        let operation = operations[at];
        let in_time = left().all(|other| {
            operations[other]
                .returned()
                .is_none_or(|returned| returned >= operation.invoked)
        });
        in_time
            && model
                .step(state, &operation.input, operation.output())
                .into_iter()
                .any(|state| can_complete_order(model, operations, placed | (1 << at), &state))
    })
}

/// The size of a generated history, and its share of unknown outcomes.
pub(crate) struct HistoryPlan {
    pub(crate) clients: usize,
    pub(crate) operations: usize,
    /// The percentage of operations with an unknown outcome.
    pub(crate) unknown_percent: u64,
}

/// The progress of a client's operation.
enum Stage<I, O> {
    Idle,
    Invoked(OperationId, I),
    Applied(OperationId, O),
}

/// A history, with the order in which the machine has executed its operations.
pub(crate) struct Run<I, O> {
    pub(crate) history: History<I, O>,
    order: Vec<OperationId>,
}

impl<I, O> Run<I, O> {
    /// Checks that the order of execution explains the history.
    pub(crate) fn check_order(
        &self,
        model: &impl Model<Input = I, Output = O>,
    ) -> Result<(), Box<Violation>> {
        let operation = |&id| self.history.operation(id).unwrap();
        check_order(model, &self.order.iter().map(operation).collect::<Vec<_>>())
    }
}

/// Generates a linearizable history. Several clients use one machine, with one request at a time
/// each, and overlap. Some operations with an unknown outcome are applied much later, and others
/// never.
///
/// `apply` receives whether the client will get the response.
pub(crate) fn run_clients<I: Clone, O>(
    random: &mut Random,
    plan: &HistoryPlan,
    mut ask: impl FnMut(&mut Random) -> I,
    mut apply: impl FnMut(&I, bool) -> O,
) -> Run<I, O> {
    let mut order = Vec::new();
    let mut execute = |id: OperationId, input: &I, gets_response: bool| {
        order.push(id);
        apply(input, gets_response)
    };

    let mut history = History::new();
    let mut clients: Vec<Stage<I, O>> = (0..plan.clients).map(|_| Stage::Idle).collect();
    let mut delayed: Vec<(OperationId, I)> = Vec::new();
    let mut now = 0;
    let mut asked = 0;
    while asked < plan.operations || clients.iter().any(|client| !matches!(client, Stage::Idle)) {
        now += 1;
        if !delayed.is_empty() && random.percent(5) {
            let (id, late) = delayed.swap_remove(random.below(delayed.len() as u64) as usize);
            execute(id, &late, false);
        }
        let at = random.below(plan.clients as u64) as usize;
        clients[at] = match std::mem::replace(&mut clients[at], Stage::Idle) {
            Stage::Idle if asked == plan.operations => Stage::Idle,
            Stage::Idle => {
                asked += 1;
                let input = ask(random);
                let id = history.invoke(at as u64, input.clone(), now);
                Stage::Invoked(id, input)
            }
            Stage::Invoked(id, input) if random.percent(plan.unknown_percent) => {
                match random.below(3) {
                    0 => {
                        execute(id, &input, false);
                    }
                    1 => delayed.push((id, input)),
                    _ => {}
                }
                Stage::Idle
            }
            Stage::Invoked(id, input) => Stage::Applied(id, execute(id, &input, true)),
            Stage::Applied(id, output) => {
                history.complete(id, output, now);
                Stage::Idle
            }
        };
    }

    Run { history, order }
}

/// Returns the history with a random change that may break linearizability. A response is replaced,
/// swapped or moved to an earlier time, or a request to a later time.
pub(crate) fn mutated<I: Clone + PartialEq, O: Clone>(
    random: &mut Random,
    original: &History<I, O>,
    same_kind: impl Fn(&I, &I) -> bool,
) -> History<I, O> {
    let mut operations: Vec<_> = original.operations().cloned().collect();
    let completed: Vec<usize> = (0..operations.len())
        .filter(|&at| operations[at].output().is_some())
        .collect();
    if completed.is_empty() {
        return original.clone();
    }
    let pick = |random: &mut Random| completed[random.below(completed.len() as u64) as usize];
    let one = pick(random);
    let other = pick(random);
    let output = operations[one].output().cloned();
    let other_output = operations[other].output().cloned();
    let (Some(output), Some(other_output)) = (output, other_output) else {
        return original.clone();
    };
    let fits = same_kind(&operations[one].input, &operations[other].input);
    let invoked = operations[one].invoked;
    let returned = operations[one].returned().unwrap();
    match random.below(4) {
        0 if fits => set_output(&mut operations[one], other_output),
        1 if fits => {
            set_output(&mut operations[one], other_output);
            set_output(&mut operations[other], output);
        }
        2 => {
            let at = invoked + random.below(returned - invoked + 1);
            operations[one].outcome = Outcome::Returned { output, at };
        }
        _ => operations[one].invoked = invoked + random.below(returned - invoked + 1),
    }
    history(&operations)
}

fn set_output<I, O>(operation: &mut Operation<I, O>, output: O) {
    let at = operation.returned().unwrap();
    operation.outcome = Outcome::Returned { output, at };
}
