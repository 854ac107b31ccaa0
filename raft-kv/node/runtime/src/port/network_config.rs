//! Derives the network's timeouts and connection limits from the node's configuration.

use std::time::Duration;

use raft_node_protocol::wire::CLIENT_FRAME_BYTES_MAX;

use crate::config::NodeConfig;
use crate::platform;

/// The number of file descriptors that sockets must leave to the rest of the node. The node stops
/// if its log cannot open a file.
const RESERVED_FILE_DESCRIPTORS: u64 = 200;

/// Returns the network settings for a node whose backend keeps at most `open_files` files open.
pub(crate) fn network_config_for_node(
    config: &NodeConfig,
    open_files: u64,
) -> raft_net_tcp::NetworkConfig {
    let mut net = network_config_for_timeouts(config.election_timeout, config.heartbeat);
    let open_files_max = platform::open_files_max().unwrap_or(1 << 20);
    let open_files = open_files.min(open_files_max / 4);
    limit_sockets(&mut net, open_files_max - open_files);
    net
}

/// Fits the connection limits to the limit on open files. Native clients, HTTP clients (which have
/// the same limit) and pending handshakes together leave capacity for peers.
fn limit_sockets(net: &mut raft_net_tcp::NetworkConfig, open_files_max: u64) {
    let sockets = open_files_max.saturating_sub(RESERVED_FILE_DESCRIPTORS);
    let sockets = usize::try_from(sockets).unwrap_or(usize::MAX).max(64);
    net.sockets_max = net.sockets_max.min(sockets);
    net.client.connections_max = net.client.connections_max.min(sockets * 3 / 8);
    net.pending_handshakes_max = net.pending_handshakes_max.min(sockets / 8);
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
            limit_sockets(&mut net, open_files_max);
            net.validate().unwrap();
            assert!(net.sockets_max as u64 + RESERVED_FILE_DESCRIPTORS <= open_files_max);
            let clients = net.client.connections_max + net.pending_handshakes_max;
            assert!(clients <= net.sockets_max / 2);
            let etcd_clients = net.client.connections_max;
            assert!(clients + etcd_clients < net.sockets_max);
        }
    }
}
