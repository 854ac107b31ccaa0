//! Protection against a disk that has lost or rolled back data, which Raft assumes never to happen.
//!
//! - `lost_entry_claim.rs`: a node that knows it has lost entries votes as if it still had them.
//! - `restart_survey.rs`: a restarted node asks the other voters what it may have forgotten.
//! - `fork.rs`: a node stops when it has proof of split brain.

pub(crate) mod fork;
pub(crate) mod lost_entry_claim;
pub(crate) mod restart_survey;
