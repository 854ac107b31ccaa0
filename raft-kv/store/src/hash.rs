//! The tags that tell keys, leases, history changes and the access document apart in the state
//! hash. Changing a tag would change every state hash, also those in snapshots.

use raft_node_machine::hash::Kind;

pub(crate) const KEY: Kind = Kind(1);
pub(crate) const LEASE: Kind = Kind(5);
pub(crate) const PAST: Kind = Kind(6);
pub(crate) const ACCESS: Kind = Kind(7);
