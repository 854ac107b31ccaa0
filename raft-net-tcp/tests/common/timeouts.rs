//! Timeouts for tests that are not about them.

use std::time::Duration;

use raft_net_tcp::NetworkConfig;

/// Only a test that hangs takes this long, also on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Settings with which no connection ends because the machine is slow.
pub(crate) fn patient_network() -> NetworkConfig {
    let mut config = NetworkConfig {
        connect_timeout: PATIENCE,
        handshake_timeout: PATIENCE,
        ..NetworkConfig::default()
    };
    for role in [&mut config.peer, &mut config.bulk, &mut config.client] {
        role.silence_timeout = PATIENCE;
        role.stall_timeout = PATIENCE;
    }
    config
}
