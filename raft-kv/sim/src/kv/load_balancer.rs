//! The load balancer through which a client reaches the cluster.

use crate::network::Path;
use crate::node::host::address;

/// The load balancer's address, the only one that a client behind it can reach.
pub(super) const BALANCER: &str = "balancer:1";

/// Passes connections to all machines round-robin. It has no health checks, so it also chooses
/// nodes that are down, cut off, removed or not added yet.
pub(super) struct Balancer {
    hosts: usize,
    last: usize,
}

impl Balancer {
    pub(super) fn new(hosts: usize, first: usize) -> Self {
        Self { hosts, last: first }
    }

    pub(super) fn next_host(&mut self) -> usize {
        self.last = (self.last + 1) % self.hosts;
        self.last
    }

    /// Where a direct connection to an address leads.
    pub(super) fn resolve(&mut self, wanted: String) -> (String, Path) {
        if wanted == BALANCER {
            (address(self.next_host()), Path::Direct)
        } else {
            (wanted, Path::Blocked)
        }
    }
}
