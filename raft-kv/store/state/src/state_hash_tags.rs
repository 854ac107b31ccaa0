//! The tags that tell keys, leases, history changes and the access document apart in the state
//! hash. Changing a tag would change every state hash, also those in snapshots.

use raft_node_machine::hash::HashItemKind;

pub(crate) const KEY: HashItemKind = HashItemKind(1);
pub(crate) const LEASE: HashItemKind = HashItemKind(5);
pub(crate) const HISTORY_CHANGE: HashItemKind = HashItemKind(6);
pub(crate) const ACCESS: HashItemKind = HashItemKind(7);
