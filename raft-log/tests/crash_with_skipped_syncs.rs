//! Tests the crash sweep itself: it must notice a missing or late sync, whichever line of the log
//! asked for it.

use std::collections::BTreeSet;
use std::io;
use std::panic::Location;
use std::path::Path;
use std::sync::{Arc, Mutex};

use crate::harness::crash_sweep::{Sweep, fail_each_operation};
use crate::harness::{Op, Step, append, dir, run, two_page_segments};
use raft_log::{FileHandle, Files};
use raft_log_sim::{Fault, SimDisk, SimFile, SimLock};

/// A kind of sync, and the line that asks for it.
type SyncCallSite = (&'static str, String);

#[derive(Clone, Debug, PartialEq)]
enum SkippedSyncs {
    Nothing,
    /// Skips all syncs of a kind.
    Kind(&'static str),
    /// Skips the syncs of these lines.
    Lines(Vec<SyncCallSite>),
    /// Delays each sync of a file's data until the next one.
    Late,
}

/// Files that skip syncs, and record which lines ask for them.
#[derive(Clone)]
struct SyncSkippingFiles {
    disk: SimDisk,
    how: SkippedSyncs,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    sites: Mutex<BTreeSet<SyncCallSite>>,
    late: Mutex<Option<Arc<SimFile>>>,
}

struct SyncSkippingFile {
    file: Arc<SimFile>,
    files: SyncSkippingFiles,
}

impl SyncSkippingFiles {
    fn new(disk: SimDisk, skipped: SkippedSyncs) -> SyncSkippingFiles {
        let shared = Arc::default();
        SyncSkippingFiles {
            disk,
            how: skipped,
            shared,
        }
    }

    fn handle(&self, file: SimFile) -> SyncSkippingFile {
        SyncSkippingFile {
            file: Arc::new(file),
            files: self.clone(),
        }
    }

    fn skips_sync(&self, kind: &'static str, caller: &Location<'_>) -> bool {
        let file = Path::new(caller.file()).file_name().unwrap();
        let site = (
            kind,
            format!("{}:{}", file.to_str().unwrap(), caller.line()),
        );
        let forgets = match &self.how {
            SkippedSyncs::Nothing | SkippedSyncs::Late => false,
            SkippedSyncs::Kind(of) => *of == kind,
            SkippedSyncs::Lines(of) => of.contains(&site),
        };
        self.shared.sites.lock().unwrap().insert(site);
        forgets
    }
}

impl Files for SyncSkippingFiles {
    type Handle = SyncSkippingFile;
    type Lock = SimLock;

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(dir)
    }
    fn lock(&self, dir: &Path) -> io::Result<Option<SimLock>> {
        self.disk.lock(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn create(&self, file: &Path) -> io::Result<SyncSkippingFile> {
        self.disk.create(file).map(|file| self.handle(file))
    }
    fn open(&self, file: &Path) -> io::Result<SyncSkippingFile> {
        self.disk.open(file).map(|file| self.handle(file))
    }
    fn open_read(&self, file: &Path) -> io::Result<SyncSkippingFile> {
        self.disk.open_read(file).map(|file| self.handle(file))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, file: &Path) -> io::Result<()> {
        self.disk.remove(file)
    }
    #[track_caller]
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.skips_sync("sync_dir", Location::caller()) {
            return Ok(());
        }
        self.disk.sync_dir(dir)
    }
}

impl FileHandle for SyncSkippingFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }
    #[track_caller]
    fn sync_data(&self) -> io::Result<()> {
        if self.files.skips_sync("sync_data", Location::caller()) {
            return Ok(());
        }
        if self.files.how == SkippedSyncs::Late {
            let mut late = self.files.shared.late.lock().unwrap();
            return match late.replace(Arc::clone(&self.file)) {
                // A delayed sync is lost in a power failure.
                Some(file) if file.len().is_ok() => file.sync_data(),
                _ => Ok(()),
            };
        }
        self.file.sync_data()
    }
    #[track_caller]
    fn sync_all(&self) -> io::Result<()> {
        if self.files.skips_sync("sync_all", Location::caller()) {
            return Ok(());
        }
        self.file.sync_all()
    }
}

/// A short workload that reaches all syncs, except those that only large files need. The first
/// segment is so full that the boot record of an opening goes to the next one. So only the repair
/// syncs what an earlier process wrote last.
fn steps() -> Vec<Step> {
    vec![
        Step::Commit(vec![Op::Metadata(7), append(200)]),
        Step::UpdateWatermark,
        Step::Commit(vec![append(3000)]),
        Step::Drop,
        Step::Commit(vec![append(3000)]),
        Step::Commit(vec![append(3000)]),
        Step::Compact(8),
        Step::Commit(vec![append(3000)]),
        Step::Reopen,
        // A small compaction, so that the next one keeps few files.
        Step::Commit(vec![append(3000), append(3000)]),
        Step::Compact(8),
        Step::Commit(vec![append(3000), append(3000)]),
        Step::Commit(vec![append(3000), append(3000)]),
        Step::Commit(vec![append(3000), append(3000)]),
        Step::Commit(vec![append(3000), append(3000)]),
        // More files than are kept for recycling.
        Step::Compact(8),
        Step::Commit(vec![append(20)]),
    ]
}

fn sweep_result(skipped: &SkippedSyncs) -> Result<(), String> {
    let wrap = |disk| SyncSkippingFiles::new(disk, skipped.clone());
    let sweep = Sweep {
        // Power failures during recovery take long, and would notice no other sync.
        crashes_during_recovery: false,
        ..Sweep::new("careless", two_page_segments(), steps(), &wrap)
    };
    sweep.run()?;
    fail_each_operation(wrap, &two_page_segments(), &steps(), Fault::Io)
}

/// The kinds and files of these syncs, without the lines.
fn kinds_and_files<'a>(
    sites: impl IntoIterator<Item = &'a SyncCallSite>,
) -> Vec<(&'static str, &'a str)> {
    let file = |(kind, line): &'a SyncCallSite| (*kind, line.split(':').next().unwrap());
    sites.into_iter().map(file).collect()
}

/// The sweep finds nothing without a missing sync, and notices each kind. That includes the sync of
/// a directory.
#[test]
fn crash_sweep_detects_each_kind_of_missing_sync() {
    sweep_result(&SkippedSyncs::Nothing).unwrap();
    for kind in ["sync_data", "sync_all", "sync_dir"] {
        let error =
            sweep_result(&SkippedSyncs::Kind(kind)).expect_err(&format!("not seen: no {kind}"));
        println!("no {kind}: {}", error.lines().next().unwrap());
    }
    let error = sweep_result(&SkippedSyncs::Late).expect_err("not seen: late syncs");
    println!("late: {}", error.lines().next().unwrap());
}

/// The sweep notices each single missing sync, with these exceptions:
///
/// - Three syncs of a segment file before it is used. A later sync covers them before the first
///   record is durable.
///
/// - The sync of the directory after segments were removed. The next opening removes a file that
///   comes back.
///
/// - The sync of the directory after the superblock was renamed, and the one when the log is
///   opened. Each covers for the other.
///
/// Without all of these, the sweep notices it.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn crash_sweep_detects_each_single_missing_sync() {
    let files = SyncSkippingFiles::new(SimDisk::new(), SkippedSyncs::Nothing);
    assert_eq!(
        run(&files, &dir(), &two_page_segments(), &steps(), true).error,
        None
    );
    let sites = files.shared.sites.lock().unwrap().clone();
    println!("{sites:?}");
    assert_eq!(
        kinds_and_files(&sites),
        [
            ("sync_all", "segment.rs"),
            ("sync_all", "segment.rs"),
            ("sync_all", "segment.rs"),
            ("sync_all", "superblock.rs"),
            ("sync_data", "log.rs"),
            ("sync_data", "log.rs"),
            ("sync_data", "superblock.rs"),
            ("sync_data", "tail_repair.rs"),
            ("sync_dir", "open.rs"),
            ("sync_dir", "segment.rs"),
            ("sync_dir", "segment.rs"),
            ("sync_dir", "superblock.rs"),
        ]
    );
    let unseen: Vec<SyncCallSite> = sites
        .into_iter()
        .filter(|site| sweep_result(&SkippedSyncs::Lines(vec![site.clone()])).is_ok())
        .collect();
    println!("not noticed alone: {unseen:?}");

    let files_ready = [("sync_all", "segment.rs"); 3];
    let names = ["open.rs", "segment.rs", "superblock.rs"].map(|file| ("sync_dir", file));
    assert_eq!(
        kinds_and_files(&unseen),
        [files_ready, names].concat(),
        "could be left out, or are not tested: {unseen:?}"
    );
    sweep_result(&SkippedSyncs::Lines(unseen)).expect_err("not seen: no sync of names");
}
