//! The distance and the bandwidth between the nodes of a cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use xtask_cluster::local::Forwarder;

use crate::run::Run;

/// For the forwarder, all nodes are one. So they share its bandwidth, whoever opens a connection.
const ALL_NODES: u8 = 0;

/// Carries the data between the nodes. Without a distance or a limit, they connect directly.
pub(crate) struct Link(Option<Forwarder>);

impl Link {
    pub(crate) fn new(run: &Run) -> Self {
        if !run.has_link() {
            return Self(None);
        }

        let forwarder = Forwarder::new();
        forwarder.delay(Duration::from_millis(run.round_trip.into()) / 2);
        forwarder.throttle(ALL_NODES, run.bandwidth.map(|megabits| megabits * 125_000));
        Self(Some(forwarder))
    }

    /// The address at which other nodes reach this port.
    pub(crate) fn address_of(&self, port: u16) -> Result<SocketAddr> {
        let target = (Ipv4Addr::LOCALHOST, port).into();
        let Some(forwarder) = &self.0 else {
            return Ok(target);
        };

        let opened = forwarder.open(ALL_NODES, ALL_NODES, target);
        opened.context("cannot open a port for the link between the nodes")
    }
}
