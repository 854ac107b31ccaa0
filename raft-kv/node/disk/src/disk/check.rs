//! Reads all files of a running node, to find damage before a restart or a client needs them. The
//! node loop decides when.

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use raft_log::{Files, OpenError, Reader, SUPERBLOCK, SnapshotId, SnapshotReadError, Snapshots};
use tokio::sync::mpsc::UnboundedSender;

use super::names::NodeFiles;
use super::repair::describe;
use crate::api::FileKind;
use crate::convert;
use crate::node::blocks::{Progress, lacks_resources};
use crate::node::history::Archive;
use crate::node::inbox::{CheckEvent, LocalEvent, spawn_thread};
use crate::node::members_file;
use crate::node::replica::events::{DiskEvent, FoundDamage};

/// A check pauses after this many bytes.
const BURST_BYTES: u64 = 1 << 20;

/// What only the node loop knows about the files.
pub(crate) struct ExpectedFiles {
    pub(crate) archive: Archive,
    /// Whether the node has had the time to write the file `members`.
    pub(crate) has_members: bool,
}

/// The order for a check. It ends the one in progress.
pub(crate) struct CheckJob {
    pub(crate) number: u64,
    /// The check reads at most this many MiB a second.
    pub(crate) mib_per_second: u32,
    pub(crate) expected: ExpectedFiles,
}

/// Reads the superblock, the segments and the snapshot, and returns the damage of each. `pace` is
/// as for [`Reader::check`].
pub fn check<F: Files>(
    reader: &Reader<F>,
    snapshots: &Snapshots<F>,
    mut pace: impl FnMut(u64) -> bool,
) -> Vec<FoundDamage> {
    let errors = reader.check(&mut pace);
    let mut found: Vec<_> = errors.iter().filter_map(damage_of_log).collect();

    if let Some(id) = reader.snapshot()
        && let Err(error) = read_snapshot(snapshots, &id, pace)
        // Otherwise a newer snapshot has replaced it.
        && reader.snapshot() == Some(id)
    {
        // The error's own advice is not for a node, which replaces the file by itself.
        let what = match error.downcast::<SnapshotReadError>() {
            Ok(error) => describe(&error.into()),
            Err(error) => error.to_string(),
        };
        found.push(FoundDamage::in_snapshot(convert::snapshot_file(id), what));
    }
    found
}

/// The damaged file that an error of the log names, if it names one.
pub(crate) fn damage_of_log(error: &OpenError) -> Option<FoundDamage> {
    let file = match error {
        OpenError::Io(failure) if lacks_resources(&failure.source) => return None,
        // An error of the disk counts too: a bad sector usually causes one.
        OpenError::Io(failure) => &failure.file,
        OpenError::Corrupt { file, .. } | OpenError::UnknownVersion { file, .. } => file,
        _ => return None,
    };

    let kind = if file.ends_with(SUPERBLOCK) {
        FileKind::Superblock
    } else if file.extension().is_some_and(|it| it == "snap") {
        FileKind::Snapshot
    } else {
        FileKind::Segment
    };
    Some(FoundDamage::new(kind, file, describe(error)))
}

/// Reads the file `members`. Returns none if that shows neither damage nor an intact file.
pub(crate) fn check_members<F: Files>(
    files: &F,
    dir: &Path,
    must_exist: bool,
) -> Option<Result<(), FoundDamage>> {
    let why = match members_file::damage(files, dir) {
        Ok(None) => return Some(Ok(())),
        Ok(Some(why)) => why.to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            must_exist.then(|| "it was deleted or moved".to_owned())?
        }
        Err(error) if lacks_resources(&error) => return None,
        Err(error) => error.to_string(),
    };

    let file = dir.join(members_file::NAME);
    let what = format!("{}: {why}", file.display());
    Some(Err(FoundDamage::new(FileKind::Members, &file, what)))
}

/// The event for a result of [`check_members`].
pub(super) fn members_event(checked: Result<(), FoundDamage>) -> LocalEvent {
    match checked {
        Ok(()) => LocalEvent::Check(CheckEvent::MembersIntact),
        Err(found) => LocalEvent::Disk(DiskEvent::Damage(found)),
    }
}

fn read_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    id: &SnapshotId,
    mut pace: impl FnMut(u64) -> bool,
) -> io::Result<()> {
    let mut file = match snapshots.open(id) {
        Err(SnapshotReadError::Io(failure)) if lacks_resources(&failure.source) => return Ok(()),
        opened => opened.map_err(io::Error::other)?,
    };
    loop {
        let read = io::copy(&mut file.by_ref().take(BURST_BYTES), &mut io::sink())?;
        if read == 0 || !pace(read) {
            return Ok(());
        }
    }
}

/// Starts the thread that checks the files. It ends when the returned sender is dropped.
pub(crate) fn spawn(
    node: NodeFiles,
    dir: PathBuf,
    events: UnboundedSender<LocalEvent>,
) -> io::Result<mpsc::Sender<CheckJob>> {
    let (sender, jobs) = mpsc::channel::<CheckJob>();
    spawn_thread("file-check", events.clone(), move || {
        let mut next = None;
        while let Some(job) = next.or_else(|| jobs.recv().ok()) {
            let mut run = Run {
                job: &job,
                jobs: &jobs,
                events: &events,
                files: 0,
                bytes: 0,
                is_stopped: false,
                next: None,
            };
            run.read_all(&node, &dir);
            next = run.next;
        }
    })?;
    Ok(sender)
}

/// A check in progress.
struct Run<'a> {
    job: &'a CheckJob,
    jobs: &'a mpsc::Receiver<CheckJob>,
    events: &'a UnboundedSender<LocalEvent>,
    files: u64,
    bytes: u64,
    /// Whether the node has stopped, or has ordered the `next` check.
    is_stopped: bool,
    next: Option<CheckJob>,
}

impl Run<'_> {
    fn read_all(&mut self, node: &NodeFiles, dir: &Path) {
        let expected = &self.job.expected;
        empty_cache(dir);

        let members = check_members(&node.files, dir, expected.has_members);
        self.add_files(members.is_some().into());
        if let Some(event) = members.map(members_event) {
            self.send(event);
        }

        // The superblock, the segments and the snapshot.
        let log_files = 1 + node.reader.segment_files().len() + node.reader.snapshot().iter().len();
        for found in check(&node.reader, &node.snapshots, |it| self.add_bytes(it)) {
            self.send(LocalEvent::Disk(DiskEvent::Damage(found)));
        }
        self.add_files(log_files as u64);

        // The node loop finds their damage in its lists.
        node.data.check(self);
        expected.archive.check_files(&node.files, self);
        self.report(!self.is_stopped);
    }

    fn report(&self, has_read_all: bool) {
        self.send(LocalEvent::Check(CheckEvent::Progress {
            number: self.job.number,
            files: self.files,
            bytes: self.bytes,
            has_read_all,
        }));
    }

    fn send(&self, event: LocalEvent) {
        // This fails only if the node has stopped.
        let _ = self.events.send(event);
    }
}

impl Progress for Run<'_> {
    fn add_bytes(&mut self, bytes: u64) -> bool {
        let bursts = (self.bytes + bytes) / BURST_BYTES - self.bytes / BURST_BYTES;
        self.bytes += bytes;
        if bursts == 0 || self.is_stopped {
            return !self.is_stopped;
        }

        self.report(false);
        let pause = Duration::from_secs(bursts) / self.job.mib_per_second;
        match self.jobs.recv_timeout(pause) {
            Err(RecvTimeoutError::Timeout) => true,
            received => {
                self.next = received.ok();
                self.is_stopped = true;
                false
            }
        }
    }

    fn add_files(&mut self, files: u64) {
        self.files += files;
        self.report(false);
    }
}

/// Removes the files of a directory from the page cache, which hides what the disk has lost. If
/// this fails, the check only proves less.
#[cfg(target_os = "linux")]
fn empty_cache(dir: &Path) {
    let names = std::fs::read_dir(dir).into_iter().flatten().flatten();
    for file in names.filter_map(|name| std::fs::File::open(name.path()).ok()) {
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

#[cfg(not(target_os = "linux"))]
fn empty_cache(_: &Path) {}
