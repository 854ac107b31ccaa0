//! Keeps a connection to the cluster open, even while the client has no requests.
//!
//! A node sends the addresses of all members when a connection opens, and again when the membership
//! changes. A client that is always connected can therefore follow a cluster whose members move to
//! new addresses, one after the other.
//!
//! As a safeguard, the client uses the newest membership only, and stays with the first cluster it
//! reached.

use raft_node_protocol::{Protocol, Reply, Response};

use super::backoff::Backoff;
use super::endpoint::Endpoint;
use super::{Config, ConnectionId, Extension, Machine, Time};
use crate::failure::EndpointState;

/// The schedule for opening connections while no request needs one.
#[derive(Debug)]
pub(super) struct ReconnectSchedule {
    /// The backoff between attempts to connect while no connection is open.
    reconnect_backoff: Backoff,
    /// The interval after which the client connects to another node, to refresh the addresses.
    refresh_interval: Backoff,
    /// The time of the next attempt to connect. None before the first connection: an unused client
    /// does not connect.
    next_connect_at: Option<Time>,
}

impl ReconnectSchedule {
    pub(super) fn new(config: &Config) -> ReconnectSchedule {
        ReconnectSchedule {
            reconnect_backoff: Backoff::new(config.reconnect_wait.0, config.reconnect_wait.1),
            refresh_interval: Backoff::new(config.refresh_every, config.refresh_every),
            next_connect_at: None,
        }
    }

    /// Resets the reconnect backoff, because a node has sent a message. An open connection is not
    /// enough for that: the node may close each one at once.
    pub(super) fn reset_backoff(&mut self) {
        self.reconnect_backoff.reset();
    }
}

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Schedules the next refresh, after a connection has opened.
    pub(super) fn schedule_refresh(&mut self, now: Time) {
        self.reconnect_schedule.next_connect_at = Some(
            now + self
                .reconnect_schedule
                .refresh_interval
                .next_delay(&mut self.rng),
        );
    }

    /// Schedules a reconnect if the connection that has just ended was the last one.
    pub(super) fn schedule_reconnect(&mut self, now: Time) {
        if !self.endpoints.is_any_connected() {
            self.reconnect_schedule.next_connect_at = Some(
                now + self
                    .reconnect_schedule
                    .reconnect_backoff
                    .next_delay(&mut self.rng),
            );
        }
    }

    pub(super) fn next_reconnect_at(&self) -> Option<Time> {
        self.reconnect_schedule.next_connect_at
    }

    /// Connects again when the last connection is lost, and from time to time to another endpoint.
    pub(super) fn keep_connected(&mut self, now: Time) {
        if self
            .reconnect_schedule
            .next_connect_at
            .is_none_or(|at| now < at)
        {
            return;
        }

        let wait = if self.endpoints.is_any_connected() {
            // The connected node may be partitioned or removed, and then learns of no membership
            // change. One more connection is enough; `close_idle_connections` closes the older one.
            if let Some(index) = self.endpoints.next_disconnected() {
                self.connect(index);
            }
            self.reconnect_schedule
                .refresh_interval
                .next_delay(&mut self.rng)
        } else {
            // There is no connection left, so try all endpoints at once.
            for index in 0..self.endpoints.slot_count() {
                self.connect(index);
            }
            self.reconnect_schedule
                .reconnect_backoff
                .next_delay(&mut self.rng)
        };

        self.reconnect_schedule.next_connect_at = Some(now + wait);
    }

    /// Whether this connection is the only one that is open.
    pub(super) fn is_only_connection(&self, connection: ConnectionId) -> bool {
        let mut open = self.endpoints.iter().filter_map(Endpoint::connection);
        open.all(|other| other == connection)
    }

    /// Handles the unsolicited message in which a node sends the addresses of the members.
    pub(super) fn on_address_announcement(
        &mut self,
        now: Time,
        connection: ConnectionId,
        response: &Response<P>,
    ) {
        let Some(index) = self.endpoints.by_connection(connection) else {
            return;
        };

        if self.is_other_cluster(response.header.cluster) {
            self.disconnect(now, index, connection, EndpointState::OtherCluster);
        } else if let Ok(Reply::Addresses(members)) = &response.body {
            self.endpoints.set_members(members);
            // A node also sends the addresses when it learns of a leader. If a status request is
            // open, its response follows this message, and so is new enough.
            if self.needs_leader_discovery(now) {
                self.probe_status(now, index);
            }
        }
        self.run_timers_and_send(now);
    }
}
