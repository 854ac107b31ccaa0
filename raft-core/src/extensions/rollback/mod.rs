//! Protection against a disk that has lost or rolled back data, which Raft assumes never to happen.
//!
//! - `lost_entry_claim.rs`: a node that knows it has lost entries votes as if it still had them.
//! - `restart_survey.rs`: a restarted node asks the other voters what it may have forgotten.
//! - `fork.rs`: a node stops when it has proof of split brain.
//!
//! Replication helps too. After a start and in each new term, a follower assumes nothing about the
//! leader's log, not even that it has the follower's committed entries. It acknowledges entries,
//! and serves reads from them, only after an `AppendEntries` or a snapshot has matched. A leader
//! resends entries that a follower turns out to lack, even if it has acknowledged them before.

pub(crate) mod fork;
pub(crate) mod lost_entry_claim;
pub(crate) mod restart_survey;
