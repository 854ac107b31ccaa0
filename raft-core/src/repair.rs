//! Optional: repairs a node whose disk has lost data, and shortens the survey after a restart.
//!
//! A driver that exits when its disk is corrupt needs nothing of this. Its operator replaces the
//! node with a new member. [Disk corruption](crate#disk-corruption) and
//! [Rollbacks](crate#rollbacks) explain the rules.
//!
//! - **Lost entries.** A node has a [`claim`] until it has them again. The leader sends them. If
//!   no leader can be elected, take them from any node, with [`repair_entries`] and
//!   [`repair_snapshot`].
//! - **Corrupt files of a running node.** [`snapshot_corrupted`] and [`request_compaction`] replace
//!   them with a new snapshot.
//! - **The survey.** [`awaited_voters`] says whom it waits for, and [`report_silences`] can end it
//!   sooner.
//! - **Non-members.** A driver that drops their envelopes needs [`may_know_as_member`] and
//!   [`check_for_fork`].

use crate::raft::Raft;
use crate::types::{Index, LogId, MemberId};

pub use crate::extensions::rollback::fork::check_for_fork;
pub use crate::extensions::rollback::lost_entry_claim::{claim, repair_entries, repair_snapshot};
pub use crate::extensions::rollback::restart_survey::awaited_voters;
pub use crate::membership::removed_members::may_know_as_member;

/// Reports for how many ticks the voter `reporter` has had no response from other voters,
/// although it has asked them regularly. In Raft, followers do not talk to each other, so only
/// a driver with its own pings can know this. The report has two effects:
///
/// - The [survey](crate#rollbacks) gives up on a voter as soon as all responding voters report
///   that it has been silent for the survey timeout. The node still waits for at least an
///   election timeout.
/// - A leader does not transfer leadership to a voter that has reached no quorum for an
///   election timeout, until its next report. While the leader's log has stalled but its
///   commits have not, the voter's quorum must not include the leader.
pub fn report_silences(raft: &mut Raft, reporter: MemberId, silences: &[(MemberId, u64)]) {
    if raft.membership().is_voter(reporter) {
        raft.record_survey_silences(reporter.node, silences);
        raft.record_quorum_reachability(reporter.node, silences);
    }
}

/// Reports that the file of the snapshot that ends at `last` is corrupt or missing.
///
/// If the file belongs to the newest snapshot, the core requests a new snapshot at once. The
/// new snapshot may end at the same entry, and then replaces the file. Until it is taken, this
/// node cannot restart or send a snapshot.
pub fn snapshot_corrupted(raft: &mut Raft, last: LogId) {
    raft.step(|raft| raft.on_snapshot_corrupted(last));
}

/// Requests log compaction up to `up_to`, including entries that the snapshot policy would
/// retain. Use this if their files are corrupt, or if their format is obsolete.
///
/// The core requests a snapshot as soon as that entry is applied, and then compacts the log.
/// Until then, return no entries for a [`FetchJob`](crate::FetchJob) that asks for corrupt
/// entries that are already applied. This needs
/// [`Config::snapshots`](crate::Config::snapshots).
pub fn request_compaction(raft: &mut Raft, up_to: Index) {
    raft.step(|raft| raft.on_request_compaction(up_to));
}
