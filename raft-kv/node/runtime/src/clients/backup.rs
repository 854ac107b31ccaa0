//! Backups. A client fetches the state in chunks, in the format of a snapshot file.
//! The state contains all writes that were acknowledged before the backup began, unless the client
//! accepts the state of a node without a majority.
//!
//! The node loop provides an image of the state, which takes about as long as for a snapshot. A
//! thread encodes the image, at most a few chunks ahead of the client. The number of concurrent
//! backups is limited, and a backup ends when its client is idle.
//!
//! The backend fails to write a state that would not restore. Then there is no last chunk, so no
//! client saves the backup, and it does not count in the metrics.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raft_log::advanced::SnapshotEncoder;
use raft_node_machine::StateSnapshot;
use raft_node_machine::wire::{SnapshotHead, encode_snapshot_head};
use raft_node_protocol::access::{AUDIT_TARGET, Caller};
use raft_node_protocol::{BACKUP_WINDOW, BackupChunk, Problem, ProblemKind, RequestError};
use raft_node_replica::{Freshness, NotApplied};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::admin::{call_node_loop, read_state};
use super::metrics::ClientTraffic;
use super::node_loop_requests::{LoopRequest, RequestQueue};
use super::response::not_applied_error;
use crate::random_u64;
use crate::service::{ErrorOf, Service};

/// Limit on the number of concurrent backups. Each may keep old values in memory until it ends.
const CONCURRENT_BACKUPS_MAX: usize = 2;
/// Limit on the number of complete backups whose last chunks can still be fetched again.
const RETAINED_ENDED_BACKUPS_MAX: usize = 4;
/// Size of all chunks except the last one.
const CHUNK_BYTES: usize = 512 << 10;
/// How many chunks are encoded ahead of the client.
const CHUNKS_ENCODED_AHEAD: usize = 4;
/// How long a backup stays open without a request from its client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for its chunk before it gets a "pending" reply, provided that the
/// encoder thread makes progress. Verifying a state may take much longer than a client's timeout.
const PENDING_REPLY_DELAY: Duration = Duration::from_millis(250);
/// How long a node waits for a quorum to confirm its state, before it backs up a possibly stale
/// one.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between attempts to get the state confirmed by a quorum.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A client's request for a chunk of a backup: the fields of
/// [`Request::Backup`](raft_node_protocol::Request::Backup).
#[derive(Clone, Copy, Debug)]
pub struct BackupRequest {
    pub(super) id: u64,
    pub(super) offset: u64,
    pub(super) allow_local: bool,
}

/// The backups in progress on a node.
#[derive(Debug)]
pub(super) struct Backups {
    slots: Arc<Semaphore>,
    open_backups: Mutex<OpenBackups>,
}

/// The backups whose chunks a client can still fetch.
#[derive(Debug, Default)]
struct OpenBackups {
    by_id: BTreeMap<u64, mpsc::Sender<ChunkRequest>>,
    /// The ids of the backups that are completely encoded or have failed, the oldest first.
    ended: VecDeque<u64>,
}

impl OpenBackups {
    fn record_ended_backup(&mut self, id: u64) {
        self.ended.push_back(id);
        if self.ended.len() > RETAINED_ENDED_BACKUPS_MAX
            && let Some(oldest) = self.ended.pop_front()
        {
            self.by_id.remove(&oldest);
        }
    }
}

/// A request for the chunk at an offset.
#[derive(Debug)]
struct ChunkRequest {
    offset: u64,
    /// The time after which the request may get a "pending" reply.
    deadline: Instant,
    reply: oneshot::Sender<Result<BackupChunk, Problem>>,
}

impl ChunkRequest {
    fn new(offset: u64, reply: oneshot::Sender<Result<BackupChunk, Problem>>) -> Self {
        Self {
            offset,
            deadline: Instant::now() + PENDING_REPLY_DELAY,
            reply,
        }
    }
}

/// A message from the thread that encodes a backup.
#[derive(Debug)]
enum EncoderEvent {
    /// An encoded chunk. `end` marks the last chunk of the backup.
    Chunk {
        bytes: Bytes,
        end: bool,
    },
    /// The encoder thread is making progress, but has no chunk yet.
    Progress,
    Failed(String),
}

impl Default for Backups {
    fn default() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(CONCURRENT_BACKUPS_MAX)),
            open_backups: Mutex::default(),
        }
    }
}

impl Backups {
    /// Returns the requested chunk. Starts a new backup first if the request's id is 0.
    pub(super) async fn fetch_chunk<S: Service>(
        self: &Arc<Self>,
        inbox: &RequestQueue<S>,
        caller: Caller,
        request: BackupRequest,
        is_auth_enabled: bool,
        traffic: Arc<ClientTraffic>,
    ) -> Result<BackupChunk, ErrorOf<S>> {
        let BackupRequest {
            mut id,
            offset,
            allow_local,
        } = request;
        if id == 0 {
            let freshness = confirm_freshness(inbox, allow_local, is_auth_enabled).await?;
            let on_complete = move || {
                // Do not count a possibly stale backup in the metrics, or it would silence the
                // alert about missing backups.
                if freshness != Freshness::Stale {
                    traffic.record_backup();
                }
            };
            let user = caller.user.clone();
            id = self.start_backup(inbox, caller, on_complete).await?;

            // Write the audit record now: a backup discloses data even if the client does not fetch
            // all of it.
            info!(
                target: AUDIT_TARGET,
                user = %String::from_utf8_lossy(&user), action = "save backup"
            );
        }

        let backup_ended_error =
            || RequestError::Invalid("this backup has ended; start it again".to_owned());
        // Clone the sender, so that the lock is not held while the chunk is encoded.
        let requests = self
            .open_backups()
            .by_id
            .get(&id)
            .cloned()
            .ok_or_else(backup_ended_error)?;

        let (reply, chunk) = oneshot::channel();
        let request = ChunkRequest::new(offset, reply);
        requests
            .send(request)
            .await
            .map_err(|_| backup_ended_error())?;
        chunk
            .await
            .map_err(|_| backup_ended_error())?
            .map_err(|reason| RequestError::Conflict(Box::new(reason)))
    }

    async fn start_backup<S: Service>(
        self: &Arc<Self>,
        inbox: &RequestQueue<S>,
        caller: Caller,
        on_complete: impl FnOnce() + Send + 'static,
    ) -> Result<u64, ErrorOf<S>> {
        // Limit the concurrent backups, because each keeps a copy of the state in memory.
        let slot = self
            .slots
            .clone()
            .try_acquire_owned()
            .map_err(|_| RequestError::Busy)?;
        let (head, image) = take_state_image(inbox, caller).await?;

        // Avoid the id 0, with which a request starts a new backup.
        let id = random_u64().max(1);
        let (encoder_events, chunks) = mpsc::channel(CHUNKS_ENCODED_AHEAD);
        // Encode on a separate thread, because a large state takes long.
        std::thread::Builder::new()
            .name("backup".into())
            .spawn(move || encode_backup(&head, image, encoder_events))
            .map_err(|_| RequestError::Busy)?;

        let (sender, requests) = mpsc::channel(BACKUP_WINDOW);
        self.open_backups().by_id.insert(id, sender);
        let backups = self.clone();
        tokio::spawn(async move {
            let on_end = |is_complete| {
                drop(slot);
                backups.open_backups().record_ended_backup(id);
                if is_complete {
                    on_complete();
                }
            };
            serve_chunks(id, chunks, requests, on_end).await;
            backups.open_backups().by_id.remove(&id);
        });
        Ok(id)
    }

    /// Locks the open backups. The lock is never poisoned, because no holder panics.
    fn open_backups(&self) -> MutexGuard<'_, OpenBackups> {
        self.open_backups
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the state has every write that was acknowledged before the call. With `allow_local`,
/// a node that reaches no quorum continues with its stale state. Returns the state's freshness.
async fn confirm_freshness<S: Service>(
    inbox: &RequestQueue<S>,
    allow_local: bool,
    is_auth_enabled: bool,
) -> Result<Freshness, ErrorOf<S>> {
    if !allow_local {
        read_state(inbox, Freshness::Linearizable, |_| ()).await?;
        return Ok(Freshness::Linearizable);
    }

    // Retry the linearizable read, because it fails at once during an election.
    let confirmation = async {
        while read_state(inbox, Freshness::LinearizableHere, |_| ())
            .await
            .is_err()
        {
            sleep(QUORUM_RETRY_INTERVAL).await;
        }
    };
    if timeout(QUORUM_TIMEOUT, confirmation).await.is_ok() {
        return Ok(Freshness::Linearizable);
    }

    // With authentication, allow no stale backup: a stale state may contain revoked permissions.
    if is_auth_enabled {
        return Err(RequestError::ReadFailed);
    }
    read_state(inbox, Freshness::Stale, |_| ()).await?;
    warn!("a backup may be old, because no quorum has confirmed the state of this node");
    Ok(Freshness::Stale)
}

/// Returns an image of the current state, if the caller has permission to save a backup.
async fn take_state_image<S: Service>(
    inbox: &RequestQueue<S>,
    caller: Caller,
) -> Result<(SnapshotHead, StateSnapshot), ErrorOf<S>> {
    let (reply, image_receiver) = oneshot::channel();
    // The node loop returns no image while a snapshot replaces the state.
    let state =
        call_node_loop(inbox, LoopRequest::Backup { caller, reply }, image_receiver).await??;
    state.ok_or_else(|| not_applied_error(NotApplied::Unconfirmed))
}

/// Serves the chunk requests of one backup until its client is idle. Calls `record_ended_backup`
/// when the last chunk is encoded or the backup has failed, with `true` if the backup is complete.
async fn serve_chunks(
    id: u64,
    encoder_events: mpsc::Receiver<EncoderEvent>,
    mut requests: mpsc::Receiver<ChunkRequest>,
    on_end: impl FnOnce(bool),
) {
    let mut on_end = Some(on_end);
    let mut window = ChunkWindow {
        id,
        encoder_events,
        recent_chunks: VecDeque::new(),
        next_offset: 0,
        last_progress_at: Instant::now(),
        outcome: None,
    };

    while let Ok(Some(request)) = timeout(IDLE_TIMEOUT, requests.recv()).await {
        let chunk = window.chunk_at(request.offset, request.deadline).await;

        // Free the slot for another backup, but keep serving in case the client retries.
        if let Some(outcome) = &window.outcome
            && let Some(on_end) = on_end.take()
        {
            on_end(outcome.is_ok());
        }
        let _ = request.reply.send(chunk);
    }
}

/// The chunks of a backup that its client can ask for.
struct ChunkWindow {
    id: u64,
    encoder_events: mpsc::Receiver<EncoderEvent>,
    /// The most recent chunks. They are kept because requests may arrive in any order, and
    /// responses may be lost.
    recent_chunks: VecDeque<BackupChunk>,
    next_offset: u64,
    /// When the encoder thread last reported progress.
    last_progress_at: Instant,
    /// The result of the encoding. `None` while the encoder thread is still running.
    outcome: Option<Result<(), String>>,
}

impl ChunkWindow {
    async fn chunk_at(&mut self, offset: u64, deadline: Instant) -> Result<BackupChunk, Problem> {
        while self.next_offset <= offset && self.outcome.is_none() {
            if self.last_progress_at >= deadline {
                return Ok(BackupChunk::pending(self.id, offset));
            }

            let stopped = || EncoderEvent::Failed("its thread has stopped".to_owned());
            match self.encoder_events.recv().await.unwrap_or_else(stopped) {
                EncoderEvent::Progress => self.last_progress_at = Instant::now(),
                EncoderEvent::Chunk { bytes, end } => self.push(bytes, end),
                EncoderEvent::Failed(reason) => {
                    warn!(error = reason, "cannot create a backup");
                    self.outcome = Some(Err(reason));
                }
            }
        }

        if let Some(Err(reason)) = &self.outcome {
            let reason = format!("cannot create the backup: {reason}");
            return Err(ProblemKind::DetailsInStatus.with_text(reason));
        }
        let chunk = self
            .recent_chunks
            .iter()
            .find(|chunk| chunk.offset == offset);
        chunk.cloned().ok_or_else(|| {
            let reason = format!("the backup does not continue at byte {offset}; start it again");
            ProblemKind::Other.with_text(reason)
        })
    }

    fn push(&mut self, bytes: Bytes, end: bool) {
        if self.recent_chunks.len() == BACKUP_WINDOW {
            self.recent_chunks.pop_front();
        }

        let offset = self.next_offset;
        self.next_offset += bytes.len() as u64;
        self.recent_chunks.push_back(BackupChunk {
            id: self.id,
            offset,
            bytes,
            end,
        });
        if end {
            self.outcome = Some(Ok(()));
        }
    }
}

/// Encodes all chunks, and stops early if the backup has ended.
fn encode_backup(
    head: &SnapshotHead,
    image: StateSnapshot,
    encoder_events: mpsc::Sender<EncoderEvent>,
) {
    let out = ChunkWriter {
        buffer: BytesMut::with_capacity(CHUNK_BYTES),
        encoder_events: encoder_events.clone(),
    };
    if let Err(error) = try_encode_backup(head, image, out) {
        // Sending fails only if the backup has ended.
        let _ = encoder_events.blocking_send(EncoderEvent::Failed(error.to_string()));
    }
}

fn try_encode_backup(
    head: &SnapshotHead,
    image: StateSnapshot,
    out: ChunkWriter,
) -> io::Result<()> {
    let last = head.snapshot.last;
    let mut encoder = SnapshotEncoder::new(last.index.0, last.term.0, out)?;
    encoder.write_all(&encode_snapshot_head(head))?;
    image.write_to(&mut encoder)?;
    let (_, out) = encoder.finish()?;
    out.finish()
}

/// Splits the encoded state into chunks.
struct ChunkWriter {
    buffer: BytesMut,
    encoder_events: mpsc::Sender<EncoderEvent>,
}

impl ChunkWriter {
    fn send(&mut self, end: bool) -> io::Result<()> {
        let bytes =
            std::mem::replace(&mut self.buffer, BytesMut::with_capacity(CHUNK_BYTES)).freeze();
        self.encoder_events
            .blocking_send(EncoderEvent::Chunk { bytes, end })
            .map_err(|_| backup_abandoned_error())
    }

    fn finish(mut self) -> io::Result<()> {
        self.send(true)
    }
}

/// The error with which the encoder stops after its backup has ended.
fn backup_abandoned_error() -> io::Error {
    io::Error::other("the client no longer reads it")
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Send a full chunk only when there is more data, so that the last chunk is never empty.
        if self.buffer.len() == CHUNK_BYTES {
            self.send(false)?;
        }
        let free_bytes = CHUNK_BYTES - self.buffer.len();
        let (taken, _) = bytes.split_at(free_bytes.min(bytes.len()));
        self.buffer.extend_from_slice(taken);
        Ok(taken.len())
    }

    /// Tells a waiting request that the encoder is making progress. Sends no chunk.
    fn flush(&mut self) -> io::Result<()> {
        if self.encoder_events.is_closed() {
            return Err(backup_abandoned_error());
        }

        // Drop the progress event if the queue is full, because no client is waiting then.
        let _ = self.encoder_events.try_send(EncoderEvent::Progress);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves a backup. Returns the senders for requests and for encoded chunks.
    fn spawn_backup(
        slots: &Arc<Semaphore>,
    ) -> (mpsc::Sender<ChunkRequest>, mpsc::Sender<EncoderEvent>) {
        let (encoder_events, chunks) = mpsc::channel(CHUNKS_ENCODED_AHEAD);
        let (sender, requests) = mpsc::channel(BACKUP_WINDOW);
        let slot = slots.clone().try_acquire_owned().unwrap();
        tokio::spawn(serve_chunks(7, chunks, requests, |_| drop(slot)));
        (sender, encoder_events)
    }

    async fn request_chunk(
        requests: &mpsc::Sender<ChunkRequest>,
        offset: u64,
    ) -> Option<Result<BackupChunk, Problem>> {
        let (reply, chunk) = oneshot::channel();
        requests.send(ChunkRequest::new(offset, reply)).await.ok()?;
        chunk.await.ok()
    }

    fn chunk(bytes: &'static str, end: bool) -> EncoderEvent {
        let bytes = Bytes::from_static(bytes.as_bytes());
        EncoderEvent::Chunk { bytes, end }
    }

    #[tokio::test(start_paused = true)]
    async fn backup_chunks_can_be_refetched_in_any_order() {
        let slots = Arc::new(Semaphore::new(1));
        let (requests, encoder_events) = spawn_backup(&slots);
        encoder_events.send(chunk("abc", false)).await.unwrap();
        encoder_events.send(chunk("de", true)).await.unwrap();
        for _ in 0..2 {
            let first = request_chunk(&requests, 0).await.unwrap().unwrap();
            assert_eq!((&first.bytes[..], first.end), (&b"abc"[..], false));
        }
        assert!(request_chunk(&requests, 5).await.unwrap().is_err());
        for _ in 0..2 {
            let last = request_chunk(&requests, 3).await.unwrap().unwrap();
            assert_eq!((&last.bytes[..], last.end), (&b"de"[..], true));
            assert_eq!(slots.available_permits(), 1, "all of it is encoded");
        }
        assert!(request_chunk(&requests, 5).await.unwrap().is_err());
        assert_eq!(
            request_chunk(&requests, 0).await.unwrap().unwrap().bytes,
            "abc"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn backup_ends_after_idle_timeout() {
        let slots = Arc::new(Semaphore::new(1));
        let (requests, encoder_events) = spawn_backup(&slots);
        encoder_events.send(chunk("abc", false)).await.unwrap();
        request_chunk(&requests, 0).await.unwrap().unwrap();
        tokio::time::sleep(IDLE_TIMEOUT - Duration::from_secs(1)).await;
        request_chunk(&requests, 0).await.unwrap().unwrap();
        assert_eq!(slots.available_permits(), 0);
        tokio::time::sleep(IDLE_TIMEOUT + Duration::from_secs(1)).await;
        assert_eq!(slots.available_permits(), 1);
        assert!(request_chunk(&requests, 0).await.is_none());
        assert!(
            encoder_events.send(chunk("de", true)).await.is_err(),
            "the thread ends"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_backup_replies_pending_and_then_reports_the_encoder_error() {
        let slots = Arc::new(Semaphore::new(1));
        let (requests, encoder_events) = spawn_backup(&slots);

        // A thread that hangs must not keep its client waiting.
        let mut waiting = std::pin::pin!(request_chunk(&requests, 0));
        assert!(timeout(IDLE_TIMEOUT, &mut waiting).await.is_err());
        encoder_events.send(EncoderEvent::Progress).await.unwrap();
        let waiting = waiting.await.unwrap().unwrap();
        assert!(waiting.is_pending());

        encoder_events
            .send(EncoderEvent::Failed("a torn page".into()))
            .await
            .unwrap();
        for _ in 0..2 {
            let problem = request_chunk(&requests, 0).await.unwrap().unwrap_err();
            assert!(problem.text.ends_with("a torn page"), "{problem}");
        }
        assert_eq!(slots.available_permits(), 1);
    }

    #[test]
    fn only_the_newest_complete_backups_keep_their_chunks() {
        let mut open = OpenBackups::default();
        open.by_id
            .extend((1..=7).map(|id| (id, mpsc::channel(1).0)));

        (2..=7).for_each(|id| open.record_ended_backup(id));

        assert_eq!(Vec::from_iter(open.by_id.into_keys()), [1, 4, 5, 6, 7]);
    }

    #[test]
    fn the_last_chunk_of_a_backup_is_not_empty() {
        for bytes in [1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let (encoder_events, mut chunks) = mpsc::channel(8);
            let mut out = ChunkWriter {
                buffer: BytesMut::new(),
                encoder_events,
            };
            out.write_all(&vec![7; bytes]).unwrap();
            out.finish().unwrap();
            let mut lengths = Vec::new();
            while let Some(EncoderEvent::Chunk { bytes, end }) = chunks.blocking_recv() {
                lengths.push(bytes.len());
                assert_eq!(end, chunks.is_empty());
            }
            assert_eq!(lengths.iter().sum::<usize>(), bytes);
            assert!(
                lengths
                    .iter()
                    .all(|&length| (1..=CHUNK_BYTES).contains(&length))
            );
        }
    }
}
