//! Tests the crash sweep itself: it must notice a missing or late sync, whichever line of the log
//! asked for it.

use std::collections::BTreeSet;
use std::io;
use std::panic::Location;
use std::path::Path;
use std::sync::{Arc, Mutex};

use crate::harness::sweep::{Sweep, fail_each_operation};
use crate::harness::{Op, Step, append, dir, run, two_pages};
use raft_log::{FileHandle, Files};
use raft_log_sim::{Fault, SimDisk, SimFile, SimLock};

/// A kind of sync, and the line that asks for it.
type Site = (&'static str, String);

#[derive(Clone, Debug, PartialEq)]
enum Careless {
    Nothing,
    /// Skips all syncs of a kind.
    Kind(&'static str),
    /// Skips the syncs of these lines.
    Lines(Vec<Site>),
    /// Delays each sync of a file's data until the next one.
    Late,
}

/// Files that skip syncs, and record which lines ask for them.
#[derive(Clone)]
struct CarelessFiles {
    disk: SimDisk,
    how: Careless,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    sites: Mutex<BTreeSet<Site>>,
    late: Mutex<Option<Arc<SimFile>>>,
}

struct CarelessFile {
    file: Arc<SimFile>,
    files: CarelessFiles,
}

impl CarelessFiles {
    fn new(disk: SimDisk, how: Careless) -> CarelessFiles {
        let shared = Arc::default();
        CarelessFiles { disk, how, shared }
    }

    fn handle(&self, file: SimFile) -> CarelessFile {
        CarelessFile {
            file: Arc::new(file),
            files: self.clone(),
        }
    }

    fn forgets(&self, kind: &'static str, caller: &Location<'_>) -> bool {
        let file = Path::new(caller.file()).file_name().unwrap();
        let site = (
            kind,
            format!("{}:{}", file.to_str().unwrap(), caller.line()),
        );
        let forgets = match &self.how {
            Careless::Nothing | Careless::Late => false,
            Careless::Kind(of) => *of == kind,
            Careless::Lines(of) => of.contains(&site),
        };
        self.shared.sites.lock().unwrap().insert(site);
        forgets
    }
}

impl Files for CarelessFiles {
    type Handle = CarelessFile;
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
    fn create(&self, file: &Path) -> io::Result<CarelessFile> {
        self.disk.create(file).map(|file| self.handle(file))
    }
    fn open(&self, file: &Path) -> io::Result<CarelessFile> {
        self.disk.open(file).map(|file| self.handle(file))
    }
    fn open_read(&self, file: &Path) -> io::Result<CarelessFile> {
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
        if self.forgets("sync_dir", Location::caller()) {
            return Ok(());
        }
        self.disk.sync_dir(dir)
    }
}

impl FileHandle for CarelessFile {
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
        if self.files.forgets("sync_data", Location::caller()) {
            return Ok(());
        }
        if self.files.how == Careless::Late {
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
        if self.files.forgets("sync_all", Location::caller()) {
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

fn outcome(how: &Careless) -> Result<(), String> {
    let wrap = |disk| CarelessFiles::new(disk, how.clone());
    let sweep = Sweep {
        // Power failures during recovery take long, and would notice no other sync.
        recoveries: false,
        ..Sweep::new("careless", two_pages(), steps(), &wrap)
    };
    sweep.run()?;
    fail_each_operation(wrap, &two_pages(), &steps(), Fault::Io)
}

/// The kinds and files of these syncs, without the lines.
fn kinds_and_files<'a>(sites: impl IntoIterator<Item = &'a Site>) -> Vec<(&'static str, &'a str)> {
    let file = |(kind, line): &'a Site| (*kind, line.split(':').next().unwrap());
    sites.into_iter().map(file).collect()
}

/// The sweep finds nothing without a missing sync, and notices each kind. F-L9.
#[test]
fn the_sweep_sees_a_missing_sync() {
    outcome(&Careless::Nothing).unwrap();
    for kind in ["sync_data", "sync_all", "sync_dir"] {
        let error = outcome(&Careless::Kind(kind)).expect_err(&format!("not seen: no {kind}"));
        println!("no {kind}: {}", error.lines().next().unwrap());
    }
    let error = outcome(&Careless::Late).expect_err("not seen: late syncs");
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
fn the_sweep_sees_every_single_sync() {
    let files = CarelessFiles::new(SimDisk::new(), Careless::Nothing);
    assert_eq!(
        run(&files, &dir(), &two_pages(), &steps(), true).error,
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
            ("sync_data", "tail.rs"),
            ("sync_dir", "open.rs"),
            ("sync_dir", "segment.rs"),
            ("sync_dir", "segment.rs"),
            ("sync_dir", "superblock.rs"),
        ]
    );
    let unseen: Vec<Site> = sites
        .into_iter()
        .filter(|site| outcome(&Careless::Lines(vec![site.clone()])).is_ok())
        .collect();
    println!("not noticed alone: {unseen:?}");

    let files_ready = [("sync_all", "segment.rs"); 3];
    let names = ["open.rs", "segment.rs", "superblock.rs"].map(|file| ("sync_dir", file));
    assert_eq!(
        kinds_and_files(&unseen),
        [files_ready, names].concat(),
        "could be left out, or are not tested: {unseen:?}"
    );
    outcome(&Careless::Lines(unseen)).expect_err("not seen: no sync of names");
}
