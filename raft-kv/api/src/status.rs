//! The figures that the store adds to the status of a node.

use crate::NodeStatus;

const KEYS: &str = "keys";
const LEASES: &str = "leases";
const WATCHES: &str = "watches";

/// The [figures](NodeStatus::figures) of a node that runs the store.
pub trait KvStatus {
    /// The number of keys. None if the node replicates another state machine.
    fn keys(&self) -> Option<u64>;

    /// The number of leases.
    fn leases(&self) -> u64;

    /// The number of open watches on the node.
    fn watches(&self) -> u64;

    /// Sets these three figures.
    fn set_counts(&mut self, keys: u64, leases: u64, watches: u64);
}

impl KvStatus for NodeStatus {
    fn keys(&self) -> Option<u64> {
        self.figure(KEYS)
    }

    fn leases(&self) -> u64 {
        self.figure(LEASES).unwrap_or(0)
    }

    fn watches(&self) -> u64 {
        self.figure(WATCHES).unwrap_or(0)
    }

    fn set_counts(&mut self, keys: u64, leases: u64, watches: u64) {
        self.set_figure(KEYS, keys);
        self.set_figure(LEASES, leases);
        self.set_figure(WATCHES, watches);
    }
}
