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
use raft_log::SnapshotEncoder;
use raft_node_machine::StateSnapshot;
use raft_node_machine::wire::{SnapshotHead, encode_snapshot_head};
use raft_node_protocol::access::{AUDIT, Caller};
use raft_node_protocol::{BACKUP_WINDOW, BackupChunk, Problem, ProblemKind, RequestError};
use raft_node_replica::{Freshness, NotApplied};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::admin::{ask, read};
use super::metrics::Traffic;
use super::requests::{LoopRequest, RequestQueue};
use super::response::not_applied;
use crate::random;
use crate::service::{ErrorOf, Service};

/// Limit on the number of concurrent backups. Each may keep old values in memory until it ends.
const BACKUPS_MAX: usize = 2;
/// Limit on the number of complete backups whose last chunks can still be fetched again.
const COMPLETE_MAX: usize = 4;
/// Size of all chunks except the last one.
const CHUNK_BYTES: usize = 512 << 10;
/// How many chunks are encoded ahead of the client.
const CHUNKS_AHEAD: usize = 4;
/// How long a backup stays open without a request from its client.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long a request waits for its chunk before it gets a "pending" reply, provided that the
/// encoder thread makes progress. Verifying a state may take much longer than a client's timeout.
const CHUNK_WAIT_MAX: Duration = Duration::from_millis(250);
/// How long a node waits for a quorum to confirm its state, before it backs up a possibly stale
/// one.
const CONFIRMATION_MAX: Duration = Duration::from_secs(2);
/// The delay between attempts to get the state confirmed by a quorum.
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(50);

/// The fields of [`Request::Backup`](raft_node_protocol::Request::Backup).
#[derive(Clone, Copy, Debug)]
pub struct BackupRequest {
    pub(super) id: u64,
    pub(super) offset: u64,
    pub(super) here: bool,
}

/// The backups in progress on a node.
#[derive(Debug)]
pub(super) struct Backups {
    slots: Arc<Semaphore>,
    open: Mutex<OpenBackups>,
}

/// The backups whose chunks a client can still fetch.
#[derive(Debug, Default)]
struct OpenBackups {
    by_id: BTreeMap<u64, mpsc::Sender<ChunkRequest>>,
    /// The ids of the backups that are completely encoded or have failed, the oldest first.
    ended: VecDeque<u64>,
}

impl OpenBackups {
    fn on_end(&mut self, id: u64) {
        self.ended.push_back(id);
        if self.ended.len() > COMPLETE_MAX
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
    answer: oneshot::Sender<Result<BackupChunk, Problem>>,
}

impl ChunkRequest {
    fn new(offset: u64, answer: oneshot::Sender<Result<BackupChunk, Problem>>) -> Self {
        Self {
            offset,
            deadline: Instant::now() + CHUNK_WAIT_MAX,
            answer,
        }
    }
}

/// A message from the thread that encodes a backup.
#[derive(Debug)]
enum Report {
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
            slots: Arc::new(Semaphore::new(BACKUPS_MAX)),
            open: Mutex::default(),
        }
    }
}

impl Backups {
    /// Returns the requested chunk. Starts a new backup first if the request's id is 0.
    pub(super) async fn chunk<S: Service>(
        self: &Arc<Self>,
        inbox: &RequestQueue<S>,
        caller: Caller,
        request: BackupRequest,
        is_closed: bool,
        traffic: Arc<Traffic>,
    ) -> Result<BackupChunk, ErrorOf<S>> {
        let BackupRequest {
            mut id,
            offset,
            here,
        } = request;
        if id == 0 {
            let freshness = confirm(inbox, here, is_closed).await?;
            let on_complete = move || {
                // A possibly stale backup must not silence the alert about missing backups.
                if freshness != Freshness::Stale {
                    traffic.backed_up();
                }
            };
            let user = caller.user.clone();
            id = self.begin(inbox, caller, on_complete).await?;

            // A backup discloses all data, even if the client does not fetch it to its end.
            info!(target: AUDIT, user = %String::from_utf8_lossy(&user), action = "save backup");
        }

        let gone = || RequestError::Invalid("this backup has ended; start it again".to_owned());
        // Clone the sender, so that the lock is not held while the chunk is encoded.
        let requests = self.open().by_id.get(&id).cloned().ok_or_else(gone)?;

        let (answer, chunk) = oneshot::channel();
        let request = ChunkRequest::new(offset, answer);
        requests.send(request).await.map_err(|_| gone())?;
        chunk
            .await
            .map_err(|_| gone())?
            .map_err(|why| RequestError::Conflict(Box::new(why)))
    }

    async fn begin<S: Service>(
        self: &Arc<Self>,
        inbox: &RequestQueue<S>,
        caller: Caller,
        on_complete: impl FnOnce() + Send + 'static,
    ) -> Result<u64, ErrorOf<S>> {
        // Each backup keeps a copy of the state in memory, so there may only be a few.
        let slot = self
            .slots
            .clone()
            .try_acquire_owned()
            .map_err(|_| RequestError::Busy)?;
        let (head, image) = state(inbox, caller).await?;

        // The id 0 would start another backup.
        let id = random().max(1);
        let (encoded, chunks) = mpsc::channel(CHUNKS_AHEAD);
        // Encode on a separate thread, because a large state takes long.
        std::thread::Builder::new()
            .name("backup".into())
            .spawn(move || encode(&head, image, encoded))
            .map_err(|_| RequestError::Busy)?;

        let (sender, requests) = mpsc::channel(BACKUP_WINDOW);
        self.open().by_id.insert(id, sender);
        let backups = self.clone();
        tokio::spawn(async move {
            let on_end = |is_complete| {
                drop(slot);
                backups.open().on_end(id);
                if is_complete {
                    on_complete();
                }
            };
            serve(id, chunks, requests, on_end).await;
            backups.open().by_id.remove(&id);
        });
        Ok(id)
    }

    /// Locks the open backups. The lock is never poisoned, because no holder panics.
    fn open(&self) -> MutexGuard<'_, OpenBackups> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the state has every write that was acknowledged before the call. With `allow_local`,
/// a node that reaches no quorum continues with its stale state. Returns the state's freshness.
async fn confirm<S: Service>(
    inbox: &RequestQueue<S>,
    here: bool,
    is_closed: bool,
) -> Result<Freshness, ErrorOf<S>> {
    if !here {
        read(inbox, Freshness::Linearizable, |_| ()).await?;
        return Ok(Freshness::Linearizable);
    }

    // During an election, a read fails at once.
    let confirmation = async {
        while read(inbox, Freshness::LinearizableHere, |_| ())
            .await
            .is_err()
        {
            sleep(CONFIRMATION_PAUSE).await;
        }
    };
    if timeout(CONFIRMATION_MAX, confirmation).await.is_ok() {
        return Ok(Freshness::Linearizable);
    }

    // A stale state may contain permissions that have since been revoked.
    if is_closed {
        return Err(RequestError::ReadFailed);
    }
    read(inbox, Freshness::Stale, |_| ()).await?;
    warn!("a backup may be old, because no quorum has confirmed the state of this node");
    Ok(Freshness::Stale)
}

/// Returns an image of the current state, if the caller has permission to save a backup.
async fn state<S: Service>(
    inbox: &RequestQueue<S>,
    caller: Caller,
) -> Result<(SnapshotHead, StateSnapshot), ErrorOf<S>> {
    let (answer, copied) = oneshot::channel();
    // There is no state while a snapshot replaces it.
    let state = ask(inbox, LoopRequest::Backup { caller, answer }, copied).await??;
    state.ok_or_else(|| not_applied(NotApplied::Failed))
}

/// Serves the chunk requests of one backup until its client is idle. Calls `on_end` when the last
/// chunk is encoded or the backup has failed, with `true` if the backup is complete.
async fn serve(
    id: u64,
    chunks: mpsc::Receiver<Report>,
    mut requests: mpsc::Receiver<ChunkRequest>,
    on_end: impl FnOnce(bool),
) {
    let mut on_end = Some(on_end);
    let mut window = Window {
        id,
        chunks,
        newest: VecDeque::new(),
        next_offset: 0,
        progress_at: Instant::now(),
        outcome: None,
    };

    while let Ok(Some(request)) = timeout(SILENCE_MAX, requests.recv()).await {
        let chunk = window.chunk_at(request.offset, request.deadline).await;

        // Free the slot for another backup, but keep serving in case the client retries.
        if let Some(outcome) = &window.outcome
            && let Some(on_end) = on_end.take()
        {
            on_end(outcome.is_ok());
        }
        let _ = request.answer.send(chunk);
    }
}

/// The chunks of a backup that its client can ask for.
struct Window {
    id: u64,
    chunks: mpsc::Receiver<Report>,
    /// The most recent chunks. They are kept because requests may arrive in any order, and
    /// responses may be lost.
    newest: VecDeque<BackupChunk>,
    next_offset: u64,
    /// When the encoder thread last reported progress.
    progress_at: Instant,
    /// The result of the encoding. `None` while the encoder thread is still running.
    outcome: Option<Result<(), String>>,
}

impl Window {
    async fn chunk_at(&mut self, offset: u64, deadline: Instant) -> Result<BackupChunk, Problem> {
        while self.next_offset <= offset && self.outcome.is_none() {
            if self.progress_at >= deadline {
                return Ok(BackupChunk::pending(self.id, offset));
            }

            let stopped = || Report::Failed("its thread has stopped".to_owned());
            match self.chunks.recv().await.unwrap_or_else(stopped) {
                Report::Progress => self.progress_at = Instant::now(),
                Report::Chunk { bytes, end } => self.push(bytes, end),
                Report::Failed(why) => {
                    warn!(error = why, "cannot create a backup");
                    self.outcome = Some(Err(why));
                }
            }
        }

        if let Some(Err(why)) = &self.outcome {
            let why = format!("cannot create the backup: {why}");
            return Err(ProblemKind::DetailsInStatus.with_text(why));
        }
        let chunk = self.newest.iter().find(|chunk| chunk.offset == offset);
        chunk.cloned().ok_or_else(|| {
            let why = format!("the backup does not continue at byte {offset}; start it again");
            ProblemKind::Other.with_text(why)
        })
    }

    fn push(&mut self, bytes: Bytes, end: bool) {
        if self.newest.len() == BACKUP_WINDOW {
            self.newest.pop_front();
        }

        let offset = self.next_offset;
        self.next_offset += bytes.len() as u64;
        self.newest.push_back(BackupChunk {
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
fn encode(head: &SnapshotHead, image: StateSnapshot, encoded: mpsc::Sender<Report>) {
    let out = Chunks {
        buffer: BytesMut::with_capacity(CHUNK_BYTES),
        encoded: encoded.clone(),
    };
    if let Err(error) = try_encode(head, image, out) {
        // Sending fails only if the backup has ended.
        let _ = encoded.blocking_send(Report::Failed(error.to_string()));
    }
}

fn try_encode(head: &SnapshotHead, image: StateSnapshot, out: Chunks) -> io::Result<()> {
    let last = head.snapshot.last;
    let mut encoder = SnapshotEncoder::new(last.index.0, last.term.0, out)?;
    encoder.write_all(&encode_snapshot_head(head))?;
    image.write_to(&mut encoder)?;
    let (_, out) = encoder.finish()?;
    out.end()
}

/// Splits the encoded state into chunks.
struct Chunks {
    buffer: BytesMut,
    encoded: mpsc::Sender<Report>,
}

impl Chunks {
    fn send(&mut self, end: bool) -> io::Result<()> {
        let bytes =
            std::mem::replace(&mut self.buffer, BytesMut::with_capacity(CHUNK_BYTES)).freeze();
        self.encoded
            .blocking_send(Report::Chunk { bytes, end })
            .map_err(|_| unread())
    }

    fn end(mut self) -> io::Result<()> {
        self.send(true)
    }
}

/// The error with which the encoder stops after its backup has ended.
fn unread() -> io::Error {
    io::Error::other("the client no longer reads it")
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Send a full chunk only when there is more data, so that the last chunk is never empty.
        if self.buffer.len() == CHUNK_BYTES {
            self.send(false)?;
        }
        let left = CHUNK_BYTES - self.buffer.len();
        let (taken, _) = bytes.split_at(left.min(bytes.len()));
        self.buffer.extend_from_slice(taken);
        Ok(taken.len())
    }

    /// Tells a waiting request that the encoder is making progress. Sends no chunk.
    fn flush(&mut self) -> io::Result<()> {
        if self.encoded.is_closed() {
            return Err(unread());
        }

        // If the queue is full, no client waits.
        let _ = self.encoded.try_send(Report::Progress);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves a backup. Returns the senders for requests and for encoded chunks.
    fn backup(slots: &Arc<Semaphore>) -> (mpsc::Sender<ChunkRequest>, mpsc::Sender<Report>) {
        let (encoded, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let (sender, requests) = mpsc::channel(BACKUP_WINDOW);
        let slot = slots.clone().try_acquire_owned().unwrap();
        tokio::spawn(serve(7, chunks, requests, |_| drop(slot)));
        (sender, encoded)
    }

    async fn request(
        requests: &mpsc::Sender<ChunkRequest>,
        offset: u64,
    ) -> Option<Result<BackupChunk, Problem>> {
        let (answer, chunk) = oneshot::channel();
        requests
            .send(ChunkRequest::new(offset, answer))
            .await
            .ok()?;
        chunk.await.ok()
    }

    fn chunk(bytes: &'static str, end: bool) -> Report {
        let bytes = Bytes::from_static(bytes.as_bytes());
        Report::Chunk { bytes, end }
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_can_be_fetched_again_and_in_any_order() {
        let slots = Arc::new(Semaphore::new(1));
        let (requests, encoded) = backup(&slots);
        encoded.send(chunk("abc", false)).await.unwrap();
        encoded.send(chunk("de", true)).await.unwrap();
        for _ in 0..2 {
            let first = request(&requests, 0).await.unwrap().unwrap();
            assert_eq!((&first.bytes[..], first.end), (&b"abc"[..], false));
        }
        assert!(request(&requests, 5).await.unwrap().is_err());
        for _ in 0..2 {
            let last = request(&requests, 3).await.unwrap().unwrap();
            assert_eq!((&last.bytes[..], last.end), (&b"de"[..], true));
            assert_eq!(slots.available_permits(), 1, "all of it is encoded");
        }
        assert!(request(&requests, 5).await.unwrap().is_err());
        assert_eq!(request(&requests, 0).await.unwrap().unwrap().bytes, "abc");
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_ends_when_its_client_is_silent() {
        let slots = Arc::new(Semaphore::new(1));
        let (requests, encoded) = backup(&slots);
        encoded.send(chunk("abc", false)).await.unwrap();
        request(&requests, 0).await.unwrap().unwrap();
        tokio::time::sleep(SILENCE_MAX - Duration::from_secs(1)).await;
        request(&requests, 0).await.unwrap().unwrap();
        assert_eq!(slots.available_permits(), 0);
        tokio::time::sleep(SILENCE_MAX + Duration::from_secs(1)).await;
        assert_eq!(slots.available_permits(), 1);
        assert!(request(&requests, 0).await.is_none());
        assert!(
            encoded.send(chunk("de", true)).await.is_err(),
            "the thread ends"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_for_a_long_verification_and_learns_why_it_failed() {
        let slots = Arc::new(Semaphore::new(1));
        let (requests, encoded) = backup(&slots);

        // A thread that hangs must not keep its client waiting.
        let mut waiting = std::pin::pin!(request(&requests, 0));
        assert!(timeout(SILENCE_MAX, &mut waiting).await.is_err());
        encoded.send(Report::Progress).await.unwrap();
        let waiting = waiting.await.unwrap().unwrap();
        assert!(waiting.is_pending());

        encoded
            .send(Report::Failed("a torn page".into()))
            .await
            .unwrap();
        for _ in 0..2 {
            let problem = request(&requests, 0).await.unwrap().unwrap_err();
            assert!(problem.text.ends_with("a torn page"), "{problem}");
        }
        assert_eq!(slots.available_permits(), 1);
    }

    #[test]
    fn only_the_newest_complete_backups_keep_their_chunks() {
        let mut open = OpenBackups::default();
        open.by_id
            .extend((1..=7).map(|id| (id, mpsc::channel(1).0)));

        (2..=7).for_each(|id| open.on_end(id));

        assert_eq!(Vec::from_iter(open.by_id.into_keys()), [1, 4, 5, 6, 7]);
    }

    #[test]
    fn the_last_chunk_of_a_backup_is_not_empty() {
        for bytes in [1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let (encoded, mut chunks) = mpsc::channel(8);
            let mut out = Chunks {
                buffer: BytesMut::new(),
                encoded,
            };
            out.write_all(&vec![7; bytes]).unwrap();
            out.end().unwrap();
            let mut lengths = Vec::new();
            while let Some(Report::Chunk { bytes, end }) = chunks.blocking_recv() {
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
