//! The kinds of faults. Each seed draws its own selection.

mod cluster_wide_corruption;
pub(crate) mod corruption;
pub(crate) mod divergence;
mod forged_messages;
mod health;
mod last_write_corruption;
mod nemesis;
mod operator;
mod readmission_and_priorities;
pub(crate) mod rollback;
mod slow_nodes;
pub(crate) mod standby;
mod targeted_corruption;
pub(crate) mod upgrade;

use std::fmt;
use std::str::FromStr;

use crate::random::{Purpose, rng_stream};

/// A class of faults. If a class is left out, the faults of the other classes stay the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Fault {
    /// Messages are lost.
    Loss,
    /// Messages are duplicated.
    Duplicate,
    /// Messages are reordered.
    Reorder,
    /// Old messages are sent again, seconds later.
    Replay,
    /// The network is partitioned: into halves, around one node, in one direction, or so that only
    /// a bridge or a chain is left.
    Partition,
    /// Connections are reset.
    Reset,
    /// Connections silently lose all data.
    BlackHole,
    /// A foreign process connects: a node of another cluster, a non-member, an impostor, or one
    /// that sends random bytes. Or it has the key of a removed member, and sends forged messages.
    ForeignProcess,
    /// Processes are killed.
    Kill,
    /// Machines lose power, also during a write. Any part of the unsynced data may survive.
    Power,
    /// Processes are suspended for a while.
    Pause,
    /// Clocks run at half to double speed, and jump forward.
    Clock,
    /// Disks are up to 100 times slower.
    SlowDisk,
    /// Disks hang for seconds.
    StalledDisk,
    /// Reads, writes and syncs fail.
    DiskError,
    /// Disks are full for a while.
    FullDisk,
    /// Files are corrupted, shortened or deleted, also while the node runs. It has to repair them.
    /// Only a minority of the voters lacks data at a time.
    Rot,
    /// A machine loses its data directory, within the same limit as [`Fault::Rot`]. It must be kept
    /// out until an operator adds it as a new member.
    Wipe,
    /// Not a fault: an operator adds, removes, replaces, promotes and demotes nodes, and transfers
    /// leadership.
    Membership,
    /// A byte on a connection changes.
    Garble,
    /// Not a fault: nodes switch between two releases.
    Upgrade,
    /// Nodes are told to stop, as with SIGTERM, and started again.
    Stop,
    /// Processes get little CPU time, so that each round begins late.
    SlowProcess,
    /// The cluster has a standby. Nodes die, or lose their link to the leader, for about as long as
    /// the leader waits before it replaces a voter.
    Standby,
    /// A node forgets without knowing it: it restarts from an old copy of its disk, or its last
    /// write is corrupted. This happens to one node at a time, and it keeps the current membership.
    Rollback,
    /// The connections that carry a node's entries lose all data after their handshake, as with a
    /// wrong MTU. Its heartbeats and votes still arrive.
    StalledEntries,
    /// One follower cannot connect to another, although the opposite direction works. Sometimes only
    /// its connection for entries is blocked.
    OneWayLink,
    /// A follower receives heartbeats, but no entries and no snapshot, so it cannot catch up.
    StarvedFollower,
    /// At the end, the faults stay as they are for a while. An operator asks whether the cluster is
    /// healthy, and then writes, stops voters or removes one.
    Freeze,
    /// The link between two nodes delays all packets, by up to one and a half election timeouts in
    /// each direction. This begins only when the faults are frozen.
    SlowLink,
    /// Some links lose all large packets, as with a wrong MTU, so that only small entries pass. This
    /// begins only when the faults are frozen.
    LargePacketLoss,
}

impl Fault {
    /// All classes.
    pub const ALL: [Self; 31] = [
        Self::Loss,
        Self::Duplicate,
        Self::Reorder,
        Self::Replay,
        Self::Partition,
        Self::Reset,
        Self::BlackHole,
        Self::ForeignProcess,
        Self::Kill,
        Self::Power,
        Self::Pause,
        Self::Clock,
        Self::SlowDisk,
        Self::StalledDisk,
        Self::DiskError,
        Self::FullDisk,
        Self::Rot,
        Self::Wipe,
        Self::Membership,
        Self::Garble,
        Self::Upgrade,
        Self::Stop,
        Self::SlowProcess,
        Self::Standby,
        Self::Rollback,
        Self::StalledEntries,
        Self::OneWayLink,
        Self::StarvedFollower,
        Self::Freeze,
        Self::SlowLink,
        Self::LargePacketLoss,
    ];

    /// Returns the name for the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Loss => "loss",
            Self::Duplicate => "duplicate",
            Self::Reorder => "reorder",
            Self::Replay => "replay",
            Self::Partition => "partition",
            Self::Reset => "reset",
            Self::BlackHole => "black-hole",
            Self::ForeignProcess => "stranger",
            Self::Kill => "kill",
            Self::Power => "power",
            Self::Pause => "pause",
            Self::Clock => "clock",
            Self::SlowDisk => "slow-disk",
            Self::StalledDisk => "stalled-disk",
            Self::DiskError => "disk-error",
            Self::FullDisk => "full-disk",
            Self::Rot => "rot",
            Self::Wipe => "wipe",
            Self::Membership => "membership",
            Self::Garble => "garble",
            Self::Upgrade => "upgrade",
            Self::Stop => "stop",
            Self::SlowProcess => "slow-process",
            Self::Standby => "standby",
            Self::Rollback => "rollback",
            Self::StalledEntries => "stalled-entries",
            Self::OneWayLink => "one-way-link",
            Self::StarvedFollower => "starved-follower",
            Self::Freeze => "freeze",
            Self::SlowLink => "slow-link",
            Self::LargePacketLoss => "large-packet-loss",
        }
    }
}

/// A single fault of a run.
///
/// Its effect depends only on the seed, its class and its number. So it stays the same if other
/// faults are left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Occurrence {
    /// The class of the fault.
    pub fault: Fault,
    /// The number within the class, from 0 on.
    pub number: u32,
}

impl fmt::Display for Occurrence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.fault.name(), self.number)
    }
}

impl FromStr for Occurrence {
    type Err = UnknownFault;

    fn from_str(text: &str) -> Result<Self, UnknownFault> {
        let unknown = || UnknownFault(text.to_owned());
        let (name, number) = text.rsplit_once('.').ok_or_else(unknown)?;
        let fault = Fault::ALL.into_iter().find(|fault| fault.name() == name);
        Ok(Self {
            fault: fault.ok_or_else(unknown)?,
            number: number.parse().map_err(|_| unknown())?,
        })
    }
}

/// A set of classes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Faults(u32);

impl Faults {
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// The set of all classes.
    pub const ALL: Self = Self((1 << Fault::ALL.len()) - 1);

    /// Returns whether the set contains a class.
    #[must_use]
    pub const fn has(self, fault: Fault) -> bool {
        self.0 & 1 << fault as u8 != 0
    }

    /// Returns the set with a class added.
    #[must_use]
    pub const fn with(self, fault: Fault) -> Self {
        Self(self.0 | 1 << fault as u8)
    }

    /// Returns the set with a class removed.
    #[must_use]
    pub const fn without(self, fault: Fault) -> Self {
        Self(self.0 & !(1 << fault as u8))
    }

    /// Returns the classes that are in both sets.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the classes in the set.
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.into_iter().filter(move |fault| self.has(*fault))
    }

    /// Draws the set for a seed. Each class is in about half of the sets. One in sixteen is empty.
    /// Only a quarter has standbys, because some checks need voters that stay the same. Every
    /// set that is not empty freezes its faults.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut rng = rng_stream(seed, Purpose::Faults, 63);
        if rng.u8(0..16) == 0 {
            return Self::NONE;
        }

        let is_drawn = |fault: &Fault| match fault {
            Fault::Standby => [rng.bool(), rng.bool()] == [true, true],
            Fault::Freeze => true,
            _ => rng.bool(),
        };
        let drawn = Fault::ALL.into_iter().filter(is_drawn);
        drawn.fold(Self::NONE, Self::with)
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NONE => f.write_str("none"),
            Self::ALL => f.write_str("all"),
            some => {
                let names: Vec<_> = some.iter().map(Fault::name).collect();
                f.write_str(&names.join(","))
            }
        }
    }
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Faults({self})")
    }
}

/// The error for an unknown class.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no class of faults; write all, none, or some of: {names}", names = Faults::ALL.iter().map(Fault::name).collect::<Vec<_>>().join(","))]
pub struct UnknownFault(String);

impl FromStr for Faults {
    type Err = UnknownFault;

    /// Parses `all`, `none` or a list of names. `all,-loss` excludes a class.
    fn from_str(text: &str) -> Result<Self, UnknownFault> {
        let mut set = Self::NONE;
        for word in text.split(',').map(str::trim) {
            let (name, leave_out) = match word.strip_prefix('-') {
                Some(name) => (name, true),
                None => (word, false),
            };
            let named = match name {
                "all" => Self::ALL,
                "none" => Self::NONE,
                name => {
                    let fault = Fault::ALL.into_iter().find(|fault| fault.name() == name);
                    Self::NONE.with(fault.ok_or_else(|| UnknownFault(word.to_owned()))?)
                }
            };

            set = Self(if leave_out {
                set.0 & !named.0
            } else {
                set.0 | named.0
            });
        }

        Ok(set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_sets_round_trip_through_text() {
        for text in ["all", "none", "loss", "partition,power", "kill,wipe"] {
            let set: Faults = text.parse().unwrap();
            assert_eq!(set.to_string(), text);
        }

        let set: Faults = "all,-rot".parse().unwrap();
        assert!(!set.has(Fault::Rot) && set.has(Fault::Loss));
        assert!("losss".parse::<Faults>().is_err());
    }

    #[test]
    fn fault_occurrences_round_trip_through_text() {
        for text in ["kill.0", "black-hole.12"] {
            assert_eq!(text.parse::<Occurrence>().unwrap().to_string(), text);
        }
        assert!("kill".parse::<Occurrence>().is_err());
    }

    #[test]
    fn each_fault_class_is_drawn_with_its_expected_frequency() {
        for fault in Fault::ALL {
            let with = (0..1000)
                .filter(|&seed| Faults::draw(seed).has(fault))
                .count();
            let expected = match fault {
                Fault::Standby => 190..280,
                Fault::Freeze => 900..970,
                _ => 400..550,
            };
            assert!(expected.contains(&with), "{fault:?}: {with}");
        }
    }
}
