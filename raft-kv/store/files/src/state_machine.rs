//! Access to the key-value store inside a replica's state machine, and images of that state.

use std::io::{self, Write};

use raft_kv_state::Store;
use raft_node_machine::{HostedMachine, SessionTable, Sessions, StateMachine};

/// A state machine that contains the store: `Sessions<Store>` on a node, or a wrapper in the
/// simulator.
pub trait HoldsStore: StateMachine {
    fn store(&self) -> &Store;

    fn store_mut(&mut self) -> &mut Store;

    /// A cheap copy of the whole state.
    fn store_image(&self) -> StoreImage;
}

impl HoldsStore for Sessions<Store> {
    fn store(&self) -> &Store {
        self
    }

    fn store_mut(&mut self) -> &mut Store {
        self
    }

    fn store_image(&self) -> StoreImage {
        StoreImage {
            sessions: Some(Box::new(self.table().clone())),
            store: Box::new(Store::clone(self)),
        }
    }
}

impl HoldsStore for Store {
    fn store(&self) -> &Store {
        self
    }

    fn store_mut(&mut self) -> &mut Store {
        self
    }

    fn store_image(&self) -> StoreImage {
        StoreImage {
            sessions: None,
            store: Box::new(self.clone()),
        }
    }
}

/// The state at one moment, to be written to a snapshot by another thread.
#[derive(Debug)]
pub struct StoreImage {
    sessions: Option<Box<SessionTable>>,
    store: Box<Store>,
}

impl StoreImage {
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Writes the session table, which precedes the store in a snapshot, and returns the store.
    pub(crate) fn write_session_table(self, out: &mut dyn Write) -> io::Result<Box<Store>> {
        if let Some(sessions) = self.sessions {
            sessions.write_before_state(Store::KIND, out)?;
        }
        Ok(self.store)
    }
}
