//! Our additions to Raft. Neither the paper nor the thesis describes them.
//!
//! Each extension keeps its state in a type with private fields, and its header lists the functions
//! of the protocol that call it. What a leader knows of the health of a peer is its `PeerHealth`.
//!
//! - `rollback/`: safety when a disk has lost or rolled back data.
//! - `health/`: availability when a node is alive, but impaired.

pub(crate) mod health;
pub(crate) mod rollback;
