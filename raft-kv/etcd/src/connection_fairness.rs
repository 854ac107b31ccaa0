//! Fair scheduling of socket reads between connections and users, and limits on their connections.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::thread::{self, ThreadId};

use raft_kv_api::access::has_limited_share;
use raft_net_tcp::Security;
use raft_node_protocol::connection_limit::{ConnectionLimit, Place, Priority};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::yield_now;

use crate::authentication::user_of_certificate;
use crate::lock;

/// The most bytes that a connection reads before it yields. They can be a hundred requests, and all
/// other clients wait for them.
///
/// HTTP/2 closes a connection on which thousands of small messages wait. A client may renew as many
/// leases at once, so other tasks must consume the messages between reads.
const READ_BYTES_MAX: usize = 4 << 10;
/// Like [`READ_BYTES_MAX`], for an unauthenticated client. Requests can be as short as 13 bytes.
const UNAUTHENTICATED_READ_BYTES_MAX: usize = 1 << 10;

type ReadPermitSender = oneshot::Sender<()>;

/// The connections of one user, which share a read queue. Each connection holds one reference.
#[derive(Debug, Default)]
struct ConnectionGroup {
    queues_by_thread: Mutex<HashMap<ThreadId, ReadQueue>>,
}

impl ConnectionGroup {
    /// Queues a connection for its next read. Must be called on the thread that serves it.
    fn queue_for_read(&self) -> oneshot::Receiver<()> {
        let mut by_thread = lock(&self.queues_by_thread);
        let queue = by_thread.entry(thread::current().id());
        queue.or_insert_with(ReadQueue::new).request_read_permit()
    }
}

/// The queue in which a group's connections on one thread wait to read. Only one of them reads
/// while the thread runs all other tasks once. Otherwise, a user could get more CPU time with more
/// connections.
#[derive(Debug)]
struct ReadQueue(mpsc::UnboundedSender<ReadPermitSender>);

impl ReadQueue {
    fn new() -> Self {
        // Each connection waits for one read at a time, so the queue is bounded.
        let (queue, mut waiting) = mpsc::unbounded_channel::<ReadPermitSender>();
        tokio::spawn(async move {
            while let Some(next) = waiting.recv().await {
                // Sending fails if the connection has closed.
                let _ = next.send(());
                yield_now().await;
            }
        });
        Self(queue)
    }

    /// Queues a connection. The returned receiver completes when the connection may read.
    fn request_read_permit(&self) -> oneshot::Receiver<()> {
        let (permit_sender, next) = oneshot::channel();
        // Sending fails only if the thread is shutting down.
        let _ = self.0.send(permit_sender);
        next
    }
}

/// The open connections, in groups: one for each user, and one for all unauthenticated clients.
#[derive(Debug)]
pub struct ConnectionGroups {
    limit: Arc<ConnectionLimit>,
    by_user: Mutex<HashMap<Option<String>, Weak<ConnectionGroup>>>,
}

impl ConnectionGroups {
    /// Creates an empty set of groups, whose connections count against the node's limit.
    pub fn new(limit: Arc<ConnectionLimit>) -> Self {
        Self {
            limit,
            by_user: Mutex::default(),
        }
    }

    /// Admits a new connection. An unauthenticated one, such as a probe of Kubernetes, is limited
    /// elsewhere, and counts here only once it logs in.
    pub fn add_connection(&self, security: &Security, is_authenticated: bool) -> ConnectionSlot {
        let slot = ConnectionSlot::default();
        if is_authenticated {
            // Without TLS, the name is empty.
            let user = user_of_certificate(security).map(|(name, _)| name);
            slot.move_to_user(&user.unwrap_or_default(), self);
        } else {
            lock(&slot.0).group = self.group_for_user(None);
        }
        slot
    }

    /// Returns the group of a user, or for `None` the group of unauthenticated clients. None if the
    /// user is exempt from limits.
    fn group_for_user(&self, user: Option<&str>) -> Option<Arc<ConnectionGroup>> {
        if user.is_some_and(|user| !has_limited_share(user.as_bytes())) {
            return None;
        }

        let user = user.map(str::to_owned);
        let mut by_user = lock(&self.by_user);
        if let Some(group) = by_user.get(&user).and_then(Weak::upgrade) {
            return Some(group);
        }

        // Remove the ended groups before the map grows.
        if by_user.len() == by_user.capacity() {
            by_user.retain(|_, group| group.strong_count() > 0);
        }
        let group = Arc::new(ConnectionGroup::default());
        by_user.insert(user, Arc::downgrade(&group));
        Some(group)
    }
}

/// The slot of a connection in its group. All clones are for the same connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSlot(Arc<Mutex<SlotState>>);

#[derive(Debug, Default)]
struct SlotState {
    /// The user of the connection. None if the client is unauthenticated.
    user: Option<String>,
    /// The group whose read queue the connection uses. None if it shares no queue.
    group: Option<Arc<ConnectionGroup>>,
    /// The place within the node's limit, which counts for the connection's first user.
    place: Option<Place>,
    displaced: Arc<Notify>,
}

impl ConnectionSlot {
    /// Moves the connection to the group of `user`, as whom the client has authenticated.
    pub(crate) fn move_to_user(&self, user: &str, groups: &ConnectionGroups) {
        let mut state = lock(&self.0);
        if state.place.is_none() {
            let displaced = state.displaced.clone();
            state.place = Some(groups.limit.admit(user.to_owned().into(), displaced));
        }

        if state.user.as_deref() != Some(user) {
            state.group = groups.group_for_user(Some(user));
            state.user = Some(user.to_owned());
        }
    }

    /// Whether a request is served, or must wait because the connection has no slot.
    pub fn admits(&self, priority: Priority) -> bool {
        let state = lock(&self.0);
        let place = state.place.as_ref();
        place.is_none_or(|place| place.check(priority).is_ok())
    }

    /// Waits until the connection must close to make room for another.
    pub async fn wait_until_displaced(&self) {
        let displaced = lock(&self.0).displaced.clone();
        displaced.notified().await;
    }

    fn queue_for_read(&self) -> Option<oneshot::Receiver<()>> {
        lock(&self.0)
            .group
            .as_deref()
            .map(ConnectionGroup::queue_for_read)
    }
}

/// A socket whose task yields after each read. Otherwise, a client that sends requests without a
/// pause would keep the thread busy, because HTTP/2 reads on while there is data.
pub struct FairIo<S> {
    stream: S,
    is_authenticated: Arc<AtomicBool>,
    group: ConnectionSlot,
    /// Whether the task has read from the socket since it last yielded.
    has_read_since_yield: bool,
    /// Completes when the group's queue lets this connection read.
    read_permit: Option<oneshot::Receiver<()>>,
    written_bytes: Arc<AtomicU64>,
}

impl<S> FairIo<S> {
    /// Wraps a socket. Reads are shorter while `is_authenticated` is false.
    pub fn new(stream: S, is_authenticated: Arc<AtomicBool>, group: ConnectionSlot) -> Self {
        Self {
            stream,
            is_authenticated,
            group,
            has_read_since_yield: false,
            read_permit: None,
            written_bytes: Arc::default(),
        }
    }

    /// Returns the counter of the bytes written to the socket.
    pub fn written_bytes(&self) -> Arc<AtomicU64> {
        self.written_bytes.clone()
    }

    fn count_written(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = written {
            self.written_bytes
                .fetch_add(bytes as u64, Ordering::Relaxed);
        }
        written
    }

    /// Ready when this connection may read once.
    fn poll_read_permit(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.read_permit.is_none() {
            self.read_permit = self.group.queue_for_read();
        }
        if let Some(read_permit) = &mut self.read_permit {
            // An error means that the thread is ending.
            let _ = ready!(Pin::new(read_permit).poll(cx));
            self.read_permit = None;
        } else if std::mem::take(&mut self.has_read_since_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        self.has_read_since_yield = true;
        Poll::Ready(())
    }
}

impl<S: AsyncBufRead + Unpin> AsyncRead for FairIo<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();

        // Join the queue only when there is something to read. Otherwise, connections could save up
        // their permits, and then use them all at once.
        match Pin::new(&mut this.stream).poll_fill_buf(cx)? {
            Poll::Ready([]) => return Poll::Ready(Ok(())),
            Poll::Ready(_) => {}
            Poll::Pending => {
                this.has_read_since_yield = false;
                return Poll::Pending;
            }
        }

        ready!(this.poll_read_permit(cx));

        let bytes_max = if this.is_authenticated.load(Ordering::Relaxed) {
            READ_BYTES_MAX
        } else {
            UNAUTHENTICATED_READ_BYTES_MAX
        };
        let arrived = ready!(Pin::new(&mut this.stream).poll_fill_buf(cx))?;
        let bytes = arrived.len().min(buffer.remaining()).min(bytes_max);
        buffer.put_slice(arrived.get(..bytes).unwrap_or_default());
        Pin::new(&mut this.stream).consume(bytes);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FairIo<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.count_written(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.count_written(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use raft_net_tcp::Certificate;
    use tokio::io::{AsyncReadExt, BufReader, repeat};
    use tokio::sync::watch;

    use super::*;

    fn with_certificate(user: &str) -> Security {
        let name = raft_net_tcp::advanced::user_name(user);
        let names = [name.clone()];
        let is_for = move |other: &str| other == name;
        Security {
            tls: true,
            certificate: Some(Certificate::new(names, is_for, watch::channel(0).1)),
        }
    }

    #[tokio::test]
    async fn many_connections_of_a_user_get_no_more_reads_than_one() {
        let groups = ConnectionGroups::new(ConnectionLimit::new(1000, 1, 1));
        let connection = |user: Option<&str>| {
            let security = user.map(with_certificate).unwrap_or_default();
            let group = groups.add_connection(&security, user.is_some());
            FairIo::new(BufReader::new(repeat(0)), Arc::default(), group)
        };
        for flooding_user in [None, Some("eve")] {
            let reads = Arc::<AtomicUsize>::default();
            for _ in 0..64 {
                let mut connection = connection(flooding_user);
                let reads = reads.clone();
                tokio::spawn(async move {
                    while connection.read_u8().await.is_ok() {
                        reads.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            let mut other = connection(Some("web"));
            for _ in 0..1000 {
                other.read_u8().await.unwrap();
            }
            let reads = reads.load(Ordering::Relaxed);
            assert!((500..2000).contains(&reads), "{reads} reads");
        }
    }

    #[tokio::test]
    async fn flooding_connection_yields_after_each_read() {
        for (is_authenticated, bytes_per_read) in [(true, 4096), (false, 1024)] {
            let connection = || {
                let endless = BufReader::new(repeat(0));
                FairIo::new(
                    endless,
                    Arc::new(is_authenticated.into()),
                    ConnectionSlot::default(),
                )
            };
            let mut flood = connection();
            let mut bystander = connection();
            let mut received = vec![1; 1 << 20];

            tokio::select! {
                biased;
                _ = flood.read_exact(&mut received) => panic!("the flood has kept the thread"),
                byte = bystander.read_u8() => assert_eq!(byte.unwrap(), 0),
            }

            assert_eq!(
                received.iter().position(|byte| *byte == 1),
                Some(bytes_per_read)
            );
        }
    }

    #[tokio::test]
    async fn one_user_cannot_take_all_connection_slots() {
        let groups = ConnectionGroups::new(ConnectionLimit::new(8, 2, 1));
        let connect = |user| groups.add_connection(&with_certificate(user), true);
        let open = ["eve"; 6].map(connect);
        let served = open.iter().filter(|slot| slot.admits(Priority::Stream));
        assert_eq!(served.count(), 4);

        // Authenticating after connecting does not bypass the user's limit.
        for (user, is_served) in [("eve", false), ("web", true)] {
            let late = groups.add_connection(&Security::default(), false);
            late.move_to_user(user, &groups);
            assert_eq!(late.admits(Priority::Stream), is_served);
        }

        drop(open);
        assert!(connect("eve").admits(Priority::Stream));
    }
}
