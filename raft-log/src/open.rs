//! Opens a log: recovers its content, trims a torn write at the end, and increments the boot
//! number.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::Batch;
use crate::error::{Corruption, Failure, OpenError, WriteError};
use crate::files::{FileHandle, Files, LOCK_FILE, OsFiles};
use crate::format::{
    Checkpoint, INDEX_AND_COUNTER_MAX, RecordContent, RecordType, SEGMENT_HEADER_BYTES,
};
use crate::index::LogIndex;
use crate::log::{Log, write_checkpoint};
use crate::options::Options;
use crate::position::{Position, RecordId};
use crate::prepare_segment::{SegmentPreparer, SegmentSizes};
use crate::read_ahead::ReadAhead;
use crate::recovery::{
    RecoveredLog, TrimmedTail, check_compaction_point, read_checkpoint, recover,
};
use crate::salvage::interrupted_repair_segment;
use crate::segment::{SegmentDir, segment_name, segment_number};
use crate::segment_cache::{SegmentCache, SegmentInfo};
use crate::shared_state::SharedState;
use crate::snapshot::{self, SnapshotId, SnapshotRegistry, Snapshots};
use crate::spare_segments;
use crate::superblock::{SUPERBLOCK, SUPERBLOCK_TEMP_NAME, Superblock, SuperblockContent};
use crate::tail_repair::repair_tail;
use crate::trimmed_copy::{self, trimmed_position};

/// The state that [`Log::open`] has recovered from the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// The boot number, which rises each time the log is opened. See [`Log::boot`].
    pub boot: u64,
    /// Whether the log was closed, or idle with an up-to-date watermark
    /// ([`Log::update_watermark`]), when the last process ended. True for a new log.
    pub clean: bool,
    /// The newest metadata, if any was ever written.
    pub metadata: Option<Vec<u8>>,
    /// The first index in the log.
    pub first_index: u64,
    /// The last index. One less than `first_index` if the log is empty, so 0 in a new log.
    pub last_index: u64,
    /// The term of the record before the first. 0 if the log was never compacted.
    pub term_before: u64,
    /// The newest snapshot. It covers all records before `first_index`, and maybe later ones.
    ///
    /// Length, header and footer are verified now, and the rest when it is read. If a crash came
    /// before a finished snapshot was marked, it is marked now, provided that it verifies
    /// completely and the log contains its last record.
    pub snapshot: Option<SnapshotId>,
    /// Index and term of the first record of each term, ascending.
    pub term_starts: Vec<(u64, u64)>,
    /// Index and kind of all records whose kind is not 0, ascending.
    pub kinds: Vec<(u64, u8)>,
    /// The torn write at the end of the log that was removed, if there was one. Until the next
    /// record is appended, the directory has a copy of it for [`Remains`](crate::salvage::Remains).
    ///
    /// A torn write is not reported if it has left no trace, that is, only zeros from the first
    /// byte of its batch on. In a reused segment, that means no whole record, and zeros in the 512
    /// to 4607 bytes that each write clears after its end.
    pub trimmed: Option<TrimmedTail>,
}

impl Recovery {
    /// Whether the log is in its initial state: it has no records and no metadata, and was never
    /// compacted or replaced by a snapshot. The caller should then write its initial state.
    ///
    /// This is also true if an earlier process has created the log, and ended before its first
    /// commit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        // Compactions and snapshots keep the last index.
        self.last_index == 0 && self.metadata.is_none()
    }
}

/// Returns the identity of the log in a directory. `None` if the directory is missing or empty.
///
/// Use it before [`Log::open`] if the identity is not known. It takes no lock and changes nothing.
///
/// # Errors
/// [`OpenError::NotALog`], [`OpenError::Corrupt`], [`OpenError::UnknownVersion`] or
/// [`OpenError::Io`].
pub fn peek_identity(dir: impl AsRef<Path>) -> Result<Option<Vec<u8>>, OpenError> {
    peek_identity_with(&OsFiles, dir.as_ref())
}

/// Like [`peek_identity`], but on the file system `files`.
///
/// # Errors
/// See [`peek_identity`].
pub fn peek_identity_with<F: Files>(files: &F, dir: &Path) -> Result<Option<Vec<u8>>, OpenError> {
    match classify_directory(files, dir)? {
        DirectoryContent::Empty => Ok(None),
        DirectoryContent::Log(_) => Ok(Some(Superblock::open(files, dir)?.content.identity)),
    }
}

/// Resolves a relative path now, because the process may change its working directory later.
pub(crate) fn absolute_path(dir: &Path) -> Result<PathBuf, OpenError> {
    std::path::absolute(dir).map_err(|source| Failure::new("resolve the path", dir, source).into())
}

impl Log<OsFiles> {
    /// Opens the log in a directory. Creates one if the directory is missing or empty.
    ///
    /// Reads the whole log once. The disk is changed only after everything is verified: then the
    /// torn write at the end is removed, and the rest and the new boot number are made durable.
    ///
    /// # Errors
    /// See [`OpenError`]. No acknowledged record is lost by a failed attempt.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<(Log, Recovery), OpenError> {
        Log::open_with(OsFiles, &absolute_path(dir.as_ref())?, options)
    }
}

impl<F: Files> Log<F> {
    /// Like [`Log::open`], but on the file system `files`. The path is used as it is, so pass an
    /// absolute one if the working directory may change.
    ///
    /// # Errors
    /// See [`Log::open`].
    pub fn open_with(
        files: F,
        dir: &Path,
        options: Options,
    ) -> Result<(Log<F>, Recovery), OpenError> {
        options.validate()?;
        files
            .create_dir(dir)
            .map_err(|source| Failure::new("make the directory", dir, source))?;

        // Lock the directory before reading it, because another process could change it.
        let lock = lock_log_dir(&files, dir)?;
        let (
            mut superblock,
            LogFileNames {
                segment_numbers,
                snapshots,
                mut trimmed_copies,
            },
        ) = open_superblock(&files, dir, &options.identity)?;

        let mut segment_dir = SegmentDir {
            files: files.clone(),
            dir: dir.to_path_buf(),
            identity: options.identity.as_slice().into(),
            // The epoch is set after recovery. No segment is created before that.
            epoch: 0,
            payload_bytes_max: options.record_bytes_max,
            salvage_boot: None,
        };

        let first = superblock.content.segment_first;
        let read_ahead = (options.advanced.background && superblock.content.segment_last > 0)
            .then(|| ReadAhead::start(&segment_dir, first));
        let recovered = recover_and_check(
            &segment_dir,
            &superblock,
            &segment_numbers,
            read_ahead.as_ref(),
        )?;
        drop(read_ahead);

        let content = &superblock.content;
        let plan = snapshot::plan_recovery(&files, dir, &snapshots, recovered.as_ref())?;

        // Everything is verified. The disk is changed only from here on.
        snapshot::remove(&files, dir, &plan.temporary_files)?;

        let boot = next_boot_number(content, recovered.as_ref());
        segment_dir.epoch = boot;
        let sizes = SegmentSizes::new(&options);
        let (spares, mut removed) =
            spare_segments::choose_spares(&segment_dir, &segment_numbers, content, sizes);

        let clean = is_new_or_ends_at_watermark(content, recovered.as_ref());
        let next = content.segment_last.saturating_add(1);
        let copies = &mut trimmed_copies;
        let begun = begin_boot(&segment_dir, &mut superblock, recovered.as_ref(), copies);
        if begun.as_ref().is_err_and(Failure::is_full) {
            // Even an overwrite needs space on a copy-on-write file system. Free the prepared
            // segment, which holds no record, so that the next attempt can succeed.
            segment_dir.remove([next])?;
        }
        begun?;

        // Remove segments only after the superblock is durable. Until then, a power failure could
        // bring back an older superblock that still needs them.
        let is_deferred = |number: &mut u64| options.advanced.defers_cleanup && *number < first;
        let deferred_segments = removed.extract_if(.., is_deferred).collect();
        segment_dir.remove(removed)?;

        let mut preparer = SegmentPreparer::new(segment_dir, sizes, spares);
        let recovered = match recovered {
            Some(recovered) => recovered,
            None => create_first_segment(&mut preparer, &mut superblock)?,
        };
        let mut recovery = describe_recovery(&recovered, boot, clean);
        // A snapshot is adopted only if it is newer than the marked one.
        recovery.snapshot = plan.to_adopt.or(recovery.snapshot);

        let mut log = assemble_log(
            preparer,
            options,
            superblock,
            recovered,
            files.clone(),
            dir,
            Arc::new(lock),
        );
        log.trimmed_copies = trimmed_copies;
        log.obsolete_files.segments = deferred_segments;
        log.commit_boot_record(boot, plan.to_adopt)
            .map_err(WriteError::into_open_error)?;

        log.obsolete_files.stale_snapshots = plan.stale_files;
        if !log.options.advanced.defers_cleanup {
            clean_up(&mut log)?;
        }
        Ok((log, recovery))
    }

    pub(crate) fn remove_obsolete_segments(&mut self) -> Result<(), Failure> {
        let segments = std::mem::take(&mut self.obsolete_files.segments);
        self.preparer.segment_dir().remove(segments)
    }

    /// Removes the compacted segments and old snapshots that were kept while there was space.
    pub(crate) fn remove_obsolete_files(&mut self) -> Result<(), Failure> {
        let snapshots = std::mem::take(&mut self.obsolete_files.old_snapshots);
        snapshot::remove(&self.files, &self.dir, &snapshots)?;
        self.remove_obsolete_segments()
    }

    /// Writes the boot number as a record. Also marks a snapshot that was finished before a crash
    /// but not marked.
    ///
    /// Once the boot record is in the checksum chain, no trimmed record can ever continue the log.
    fn commit_boot_record(
        &mut self,
        boot: u64,
        adopt: Option<SnapshotId>,
    ) -> Result<(), WriteError> {
        // A crash may have come after a compaction, and before its segments were released. On a
        // full disk they may be the only free space, so release them first.
        self.release_segments()?;

        let adopted = adopt.map(|id| self.snapshot_registry.adopt(id));
        let mut batch =
            Batch::with_record(RecordContent::without_payload(RecordType::Boot, boot, 0));
        if let Some(finished) = &adopted {
            batch.snapshot(finished);
        }
        self.commit(&batch)?;

        if self.options.advanced.background {
            self.preparer.enable_background_threads();
        }
        Ok(())
    }
}

/// Makes the recovered log durable without its torn write, and stores the boot number.
fn begin_boot<F: Files>(
    segment_dir: &SegmentDir<F>,
    superblock: &mut Superblock<F>,
    recovered: Option<&RecoveredLog<F>>,
    trimmed_copies: &mut Vec<String>,
) -> Result<(), Failure> {
    let SegmentDir { files, dir, .. } = segment_dir;
    if let Some(recovered) = recovered {
        trimmed_copy::save(files, dir, recovered, trimmed_copies)?;
        repair_tail(recovered, superblock.content.watermark)?;
    }
    // An earlier process may have created or removed files without syncing the directory. The
    // directory listing that recovery has used must survive a power failure.
    sync_dir(files, dir)?;

    superblock.rewrite_current_copy()?;
    // Store the boot number before any record of this boot, so that it is never used twice.
    superblock.write(|content| content.boot = segment_dir.epoch)
}

/// Removes the old snapshots and the compacted segments, except two that are kept for reuse, if
/// that frees more than `free_bytes`, the free space of the disk.
///
/// # Errors
/// [`OpenError::Io`].
pub fn return_space<F: Files>(log: &mut Log<F>, free_bytes: u64) -> Result<(), OpenError> {
    // Add up the real file sizes, because an obsolete segment may differ in size from new
    // segments.
    let obsolete = &log.obsolete_files;
    let segments = obsolete.segments.iter().copied().map(segment_name);
    let mut obsolete_bytes = 0;
    for name in segments.chain(obsolete.old_snapshots.iter().cloned()) {
        let file = log.files.open_read(&log.dir.join(name));
        let bytes = file.and_then(|file| file.len());
        obsolete_bytes += bytes.unwrap_or(log.options.segment_bytes);
    }

    if free_bytes < obsolete_bytes {
        log.remove_obsolete_files()?;
    }
    Ok(log.preparer.return_space(free_bytes)?)
}

/// Removes the snapshots that [`Log::open`] has found obsolete, and prepares the next segment.
/// With [`defers_cleanup`](crate::advanced::AdvancedOptions::defers_cleanup), call it before the
/// first commit. Snapshots that are older than the current one then stay until the next is marked.
///
/// # Errors
/// [`OpenError::Io`].
pub fn clean_up<F: Files>(log: &mut Log<F>) -> Result<(), OpenError> {
    let next = log.active.header.number + 1;
    let mut snapshots = std::mem::take(&mut log.obsolete_files.stale_snapshots);
    if log.options.advanced.defers_cleanup {
        // Keep the compacted segments and old snapshots, because the caller may not have checked
        // all of its own files yet.
        log.preparer.prefer_new_file(next);
        let current = log.snapshot().map_or(0, |id| id.index);
        let is_old = |name: &mut String| {
            snapshot::parse_snapshot_name(name).is_some_and(|(index, _)| index < current)
        };
        log.obsolete_files.old_snapshots = snapshots.extract_if(.., is_old).collect();
        log.options.advanced.defers_cleanup = false;
    }
    log.preparer.start_preparing(next);

    if !snapshots.is_empty() {
        snapshot::remove(&log.files, &log.dir, &snapshots)?;
        // Make the removal durable. If a crash brought a snapshot back, a later opening could
        // adopt it.
        sync_dir(&log.files, &log.dir)?;
    }
    Ok(())
}

/// The files that the log no longer needs, and removes later.
#[derive(Default)]
pub(crate) struct ObsoleteFiles {
    /// Compacted segments that cannot be reused. They stay until the next compaction.
    pub(crate) segments: Vec<u64>,
    /// All snapshots but the current one, until [`advanced::clean_up`](crate::advanced::clean_up).
    stale_snapshots: Vec<String>,
    /// Snapshots that are older than the current one. They stay until the next one is marked.
    pub(crate) old_snapshots: Vec<String>,
}

impl ObsoleteFiles {
    /// Whether [`Log::remove_obsolete_files`] would free no space.
    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.old_snapshots.is_empty()
    }
}

/// Locks the directory of a log.
pub(crate) fn lock_log_dir<F: Files>(files: &F, dir: &Path) -> Result<F::Lock, OpenError> {
    // Check the content first: locking creates a file, and a directory of another application must
    // stay unchanged.
    if let Err(error @ (OpenError::NotALog { .. } | OpenError::Io(_))) =
        classify_directory(files, dir)
    {
        return Err(error);
    }

    files
        .lock(dir)
        .map_err(|source| Failure::new("lock the directory", dir, source))?
        .ok_or_else(|| OpenError::Locked {
            dir: dir.to_path_buf(),
        })
}

/// Opens the superblock, and lists the other files. Creates the superblock of a new log.
fn open_superblock<F: Files>(
    files: &F,
    dir: &Path,
    identity: &[u8],
) -> Result<(Superblock<F>, LogFileNames), OpenError> {
    // A crash may have interrupted the creation of the superblock. Such a directory counts as
    // empty.
    let DirectoryContent::Log(names) = classify_directory(files, dir)? else {
        let content = SuperblockContent {
            segment_first: 1,
            identity: identity.to_vec(),
            ..SuperblockContent::default()
        };
        return Ok((
            Superblock::create(files, dir, content)?,
            LogFileNames::default(),
        ));
    };

    let superblock = Superblock::open(files, dir)?;
    // Without this check, a wrong identity would make every segment look corrupt.
    if superblock.content.identity != identity {
        return Err(OpenError::ForeignIdentity {
            dir: dir.to_path_buf(),
            stored: superblock.content.identity,
            given: identity.to_vec(),
        });
    }
    Ok((superblock, names))
}

pub(crate) fn sync_dir<F: Files>(files: &F, dir: &Path) -> Result<(), Failure> {
    files
        .sync_dir(dir)
        .map_err(|source| Failure::new("sync the directory", dir, source))
}

/// Recovers and checks the content of a directory without changing it. `None` if it has no segment
/// yet. [`Log::open`] and [inspection](crate::inspect) share this function.
pub(crate) fn recover_and_check<F: Files>(
    segment_dir: &SegmentDir<F>,
    superblock: &Superblock<F>,
    segment_numbers: &[u64],
    read_ahead: Option<&ReadAhead>,
) -> Result<Option<RecoveredLog<F>>, OpenError> {
    let examined = recover_segments(segment_dir, superblock, segment_numbers, read_ahead)?;
    let Some((mut recovered, base)) = examined else {
        return Ok(None);
    };

    check_compaction_point(segment_dir, &superblock.content, &recovered.index, base)?;
    // Take the base as the records state it, because a truncation may have made its term in the
    // index unknown.
    recovered.index.base = base;
    Ok(Some(recovered))
}

/// Like [`recover_and_check`], but does not check that all entries before the first segment are
/// compacted. Also returns the last compacted entry as the records state it.
pub(crate) fn recover_segments<F: Files>(
    segment_dir: &SegmentDir<F>,
    superblock: &Superblock<F>,
    segment_numbers: &[u64],
    read_ahead: Option<&ReadAhead>,
) -> Result<Option<(RecoveredLog<F>, RecordId)>, OpenError> {
    let content = &superblock.content;
    let counters = [content.boot, content.sequence, content.segment_last];
    check_counter_limits(&segment_dir.dir, &counters)?;

    // Check the superblock before recovery, because an outdated one lists the wrong segments.
    check_superblock_is_current(segment_dir, segment_numbers, content)?;
    if content.segment_last == 0 {
        return Ok(None);
    }

    let (recovered, base) = recover(segment_dir, content, read_ahead)?;
    check_counter_limits(&segment_dir.dir, &[recovered.boot])?;
    check_boot_number(&segment_dir.dir, superblock, &recovered)?;

    // A crash interrupts only one write, so it cannot explain both an incomplete batch and a bad
    // copy of the superblock. The end of the log is corrupt, and the lost copy may have had the
    // watermark that proves it.
    if recovered.trimmed.is_some()
        && superblock.has_one_valid_copy
        && let Some(error) = recovered.last_batch_corruption()
    {
        return Err(error);
    }

    Ok(Some((recovered, base)))
}

/// The boot number that the log gets when it is opened next.
pub(crate) fn next_boot_number<F: Files>(
    content: &SuperblockContent,
    recovered: Option<&RecoveredLog<F>>,
) -> u64 {
    // If the newer copy of the superblock is corrupt, only the segments have the last boot number.
    let last = content
        .boot
        .max(recovered.map_or(0, |recovered| recovered.boot));
    last + 1
}

/// Whether the log ends at the superblock's watermark, or is new. See [`Recovery::clean`].
pub(crate) fn is_new_or_ends_at_watermark<F: Files>(
    content: &SuperblockContent,
    recovered: Option<&RecoveredLog<F>>,
) -> bool {
    recovered.is_none_or(|recovered| recovered.ends_at_watermark(content.watermark))
}

/// Whether a directory is empty or contains a log, judged by the names of its files.
pub(crate) enum DirectoryContent {
    Empty,
    Log(LogFileNames),
}

/// The segment and snapshot files in the directory of a log.
#[derive(Default)]
pub(crate) struct LogFileNames {
    /// The numbers of all segments, ascending.
    pub(crate) segment_numbers: Vec<u64>,
    /// The names of all snapshots, finished or not.
    pub(crate) snapshots: Vec<String>,
    /// The names of the [copies of trimmed writes](trimmed_copy).
    pub(crate) trimmed_copies: Vec<String>,
}

impl LogFileNames {
    pub(crate) fn from_listing(names: &[String]) -> Self {
        let mut segment_numbers: Vec<u64> = names
            .iter()
            .filter_map(|name| segment_number(name))
            .collect();
        segment_numbers.sort_unstable();
        let snapshots: Vec<String> = names
            .iter()
            .filter(|name| snapshot::is_snapshot_name(name))
            .cloned()
            .collect();
        let trimmed_copies = names
            .iter()
            .filter(|name| trimmed_position(name).is_some())
            .cloned()
            .collect();
        LogFileNames {
            segment_numbers,
            snapshots,
            trimmed_copies,
        }
    }
}

/// Lists a directory, and decides by the file names whether it is empty or contains a log.
pub(crate) fn classify_directory<F: Files>(
    files: &F,
    dir: &Path,
) -> Result<DirectoryContent, OpenError> {
    let names = match files.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(DirectoryContent::Empty);
        }
        result => result.map_err(|source| Failure::new("list the directory", dir, source))?,
    };

    // After an interrupted repair, the directory has segments of two logs. Only another repair can
    // separate them.
    if interrupted_repair_segment(&names).is_some() {
        return Err(OpenError::corrupt(
            dir,
            0,
            None,
            Corruption::RepairInterrupted,
        ));
    }

    let log_files = LogFileNames::from_listing(&names);
    if names.iter().any(|name| name == SUPERBLOCK) {
        return Ok(DirectoryContent::Log(log_files));
    }

    // The superblock is missing. Without an error, the caller would create a new log among the
    // files of the old one.
    if !log_files.segment_numbers.is_empty() || !log_files.snapshots.is_empty() {
        return Err(OpenError::corrupt(
            &dir.join(SUPERBLOCK),
            0,
            None,
            Corruption::SuperblockMissing,
        ));
    }

    // A directory with only these files counts as empty: a superblock whose creation a crash
    // interrupted, the lock file, and the entries that file systems put into an empty volume.
    let ignored = [
        SUPERBLOCK_TEMP_NAME,
        LOCK_FILE,
        "lost+found",
        ".snapshot",
        ".zfs",
    ];
    match names
        .into_iter()
        .find(|name| !ignored.contains(&name.as_str()))
    {
        Some(found) => Err(OpenError::NotALog {
            dir: dir.to_path_buf(),
            found,
        }),
        None => Ok(DirectoryContent::Empty),
    }
}

/// Checks that the superblock is not older than the segments.
///
/// A segment after those in use can contain a checkpoint, if a crash interrupted its activation. It
/// never contains another record, because those are written only after the superblock lists the
/// segment.
fn check_superblock_is_current<F: Files>(
    segment_dir: &SegmentDir<F>,
    segment_numbers: &[u64],
    content: &SuperblockContent,
) -> Result<(), OpenError> {
    for &number in segment_numbers
        .iter()
        .filter(|&&number| number > content.segment_last)
    {
        // Skip a file that does not open as a segment, because it was never in use.
        let Ok(segment) = segment_dir.open(number) else {
            continue;
        };

        let read_error =
            |source| Failure::from_read_error("read the segment", &segment.path, source);
        let mut window = segment.window();
        let Some((checkpoint, _)) = read_checkpoint(&mut window).map_err(read_error)? else {
            continue;
        };

        let next = SEGMENT_HEADER_BYTES + checkpoint.disk_bytes() as u32;
        let record = window.record(next).map_err(read_error)?;
        if record.is_some_and(|record| record.previous_crc == checkpoint.crc) {
            return Err(OpenError::corrupt(
                &segment_dir.dir.join(SUPERBLOCK),
                0,
                None,
                Corruption::SuperblockOld,
            ));
        }
    }
    Ok(())
}

/// Checks that the boot, segment and sequence numbers are far enough below their limit. Otherwise
/// the log could write a number that recovery rejects.
pub(crate) fn check_counter_limits(dir: &Path, counters: &[u64]) -> Result<(), OpenError> {
    if counters
        .iter()
        .any(|&counter| counter > INDEX_AND_COUNTER_MAX / 2)
    {
        return Err(OpenError::corrupt(dir, 0, None, Corruption::Counter));
    }
    Ok(())
}

/// Checks that the boot number in the superblock is not lower than in the log. It is written to the
/// superblock first, so it can be lower only if the newer copy of the superblock is corrupt.
fn check_boot_number<F: Files>(
    dir: &Path,
    superblock: &Superblock<F>,
    recovered: &RecoveredLog<F>,
) -> Result<(), OpenError> {
    if recovered.boot > superblock.content.boot && !superblock.has_one_valid_copy {
        return Err(OpenError::corrupt(
            &dir.join(SUPERBLOCK),
            0,
            None,
            Corruption::SuperblockOld,
        ));
    }
    Ok(())
}

/// Creates the first segment of a new log.
pub(crate) fn create_first_segment<F: Files>(
    preparer: &mut SegmentPreparer<F>,
    superblock: &mut Superblock<F>,
) -> Result<RecoveredLog<F>, Failure> {
    let number = superblock.content.segment_first;
    // Request no minimum size, because the first checkpoint fits into any segment.
    let segment = preparer.take_segment(number, 0)?;

    let checkpoint = Checkpoint {
        boot: superblock.content.boot,
        ..Checkpoint::default()
    }
    .encode();

    // Write the checkpoint before the superblock, as in `Log::activate_segment`.
    let (end, last_crc) = write_checkpoint(&segment, &checkpoint, Position::default(), 0)?;
    superblock.write(|content| content.segment_last = number)?;

    Ok(RecoveredLog {
        index: LogIndex::default(),
        metadata: None,
        boot: 0,
        segments: BTreeMap::from([(number, SegmentInfo::of(&segment))]),
        active: Some(Arc::new(segment)),
        end,
        last_crc,
        durable: end,
        trimmed: None,
    })
}

/// Builds the public [`Recovery`] from the recovered state.
pub(crate) fn describe_recovery<F: Files>(
    recovered: &RecoveredLog<F>,
    boot: u64,
    clean: bool,
) -> Recovery {
    let index = &recovered.index;
    Recovery {
        boot,
        clean,
        metadata: recovered.metadata.clone(),
        first_index: index.first_index(),
        last_index: index.last,
        term_before: index.base.term,
        snapshot: index.snapshot,
        term_starts: index.term_starts.iter().copied().collect(),
        kinds: index.kinds.clone(),
        trimmed: recovered.trimmed.clone(),
    }
}

/// Builds an open [`Log`] from the recovered state.
pub(crate) fn assemble_log<F: Files>(
    preparer: SegmentPreparer<F>,
    options: Options,
    superblock: Superblock<F>,
    mut recovered: RecoveredLog<F>,
    files: F,
    dir: &Path,
    lock: Arc<F::Lock>,
) -> Log<F> {
    let Some(active) = recovered.active.take() else {
        unreachable!("recovery ends in the last segment that it read")
    };
    assert_eq!(
        active.header.number, recovered.end.segment,
        "the log ends in its last segment"
    );

    let open_files = SegmentCache::new(preparer.segment_dir().clone());
    // Let readers share the open file of the active segment.
    open_files.insert(Arc::clone(&active));

    // Only `Recovery` needs the kinds. An open log does not keep them up to date.
    recovered.index.kinds = Vec::new();
    let snapshot_registry = Arc::new(SnapshotRegistry::new(recovered.index.snapshot));
    let snapshots = Snapshots::new(
        files.clone(),
        dir.to_path_buf(),
        &lock,
        Arc::clone(&snapshot_registry),
    );

    Log {
        files,
        dir: dir.to_path_buf(),
        preparer,
        options,
        retired_below: 0,
        obsolete_files: ObsoleteFiles::default(),
        trimmed_copies: Vec::new(),
        has_corrupt_files: superblock.content.corrupt_below > 0,
        superblock,
        active,
        end: recovered.end,
        last_crc: recovered.last_crc,
        // The boot record follows, so the watermark would be outdated at once.
        is_watermark_current: false,
        metadata: recovered.metadata.take(),
        shared: Arc::new(SharedState::new(
            open_files,
            dir.to_path_buf(),
            recovered.into_view(),
        )),
        buf: Vec::new(),
        poison: None,
        snapshots,
        snapshot_registry,
        _lock: lock,
    }
}
