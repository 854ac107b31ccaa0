//! Raises and disarms alarms, with which an admin stops writes, as in etcd.

use raft_kv_api::{Alarm, AlarmKind, CommandReply, Operation, Rejection, SetAlarm};
use raft_node_machine::wire::MEMBERS_MAX;

use super::{DeclaredWrites, Execute, Origin};
use crate::Store;

/// The maximum number of active alarms: one of each kind for each member.
pub(crate) const ALARMS_MAX: usize = 2 * MEMBERS_MAX;

impl Execute for SetAlarm {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let alarms = &mut store.alarms;
        let mut changed = if !self.is_raised {
            alarms.remove(&self.alarm)
        } else if alarms.len() >= ALARMS_MAX && !alarms.contains(&self.alarm) {
            return CommandReply::Rejected(Rejection::TooManyAlarms);
        } else {
            alarms.insert(self.alarm)
        };

        // Disarming a `NoSpace` alarm also ends the store's "full" state, which members report as
        // that alarm.
        if !self.is_raised && self.alarm.kind == AlarmKind::NoSpace {
            changed |= store.full_mark.take().is_some();
        }
        CommandReply::AlarmSet { changed }
    }
}

impl Store {
    /// The alarms that admins have raised.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> + use<'_> {
        self.alarms.iter().copied()
    }

    /// The kind of the active alarm that rejects an operation, if there is one.
    pub(crate) fn alarm_rejecting(&self, operation: &Operation) -> Option<AlarmKind> {
        let kind = self.alarms().map(|alarm| alarm.kind).max()?;

        let is_rejected = match super::writes(operation, self) {
            DeclaredWrites::Maintenance => false,
            writes => writes.may_add_key_or_lease() || kind == AlarmKind::Corrupt,
        };
        is_rejected.then_some(kind)
    }
}
