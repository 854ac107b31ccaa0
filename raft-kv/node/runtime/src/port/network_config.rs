//! Derives the network's timeouts and connection limits from the node's configuration.

use std::sync::Arc;
use std::time::Duration;

use raft_node_protocol::connection_limit::ConnectionLimit;
use raft_node_protocol::wire::CLIENT_FRAME_BYTES_MAX;

use crate::config::NodeConfig;
use crate::platform;

/// The number of file descriptors that sockets must leave to the rest of the node. The node stops
/// if its log cannot open a file.
const RESERVED_FILE_DESCRIPTORS: u64 = 200;

/// About how much memory a connection of a client takes, with its buffers for TLS.
const CONNECTION_BYTES: u64 = 64 << 10;
/// The limit on each kind of connection that is no ordinary client's.
const OTHER_SOCKETS_MAX: usize = 1024;
/// The number of those kinds: handshakes, HTTP connections before their first request, those that
/// are unauthenticated, operators, and members and pages together.
const OTHER_SOCKET_KINDS: usize = 5;

/// Returns the network settings and the limit on clients, for a node whose backend keeps at most
/// `open_files` files open.
pub(crate) fn network_config_for_node(
    config: &NodeConfig,
    open_files: u64,
) -> (raft_net_tcp::NetworkConfig, Arc<ConnectionLimit>) {
    let mut net = network_config_for_timeouts(config.election_timeout, config.heartbeat);
    raft_node_client::set_client_pings(&mut net);

    let open_files_max = platform::open_files_max().unwrap_or(1 << 20);
    let open_files = open_files.min(open_files_max / 4);
    let memory_bytes = platform::memory_bytes().unwrap_or(u64::MAX);
    let limit = limit_sockets(&mut net, open_files_max - open_files, memory_bytes);
    (net, limit)
}

/// Divides the open files between the slots of clients, and all other connections.
fn limit_sockets(
    net: &mut raft_net_tcp::NetworkConfig,
    open_files_max: u64,
    memory_bytes: u64,
) -> Arc<ConnectionLimit> {
    let to_usize = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
    let sockets = to_usize(open_files_max.saturating_sub(RESERVED_FILE_DESCRIPTORS)).max(64);
    let others = OTHER_SOCKETS_MAX.min(sockets / 12);

    net.sockets_max = sockets;
    net.pending_handshakes_max = others;
    // The listener refuses no client, because only its requests tell whether it must get in.
    net.client.connections_max = sockets;

    // Half of the memory is for the data. A quarter of the clients can only wait, which costs less
    // than their endless handshakes if they were turned away.
    let fit_in_memory = to_usize(memory_bytes / 2 / CONNECTION_BYTES);
    let clients = fit_in_memory.min(sockets - OTHER_SOCKET_KINDS * others);
    ConnectionLimit::new(clients - clients / 4, clients / 4, others)
}

/// Returns network settings that fit the Raft timeouts. A silent connection is closed after two
/// election timeouts, and a peer that returns is found within two heartbeat intervals.
pub fn network_config_for_timeouts(
    election_timeout: Duration,
    heartbeat: Duration,
) -> raft_net_tcp::NetworkConfig {
    let mut net = raft_net_tcp::NetworkConfig::default();

    // On a saturated link, TCP may have to retransmit a packet several times. Failover does not
    // wait for this timeout.
    let silence_timeout = election_timeout * 2;
    for role in [&mut net.peer, &mut net.bulk] {
        role.silence_timeout = silence_timeout;
        role.ping_interval = silence_timeout / 3;
    }

    net.client.frame_bytes_max = CLIENT_FRAME_BYTES_MAX;
    // Keep the send queue small, because there may be thousands of clients that do not read.
    net.client.send_queue_bytes = 1 << 20;
    // A connection processes all requests in its receive queue before it yields to others.
    net.client.receive_queue_bytes = 64 << 10;

    let backoff_max = (heartbeat * 2).max(Duration::from_millis(20));
    net.connect_timeout = net.connect_timeout.max(election_timeout);
    net.backoff.min = Duration::from_millis(10).min(backoff_max);
    net.backoff.max = backoff_max;
    net
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_leave_file_descriptors_for_log_and_peers() {
        for open_files_max in [1024, 20_000, 1 << 20] {
            let mut net = raft_net_tcp::NetworkConfig::default();
            let limit = limit_sockets(&mut net, open_files_max, u64::MAX);
            net.validate().unwrap();
            assert!(net.sockets_max as u64 + RESERVED_FILE_DESCRIPTORS <= open_files_max);
            let with_waiting = limit.slots_max() * 4 / 3;
            let clients = with_waiting + 3 * limit.operators_max() + net.pending_handshakes_max;
            assert!(clients + 64 < net.sockets_max);
        }
    }

    #[test]
    fn only_open_files_and_memory_limit_the_clients() {
        let slots = |open_files_max, memory_bytes| {
            let mut net = raft_net_tcp::NetworkConfig::default();
            limit_sockets(&mut net, open_files_max, memory_bytes).slots_max()
        };

        assert_eq!(slots(65_536, 16 << 30), 45_162);
        assert_eq!(slots(1 << 20, 1 << 30), 6_144);
    }
}
