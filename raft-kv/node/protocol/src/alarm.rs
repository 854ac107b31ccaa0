//! Alarms, with which an admin stops writes, as in etcd.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::wire::packed;

/// An alarm that an admin has raised. It affects the whole cluster until an admin disarms it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Alarm {
    /// The member that the admin has named; it need not exist.
    pub member: u64,
    /// The kind of the alarm, which determines the writes that are rejected.
    pub kind: AlarmKind,
}

/// The kind of an alarm, which determines the writes that are rejected. Reads are always served.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum AlarmKind {
    /// The NOSPACE alarm: puts and new leases are rejected.
    NoSpace,
    /// The CORRUPT alarm: every command that changes keys, leases or the history is rejected.
    Corrupt,
}

impl AlarmKind {
    /// The name of the alarm in etcd.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

impl fmt::Display for AlarmKind {
    /// Says that an alarm of this kind is raised.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        let rejected = match self {
            Self::NoSpace => "puts",
            Self::Corrupt => "writes",
        };
        write!(
            f,
            "an admin has raised the alarm {name}, so {rejected} are refused until it is disarmed"
        )
    }
}

/// Decodes the alarms of a status, and skips those that only a newer release knows. The problems in
/// the status still describe the skipped alarms. In a command, an unknown kind is an error.
pub(crate) fn known_alarms<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Alarm>, D::Error> {
    #[derive(Deserialize)]
    struct MaybeKnownAlarm {
        member: u64,
        kind: MaybeKnownKind,
    }

    #[derive(Deserialize)]
    enum MaybeKnownKind {
        NoSpace,
        Corrupt,
        #[serde(other)]
        Unknown,
    }

    let known = |MaybeKnownAlarm { member, kind }| {
        let kind = match kind {
            MaybeKnownKind::NoSpace => AlarmKind::NoSpace,
            MaybeKnownKind::Corrupt => AlarmKind::Corrupt,
            MaybeKnownKind::Unknown => return None,
        };
        Some(Alarm { member, kind })
    };
    Ok(packed::list(from)?.into_iter().filter_map(known).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_alarm_kind_is_skipped_in_a_status_and_rejected_in_a_command() {
        #[derive(Deserialize)]
        struct Status(#[serde(deserialize_with = "known_alarms")] Vec<Alarm>);

        // A new kind needs a number here, and a variant in `known_alarms`.
        let number = |kind| match kind {
            AlarmKind::NoSpace => 0,
            AlarmKind::Corrupt => 1,
        };
        let known = [AlarmKind::NoSpace, AlarmKind::Corrupt];
        let [first, second] = known.map(number);

        let bytes = vec![3, 7, first, 7, 100, 7, second].into();
        let Status(alarms) = packed::unpack("status", &bytes, 3).unwrap();

        assert_eq!(alarms, known.map(|kind| Alarm { member: 7, kind }));
        assert!(packed::unpack::<Vec<Alarm>>("command", &bytes, 3).is_err());
    }
}
