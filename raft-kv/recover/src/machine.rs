//! The two kinds of state machines that can be recovered.

use raft_kv_store::Store;
use raft_node_machine::{AnyMachine, Hosted};
use raft_node_protocol::wire::Encoded;

/// A state machine to recover. Only the store can do without lost parts of its state.
pub(crate) trait Recoverable: Hosted<Output = Encoded> {
    /// The key-value store, if this is one.
    fn store(&self) -> Option<&Store> {
        None
    }

    /// Like [`store`](Self::store), for changing it.
    fn store_mut(&mut self) -> Option<&mut Store> {
        None
    }
}

impl Recoverable for AnyMachine {}

impl Recoverable for Store {
    fn store(&self) -> Option<&Store> {
        Some(self)
    }

    fn store_mut(&mut self) -> Option<&mut Store> {
        Some(self)
    }
}
