//! Raises and disarms alarms, with which an admin stops writes, as in etcd.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CommandReply, Execute, Operation, Origin, Refusal};
use crate::Store;
use crate::api::RequestError;

/// The most alarms at a time: one of each kind for each member.
pub(crate) const ALARMS_MAX: usize = 2 * crate::wire::MEMBERS_MAX;

/// An alarm that an admin has raised. It affects the whole cluster until an admin disarms it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Alarm {
    /// The member that the admin has named; it need not exist.
    pub member: u64,
    /// What is refused.
    pub kind: AlarmKind,
}

/// What an alarm refuses. Reads are always answered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum AlarmKind {
    /// Puts and new leases.
    NoSpace,
    /// Everything that changes keys, leases or the history.
    Corrupt,
}

/// Raises or disarms an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAlarm {
    /// The alarm.
    pub alarm: Alarm,
    /// False to disarm it.
    pub is_raised: bool,
}

impl AlarmKind {
    /// Its name in etcd.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

impl fmt::Display for AlarmKind {
    /// Says that an alarm of this kind is raised, and how to end it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        let refused = match self {
            Self::NoSpace => "puts",
            Self::Corrupt => "writes",
        };
        write!(
            f,
            "an admin has raised the alarm {name}, so {refused} are refused; `etcdctl alarm disarm` ends it"
        )
    }
}

impl Execute for SetAlarm {
    fn name(&self) -> &'static str {
        "set_alarm"
    }

    fn validate(&self) -> Result<(), RequestError> {
        Ok(())
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let alarms = &mut store.alarms;
        let mut changed = match self.is_raised {
            true if alarms.len() >= ALARMS_MAX && !alarms.contains(&self.alarm) => {
                return CommandReply::Refused(Refusal::TooManyAlarms);
            }
            true => alarms.insert(self.alarm),
            false => alarms.remove(&self.alarm),
        };

        // Each member reports a full store as an alarm of its own.
        if !self.is_raised && self.alarm.kind == AlarmKind::NoSpace {
            changed |= store.full.take().is_some();
        }
        CommandReply::AlarmSet { changed }
    }
}

impl Store {
    /// The alarms that admins have raised.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> + use<'_> {
        self.alarms.iter().copied()
    }

    /// The kind of the alarm that refuses an operation, if there is one.
    pub(crate) fn alarm_against(&self, operation: &Operation) -> Option<AlarmKind> {
        let kind = self.alarms().map(|alarm| alarm.kind).max()?;
        let is_refused = match operation {
            Operation::Put(..) | Operation::Grant(_) => true,
            Operation::Transaction(transaction) if !transaction.puts().is_empty() => true,
            Operation::Transaction(_)
            | Operation::Delete(..)
            | Operation::Revoke(_)
            | Operation::Compact(_) => kind == AlarmKind::Corrupt,
            // Leases must still end, or the lock of a dead holder would never be free.
            Operation::Expire(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::SetClusterVersion(_)
            | Operation::SetAccess(_)
            | Operation::SetAlarm(_)
            | Operation::SetFull(_)
            | Operation::Custom(_) => false,
        };
        is_refused.then_some(kind)
    }
}
