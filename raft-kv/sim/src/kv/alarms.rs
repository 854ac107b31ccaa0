//! The model of alarms, with which an admin stops writes.

use std::collections::BTreeSet;

use raft_kv_api::{Alarm, AlarmKind, CommandReply, Operation, SetAlarm};

#[derive(Default)]
pub(super) struct Alarms(BTreeSet<Alarm>);

impl Alarms {
    pub(super) fn set(&mut self, set: SetAlarm) -> CommandReply {
        let changed = if set.is_raised {
            self.0.insert(set.alarm)
        } else {
            self.0.remove(&set.alarm)
        };
        CommandReply::AlarmSet { changed }
    }

    /// Returns the kind of the alarm that rejects the command of a client, if there is one.
    pub(super) fn rejecting_alarm(&self, operation: &Operation) -> Option<AlarmKind> {
        let needs_space = match operation {
            Operation::SetAlarm(_) | Operation::SetAccess(_) => return None,
            Operation::Put(..) | Operation::Grant(_) => true,
            Operation::Transaction(transaction) => !transaction.puts().is_empty(),
            _ => false,
        };

        let kinds = self.0.iter().map(|alarm| alarm.kind);
        kinds
            .filter(|kind| needs_space || *kind == AlarmKind::Corrupt)
            .max()
    }
}
