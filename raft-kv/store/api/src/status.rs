//! The counts of keys, leases and watches that the store adds to the status of a node.

use crate::{NodeStatus, StoreCounts};

/// Accessors for the [counts](NodeStatus::store) of keys, leases and watches in the status of a
/// node.
pub trait KvStatus {
    /// The number of keys. None if the node replicates another state machine.
    fn keys(&self) -> Option<u64>;

    /// The number of leases.
    fn leases(&self) -> u64;

    /// The number of open watches on the node.
    fn watches(&self) -> u64;

    /// Sets the numbers of keys, leases and watches.
    fn set_counts(&mut self, keys: u64, leases: u64, watches: u64);
}

impl KvStatus for NodeStatus {
    fn keys(&self) -> Option<u64> {
        self.store.map(|store| store.keys)
    }

    fn leases(&self) -> u64 {
        self.store.map_or(0, |store| store.leases)
    }

    fn watches(&self) -> u64 {
        self.store.map_or(0, |store| store.watches)
    }

    fn set_counts(&mut self, keys: u64, leases: u64, watches: u64) {
        let mut counts = StoreCounts::default();
        counts.keys = keys;
        counts.leases = leases;
        counts.watches = watches;
        self.store = Some(counts);
    }
}
