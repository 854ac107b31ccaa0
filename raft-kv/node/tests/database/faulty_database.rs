//! The database of the example, with faults that a test switches on.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::{fs, io};

use raft_node::database::{Batch, Command, Database, Fault, FileHandle, Image, Scan};
use raft_node::{Bytes, Release};
use redb::ReadableTable;

use super::example::{self, COUNTS, Counters, FILE, RECORDS};
use crate::toolkit_version::release_with_next_toolkit;

/// The size of a constant second file in measured images. redb's own file is unsuitable for
/// measuring, because the number of pages that differ between members depends on their batches.
pub(super) const BULK_BYTES: i64 = 2 << 20;

/// The only command that `Database::validate` rejects.
pub(super) const INVALID_COMMAND: &str = "invalid";

/// The fault that `Database::apply` simulates for the next batches.
#[derive(Clone, Copy, Debug)]
pub(super) enum ApplyFault {
    /// Run the commands, and then fail as a commit would.
    Fails(Fault),
    /// Commit, and report a full disk nevertheless. This happens once.
    CommitsAndFails,
    Panics,
    ForgetsRecords,
    IgnoresBatch,
    /// Commit the commands with another effect and another output.
    AddsTen,
}

/// The injected faults of one node, and statistics of its database.
#[derive(Default)]
pub(super) struct Faults {
    /// The fault of the next batches. Corruption is reported only once, because the node then
    /// replaces the files.
    pub(super) apply: Mutex<Option<ApplyFault>>,
    /// No database can be opened, because the disk is full.
    pub(super) is_too_full_to_open: AtomicBool,
    /// If set, the database simulates an async engine, and blocks on this runtime in each call.
    pub(super) runtime: OnceLock<tokio::runtime::Handle>,
    /// The fault with which the next scan fails.
    pub(super) scan: Mutex<Option<Fault>>,
    /// All scans find corruption, also those of copies.
    pub(super) all_scans_find_corruption: AtomicBool,
    /// Bytes that replace the content of the next image.
    pub(super) image: Mutex<Option<Vec<u8>>>,
    /// Scans make progress, but do not end.
    pub(super) scans_never_end: AtomicBool,
    /// Batches wait until the sender is dropped.
    gate: Mutex<Option<mpsc::Receiver<()>>>,
    /// How often the node has opened a copy: a new database, or one that it has received.
    pub(super) copies_opened: AtomicU64,
    pub(super) images_made: AtomicU64,
    /// A guard that each image clones, so that its reference count shows how many images exist.
    pub(super) images: Arc<()>,
    /// Whether images are copies in memory, which count `bytes_sent`.
    pub(super) measures_images: AtomicBool,
    /// The bytes read from measured images, excluding the pass that computes each manifest.
    pub(super) bytes_sent: AtomicI64,
    /// The content of the database file after the last sync. A power cut may leave no more than
    /// that.
    pub(super) synced_content: Mutex<Vec<u8>>,
}

impl Faults {
    pub(super) fn set_apply_fault(&self, apply: Option<ApplyFault>) {
        *self.apply.lock().unwrap() = apply;
    }

    /// Blocks all batches until the result is dropped.
    pub(super) fn block_batches(&self) -> mpsc::Sender<()> {
        let (key, gate) = mpsc::channel();
        *self.gate.lock().unwrap() = Some(gate);
        key
    }

    fn await_engine(&self) {
        if let Some(runtime) = self.runtime.get() {
            runtime.block_on(runtime.spawn(async {})).unwrap();
        }
    }

    fn next_apply_fault(&self) -> Option<ApplyFault> {
        let mut apply = self.apply.lock().unwrap();
        match *apply {
            Some(ApplyFault::Fails(Fault::Corrupt) | ApplyFault::CommitsAndFails) => apply.take(),
            persistent => persistent,
        }
    }
}

/// The database of the example, with injected faults. `VERSION` is the newest command version that
/// it supports. With `HAS_NEXT_TOOLKIT`, it claims to support the next toolkit version.
pub(super) struct FaultyDatabase<const VERSION: u16 = 1, const HAS_NEXT_TOOLKIT: bool = false> {
    counters: Counters,
    file: PathBuf,
    faults: Arc<Faults>,
}

impl<const VERSION: u16, const HAS_NEXT_TOOLKIT: bool> FaultyDatabase<VERSION, HAS_NEXT_TOOLKIT> {
    pub(super) fn open(dir: &Path, faults: &Arc<Faults>) -> Result<Self, redb::Error> {
        faults.await_engine();
        if faults.is_too_full_to_open.load(Ordering::Relaxed) {
            return Err(error_of(Fault::Full));
        }
        if !dir.ends_with("database") {
            faults.copies_opened.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Self {
            counters: example::open(dir)?,
            file: dir.join(FILE),
            faults: faults.clone(),
        })
    }
}

/// Like the `apply` of the example, but each command adds 10.
fn add_ten(db: &redb::Database, batch: Batch<'_>) -> Result<(), redb::Error> {
    let transaction = db.begin_write()?;
    let mut counts = transaction.open_table(COUNTS)?;
    let changes = batch.run(|command| {
        let name = &command.bytes[..];
        let count = counts.get(name)?.map_or(0, |count| count.value()) + 10;
        counts.insert(name, count).map(|_| count.to_string())
    })?;

    let mut records = transaction.open_table(RECORDS)?;
    for change in changes {
        match change.value {
            Some(value) => records.insert(change.key, &value[..])?,
            None => records.remove(change.key)?,
        };
    }
    drop((counts, records));
    Ok(transaction.commit()?)
}

pub(super) fn error_of(fault: Fault) -> redb::Error {
    match fault {
        Fault::Full => redb::Error::Io(io::ErrorKind::StorageFull.into()),
        Fault::Corrupt => redb::Error::Corrupted("a page is torn".into()),
        Fault::Other => redb::Error::Io(io::Error::other("the disk is gone")),
    }
}

impl<const VERSION: u16, const HAS_NEXT_TOOLKIT: bool> Database
    for FaultyDatabase<VERSION, HAS_NEXT_TOOLKIT>
{
    type Reader = Arc<redb::Database>;
    type Error = redb::Error;

    fn fault(error: &redb::Error) -> Fault {
        match error {
            redb::Error::Io(error) if Fault::of_io(error) == Fault::Full => Fault::Full,
            other => Counters::fault(other),
        }
    }

    fn apply(&mut self, batch: Batch<'_>) -> Result<(), redb::Error> {
        self.faults.await_engine();
        let gate = self.faults.gate.lock().unwrap().take();
        if let Some(gate) = gate {
            gate.recv().unwrap_err();
        }

        let without_effect = |_: Command<'_>| Ok::<_, redb::Error>(Bytes::new());
        match self.faults.next_apply_fault() {
            None => self.counters.apply(batch),
            Some(ApplyFault::Fails(fault)) => batch.run(without_effect).and(Err(error_of(fault))),
            Some(ApplyFault::CommitsAndFails) => {
                self.counters.apply(batch)?;
                Err(error_of(Fault::Full))
            }
            Some(ApplyFault::Panics) => panic!("a bug in the program"),
            Some(ApplyFault::ForgetsRecords) => batch.run(without_effect).map(drop),
            Some(ApplyFault::IgnoresBatch) => Ok(()),
            Some(ApplyFault::AddsTen) => add_ten(&*self.counters.reader()?, batch),
        }
    }

    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
        self.faults.await_engine();
        self.counters.records()
    }

    fn sync(&mut self) -> Result<(), redb::Error> {
        self.faults.await_engine();
        self.counters.sync()?;
        *self.faults.synced_content.lock().unwrap() = fs::read(&self.file)?;
        Ok(())
    }

    fn image(&mut self) -> Result<Image, redb::Error> {
        self.faults.await_engine();
        self.faults.images_made.fetch_add(1, Ordering::Relaxed);
        if let Some(content) = self.faults.image.lock().unwrap().take() {
            let bytes = content.len() as u64;
            let faults = self.faults.clone();
            return Ok(Image::new().with_file(
                FILE,
                Arc::new(MeasuredFile { content, faults }),
                bytes,
            ));
        }
        if !self.faults.measures_images.load(Ordering::Relaxed) {
            let image = self.counters.image()?;
            return Ok(image.with_guard(self.faults.images.clone()));
        }

        self.counters.sync()?;
        let bulk = (1..=BULK_BYTES / 4096).flat_map(|block| block.to_le_bytes().repeat(512));
        let mut image = Image::new();
        for (name, content) in [(FILE, fs::read(&self.file)?), ("bulk", bulk.collect())] {
            let bytes = content.len() as u64;
            let faults = self.faults.clone();
            faults.bytes_sent.fetch_sub(bytes as i64, Ordering::Relaxed);
            image = image.with_file(name, Arc::new(MeasuredFile { content, faults }), bytes);
        }
        Ok(image.with_guard(self.faults.images.clone()))
    }

    fn scan(&mut self) -> Result<Scan<redb::Error>, redb::Error> {
        self.faults.await_engine();
        if self
            .faults
            .all_scans_find_corruption
            .load(Ordering::Relaxed)
        {
            return Ok(Scan::new(|_| Err(error_of(Fault::Corrupt))));
        }

        let fault = self.faults.scan.lock().unwrap().take();
        match fault {
            Some(fault) => Ok(Scan::new(move |_| Err(error_of(fault)))),
            None => {
                let scan = self.counters.scan()?;
                let faults = self.faults.clone();
                Ok(Scan::new(move |out| {
                    while faults.scans_never_end.load(Ordering::Relaxed) {
                        out.flush()?;
                        std::thread::sleep(std::time::Duration::from_millis(10));
                    }
                    scan.write_to(out)
                }))
            }
        }
    }

    fn reader(&mut self) -> Result<Self::Reader, redb::Error> {
        self.faults.await_engine();
        self.counters.reader()
    }

    fn validate(command: &[u8]) -> Result<(), String> {
        if command == INVALID_COMMAND.as_bytes() {
            return Err("no counter may have this name".into());
        }
        Ok(())
    }

    fn release() -> Release {
        if HAS_NEXT_TOOLKIT {
            return release_with_next_toolkit();
        }
        Release::new(format!("counters {VERSION}"), VERSION)
    }
}

/// A file of an image that counts the bytes read from it.
struct MeasuredFile {
    content: Vec<u8>,
    faults: Arc<Faults>,
}

impl FileHandle for MeasuredFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.content.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = io::Read::read(&mut &self.content[offset as usize..], buffer)?;
        let sent = &self.faults.bytes_sent;
        sent.fetch_add(count as i64, Ordering::Relaxed);
        Ok(count)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        unreachable!("an image is only read")
    }

    fn sync_data(&self) -> io::Result<()> {
        unreachable!("an image is only read")
    }

    fn sync_all(&self) -> io::Result<()> {
        unreachable!("an image is only read")
    }
}
