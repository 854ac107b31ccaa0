//! Compares the replies that clients received with the expected history. The order is known from
//! the log, so there is no search.
//!
//! The check does not trust the log: it verifies this order against the model and the times of the
//! requests. A wrong order can raise a false alarm, but cannot hide a violation.

use std::collections::BTreeMap;

use raft_kv_api::{
    self as api, CommandReply, KvError, KvReply, LeaseRequest, Rejection, RequestError,
    TransactionReply,
};
use raft_kv_client::raw::machine::{Read, RequestOutcome, Submission};
use raft_kv_client::{Cause, Failure};

use super::Operation;
use super::history_conversion::{input, nanos, output};
use super::oracle::{Executed, LeaderCommand, Oracle};
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::{LINEARIZABILITY, Violation};
use crate::linearizability::kv::{Input, Output, StoreModel};
use crate::linearizability::{self, OperationId, Outcome, check_order};

/// The client number of commands that a leader proposed by itself.
const NO_CLIENT: u64 = u64::MAX;

/// The history of the clients.
pub(super) struct HistoryChecker<'a> {
    pub(super) operations: &'a [Operation],
    /// The operation of each write, by session and number.
    pub(super) operations_by_write: &'a BTreeMap<(u64, u64), usize>,
}

/// The position of an operation in the order: the log index, then whether it only read the state
/// there, then the time of its request.
type Position = (u64, bool, Time);

/// An operation with its position in the linearization order.
type OrderedOperation = (Position, linearizability::Operation<Input, Output>);

impl HistoryChecker<'_> {
    pub(super) fn check(&self, oracle: &Oracle, marks: &mut Marks) -> Result<(), Violation> {
        let executed = self.check_executions(oracle)?;
        self.check_linearizable(oracle, &executed, marks)?;
        self.check_historical_reads(oracle, marks)?;

        for effect in executed.values() {
            match effect.reply {
                CommandReply::Transaction(TransactionReply {
                    succeeded: true, ..
                }) => marks.hit(Mark::Transaction),
                CommandReply::Transaction(_) => marks.hit(Mark::TransactionElse),
                CommandReply::Compacted(_) => marks.hit(Mark::Compacted),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the expected reply to each executed operation. No operation may be executed twice,
    /// and none that ended as "not applied".
    fn check_executions<'a>(
        &self,
        oracle: &'a Oracle,
    ) -> Result<BTreeMap<usize, &'a Executed>, Violation> {
        let mut executed: BTreeMap<usize, &Executed> = BTreeMap::new();
        for (&write, &number) in self.operations_by_write {
            let Some(effect) = oracle.execution_of(write) else {
                continue;
            };

            if let Some(other) = executed.insert(number, effect) {
                return Err(Violation {
                    invariant: "I15 a write is applied at most once",
                    what: format!(
                        "{} was applied as entries {} and {}",
                        self.describe(number),
                        other.index,
                        effect.index
                    ),
                });
            }
        }

        for (number, operation) in self.operations.iter().enumerate() {
            let end = operation.ended.as_ref().map(|(_, end)| end);
            let wrong = match (end, executed.get(&number)) {
                (Some(RequestOutcome::NotApplied(_)), Some(effect)) => {
                    format!(
                        "it was reported as not applied, but is entry {}",
                        effect.index
                    )
                }
                (Some(end @ RequestOutcome::Replied { .. }), None)
                    if matches!(operation.ask, Submission::Write(_))
                        && matches!(output(end), Some(Output::Write(_) | Output::Session(_))) =>
                {
                    "it was answered, but never applied".to_owned()
                }
                (
                    Some(RequestOutcome::Replied {
                        reply: api::Reply::Command(reply),
                        ..
                    }),
                    Some(effect),
                ) if contradicts(oracle, &effect.reply, reply) => {
                    format!("the answer should be {:?}", effect.reply)
                }
                _ => continue,
            };

            return Err(Violation {
                invariant: LINEARIZABILITY,
                what: format!("{wrong}: {}", self.describe(number)),
            });
        }

        Ok(executed)
    }

    /// Checks I14. The writes are in the order of the log, and each read is where its node was.
    /// Every reply has to agree with the model. No operation may come after one that started only
    /// when the first had ended.
    fn check_linearizable(
        &self,
        oracle: &Oracle,
        executed: &BTreeMap<usize, &Executed>,
        marks: &mut Marks,
    ) -> Result<(), Violation> {
        let mut all: Vec<OrderedOperation> = Vec::new();
        for (number, operation) in self.operations.iter().enumerate() {
            let Some(mut input) = input(&operation.ask) else {
                continue;
            };

            let response = operation
                .ended
                .as_ref()
                .and_then(|(at, end)| Some((*at, end, output(end)?)));

            let effect = executed.get(&number).copied();
            let output = response.as_ref().map(|(_, _, output)| output);
            if let Some(rejection) = self.check_rejection(number, effect, output)? {
                marks.hit(rejection);
                continue;
            }

            let (position, outcome) = match (response, effect) {
                (Some((at, _, output)), Some(effect)) => {
                    let at = nanos(at);
                    let outcome = Outcome::Returned { output, at };
                    ((effect.index, false), outcome)
                }
                (None, Some(effect)) => ((effect.index, false), Outcome::Unknown),
                // A read has no entry. It comes after the last one that its node had applied.
                (Some((at, RequestOutcome::Replied { header, .. }, output)), None) => {
                    let at = nanos(at);
                    ((header.applied, true), Outcome::Returned { output, at })
                }
                _ => continue,
            };

            let (index, is_read) = position;
            if let Input::Write(api::Operation::Transaction(transaction)) = &mut input {
                if is_read {
                    marks.hit(Mark::ReadTransaction);
                }
                let before = if is_read { index } else { index - 1 };
                oracle.decide_last_changes(transaction, before);
            }

            let position = (index, is_read, operation.invoked);
            all.push((
                position,
                linearizability::Operation {
                    id: OperationId(number as u64),
                    client: operation.client as u64,
                    input,
                    invoked: nanos(operation.invoked),
                    outcome,
                },
            ));
        }

        // The leaders' commands end leases, which changes what clients see.
        all.extend(
            oracle
                .leader_commands
                .iter()
                .map(|command| leader_operation(command, oracle)),
        );

        self.add_rejected_renewals(&mut all, oracle, marks);
        all.sort_by_key(|(position, _)| *position);
        let order: Vec<_> = all.iter().map(|(_, operation)| operation).collect();
        check_order(&StoreModel, &order).map_err(|violation| Violation {
            invariant: LINEARIZABILITY,
            what: violation.to_string(),
        })
    }

    /// Adds the renewals that were told that their lease is gone. A rejection names no entry, so
    /// each gets the earliest position that could explain it.
    fn add_rejected_renewals(
        &self,
        all: &mut Vec<OrderedOperation>,
        oracle: &Oracle,
        marks: &mut Marks,
    ) {
        for (number, operation) in self.operations.iter().enumerate() {
            let Some((at, RequestOutcome::NotApplied(failure))) = &operation.ended else {
                continue;
            };
            let Some(Input::Lease(LeaseRequest::KeepAlive { lease })) = input(&operation.ask)
            else {
                continue;
            };
            if failure.cause != Cause::Rejected(RequestError::App(KvError::NoSuchLease)) {
                continue;
            }
            marks.hit(Mark::RenewalRefused);

            let invoked = nanos(operation.invoked);
            let has_ended =
                |(_, other): &&OrderedOperation| other.returned().is_some_and(|at| at < invoked);
            let earlier = all.iter().filter(has_ended).map(|((index, ..), _)| *index);
            let first = earlier.max().unwrap_or(0);
            let gone_at = (first..=oracle.last_index())
                .find(|&index| !oracle.state(index).contains_lease(lease));

            let rejected = linearizability::Operation {
                id: OperationId(number as u64),
                client: operation.client as u64,
                input: Input::Lease(LeaseRequest::KeepAlive { lease }),
                invoked,
                outcome: Outcome::Returned {
                    output: Output::NoSuchLease,
                    at: nanos(*at),
                },
            };
            all.push((
                (gone_at.unwrap_or(first), true, operation.invoked),
                rejected,
            ));
        }
    }

    /// Checks the permissions for an operation. Returns a mark if they or an alarm have rejected
    /// it, because the model includes neither. `check_executions` has compared the replies about
    /// alarms.
    fn check_rejection(
        &self,
        number: usize,
        effect: Option<&Executed>,
        output: Option<&Output>,
    ) -> Result<Option<Mark>, Violation> {
        let expected = effect.is_some_and(|effect| is_forbidden(&effect.reply));
        let is_wrong = match output {
            Some(Output::Write(reply)) => is_forbidden(reply) != expected,
            Some(Output::Session(_)) => expected,
            _ => false,
        };
        if is_wrong {
            return Err(Violation {
                invariant: "I21 a user does only what it may do",
                what: self.describe(number),
            });
        }

        Ok(match effect.map(|effect| &effect.reply) {
            Some(CommandReply::Rejected(Rejection::Forbidden(_))) => Some(Mark::Forbidden),
            Some(CommandReply::Rejected(Rejection::Alarm(_))) => Some(Mark::AlarmRefused),
            _ => None,
        })
    }

    /// Checks reads at older revisions. They return the state at that revision, or an error if it
    /// is compacted.
    fn check_historical_reads(&self, oracle: &Oracle, marks: &mut Marks) -> Result<(), Violation> {
        for (number, operation) in self.operations.iter().enumerate() {
            let Submission::Read {
                read: Read::Query(query),
                ..
            } = &operation.ask
            else {
                continue;
            };
            // `check_linearizable` has checked the reads of the newest state.
            let Some((at, end)) = operation.ended.as_ref().filter(|_| query.revision > 0) else {
                continue;
            };

            let verdict = match end {
                RequestOutcome::Replied {
                    header,
                    reply: api::Reply::App(KvReply::Query(reply)),
                } => {
                    marks.hit(Mark::OlderRead);
                    let then = oracle.at_revision(query.revision);
                    let right = then.is_some_and(|then| then.is_correct_reply(query, reply));
                    let kept = oracle.is_kept(query.revision, header.applied);
                    match (right, kept) {
                        (true, true) => Ok(()),
                        (false, _) => Err(format!("the state at that revision was {then:?}")),
                        (_, false) => Err("the revision is compacted".to_owned()),
                    }
                }
                RequestOutcome::NotApplied(failure) => match revision_error(failure) {
                    Some(why) => {
                        marks.hit(Mark::ReadCompacted);
                        oracle.check_compacted_error(query.revision, why, *at)
                    }
                    None => Ok(()),
                },
                _ => Ok(()),
            };

            verdict.map_err(|why| Violation {
                invariant: "I14 an older revision never changes",
                what: format!("{why}: {}", self.describe(number)),
            })?;
        }

        Ok(())
    }

    fn describe(&self, number: usize) -> String {
        let operation = &self.operations[number];
        let asked = operation.invoked;
        match &operation.ended {
            Some((at, end)) => format!(
                "operation {number} of client {}, [{asked:?}..{at:?}], {}",
                operation.client,
                super::history_conversion::describe(&operation.ask, end)
            ),
            None => format!(
                "operation {number} of client {}, [{asked:?}..?]",
                operation.client
            ),
        }
    }
}

fn leader_operation(command: &LeaderCommand, oracle: &Oracle) -> OrderedOperation {
    let when = oracle.applied_time(command.index);
    let operation = linearizability::Operation {
        id: OperationId(NO_CLIENT),
        client: NO_CLIENT,
        input: Input::Write(command.operation.clone()),
        invoked: nanos(when),
        outcome: Outcome::Unknown,
    };
    ((command.index, false, when), operation)
}

/// Compares the replies that the model does not include. `check_linearizable` checks the others.
fn contradicts(oracle: &Oracle, expected: &CommandReply, reply: &CommandReply) -> bool {
    match expected {
        // To disarm also counts as a change if the store is full. The oracle knows no sizes.
        CommandReply::AlarmSet { changed: false } if oracle.was_full => {
            !matches!(reply, CommandReply::AlarmSet { .. })
        }
        CommandReply::AlarmSet { .. }
        | CommandReply::AccessSet(_)
        | CommandReply::Compacted(_)
        | CommandReply::Rejected(
            Rejection::Alarm(_) | Rejection::AccessChanged { .. } | Rejection::FutureRevision,
        ) => reply != expected,
        _ => false,
    }
}

fn is_forbidden(reply: &CommandReply) -> bool {
    matches!(reply, CommandReply::Rejected(Rejection::Forbidden(_)))
}

/// Returns the error if a request failed because its revision is not available.
pub(super) fn revision_error(failure: &Failure) -> Option<api::RevisionError> {
    match &failure.cause {
        Cause::Rejected(RequestError::App(KvError::Revision(why))) => Some(*why),
        _ => None,
    }
}
