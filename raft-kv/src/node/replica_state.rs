//! Finds the key-value store in the state of a replica.

use raft_kv_store::{AnyStateMachine, Sessions, StateMachine, Store};

/// The state that a replica runs: a state machine inside its sessions, or a stand-in of the
/// simulator. Programs implement only [`StateMachine`].
pub trait ReplicaState: StateMachine {
    /// The key-value store, if this contains it. Only the store has history files and data files.
    fn store_mut(&mut self) -> Option<&mut Store> {
        None
    }
}

impl ReplicaState for Sessions<AnyStateMachine> {
    fn store_mut(&mut self) -> Option<&mut Store> {
        AnyStateMachine::store_mut(&mut **self)
    }
}

impl ReplicaState for Sessions<Store> {
    fn store_mut(&mut self) -> Option<&mut Store> {
        Some(self)
    }
}

impl ReplicaState for Store {
    fn store_mut(&mut self) -> Option<&mut Store> {
        Some(self)
    }
}
