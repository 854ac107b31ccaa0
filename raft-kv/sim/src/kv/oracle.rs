//! The oracle, which computes the expected history. It executes the applied commands with the model
//! of the store, not with the store itself. All replies are compared with it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_kv_api::{
    Access, Command, CommandReply, Compact, CompactReply, Condition, Denied, DeniedAction, Event,
    Field, KeyRange, KeyValue, Operation, Rejection, Relation, Revision, RevisionError, SessionId,
    SetAccess, Step, Transaction, wire,
};
use raft_kv_state::Settings;
use raft_node_machine::SessionSettings;

use super::alarms::Alarms;
use super::watch_checker::key;
use super::{command_coverage, permissions};
use crate::coverage::Marks;
use crate::event_queue::Time;
use crate::invariants::Violation;
use crate::linearizability::kv::{StoreState, satisfies_relation};

/// The expected reply to a command, and the log index of the command.
pub(super) struct Executed {
    pub(super) index: u64,
    pub(super) reply: CommandReply,
}

/// A command that a leader proposed by itself, to expire leases.
pub(super) struct LeaderCommand {
    pub(super) index: u64,
    pub(super) operation: Operation,
}

/// The expected state after each entry, and the expected replies.
pub(super) struct Oracle {
    /// The state after each entry. The first one is the empty store.
    states: Vec<StoreState>,
    /// The compacted revision after each entry.
    oldest_revision: Vec<Revision>,
    /// The number of revisions in the replicated state.
    replicated_revisions: u64,
    /// Whether a node may lack revisions that have left the replicated state, although nobody has
    /// compacted them.
    may_lack_history: bool,
    /// When the first node applied each entry.
    applied_times: Vec<Time>,
    /// The replies to the commands of clients, by session and number.
    executed: BTreeMap<(u64, u64), Executed>,
    pub(super) leader_commands: Vec<LeaderCommand>,
    /// The entry that created each revision, from revision 2 on.
    revision_entries: Vec<u64>,
    /// The changes of each revision, from revision 2 on.
    changes: Vec<Vec<Event>>,
    /// Each version of the access document, with the entry that has set it.
    access: Vec<(u64, Access)>,
    alarms: Alarms,
    /// Whether a leader has ever found the store full.
    pub(super) was_full: bool,
}

impl Oracle {
    pub(super) fn of(
        applied: &AppliedLog,
        settings: &Settings,
        may_lack_history: bool,
        marks: &mut Marks,
    ) -> Result<Self, Violation> {
        let mut oracle = Self {
            states: vec![StoreState::default()],
            oldest_revision: vec![1],
            replicated_revisions: settings.history_revisions_max,
            may_lack_history,
            applied_times: vec![Time::ZERO],
            executed: BTreeMap::new(),
            leader_commands: Vec::new(),
            revision_entries: Vec::new(),
            changes: Vec::new(),
            access: vec![(0, Access::default())],
            alarms: Alarms::default(),
            was_full: false,
        };

        let mut retries = SessionModel::default();
        for entry in applied.entries() {
            let index = oracle.states.len() as u64;
            if entry.at.index != Index(index) {
                return Err(apply_violation(format!(
                    "no node applied entry {index}, but {} was applied",
                    entry.at
                )));
            }

            let mut state = oracle.state(index - 1).clone();
            let mut oldest = oracle.oldest_revision(index - 1);
            if let Some(payload) = &entry.command
                && wire::decode_toolkit_upgrade(payload).is_none()
            {
                let command = wire::decode_command(payload.clone())
                    .map_err(|error| apply_violation(format!("entry {}: {error}", entry.at)))?;
                if let Some(operation) = &command.operation {
                    command_coverage::note_operation(operation, marks);
                }

                match (&command.operation, command.session) {
                    (None, 0) => retries.open(index),
                    (None, session) => retries.end(session),
                    (Some(operation @ Operation::Expire(_)), 0) => {
                        state.execute(operation);
                        oracle.leader_commands.push(LeaderCommand {
                            index,
                            operation: operation.clone(),
                        });
                    }
                    (Some(Operation::SetFull(_)), 0) => oracle.was_full = true,
                    // The other commands of leaders change nothing that clients see.
                    (Some(_), 0) => {}
                    (Some(operation), session)
                        if retries.should_execute(
                            &command,
                            SessionSettings::default().outstanding_max,
                        ) =>
                    {
                        let reply = oracle.execute(
                            &command.principal,
                            operation,
                            &mut state,
                            &mut oldest,
                        )?;
                        let effect = Executed { index, reply };
                        oracle.executed.insert((session, command.sequence), effect);
                    }
                    // The store does not execute a repeated command again.
                    _ => {}
                }
            }

            oracle.push(state, oldest, entry.when);
        }

        Ok(oracle)
    }

    /// Records the state after the next entry.
    fn push(&mut self, state: StoreState, oldest: Revision, when: Time) {
        let index = self.last_index() + 1;
        if state.revision() > self.newest_revision() {
            self.revision_entries.push(index);
            let changes = self.state(index - 1).changes_to(&state);
            self.changes.push(changes);
        }

        self.oldest_revision.push(oldest);
        self.states.push(state);
        self.applied_times.push(when);
    }

    /// Executes the command of a client as the next entry.
    fn execute(
        &mut self,
        user: &[u8],
        operation: &Operation,
        state: &mut StoreState,
        oldest: &mut Revision,
    ) -> Result<CommandReply, Violation> {
        let index = self.last_index() + 1;
        if !permissions::allows(self.access(index), user, operation) {
            return Ok(forbidden(user));
        }
        if let Some(kind) = self.alarms.rejecting_alarm(operation) {
            return Ok(CommandReply::Rejected(Rejection::Alarm(kind)));
        }

        match operation {
            Operation::SetAccess(set) => self.set_access(index, set),
            Operation::SetAlarm(set) => Ok(self.alarms.set(*set)),
            Operation::Compact(Compact { revision }) => {
                Ok(compact(*revision, state.revision(), oldest))
            }
            Operation::Transaction(transaction) => {
                let mut transaction = transaction.clone();
                self.decide_last_changes(&mut transaction, index - 1);
                Ok(state.transact(&transaction))
            }
            _ => state.execute(operation).ok_or_else(|| {
                apply_violation(format!(
                    "entry {index} has an unexpected command: {operation:?}"
                ))
            }),
        }
    }

    /// Decides the conditions on the last change as of an entry, because the model has no history.
    /// Each is replaced by a condition that always holds, or by one that never does.
    pub(super) fn decide_last_changes(&self, transaction: &mut Transaction, index: u64) {
        for condition in &mut transaction.conditions {
            if let Field::LastChange(wanted) = condition.field {
                let order = self.last_change(&condition.keys, index).cmp(&wanted);
                let bound = if satisfies_relation(order, condition.relation) {
                    u64::MAX
                } else {
                    0
                };
                *condition = Condition::new(
                    condition.keys.clone(),
                    Relation::Less,
                    Field::Version(bound),
                );
            }
        }

        for step in transaction
            .then
            .iter_mut()
            .chain(&mut transaction.otherwise)
        {
            if let Step::Transaction(nested) = step {
                self.decide_last_changes(nested, index);
            }
        }
    }

    /// Returns the last revision that may have changed these keys, as of an entry. A revision that
    /// has left the replicated state counts as a change.
    fn last_change(&self, keys: &KeyRange, index: u64) -> Revision {
        let newest = self.state(index).revision();
        let last_unknown = newest
            .saturating_sub(self.replicated_revisions)
            .max(self.oldest_revision(index) - 1);

        let changes_keys = |revision: &Revision| {
            self.changes(*revision)
                .iter()
                .any(|event| keys.contains(key(event)))
        };
        (last_unknown + 1..=newest)
            .rfind(changes_keys)
            .unwrap_or(last_unknown)
    }

    /// Replaces the access document. Only an admin sends this.
    fn set_access(&mut self, index: u64, set: &SetAccess) -> Result<CommandReply, Violation> {
        let version = self.access.len() as u64 - 1;
        if set.expected_version != version {
            return Ok(CommandReply::Rejected(Rejection::AccessChanged { version }));
        }

        let access = set
            .access()
            .map_err(|error| apply_violation(error.to_string()))?;
        if access == *self.access(index) {
            return Ok(CommandReply::AccessSet(version));
        }
        self.access.push((index, access));
        Ok(CommandReply::AccessSet(version + 1))
    }

    /// Returns the access document after an entry.
    pub(super) fn access(&self, index: u64) -> &Access {
        let versions = self.access.partition_point(|(set_at, _)| *set_at <= index);
        &self.access[versions - 1].1
    }

    /// Returns the state after an entry, or the last state if `index` is later.
    pub(super) fn state(&self, index: u64) -> &StoreState {
        let last = self.states.len() - 1;
        &self.states[usize::try_from(index).map_or(last, |index| index.min(last))]
    }

    fn oldest_revision(&self, index: u64) -> Revision {
        let last = self.oldest_revision.len() - 1;
        self.oldest_revision[usize::try_from(index).map_or(last, |index| index.min(last))]
    }

    /// Returns when the first node applied an entry.
    pub(super) fn applied_time(&self, index: u64) -> Time {
        let last = self.applied_times.len() - 1;
        self.applied_times[usize::try_from(index).map_or(last, |index| index.min(last))]
    }

    /// Returns the last index.
    pub(super) fn last_index(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    /// Returns the newest revision.
    pub(super) fn newest_revision(&self) -> Revision {
        self.revision_entries.len() as u64 + 1
    }

    /// Returns the expected reply to a write, or `None` if it was not executed.
    pub(super) fn execution_of(&self, write: (u64, u64)) -> Option<&Executed> {
        self.executed.get(&write)
    }

    /// Returns the state at a revision, or `None` if there is no such revision.
    pub(super) fn at_revision(&self, revision: Revision) -> Option<&StoreState> {
        let index = match revision_position(revision) {
            None => 0,
            Some(position) => *self.revision_entries.get(position)?,
        };
        Some(self.state(index))
    }

    /// Returns the changes of a revision.
    pub(super) fn changes(&self, revision: Revision) -> &[Event] {
        let changes = revision_position(revision).and_then(|position| self.changes.get(position));
        changes.map_or(&[], Vec::as_slice)
    }

    /// Returns whether a node may report these events for the expected ones of a revision. A
    /// compaction at that revision discards the previous key-values, even between two events.
    pub(super) fn events_match(
        &self,
        revision: Revision,
        found: &[Event],
        expected: &[Event],
    ) -> bool {
        let is_compacted = self.oldest_revision.binary_search(&revision).is_ok();
        let is_right = |(found, expected): (&Event, &Event)| {
            found == expected || is_compacted && *found == without_previous(expected)
        };
        found.len() == expected.len() && found.iter().zip(expected).all(is_right)
    }

    /// Returns whether a revision existed at this time.
    pub(super) fn existed_at(&self, revision: Revision, by: Time) -> bool {
        match revision_position(revision) {
            None => true,
            Some(position) => {
                let made = self.revision_entries.get(position);
                made.is_some_and(|index| self.applied_time(*index) <= by)
            }
        }
    }

    /// Checks an error that says that a revision is compacted. The error has to be true at some
    /// time before `by`.
    pub(super) fn check_compacted_error(
        &self,
        revision: Revision,
        why: RevisionError,
        by: Time,
    ) -> Result<(), String> {
        let RevisionError::Compacted { oldest } = why else {
            return Err(format!("revision {revision}: {why}"));
        };

        let then = self.applied_times.partition_point(|when| *when <= by);
        let known = &self.oldest_revision[..then];
        let newest = self.state(then as u64 - 1).revision();
        let is_lacking = self.may_lack_history && oldest + self.replicated_revisions <= newest + 1;
        if revision < oldest && (known.contains(&oldest) || is_lacking) {
            return Ok(());
        }

        Err(format!(
            "revision {revision}: {why}, but the oldest one was {}",
            known.last().copied().unwrap_or_default()
        ))
    }

    /// Returns whether a revision was not compacted after an entry.
    pub(super) fn is_kept(&self, revision: Revision, index: u64) -> bool {
        revision >= self.oldest_revision(index)
    }
}

/// Returns the index of a revision in `revision_entries` and `changes`. The revision of the empty
/// store has none.
fn revision_position(revision: Revision) -> Option<usize> {
    usize::try_from(revision.checked_sub(2)?).ok()
}

/// Returns the reply to a command that its user may not execute. The checks do not compare what it
/// says in detail.
fn forbidden(user: &[u8]) -> CommandReply {
    CommandReply::Rejected(Rejection::Forbidden(Denied {
        user: String::from_utf8_lossy(user).into_owned(),
        action: DeniedAction::Anything,
    }))
}

fn without_previous(event: &Event) -> Event {
    match event {
        Event::Put { kv, .. } => Event::Put {
            kv: kv.clone(),
            previous: None,
        },
        Event::Deleted { previous } => Event::Deleted {
            previous: KeyValue {
                key: previous.key.clone(),
                value: Bytes::new(),
                create_revision: 0,
                mod_revision: 0,
                version: 0,
                lease: 0,
            },
        },
    }
}

fn compact(revision: Revision, newest: Revision, oldest: &mut Revision) -> CommandReply {
    if revision > newest {
        return CommandReply::Rejected(Rejection::FutureRevision);
    }

    let compacted = revision > *oldest;
    *oldest = revision.max(*oldest);
    CommandReply::Compacted(CompactReply {
        oldest: *oldest,
        compacted,
    })
}

fn apply_violation(what: String) -> Violation {
    Violation {
        invariant: "I5 all nodes apply the same entries",
        what,
    }
}

/// An applied entry.
pub(super) struct Entry {
    pub(super) at: LogId,
    /// When the first node applied it.
    pub(super) when: Time,
    /// The command, if the entry has one.
    pub(super) command: Option<Bytes>,
}

/// The applied entries by index.
#[derive(Default)]
pub(super) struct AppliedLog(BTreeMap<u64, Entry>);

impl AppliedLog {
    /// Records an entry that a node has applied. Another check verifies that all nodes apply the
    /// same.
    pub(super) fn record(&mut self, when: Time, at: LogId, command: Option<&Bytes>) {
        self.0.entry(at.index.0).or_insert_with(|| Entry {
            at,
            when,
            command: command.cloned(),
        });
    }

    /// Returns the entries in the order of the log.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.values()
    }
}

#[derive(Default)]
struct Session {
    first_outstanding: u64,
    done: BTreeSet<u64>,
    rejected_range: Option<(u64, u64)>,
}

/// The model of the open sessions, which decides whether a command is a duplicate.
#[derive(Default)]
pub(super) struct SessionModel(BTreeMap<SessionId, Session>);

impl SessionModel {
    pub(super) fn open(&mut self, session: SessionId) {
        self.0.insert(session, Session::default());
    }

    pub(super) fn end(&mut self, session: SessionId) {
        self.0.remove(&session);
    }

    /// Returns whether the command at this point of the log is executed.
    pub(super) fn should_execute(&mut self, command: &Command, outstanding_max: u64) -> bool {
        let Some(session) = self.0.get_mut(&command.session) else {
            return false;
        };

        // The rules for sessions, written a second time to check those of the store.
        let sequence = command.sequence;
        let acknowledged = command.first_outstanding.min(sequence);
        let first = session.first_outstanding.max(acknowledged);
        session.first_outstanding = first;
        if sequence < first || session.done.contains(&sequence) {
            return false;
        }

        let is_rejected = session
            .rejected_range
            .is_some_and(|(low, high)| (low..=high).contains(&sequence));
        if is_rejected || sequence - first >= outstanding_max {
            let (low, high) = session.rejected_range.unwrap_or((sequence, sequence));
            session.rejected_range = Some((low.min(sequence), high.max(sequence)));
            return false;
        }

        session.done.insert(sequence)
    }
}
