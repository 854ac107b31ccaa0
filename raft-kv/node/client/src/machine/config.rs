//! The limits, timeouts and backoff settings of the client's request machine.

use std::time::Duration;

use bytes::Bytes;

/// The upper limit for configured durations, so that their sums and multiples cannot overflow.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Which node a client asks first for a linearizable read.
///
/// Follower reads are linearizable too: the follower gets the commit index from the leader
/// (ReadIndex), and waits until it has applied that index. If the follower lags or fails, the
/// client asks the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadFrom {
    /// Read from the leader.
    Leader,
    /// Read from all nodes in round-robin order, so that more nodes serve more reads.
    AllNodes,
    /// Read from the first endpoint, for example because it is the nearest. Streams, such as
    /// watches, prefer it too.
    FirstEndpoint,
}

/// The limits, timeouts and backoff of a client. The defaults are for a local network and an
/// election timeout of about a second. Durations are capped at one day.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The user name that the client puts in its commands. It must be the user that the connections
    /// authenticate as. Default empty, for connections without TLS.
    pub user: Bytes,
    /// The maximum number of pending requests. Further requests fail at once with
    /// [`Cause::Busy`](crate::Cause::Busy). Default 16,384.
    pub requests_max: usize,
    /// The maximum number of requests in flight to the leader. Further requests wait.
    /// Default 1,024.
    pub in_flight_max: usize,
    /// The maximum size of the commands in flight to the leader, in bytes. One request can always
    /// be sent, and the limit does not delay reads. It must be lower than the size of a
    /// connection's queue. Default 4 MiB.
    pub in_flight_bytes_max: usize,
    /// The maximum difference between the sequence numbers of the session's newest write and its
    /// oldest write without a response. It must be lower than the limit of the nodes.
    /// Default 1,000.
    pub session_window: u64,
    /// If the leader does not respond to pending requests for this time, the client also asks the
    /// other nodes who the leader is. A shorter time causes more such requests under load. A longer
    /// time delays failover. Default 500 ms.
    pub suspect_after: Duration,
    /// A stale read is sent to another node if it gets no response within this time.
    /// Default 500 ms.
    pub stale_retry_after: Duration,
    /// Which node is asked first for a linearizable read. Default [`ReadFrom::Leader`].
    pub read_from: ReadFrom,
    /// If a follower does not respond to a linearizable read within this time, or half of the
    /// read's timeout, the client asks the leader. A follower that has sent no response at all for
    /// this time gets no linearizable reads for five times as long. Default 1 s.
    pub pass_on_after: Duration,
    /// Whether the client asks a node to forward its connection to a member that it cannot reach,
    /// and expects that an endpoint may be a load balancer. Default true.
    pub forwarding: bool,
    /// The initial and maximum backoff between rounds of leader discovery, in which the client asks
    /// all nodes who the leader is. A connected node that learns of a leader is asked at once.
    /// Default 10 ms and 250 ms.
    pub seek_wait: (Duration, Duration),
    /// The initial and maximum backoff after a node was busy. Default 5 ms and 500 ms.
    pub busy_wait: (Duration, Duration),
    /// The initial and maximum backoff before the client connects to an endpoint that no request
    /// needs yet. Default 500 ms and 10 s.
    pub reconnect_wait: (Duration, Duration),
    /// For the many clients inside a node, one for each user of its etcd API: whether the client
    /// connects only to its first endpoint, and to the leader that this node names. It tries the
    /// others only if a stream or a stale read fails there. Default false.
    #[doc(hidden)]
    pub connects_on_demand: bool,
    /// The maximum number of bytes that a stream, such as a watch, buffers for the caller, plus one
    /// message. Beyond that, the stream pauses until the caller has consumed half of the buffer.
    /// Default 1 MiB.
    pub stream_bytes_max: usize,
    /// If an endpoint with streams sends nothing for this time, the client asks for its status. If
    /// it does not respond or knows no leader for three times as long, the streams move to another
    /// endpoint. They stay while the node still responds to earlier requests. A shorter time causes
    /// more such requests. A longer time delays the detection. Default 2 s.
    pub stream_check: Duration,
    /// A stream that receives nothing for this time moves to another endpoint, because its node
    /// cannot serve it. A node reports the progress of all idle streams of a connection in one
    /// message, at least every 20 s. Default 30 s.
    pub stream_silence: Duration,
}

impl Config {
    /// Caps all durations at [`DURATION_MAX`].
    pub(super) fn cap_durations(&mut self) {
        for time in [
            &mut self.suspect_after,
            &mut self.stale_retry_after,
            &mut self.pass_on_after,
            &mut self.seek_wait.0,
            &mut self.seek_wait.1,
            &mut self.busy_wait.0,
            &mut self.busy_wait.1,
            &mut self.reconnect_wait.0,
            &mut self.reconnect_wait.1,
            &mut self.stream_check,
            &mut self.stream_silence,
        ] {
            *time = DURATION_MAX.min(*time);
        }
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            user: Bytes::new(),
            requests_max: 16_384,
            in_flight_max: 1_024,
            in_flight_bytes_max: 4 << 20,
            session_window: 1_000,
            suspect_after: Duration::from_millis(500),
            stale_retry_after: Duration::from_millis(500),
            read_from: ReadFrom::Leader,
            pass_on_after: Duration::from_secs(1),
            forwarding: true,
            seek_wait: (Duration::from_millis(10), Duration::from_millis(250)),
            busy_wait: (Duration::from_millis(5), Duration::from_millis(500)),
            reconnect_wait: (Duration::from_millis(500), Duration::from_secs(10)),
            connects_on_demand: false,
            stream_bytes_max: 1 << 20,
            stream_check: Duration::from_secs(2),
            stream_silence: Duration::from_secs(30),
        }
    }
}
