//! Opens a connection: races a direct attempt against one through another node.

use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_net_tcp::ConnectError;
use raft_node_protocol::Protocol;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::connected::{RequestSender, connect_in_process, run_connection};
use super::{ClientIo, IoState, update};
use crate::connector::{ConnectTarget, OpenedConnection, endpoint_state};
use crate::failure::EndpointState;
use crate::machine::{ConnectionId, Extension, NodeProcess, Time};

/// The maximum multiplier for the connect timeout.
const CONNECT_TIMEOUT_FACTOR_MAX: u32 = 8;
/// How long a direct attempt to connect runs alone at least, before one through another node begins.
const DIRECT_CONNECT_HEAD_START: Duration = Duration::from_millis(100);

/// A connection that is open or being opened. Dropping it closes the connection.
pub(super) struct Connection<P: Protocol> {
    pub(super) target: ConnectTarget,
    /// The sender for requests. None until the connection is open.
    pub(super) request_sender: Option<RequestSender<P>>,
    /// The task of the direct attempt to connect, unless it has failed or lost the race. The first
    /// attempt to succeed goes on to receive the responses.
    direct_task: Option<AbortOnDrop>,
    /// Like `direct_task`, for the attempt through another node.
    forwarded_task: Option<AbortOnDrop>,
    /// The address of that other node.
    via: Option<String>,
    /// Why the direct attempt has failed.
    direct_error: Option<ConnectError>,
    /// Ends the head start of the direct attempt.
    direct_failed: Arc<Notify>,
}

/// The handle of a task, which aborts the task when it is dropped.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<P: Protocol, X: Extension<P>> ClientIo<P, X> {
    /// Adds an attempt through the node at `via` to a connection that is being opened.
    pub(super) fn forward(
        &self,
        state: &mut IoState<P, X>,
        now: Time,
        connection: ConnectionId,
        via: String,
    ) {
        let Some(connecting) = state.connections.get(&connection) else {
            return;
        };

        // If the other node was slow to answer, this one is probably just as busy or far away, and a
        // forwarded connection would cost it a second handshake.
        let head_start = DIRECT_CONNECT_HEAD_START + state.slow_until.saturating_sub(now);
        let forwarder = state.connect_target(via.clone(), connecting.target.cluster);
        let task = self.connect_forwarded(connection, connecting, forwarder, head_start);

        if let Some(connecting) = state.connections.get_mut(&connection) {
            connecting.forwarded_task = Some(task);
            connecting.via = Some(via);
        }
    }

    /// Starts the direct attempt to connect.
    pub(super) fn connect(&self, connection: ConnectionId, target: ConnectTarget) -> Connection<P> {
        let io = self.weak_self.clone();
        let task = if let Some(node) = &self.connector.local_node
            && let Some(cluster) = node.cluster_id_at(&target.address)
        {
            self.spawn(connect_in_process(connection, node.clone(), cluster, io))
        } else {
            self.spawn(self.connect_socket(connection, target.clone()))
        };

        Connection {
            target,
            request_sender: None,
            direct_task: Some(task),
            forwarded_task: None,
            via: None,
            direct_error: None,
            direct_failed: Arc::default(),
        }
    }

    /// Connects directly over the network, and passes on the responses until the connection ends.
    fn connect_socket(
        &self,
        connection: ConnectionId,
        target: ConnectTarget,
    ) -> impl Future<Output = ()> + use<P, X> {
        let io = self.weak_self.clone();
        let local_node = self.connector.local_node.clone();
        // An attempt that clearly outlasts the connect timeout has opened its socket.
        let overdue_after = self.connector.connect_timeout(&target) * 11 / 10;
        let weak_io = io.clone();
        let on_socket = move || {
            update(&weak_io, |state, now| {
                state.machine.socket_opened(now, connection);
            });
        };
        let (address, hello) = (target.address.clone(), self.connector.hello.clone());
        let attempt = self.connector.connect_directly(target, Box::new(on_socket));

        // Box the attempt, whose future is far larger than that of an open connection.
        let mut attempt = Box::pin(attempt);
        async move {
            if let Some(node) = &local_node
                && let Some(opened) = node.open_channel(&address, hello).await
            {
                drop(attempt);
                let opened = opened.map(OpenedConnection::without_delay);
                return run_direct_connection(connection, opened, &io).await;
            }

            let reservation = local_node.map(|node| node.try_reserve_socket());
            if matches!(reservation, Some(None)) {
                let reason =
                    EndpointState::Unreachable("this node has too many connections".into());
                return update(&io, |state, now| {
                    state.connections.remove(&connection);
                    state.machine.not_connected(now, connection, reason);
                });
            }

            let result = if let Ok(result) = timeout(overdue_after, &mut attempt).await {
                result
            } else {
                update(&io, |state, _| state.machine.handshake_overdue(connection));
                attempt.await
            };

            run_direct_connection(connection, result, &io).await;
        }
    }

    /// Starts the attempt to connect through the node at `via`.
    fn connect_forwarded(
        &self,
        connection: ConnectionId,
        connecting: &Connection<P>,
        via: ConnectTarget,
        head_start: Duration,
    ) -> AbortOnDrop {
        let io = self.weak_self.clone();
        let attempt = self
            .connector
            .connect_forwarded(connecting.target.clone(), via);
        let direct_failed = connecting.direct_failed.clone();

        self.spawn(async move {
            let _ = timeout(head_start, direct_failed.notified()).await;
            match attempt.await {
                Some(opened) => run_connection(connection, opened, &io).await,
                None => update(&io, |state, now| {
                    state.on_forwarding_failure(now, connection);
                }),
            }
        })
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop {
        AbortOnDrop(self.runtime.spawn(task).abort_handle())
    }
}

impl<P: Protocol, X: Extension<P>> IoState<P, X> {
    pub(super) fn connect_target(&self, address: String, cluster: [u8; 16]) -> ConnectTarget {
        // Keep attempts in the background short, because some members may never be reachable.
        let timeout_factor = match self.timeout_factors.get(&address) {
            Some(&factor) if self.machine.is_waiting_for_connection() => factor,
            _ => 1,
        };
        ConnectTarget {
            timeout_factor,
            load_balancers: self.machine.load_balancers_like(&address),
            address,
            cluster,
        }
    }

    /// Handles a successful attempt to connect. Returns whether its connection is used.
    pub(super) fn on_connected(
        &mut self,
        now: Time,
        connection: ConnectionId,
        requests: RequestSender<P>,
        cluster: [u8; 16],
        process: Option<NodeProcess>,
        is_forwarded: bool,
    ) -> bool {
        // The machine may have given up meanwhile, or the other attempt may have been faster.
        let connecting = self.connections.get_mut(&connection);
        let Some(open) = connecting.filter(|pending| pending.request_sender.is_none()) else {
            return false;
        };

        if is_forwarded {
            // The task was aborted a moment ago, and would not receive the responses.
            if open.forwarded_task.is_none() {
                return false;
            }
            open.direct_task = None;
            self.machine.set_forwarded(connection);
        } else {
            open.forwarded_task = None;
            if let Some(process) = process {
                self.machine.set_process(connection, process);
            }
        }

        open.request_sender = Some(requests);
        self.machine.connected(now, connection, cluster);
        true
    }

    fn on_direct_failure(&mut self, now: Time, connection: ConnectionId, error: ConnectError) {
        let Some(connecting) = self.connections.get_mut(&connection) else {
            return;
        };

        // After a timeout, allow more time for the next attempt, because the node may be far away.
        if error.is_timeout() {
            let ConnectTarget {
                address,
                timeout_factor,
                ..
            } = connecting.target.clone();
            let known_addresses = self.machine.addresses();
            self.timeout_factors
                .retain(|address, _| known_addresses.contains(address));
            let doubled_factor = (2 * timeout_factor).min(CONNECT_TIMEOUT_FACTOR_MAX);
            let factor = self.timeout_factors.entry(address).or_insert(1);
            *factor = doubled_factor.max(*factor);
        }

        connecting.direct_task = None;
        connecting.direct_error = Some(error);
        connecting.direct_failed.notify_one();
        self.report_if_all_attempts_failed(now, connection);
    }

    fn on_forwarding_failure(&mut self, now: Time, connection: ConnectionId) {
        if let Some(connecting) = self.connections.get_mut(&connection) {
            connecting.forwarded_task = None;
            self.machine.on_forwarding_failed(connection);
            self.report_if_all_attempts_failed(now, connection);
        }
    }

    /// Tells the machine if all attempts to open a connection have failed.
    fn report_if_all_attempts_failed(&mut self, now: Time, connection: ConnectionId) {
        if let Some(connecting) = self.connections.get(&connection)
            && connecting.forwarded_task.is_none()
            && let Some(error) = &connecting.direct_error
        {
            let state = endpoint_state(error);
            self.connections.remove(&connection);
            self.machine.not_connected(now, connection, state);
        }
    }

    /// Gives up the attempts to connect through a node that may be frozen, because they would wait
    /// long for its handshake.
    pub(super) fn stop_forwarding_through(&mut self, now: Time, address: &str) {
        let mut attempts = Vec::new();
        for (&id, connection) in &self.connections {
            if connection.request_sender.is_none() && connection.via.as_deref() == Some(address) {
                attempts.push(id);
            }
        }
        for id in attempts {
            self.on_forwarding_failure(now, id);
        }
    }
}

/// Reports the result of a direct attempt to connect, and runs its connection.
async fn run_direct_connection<P: Protocol, X: Extension<P>>(
    connection: ConnectionId,
    result: Result<OpenedConnection, ConnectError>,
    io: &Weak<ClientIo<P, X>>,
) {
    match result {
        Ok(opened) => run_connection(connection, opened, io).await,
        Err(error) => update(io, |state, now| {
            state.on_direct_failure(now, connection, error);
        }),
    }
}
