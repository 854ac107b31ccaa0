//! The result of a recovery: which entries the backup has, and which it lacks.

use std::path::PathBuf;

use raft_core::{Index, LogId, MemberId, Membership};
use raft_log::salvage::FlippedBit;

/// Which files and log entries a recovered backup was built from.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The data directories that were used, in the order in which they were given.
    pub used_directories: Vec<UsedDirectory>,
    /// The directories and files that could not be used.
    pub unused: Vec<Unused>,
    /// The last entry of the snapshot from which recovery started. `None` if it replayed the log
    /// from entry 1.
    pub snapshot: Option<LogId>,
    /// The last entry of the backup that is known to be committed.
    pub commit: Index,
    /// The number of entries in the backup after `commit`. Each may or may not have been committed.
    pub uncertain: u64,
    /// The membership at the last entry of the backup.
    pub membership: Membership,
    /// The entries that the backup lacks, if it ends before the newest known entry.
    pub unapplied: Option<Unapplied>,
    /// The flipped bits that the recovery corrected in order to use data from their files.
    pub corrected: Vec<FlippedBit>,
}

/// A data directory that the recovery used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsedDirectory {
    /// The path of the data directory.
    pub dir: PathBuf,
    /// The member that the directory belongs to. `None` if no file identifies the member.
    pub member: Option<MemberId>,
    /// The last entry that the directory's log has contained. `None` if corruption may have
    /// destroyed an unknown number of entries.
    pub last: Option<LogId>,
    /// Whether the log ends with an incomplete (torn) write. A crash can leave a torn write, but
    /// corruption of the last acknowledged writes before a crash looks the same.
    pub has_incomplete_write: bool,
}

/// A directory or a file that could not be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unused {
    /// The path of the unused directory or file.
    pub path: PathBuf,
    /// Why the directory or file could not be used.
    pub why: String,
}

/// The log entries that the recovery could not apply, which follow the last entry of the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unapplied {
    /// The index of the first unapplied entry.
    pub first: Index,
    /// Why the entry at `first` was not applied.
    pub obstacle: Obstacle,
    /// The newest known entry.
    pub newest: LogId,
    /// The number of unapplied entries that have a readable copy.
    pub readable: u64,
}

/// Why an entry was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No directory has a readable copy of the entry.
    Unreadable,
    /// A copy of the entry is readable, but a later leader may have replaced the entry.
    Unproven,
    /// The effect of the entry depends on data that is lost.
    NeedsLostData,
}

impl Report {
    /// Returns the voters whose directories were not used, or may have lost unknown entries.
    pub fn missing(&self) -> impl Iterator<Item = MemberId> {
        let has_known_end =
            |directory: &UsedDirectory| directory.last.is_some() && !directory.has_incomplete_write;
        // All copies of a member's directory need a known end, because a corrupt copy may be the
        // latest.
        let is_accounted_for = move |member: MemberId| {
            let directories = self
                .used_directories
                .iter()
                .filter(|directory| directory.member == Some(member));
            directories.clone().next().is_some() && directories.clone().all(has_known_end)
        };

        let members = self.membership.members().map(|(member, _)| member);
        members.filter(move |&member| self.membership.is_voter(member) && !is_accounted_for(member))
    }

    /// Whether the files show that the backup has all committed entries: no entry is unapplied, and
    /// the end of the log is known for a quorum (paper §5.4.1). False during joint consensus.
    ///
    /// No file shows that a directory is an older copy, or that corruption has erased the last
    /// writes before a crash without a trace.
    #[must_use]
    pub fn has_all_entries(&self) -> bool {
        self.unapplied.is_none()
            && !self.membership.is_joint()
            && self.missing().count() * 2 < self.membership.voters().len()
    }
}
