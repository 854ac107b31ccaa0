//! Protection against a disk that has lost or rolled back data, which Raft assumes never to happen.

pub(crate) mod claim;
pub(crate) mod fork;
pub(crate) mod survey;
