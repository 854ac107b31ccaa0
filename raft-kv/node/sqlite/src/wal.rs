//! Manages SQLite's main file and write-ahead log: checkpoints, syncs and images.
//!
//! A commit appends to SQLite's write-ahead log (WAL), and does not sync. Only a checkpoint writes
//! to the main file, and only after a complete checkpoint does SQLite overwrite the WAL. This
//! module starts all checkpoints. So while it starts none, the main file and the committed part of
//! the WAL do not change, and an image needs no copy.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_log::{Files as _, OsFiles};
use raft_node::database::{Fault, Image};
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use crate::error_classification::Failure;
use crate::wal_consistency::MarkerFile;

pub(crate) const MAIN_FILE: &str = "data.sqlite";
const WAL_FILE: &str = "data.sqlite-wal";

pub(crate) const PAGE_BYTES: u64 = 4096;
pub(crate) const WAL_HEADER_BYTES: u64 = 32;
/// The size of a WAL frame: a page with its header.
pub(crate) const FRAME_BYTES: u64 = 24 + PAGE_BYTES;
/// The WAL length (8 MiB) at which a checkpoint is due. It bounds what a restart has to read, and
/// to write again.
const CHECKPOINT_THRESHOLD_FRAMES: u64 = 2048;
/// How long a checkpoint waits for reads. If it did not, overlapping reads would let the WAL grow.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(50);
/// The WAL growth (32 MiB) after which the writer pauses, so that the reads that block a checkpoint
/// can end.
const FRAMES_BEFORE_WRITER_PAUSE: u64 = 4 * CHECKPOINT_THRESHOLD_FRAMES;
/// The longest pause of the writer. It is half of the default request timeout, so that no read
/// makes a write fail.
const WRITER_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The open files of a database, and the state of its checkpoints.
///
/// It must be dropped after all connections: closing any descriptor of the main file releases the
/// POSIX locks that SQLite holds on it.
pub(crate) struct DatabaseFiles {
    main: Arc<File>,
    wal: Arc<File>,
    marker_file: MarkerFile,
    /// The failure of an earlier sync or checkpoint. It is permanent, because a retry could succeed
    /// although data is lost.
    failure: Option<Failure>,
    /// Counts the live images, each of which holds a clone. No checkpoint runs while an image
    /// exists.
    image_refs: Arc<()>,
    /// The number of frames in the WAL if a read has blocked the last checkpoint, or else 0.
    blocked_at_frames: u64,
    /// Counts the running scans, each of which holds a clone.
    scan_refs: Arc<()>,
}

/// The result of `PRAGMA wal_checkpoint`, which counts the committed frames of the WAL.
struct CheckpointResult {
    total_frames: u64,
    /// The number of frames that have been copied to the main file.
    copied_frames: u64,
    was_blocked: bool,
}

pub(crate) fn enable_wal(connection: &Connection) -> Result<(), Failure> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.pragma_update(None, "page_size", PAGE_BYTES.cast_signed())?;
    let mode: String = connection.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0))?;
    if mode != "wal" {
        let reason =
            "SQLite cannot use a write-ahead log here; put the data on a local file system";
        return Err(Failure::new(Fault::Other, reason));
    }

    connection.execute_batch(
        "PRAGMA synchronous = NORMAL;
         PRAGMA checkpoint_fullfsync = ON;
         PRAGMA wal_autocheckpoint = 0;",
    )?;
    Ok(connection.busy_timeout(CHECKPOINT_TIMEOUT)?)
}

impl DatabaseFiles {
    /// Opens the main file and the WAL. The writer must be open, so that both files exist and stay.
    pub(crate) fn open(dir: &Path, marker_file: MarkerFile) -> io::Result<Self> {
        let open = |name| File::options().read(true).write(true).open(dir.join(name));
        let files = Self {
            main: Arc::new(open(MAIN_FILE)?),
            wal: Arc::new(open(WAL_FILE)?),
            marker_file,
            failure: None,
            image_refs: Arc::default(),
            blocked_at_frames: 0,
            scan_refs: Arc::default(),
        };

        // Sync the directory, because the WAL and the marker file may be new.
        OsFiles.sync_dir(dir)?;
        Ok(files)
    }

    /// Makes all commits durable, by syncing the WAL and the main file. This needs no checkpoint,
    /// because each commit is in one of them.
    pub(crate) fn sync(&mut self, writer: &Connection) -> Result<(), Failure> {
        self.check_writable()?;

        // Retry an overdue checkpoint, because the image or read that blocked it may have ended
        // since the last batch.
        if checkpoint(writer, "NOOP")?.total_frames >= CHECKPOINT_THRESHOLD_FRAMES {
            self.restart_wal(writer)?;
        }

        let synced = self.wal.sync_data().and_then(|()| self.main.sync_data());
        synced.map_err(|error| {
            self.record_failure(Failure::new(Fault::Other, format!("cannot sync: {error}")))
        })
    }

    pub(crate) fn checkpoint_if_due(&mut self, writer: &Connection) -> Result<(), Failure> {
        let total_frames = checkpoint(writer, "NOOP")?.total_frames;
        // While a long read blocks checkpoints, retry only after each 8 MiB, because each attempt
        // waits for the read.
        let was_blocked_lately =
            total_frames.abs_diff(self.blocked_at_frames) < CHECKPOINT_THRESHOLD_FRAMES;
        let has_grown = total_frames / FRAMES_BEFORE_WRITER_PAUSE
            > self.blocked_at_frames / FRAMES_BEFORE_WRITER_PAUSE;
        if total_frames < CHECKPOINT_THRESHOLD_FRAMES || (was_blocked_lately && !has_grown) {
            return Ok(());
        }

        let has_scans = Arc::strong_count(&self.scan_refs) > 1;
        let has_images = Arc::strong_count(&self.image_refs) > 1;
        let should_pause = has_grown && !has_scans && !has_images;

        // Pause the writer by retrying the checkpoint until the reads of older states have ended.
        // New reads block nothing once the main file is complete. A single long wait could fail,
        // because new reads can keep the awaited lock held.
        let deadline = Instant::now() + WRITER_PAUSE_MAX;
        self.restart_wal(writer)?;
        while should_pause && self.blocked_at_frames > 0 && Instant::now() < deadline {
            self.restart_wal(writer)?;
        }
        Ok(())
    }

    /// Registers a running scan, until the result is dropped. The writer does not pause for reads
    /// meanwhile, because a scan would outlast the pause.
    pub(crate) fn register_scan(&self) -> Arc<()> {
        self.scan_refs.clone()
    }

    fn restart_wal(&mut self, writer: &Connection) -> Result<(), Failure> {
        // Truncate only an oversized WAL, because overwriting a file is faster than appending to
        // it.
        let is_large = self.wal.metadata()?.len() > 2 * CHECKPOINT_THRESHOLD_FRAMES * FRAME_BYTES;
        self.try_checkpoint(writer, if is_large { "TRUNCATE" } else { "RESTART" })
    }

    pub(crate) fn image(&mut self, writer: &Connection) -> Result<Image, Failure> {
        // Checkpoint first, so that the image is mostly the main file, which shares blocks with
        // earlier images.
        self.try_checkpoint(writer, "TRUNCATE")?;

        let image = Image::new()
            .with_file(MAIN_FILE, self.main.clone(), self.main.metadata()?.len())
            .with_guard(self.image_refs.clone());

        // Leave a fully checkpointed WAL out of the image: it is not needed, and the next commit
        // may overwrite it.
        let frames = checkpoint(writer, "NOOP")?;
        if frames.copied_frames == frames.total_frames {
            return Ok(image);
        }
        let bytes = WAL_HEADER_BYTES + frames.total_frames * FRAME_BYTES;
        let image = image.with_file(WAL_FILE, self.wal.clone(), bytes);
        Ok(self.marker_file.add_to_image(image))
    }

    /// Fails if an earlier sync or checkpoint has failed.
    pub(crate) fn check_writable(&self) -> Result<(), Failure> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn record_failure(&mut self, failure: Failure) -> Failure {
        self.failure.insert(failure).clone()
    }

    /// Runs a final checkpoint if that is possible, so that only the main file remains.
    pub(crate) fn close(&mut self, writer: &Connection) -> Result<(), Failure> {
        self.try_checkpoint(writer, "TRUNCATE")?;

        if committed_frames(writer)? == 0 {
            // Allow a checkpoint on close, because only then does SQLite remove the WAL and its
            // index.
            writer.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false)?;
            self.marker_file.remove()?;
        }
        Ok(())
    }

    /// Runs a checkpoint, unless an image, a read or a full disk postpones it. The WAL then still
    /// has all commits.
    pub(crate) fn try_checkpoint(
        &mut self,
        writer: &Connection,
        mode: &str,
    ) -> Result<(), Failure> {
        self.check_writable()?;
        let has_images = Arc::get_mut(&mut self.image_refs).is_none();
        if has_images {
            return Ok(());
        }

        match self.checkpoint_with_marker(writer, mode) {
            Ok(frames) if frames.was_blocked => self.blocked_at_frames = frames.total_frames,
            Ok(_) => self.blocked_at_frames = 0,
            Err(failure) if failure.fault == Fault::Full => self.blocked_at_frames = 0,
            Err(failure) => return Err(self.record_failure(failure)),
        }
        Ok(())
    }

    fn checkpoint_with_marker(
        &mut self,
        writer: &Connection,
        mode: &str,
    ) -> Result<CheckpointResult, Failure> {
        let before = checkpoint(writer, "NOOP")?;
        if before.copied_frames < before.total_frames {
            // `FULL` copies the frames without resetting the WAL, which must stay until the marker
            // is complete.
            let target =
                self.marker_file
                    .begin_checkpoint(writer, &self.wal, before.total_frames)?;
            let frames = checkpoint(writer, "FULL")?;
            if frames.copied_frames < frames.total_frames {
                return Ok(frames);
            }
            self.marker_file.end_checkpoint(target)?;
        }
        checkpoint(writer, mode)
    }
}

pub(crate) fn committed_frames(connection: &Connection) -> Result<u64, Failure> {
    Ok(checkpoint(connection, "NOOP")?.total_frames)
}

/// Removes the frames after the last commit, which a rollback leaves in the file. Returns the
/// highest page among them, or 0. No transaction may be open.
pub(crate) fn trim_uncommitted_frames(
    writer: &Connection,
    main_file: &Path,
) -> Result<u64, Failure> {
    let path = main_file.with_file_name(WAL_FILE);
    let mut wal = File::options().read(true).write(true).open(path)?;
    let frames = wal.metadata()?.len().saturating_sub(WAL_HEADER_BYTES) / FRAME_BYTES;
    let committed = checkpoint(writer, "NOOP")?.total_frames;

    let mut highest_page = 0;
    for frame in committed..frames {
        let mut page = [0; 4];
        wal.seek(SeekFrom::Start(WAL_HEADER_BYTES + frame * FRAME_BYTES))?;
        wal.read_exact(&mut page)?;
        highest_page = highest_page.max(u32::from_be_bytes(page));
    }

    if frames > committed {
        wal.set_len(WAL_HEADER_BYTES + committed * FRAME_BYTES)?;
    }
    Ok(highest_page.into())
}

/// Runs `PRAGMA wal_checkpoint` in this mode. The mode `NOOP` only counts the frames.
fn checkpoint(writer: &Connection, mode: &str) -> Result<CheckpointResult, Failure> {
    let frames = writer.query_row(&format!("PRAGMA wal_checkpoint({mode})"), [], |row| {
        // Read the counts as `u32`, which fails on the -1 that SQLite returns if another process
        // blocks the checkpoint.
        let count = |column| row.get::<_, u32>(column).map(u64::from);
        Ok(CheckpointResult {
            was_blocked: row.get(0)?,
            total_frames: count(1)?,
            copied_frames: count(2)?,
        })
    });
    Ok(frames?)
}
