//! Reads the log, the snapshot and the data files of a running node now and then, to find damage
//! before a restart needs them. The state in memory is still right, so a new snapshot replaces the
//! damaged files.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use raft_log::{Failure, Files, OpenError, Reader, SnapshotId, SnapshotReadError, Snapshots};
use rustix::io::Errno;
use tokio::sync::mpsc::UnboundedSender;

use super::names::NodeFiles;
use super::repair::describe;
use crate::convert;
use crate::node::inbox::{LocalEvent, spawn_thread};
use crate::node::replica::events::{DiskEvent, FoundDamage};

/// The check pauses after this many bytes, and so reads at most 8 MiB a second.
const BURST_BYTES: u64 = 1 << 20;
const PAUSE: Duration = Duration::from_millis(125);
/// After damage, the next check comes at the latest after this time. It shows whether the damage is
/// gone, and finds any other.
const AGAIN_AFTER: Duration = Duration::from_secs(300);

/// Reads the files in use, and returns the first damage. `pace` is as for [`Reader::check`].
pub fn check<F: Files>(
    reader: &Reader<F>,
    snapshots: &Snapshots<F>,
    mut pace: impl FnMut(u64) -> bool,
) -> Option<FoundDamage> {
    match reader.check(&mut pace) {
        Ok(()) => {}
        Err(OpenError::Io(failure)) if lacks_descriptors(&failure) => return None,
        // An error of the disk counts too: a bad sector usually causes one.
        Err(error) => {
            let (what, snapshot) = (describe(&error), None);
            return Some(FoundDamage { what, snapshot });
        }
    }
    let id = reader.snapshot()?;
    let error = read_snapshot(snapshots, &id, pace).err()?;
    // Otherwise a newer snapshot has replaced it.
    (reader.snapshot() == Some(id)).then(|| FoundDamage {
        what: error.to_string(),
        snapshot: Some(convert::snapshot_file(id)),
    })
}

fn read_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    id: &SnapshotId,
    mut pace: impl FnMut(u64) -> bool,
) -> io::Result<()> {
    let mut file = match snapshots.open(id) {
        Err(SnapshotReadError::Io(failure)) if lacks_descriptors(&failure) => return Ok(()),
        opened => opened.map_err(io::Error::other)?,
    };
    loop {
        let read = io::copy(&mut file.by_ref().take(BURST_BYTES), &mut io::sink())?;
        if read == 0 || !pace(read) {
            return Ok(());
        }
    }
}

/// Whether the process has too many open files. That says nothing about the disk.
fn lacks_descriptors(failure: &Failure) -> bool {
    let errno = Errno::from_io_error(&failure.source);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE))
}

/// Starts the thread that checks the files. It ends when the returned sender is dropped.
pub(crate) fn spawn(
    node: NodeFiles,
    dir: PathBuf,
    interval: Duration,
    events: UnboundedSender<LocalEvent>,
) -> io::Result<mpsc::Sender<()>> {
    let (running, stopped) = mpsc::channel();
    spawn_thread("file-check", events.clone(), move || {
        let sleep = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        // The start has just read everything.
        let mut wait = interval;
        while sleep(wait) {
            empty_cache(&dir);
            let mut unpaused = 0;
            let mut pace = |bytes| {
                unpaused += bytes;
                let pauses = (unpaused / BURST_BYTES) as u32;
                unpaused %= BURST_BYTES;
                pauses == 0 || sleep(PAUSE * pauses)
            };
            let found = check(&node.reader, &node.snapshots, &mut pace);
            wait = interval;
            if let Some(found) = found {
                wait = interval.min(AGAIN_AFTER);
                // This fails only if the node has stopped.
                let _ = events.send(LocalEvent::Disk(DiskEvent::Damage(found)));
            }
            // The replica learns about their damage from the catalog.
            node.data.verify(pace);
        }
    })?;
    Ok(running)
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
