//! Finds the key-value store in the state of a replica.

use std::io::{self, Write};

use raft_kv_store::Store;
use raft_node_machine::{Hosted, Sessions, SessionsImage, StateMachine};

/// A state that contains the store: its sessions in a node, or a stand-in of the simulator.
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
        StoreImage::InSessions(self.image())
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
        StoreImage::Alone(self.image())
    }
}

/// The state at one moment, to be written to a snapshot by another thread.
#[derive(Debug)]
pub enum StoreImage {
    InSessions(SessionsImage<Box<Store>>),
    Alone(Box<Store>),
}

impl StoreImage {
    pub(crate) fn store(&self) -> &Store {
        match self {
            Self::InSessions(image) => image.machine(),
            Self::Alone(store) => store,
        }
    }

    /// Writes what comes before the store, and returns the store.
    pub(crate) fn write_before_store(self, out: &mut dyn Write) -> io::Result<Box<Store>> {
        match self {
            Self::InSessions(image) => image.write_sessions(out),
            Self::Alone(store) => Ok(store),
        }
    }
}
