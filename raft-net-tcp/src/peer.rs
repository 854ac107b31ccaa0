//! [`Peer`]: keeps a connection to one node open, and reconnects with backoff.
//!
//! Each connection has its own task and queue, so an unresponsive peer delays no other, and bulk
//! data delays no heartbeat. No error ends the attempts to connect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::config::{Backoff, NetworkConfigError};
use crate::connection_task::{ConnectionTask, FrameDestination};
use crate::dial::Dial;
use crate::dns_cache::DNS_CACHE;
use crate::error::{CloseReason, ConnectError, SendError};
use crate::frame::Body;
use crate::handshake::{Hello, Role};
use crate::link::EstablishedConnection;
use crate::peer_log::{PeerLog, STABLE_CONNECTION_AGE};
use crate::refusal::Refusal;
use crate::send_queue::{Overflow, SendQueue};
use crate::transport::Security;

/// The number of consecutive failures of the bulk connection that are tolerated quietly, because
/// the main connection reports a node that is gone. Beyond it, bulk frames use the main connection.
const BULK_FAILURES_MAX: u64 = 3;

/// Sends frames to one node, and reconnects when the connection breaks. Responses come over a
/// connection that the other node opens.
///
/// Frames are lost when the connection breaks or the queue overflows. After a failed attempt to
/// connect, all waiting frames are dropped, because they would be outdated. Dropping the `Peer`
/// closes the connection.
///
/// [Bulk data](Peer::try_send_bulk) has a second connection, so that it does not delay other
/// frames.
#[derive(Debug)]
#[must_use = "the peer disconnects as soon as it is dropped"]
pub struct Peer {
    queue: Arc<SendQueue>,
    bulk_queue: Arc<SendQueue>,
    wants_bulk: watch::Sender<bool>,
    address: watch::Sender<String>,
    status: watch::Receiver<PeerStatus>,
    bulk_status: watch::Receiver<PeerStatus>,
}

/// The state of the connection to one node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The connected node, or `None` while there is no connection.
    pub connected: Option<Arc<PeerInfo>>,
    /// The node that was connected last. It stays when the connection ends.
    pub last_connected: Option<Arc<PeerInfo>>,
    /// Why the last attempt failed or the last connection ended. Kept after reconnecting.
    pub last_error: Option<PeerError>,
    /// The number of failures since the last success.
    pub failures: u64,
    /// The number of connections that have been established so far.
    pub connections: u64,
}

/// The address, handshake result and certificate of a connected node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerInfo {
    /// The address that was dialed, as the caller gave it.
    pub address: String,
    /// The handshake message of the node.
    pub hello: Hello,
    /// The newest version of the caller's protocol that both sides support.
    pub version: u16,
    /// The address of the node.
    pub remote: SocketAddr,
    /// Whether the connection uses TLS, and the certificate of the node.
    pub security: Security,
}

/// Why a node is not connected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// The last attempt to connect failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The last connection was closed.
    #[error("{remote}: {reason}")]
    Closed {
        /// The address of the node.
        remote: SocketAddr,
        /// Why the connection was closed.
        reason: CloseReason,
    },
}

impl Peer {
    /// Starts to connect to `address`, in the form `host:port`. `seed` makes the random delays
    /// between attempts reproducible.
    ///
    /// `overflow` is for [`try_send`](Peer::try_send). Raft needs its newest messages most, so use
    /// [`Overflow::DropOldest`] for them.
    ///
    /// # Errors
    /// The configuration is invalid.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn spawn(
        address: impl Into<String>,
        mut dial: Dial,
        overflow: Overflow,
        seed: u64,
    ) -> Result<Peer, NetworkConfigError> {
        // Validate now, because the background task could only fail on every attempt.
        dial.config.validate()?;
        dial.is_send_only = true;

        let (address, address_receiver) = watch::channel(address.into());
        let mut bulk_dial = dial.clone();
        bulk_dial.role = Role::PeerBulk;
        let main = Reconnector::new(dial, overflow, address_receiver.clone(), seed);
        // The receiver needs bulk frames in order, so a full queue rejects new ones.
        let mut bulk = Reconnector::new(bulk_dial, Overflow::Reject, address_receiver, seed);

        let (wants_bulk, mut is_wanted) = watch::channel(false);
        let peer = Peer {
            queue: main.queue.clone(),
            bulk_queue: bulk.queue.clone(),
            wants_bulk,
            address,
            status: main.status_sender.subscribe(),
            bulk_status: bulk.status_sender.subscribe(),
        };

        bulk.main_status = Some(peer.status());
        tokio::spawn(main.run());
        tokio::spawn(async move {
            // An error means that the `Peer` was dropped.
            if is_wanted.wait_for(|is_wanted| *is_wanted).await.is_ok() {
                bulk.run().await;
            }
        });
        Ok(peer)
    }

    /// Queues a frame without waiting, also while there is no connection. The frame is lost if the
    /// next attempt to connect fails, or if the connection breaks.
    ///
    /// # Errors
    /// See [`SendError`].
    pub fn try_send(
        &self,
        kind: u8,
        request_id: u64,
        body: impl Into<Body>,
    ) -> Result<(), SendError> {
        self.queue.push(kind, request_id, body.into())
    }

    /// Like [`try_send`](Peer::try_send), on a second connection with the role
    /// [`Role::PeerBulk`]. The first call opens it. Bulk frames keep their order, but other frames
    /// overtake them.
    ///
    /// Use it for log entries and snapshots. Otherwise, heartbeats wait behind them on a congested
    /// link, and the leader appears to have failed. While the second connection cannot be opened,
    /// the frames use the first one.
    ///
    /// # Errors
    /// See [`SendError`]. A full queue rejects the frame.
    pub fn try_send_bulk(
        &self,
        kind: u8,
        request_id: u64,
        body: impl Into<Body>,
    ) -> Result<(), SendError> {
        self.open_bulk();
        // Fall back to the main connection. Otherwise, a leader would keep its followers with
        // heartbeats, but commit nothing.
        if self.bulk_status.borrow().failures > BULK_FAILURES_MAX {
            return self.try_send(kind, request_id, body);
        }
        self.bulk_queue.push(kind, request_id, body.into())
    }

    /// Keeps the connection for bulk data open from now on, so that the first such frame need not
    /// wait for it.
    pub fn open_bulk(&self) {
        if !*self.wants_bulk.borrow() {
            self.wants_bulk.send_replace(true);
        }
    }

    /// Changes the node's address. A connection to the previous address ends.
    pub fn set_address(&self, address: impl Into<String>) {
        let address = address.into();
        // Notify only if the address changed, because a notification restarts the connection.
        self.address.send_if_modified(|current| {
            let changed = *current != address;
            *current = address;
            changed
        });
    }

    /// Subscribes to the status of the main connection.
    pub fn status(&self) -> watch::Receiver<PeerStatus> {
        self.status.clone()
    }

    /// Like [`status`](Self::status), but for the connection that carries bulk data.
    pub fn bulk_status(&self) -> watch::Receiver<PeerStatus> {
        self.bulk_status.clone()
    }

    /// The newest version of the caller's protocol that both sides support. `None` without a
    /// connection.
    ///
    /// A frame that is queued while the connection breaks may go out on the next one, to a process
    /// with older versions. So use new versions only for frames that can be rejected and resent.
    pub fn version(&self) -> Option<u16> {
        let status = self.status.borrow();
        status.connected.as_ref().map(|peer| peer.version)
    }

    /// The total size of all sent frames, with headers.
    pub fn sent_bytes(&self) -> u64 {
        self.queue.drained_bytes() + self.bulk_queue.drained_bytes()
    }

    /// The number of frames that were accepted but not sent.
    pub fn dropped_frames(&self) -> u64 {
        self.queue.dropped_frames() + self.bulk_queue.dropped_frames()
    }
}

/// Seeds the DNS cache with an earlier address of a peer's host name, such as
/// [`PeerInfo::remote`] from before a restart. This process uses it until a lookup of that name
/// succeeds.
pub fn seed_name_cache(peer: &Peer, resolved: SocketAddr) {
    DNS_CACHE.seed(&peer.address.borrow(), resolved);
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.queue.close();
        self.bulk_queue.close();
    }
}

type PeerConnection = (ConnectionTask, PeerInfo);

/// The background task that keeps one connection of a [`Peer`] open: the main or the bulk one.
struct Reconnector {
    dial: Dial,
    queue: Arc<SendQueue>,
    address: watch::Receiver<String>,
    status_sender: watch::Sender<PeerStatus>,
    retry_delay: RetryDelay,
    /// The timeout of the next connection attempt.
    connect_timeout: Duration,
    log: PeerLog,
    /// The status of the main connection, which reports outages. Only the bulk task has it.
    main_status: Option<watch::Receiver<PeerStatus>>,
}

impl Reconnector {
    fn new(
        dial: Dial,
        overflow: Overflow,
        address: watch::Receiver<String>,
        seed: u64,
    ) -> Reconnector {
        Reconnector {
            // The queue outlives each connection, so frames can be queued before the first one
            // exists.
            queue: Arc::new(SendQueue::new(dial.config.role(dial.role), overflow)),
            address,
            status_sender: watch::Sender::default(),
            retry_delay: RetryDelay::new(dial.config.backoff.clone(), seed),
            connect_timeout: dial.config.connect_timeout,
            log: PeerLog::default(),
            main_status: None,
            dial,
        }
    }

    async fn run(mut self) {
        while let Some(address) = self.next_address().await {
            let attempt = tokio::select! {
                attempt = connect_with_adaptive_timeout(
                    &self.dial,
                    &address,
                    &mut self.connect_timeout,
                ) => attempt,
                changed = self.address.changed() => match changed {
                    Ok(()) => {
                        // Reset the log's rate limit and the connect timeout, because earlier
                        // failures were for the old address.
                        self.log.reset();
                        self.connect_timeout = self.dial.config.connect_timeout;
                        continue;
                    }
                    // The `Peer` was dropped.
                    Err(_) => return,
                },
            };

            let error = match attempt {
                Ok((mut task, info)) => {
                    let connected_at = Instant::now();
                    let remote = info.remote;
                    let cause = self.run_connection(&mut task, info).await;
                    let reason = self.close_connection(task, cause).await;
                    // After a short connection, the backoff keeps growing. Otherwise a node that
                    // accepts and then refuses would be redialed at the highest rate.
                    if connected_at.elapsed() >= self.dial.config.backoff.max {
                        self.retry_delay.reset();
                    }
                    PeerError::Closed { remote, reason }
                }
                Err(error) => error.into(),
            };

            self.handle_failure(&address, error);
            if self.wait_before_retry().await.is_err() {
                return;
            }
        }
    }

    /// Returns the address for the next attempt. The connection for bulk data first waits for the
    /// main connection. Returns `None` if the `Peer` was dropped.
    async fn next_address(&mut self) -> Option<String> {
        if let Some(main) = &mut self.main_status {
            while main.borrow_and_update().connected.is_none() {
                main.changed().await.ok()?;
                if main.borrow().connected.is_none() {
                    // The main connection has failed again, so queued bulk frames are outdated too.
                    self.queue.clear();
                }
            }
        }

        // Marks the address as seen, so that only a later change interrupts the attempt.
        Some(self.address.borrow_and_update().clone())
    }

    /// Uses a connection until it is closed, or must be replaced by one to another address.
    async fn run_connection(
        &mut self,
        task: &mut ConnectionTask,
        info: PeerInfo,
    ) -> DisconnectCause {
        let info = Arc::new(info);
        let remote = info.remote;
        let version = info.version;
        let role = self.dial.role;
        let identity = info.hello.identity;

        let should_log = self.log.record_connected(Instant::now());
        if self.main_status.is_some() {
            debug!(%remote, %role, who = %identity, version, "peer connected");
        } else if should_log {
            info!(%remote, %role, who = %identity, version, "peer connected");
        } else {
            debug!(
                %remote, %role, who = %identity, version,
                "peer connected, but the previous connections were unstable"
            );
        }

        // The process at the other end may have another frame size limit than the previous one.
        let negotiated = task.connection().negotiated();
        self.queue.set_body_bytes_max(negotiated.send_bytes_max);
        self.status_sender.send_modify(|status| {
            status.connected = Some(info.clone());
            status.last_connected = Some(info.clone());
            status.failures = 0;
            status.connections += 1;
        });

        // The futures are created outside of the loop, because each iteration would restart them.
        let mut run = std::pin::pin!(task.run(&self.queue, &FrameDestination::Discard));
        let mut stable = std::pin::pin!(sleep(STABLE_CONNECTION_AGE));
        let mut is_stable = false;
        let dial = self.dial.clone();
        let mut outdated = std::pin::pin!(dial.transport.outdated(&info.security));
        let mut moved = std::pin::pin!(self.address.changed());
        loop {
            tokio::select! {
                reason = &mut run => break DisconnectCause::Closed(reason),
                moved = &mut moved => break match moved {
                    Ok(()) => DisconnectCause::AddressChanged,
                    Err(_) => DisconnectCause::PeerDropped,
                },
                // The connection may no longer be secure, for example because a CA was removed.
                () = &mut outdated => break DisconnectCause::Outdated,
                // The guard prevents polling the timer again after it has completed.
                () = &mut stable, if !is_stable => {
                    is_stable = true;
                    if self.log.record_stable() && self.main_status.is_none() {
                        info!(%remote, %role, who = %identity, version, "peer connected");
                    }
                }
            }
        }
    }

    async fn close_connection(
        &mut self,
        mut task: ConnectionTask,
        cause: DisconnectCause,
    ) -> CloseReason {
        let reason = match cause {
            DisconnectCause::Closed(reason) => reason,
            DisconnectCause::AddressChanged | DisconnectCause::Outdated => {
                // The CLOSE frame tells the other side that the disconnect is deliberate.
                task.connection().close();
                CloseReason::Local
            }
            // Dropping the `Peer` has closed the queue. Send the frames that are still in it.
            DisconnectCause::PeerDropped => task.run(&self.queue, &FrameDestination::Discard).await,
        };

        // Linger in a separate task, so that the next attempt does not wait for the close.
        tokio::spawn(task.linger());
        reason
    }

    /// Handles a failed attempt or a lost connection: clears the queue, logs, and updates the
    /// status.
    fn handle_failure(&mut self, address: &str, error: PeerError) {
        // The queued frames are outdated. The caller's protocol sends newer ones.
        self.queue.clear();

        let role = self.dial.role;
        let expected = self.dial.expected_node;
        if self.queue.is_closed() || is_closed_locally(&error) {
            debug!(address, %role, expected, %error, "peer disconnected on purpose");
            // A deliberate disconnect is not an outage.
            self.log.reset();
        } else if self.main_status.is_some()
            && self.status_sender.borrow().failures < BULK_FAILURES_MAX
        {
            debug!(address, %role, expected, %error, "peer not connected");
        } else {
            let refusal = remote_refusal(&error);
            let never_connected = self.status_sender.borrow().connections == 0;
            match self.log.record_failure(Instant::now(), refusal) {
                // Nodes of a new cluster start at different times. If the peer stays unreachable, a
                // warning follows after a minute.
                Some(0) if never_connected && refusal.is_none() => {
                    info!(address, %role, expected, %error, "peer not connected yet");
                }
                Some(0) => warn!(address, %role, expected, %error, "peer not connected"),
                Some(suppressed) => {
                    let failures = suppressed + 1;
                    warn!(address, %role, expected, %error, failures, "peer still not connected");
                }
                None => debug!(address, %role, expected, %error, "peer still not connected"),
            }
        }

        self.status_sender.send_modify(|status| {
            status.connected = None;
            status.failures += 1;
            status.last_error = Some(error);
        });
    }

    /// Waits before the next attempt. Returns an error if the `Peer` was dropped.
    async fn wait_before_retry(&mut self) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            // The result is an error if the `Peer` was dropped during the delay.
            () = sleep(self.retry_delay.next_delay()) => self.address.has_changed().map(drop),
            changed = self.address.changed() => {
                // Reset the backoff, because the failures were for the old address.
                self.retry_delay.reset();
                self.log.reset();
                changed
            }
        }
    }
}

/// Connects within `limit`, and adapts `limit` for the next attempt. It doubles after a timeout,
/// because a distant node cannot be told from a dead one.
async fn connect_with_adaptive_timeout(
    dial: &Dial,
    address: &str,
    limit: &mut Duration,
) -> Result<PeerConnection, ConnectError> {
    let started = Instant::now();
    let result = connect(dial, address, *limit).await;

    let next_limit = match &result {
        Ok(_) => 2 * started.elapsed(),
        Err(error) if error.is_timeout() => 2 * *limit,
        Err(_) => *limit,
    };
    let config = &dial.config;
    *limit = next_limit
        .min(config.handshake_timeout)
        .max(config.connect_timeout);
    result
}

async fn connect(
    dial: &Dial,
    address: &str,
    limit: Duration,
) -> Result<PeerConnection, ConnectError> {
    let EstablishedConnection {
        mut task,
        hello,
        remote,
        security,
    } = dial.connect_within(address, limit, limit).await?;

    let info = PeerInfo {
        address: address.to_owned(),
        version: task.connection().negotiated().version,
        hello,
        remote,
        security,
    };
    Ok((task, info))
}

/// The reason why the other side has refused the connection, if it has.
fn remote_refusal(error: &PeerError) -> Option<&Refusal> {
    match error {
        PeerError::Connect(ConnectError::Handshake {
            reason: CloseReason::Remote(refusal),
            ..
        }) => Some(refusal),
        _ => None,
    }
}

fn is_closed_locally(error: &PeerError) -> bool {
    matches!(
        error,
        PeerError::Closed {
            reason: CloseReason::Local,
            ..
        }
    )
}

/// Why a connection is no longer used.
enum DisconnectCause {
    /// Either side has closed the connection, or it broke.
    Closed(CloseReason),
    /// The node has a new address.
    AddressChanged,
    /// The connection may no longer be secure, for example because a CA was removed.
    Outdated,
    /// The [`Peer`] was dropped.
    PeerDropped,
}

/// Computes the delays between connection attempts: exponential backoff with jitter, so that nodes
/// do not all connect at the same moments.
struct RetryDelay {
    backoff: Backoff,
    next_delay: Duration,
    random: fastrand::Rng,
}

impl RetryDelay {
    fn new(backoff: Backoff, seed: u64) -> RetryDelay {
        RetryDelay {
            next_delay: backoff.min,
            backoff,
            random: fastrand::Rng::with_seed(seed),
        }
    }

    fn reset(&mut self) {
        self.next_delay = self.backoff.min;
    }

    fn next_delay(&mut self) -> Duration {
        let full_delay = self.next_delay;
        self.next_delay = (full_delay * 2).min(self.backoff.max);
        full_delay.mul_f64(0.5 + self.random.f64() / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delays_grow_to_the_maximum_with_seeded_jitter() {
        let backoff = Backoff {
            min: Duration::from_millis(10),
            max: Duration::from_millis(100),
        };
        let draw = |seed| {
            let mut retry_delay = RetryDelay::new(backoff.clone(), seed);
            (0..20)
                .map(|_| retry_delay.next_delay())
                .collect::<Vec<_>>()
        };
        let one = draw(1);
        assert!(one[0] >= Duration::from_millis(5) && one[0] <= Duration::from_millis(10));
        assert!(one[4..].iter().all(|p| (50..=100).contains(&p.as_millis())));
        assert_eq!(one, draw(1));
        assert_ne!(one, draw(2));
    }
}
