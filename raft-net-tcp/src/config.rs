//! Limits, timeouts and quotas for each role.

use std::time::Duration;

use crate::handshake::Role;

/// The configuration of all connections with one role.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoleConfig {
    /// The largest accepted body in bytes. The other side learns it in the handshake. A larger one
    /// closes the connection before memory is allocated.
    pub frame_bytes_max: u32,
    /// The time without received bytes after which a connection is closed. The other side learns it
    /// in the handshake, and sends pings often enough.
    ///
    /// If the timeout is too short, a paused process loses its connections, and so does a congested
    /// link, where TCP retransmits lost packets. If it is too long, connections to failed machines
    /// stay open.
    pub silence_timeout: Duration,
    /// The idle time after which a ping is sent. The ping is sent earlier if the other side's
    /// `silence_timeout` requires it.
    pub ping_interval: Duration,
    /// The time after which a connection is closed if frames wait to be sent and the other side
    /// does not read.
    pub stall_timeout: Duration,
    /// The maximum number of accepted connections with this role. Each role has its own slots, so
    /// clients cannot displace nodes.
    ///
    /// A node needs one slot, and a newer connection replaces an earlier one. Nodes that
    /// [`Policy::knows`](crate::Policy::knows) do not count, and always get a slot.
    pub connections_max: usize,
    /// The maximum number of frames in the send queue of a connection.
    pub send_queue_frames: usize,
    /// The maximum number of bytes in the send queue of a connection. An empty queue accepts a
    /// larger frame.
    pub send_queue_bytes: usize,
    /// The number of received bytes that may wait for the caller before reading from the socket
    /// stops (backpressure). One read may exceed the limit.
    pub receive_queue_bytes: usize,
}

/// The delay between connection attempts: exponential backoff with jitter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backoff {
    /// The delay after the first failure. It doubles with each further failure. The actual delay is
    /// random, between half and all of this time.
    pub min: Duration,
    /// The longest delay. While an attempt gets no response, parallel attempts start at this
    /// interval. Use at most two heartbeat intervals if a restarted node must be found quickly.
    pub max: Duration,
}

/// The configuration of all connections. The defaults are valid.
///
/// ```
/// use std::time::Duration;
/// use raft_net_tcp::NetworkConfig;
///
/// let mut config = NetworkConfig::default();
/// config.peer.silence_timeout = Duration::from_millis(250);
/// config.peer.ping_interval = Duration::from_millis(80);
/// config.validate()?;
/// # Ok::<(), raft_net_tcp::NetworkConfigError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// The limits and timeouts for [`Role::Peer`]. Default: frames of 8 MiB, silence of 2 s, 64
    /// connections.
    pub peer: RoleConfig,
    /// The limits and timeouts for [`Role::PeerBulk`]. Default: the same values as for `peer`.
    pub bulk: RoleConfig,
    /// The limits and timeouts for [`Role::Client`]. Default: frames of 2 MiB, silence of 10 s,
    /// 10,000 connections.
    pub client: RoleConfig,
    /// The timeout for the handshake, on both sides. A slow process that opens hundreds of
    /// connections at once needs seconds. Default: 10 s.
    pub handshake_timeout: Duration,
    /// The timeout for the first attempt to connect: name resolution, TCP and handshake. That takes
    /// two round trips, and three with TLS. A [`crate::Peer`] doubles the limit after each timeout,
    /// up to `handshake_timeout`. Default: 1 s.
    pub connect_timeout: Duration,
    /// The maximum number of accepted connections in the handshake. Beyond that, a new connection
    /// evicts the one that has been silent for longest. Default: 1,024.
    pub pending_handshakes_max: usize,
    /// The maximum number of accepted connections of all kinds, including HTTP. Further ones are
    /// closed at once. A process that also needs files should set a limit below its file descriptor
    /// limit. Default: 65,536.
    pub sockets_max: usize,
    /// The backoff between the connection attempts of a [`crate::Peer`]. Default: 10 to 100 ms.
    pub backoff: Backoff,
    /// The maximum number of in-flight requests of a [`crate::Client`]. Further ones wait. Default:
    /// 16,384.
    pub in_flight_max: usize,
    /// The timeout for a request of a [`crate::Client`], from the call to the response. Default: 60
    /// s.
    pub request_timeout: Duration,
}

const MIB: usize = 1024 * 1024;

/// The upper limit for every timeout. Without a limit, failed connections could stay open forever.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

impl Default for NetworkConfig {
    fn default() -> NetworkConfig {
        let peer = RoleConfig {
            frame_bytes_max: 8 * MIB as u32,
            silence_timeout: Duration::from_secs(2),
            ping_interval: Duration::from_millis(500),
            stall_timeout: Duration::from_secs(10),
            connections_max: 64,
            send_queue_frames: 4096,
            send_queue_bytes: 32 * MIB,
            receive_queue_bytes: 16 * MIB,
        };

        // There can be thousands of clients, so they ping less often.
        let client = RoleConfig {
            frame_bytes_max: 2 * MIB as u32,
            silence_timeout: Duration::from_secs(10),
            ping_interval: Duration::from_secs(3),
            stall_timeout: Duration::from_secs(10),
            connections_max: 10_000,
            send_queue_frames: 65_536,
            send_queue_bytes: 8 * MIB,
            receive_queue_bytes: 4 * MIB,
        };

        NetworkConfig {
            bulk: peer.clone(),
            peer,
            client,
            handshake_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(1),
            pending_handshakes_max: 1024,
            sockets_max: 65_536,
            backoff: Backoff {
                min: Duration::from_millis(10),
                max: Duration::from_millis(100),
            },
            in_flight_max: 16_384,
            request_timeout: Duration::from_secs(60),
        }
    }
}

impl NetworkConfig {
    /// The configuration of a role.
    pub fn role(&self, role: Role) -> &RoleConfig {
        match role {
            Role::Peer => &self.peer,
            Role::PeerBulk => &self.bulk,
            Role::Client => &self.client,
        }
    }

    /// Checks that all limits and timeouts are valid.
    ///
    /// # Errors
    /// The first invalid value.
    pub fn validate(&self) -> Result<(), NetworkConfigError> {
        for role in [Role::Peer, Role::PeerBulk, Role::Client] {
            self.role(role).validate(role)?;
        }

        let zero_checks = [
            ("handshake_timeout", self.handshake_timeout.is_zero()),
            ("connect_timeout", self.connect_timeout.is_zero()),
            ("pending_handshakes_max", self.pending_handshakes_max == 0),
            ("sockets_max", self.sockets_max == 0),
            // Without a delay, attempts to reach a stopped node would take all CPU time.
            ("backoff.min", self.backoff.min.is_zero()),
            ("in_flight_max", self.in_flight_max == 0),
            ("request_timeout", self.request_timeout.is_zero()),
        ];
        if let Some((field, _)) = zero_checks.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(NetworkConfigError::Zero { field });
        }

        let timeouts = [
            ("handshake_timeout", self.handshake_timeout),
            ("connect_timeout", self.connect_timeout),
            ("backoff.max", self.backoff.max),
            ("request_timeout", self.request_timeout),
        ];
        check_timeouts(&timeouts)?;

        if self.backoff.min > self.backoff.max {
            return Err(NetworkConfigError::Backoff {
                min: self.backoff.min,
                max: self.backoff.max,
            });
        }
        Ok(())
    }
}

impl RoleConfig {
    fn validate(&self, role: Role) -> Result<(), NetworkConfigError> {
        let zero_checks = [
            ("frame_bytes_max", self.frame_bytes_max == 0),
            // The hello carries whole milliseconds, so a shorter timeout would be sent as 0.
            (
                "silence_timeout",
                self.silence_timeout < Duration::from_millis(1),
            ),
            ("ping_interval", self.ping_interval.is_zero()),
            ("stall_timeout", self.stall_timeout.is_zero()),
            ("connections_max", self.connections_max == 0),
            ("send_queue_frames", self.send_queue_frames == 0),
            ("send_queue_bytes", self.send_queue_bytes == 0),
            ("receive_queue_bytes", self.receive_queue_bytes == 0),
        ];
        if let Some((field, _)) = zero_checks.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(NetworkConfigError::Zero { field });
        }

        check_timeouts(&[
            ("silence_timeout", self.silence_timeout),
            ("stall_timeout", self.stall_timeout),
        ])?;

        // A ping that is a little late must not end the connection.
        if self.ping_interval > self.silence_timeout / 2 {
            return Err(NetworkConfigError::PingTooRare {
                role,
                ping: self.ping_interval,
                silence: self.silence_timeout,
            });
        }
        Ok(())
    }
}

fn check_timeouts(timeouts: &[(&'static str, Duration)]) -> Result<(), NetworkConfigError> {
    match timeouts.iter().find(|(_, time)| *time > TIMEOUT_MAX) {
        Some(&(field, _)) => Err(NetworkConfigError::TooLong {
            field,
            max: TIMEOUT_MAX,
        }),
        None => Ok(()),
    }
}

/// Why a [`NetworkConfig`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkConfigError {
    /// A setting that must be positive is zero.
    #[error("{field} must be more than zero")]
    Zero {
        /// The name of the field.
        field: &'static str,
    },
    /// A timeout or delay exceeds the upper limit.
    #[error("{field} must be at most {max:?}")]
    TooLong {
        /// The name of the field.
        field: &'static str,
        /// The longest allowed duration.
        max: Duration,
    },
    /// The pings of an idle connection would come too late.
    #[error("{role}: ping_interval {ping:?} must be at most half of silence_timeout {silence:?}")]
    PingTooRare {
        /// The role whose configuration is invalid.
        role: Role,
        /// The role's ping interval.
        ping: Duration,
        /// The role's silence timeout.
        silence: Duration,
    },
    /// The minimum backoff is longer than the maximum.
    #[error("backoff.min {min:?} must be at most backoff.max {max:?}")]
    Backoff {
        /// The configured minimum backoff.
        min: Duration,
        /// The configured maximum backoff.
        max: Duration,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_config_is_valid_and_errors_name_the_invalid_field() {
        NetworkConfig::default().validate().unwrap();

        let mut config = NetworkConfig::default();
        config.peer.ping_interval = Duration::from_millis(1500);
        let error = config.validate().unwrap_err();
        assert_eq!(
            error.to_string(),
            "peer: ping_interval 1.5s must be at most half of silence_timeout 2s"
        );

        let config = NetworkConfig {
            in_flight_max: 0,
            ..NetworkConfig::default()
        };
        assert_eq!(
            config.validate(),
            Err(NetworkConfigError::Zero {
                field: "in_flight_max"
            })
        );
    }
}
