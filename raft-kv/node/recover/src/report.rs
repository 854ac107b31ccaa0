//! The result of a recovery: which entries the backup has, and which it lacks.

use std::path::PathBuf;

use raft_core::{Index, LogId, MemberId, Membership};
use raft_log::FlippedBit;

/// Which files and log entries a recovered backup was built from.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The directories that were used, in the order in which they were given.
    pub candidates: Vec<Candidate>,
    /// The other directories, and the files that could not be used.
    pub unused: Vec<Unused>,
    /// The last entry of the snapshot that the state began with. None if it began with entry 1.
    pub snapshot: Option<LogId>,
    /// The last entry of the backup that is known to be committed.
    pub commit: Index,
    /// The number of later entries in the backup. Each may or may not have been committed.
    pub uncertain: u64,
    /// The membership at its last entry.
    pub membership: Membership,
    /// Set if the backup ends before the newest known entry.
    pub unapplied: Option<Unapplied>,
    /// The flipped bits in files from which something was taken after a correction.
    pub corrected: Vec<FlippedBit>,
}

/// A data directory that was used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The path.
    pub dir: PathBuf,
    /// The member that it belongs to. None if no file shows it.
    pub member: Option<MemberId>,
    /// The last entry that its log has had. None if damage may have destroyed any number of them.
    pub last: Option<LogId>,
    /// Whether its log ends with an incomplete write. A crash leaves one, but so does damage to the
    /// last acknowledged writes before a crash.
    pub has_incomplete_write: bool,
}

/// A directory or a file that could not be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unused {
    /// The path.
    pub path: PathBuf,
    /// The reason, in words.
    pub why: String,
}

/// The entries after the end of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unapplied {
    /// The first of them.
    pub first: Index,
    /// Why it was not applied.
    pub obstacle: Obstacle,
    /// The newest known entry.
    pub newest: LogId,
    /// How many of them have a readable copy.
    pub readable: u64,
}

/// Why an entry was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No directory has a readable copy of it.
    Unreadable,
    /// A copy is readable, but a later leader may have replaced it.
    Unproven,
    /// Its effect depends on something that is lost.
    NeedsLostData,
}

impl Report {
    /// The voters whose directories were not used, or may have lost unknown entries.
    pub fn missing(&self) -> impl Iterator<Item = MemberId> {
        let has_known_end = |it: &Candidate| it.last.is_some() && !it.has_incomplete_write;
        // Of several copies of a directory, the damaged one may be the latest.
        let counts = move |member: MemberId| {
            let own = (self.candidates.iter()).filter(|it| it.member == Some(member));
            own.clone().next().is_some() && own.clone().all(has_known_end)
        };

        let members = self.membership.members().map(|(member, _)| member);
        members.filter(move |&member| self.membership.is_voter(member) && !counts(member))
    }

    /// Whether the files show that the backup has all committed entries: none is unapplied, and the
    /// ends of a majority's logs are known (paper §5.4.1). False for a joint membership.
    ///
    /// No file shows that a directory is an older copy, or that the last writes before a crash were
    /// erased, by damage or by a start that took them for incomplete.
    #[must_use]
    pub fn has_all_entries(&self) -> bool {
        self.unapplied.is_none()
            && !self.membership.is_joint()
            && self.missing().count() * 2 < self.membership.voters().len()
    }
}
