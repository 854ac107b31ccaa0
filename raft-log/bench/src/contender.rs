//! The log implementations that are compared. Each has its own directory and the same workload.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use raft_log::writer::{Commit, Completion, OwnedBatch, Writer, WriterOptions};
use raft_log::{Batch, Counters, Log, Options, OwnedRecord, Record};

use crate::entry::{Contents, ENTRIES_MAX, ENTRY_BYTES, RaftEngineEntry};

/// The size of the log after a compaction. The next one follows after the same amount of new data.
const KEPT_BYTES: u64 = 64 << 20;
/// The overhead of a record.
const RECORD_HEADER_BYTES: u64 = 48;
/// The file size for the plain loop.
const BARE_BYTES: u64 = 128 << 20;
/// The number of entries that are read after a round.
const SAMPLES: u64 = 64;
/// The group of our log in raft-engine.
pub const GROUP: u64 = 1;

/// A log implementation to compare.
pub trait Contender {
    fn name(&self) -> &'static str;
    /// Writes `entries` entries with one sync, repeatedly, for the given time.
    fn run(&mut self, entries: usize, time: Duration) -> Result<RoundResult>;
    /// Reads and compares some of the written entries.
    fn verify(&mut self) -> Result<()>;
}

/// The result of a round.
#[derive(Default)]
pub struct RoundResult {
    pub entries: u64,
    pub seconds: f64,
    /// The duration of each write with its sync, in nanoseconds.
    pub latencies: Vec<u32>,
    /// The number of syncs and written bytes, if known.
    pub syncs_and_bytes: Option<(u64, u64)>,
}

impl RoundResult {
    fn add(&mut self, entries: u64, took: Duration) {
        self.entries += entries;
        self.latencies
            .push(u32::try_from(took.as_nanos()).unwrap_or(u32::MAX));
    }

    fn count(&mut self, before: Counters, after: Counters) {
        self.syncs_and_bytes = Some((after.syncs - before.syncs, after.bytes - before.bytes));
    }
}

/// Decides when to compact.
struct CompactionSchedule {
    next: u64,
}

impl CompactionSchedule {
    /// The index up to which to compact now, if necessary.
    fn due(&mut self, last: u64) -> Option<u64> {
        let kept = KEPT_BYTES / (ENTRY_BYTES as u64 + RECORD_HEADER_BYTES);
        (last >= self.next + 2 * kept).then(|| {
            self.next = last - kept;
            self.next
        })
    }
}

/// Evenly spaced indexes from `first` to `last`, for verification.
fn sample_indexes(first: u64, last: u64) -> impl Iterator<Item = u64> {
    let step = ((last - first) / SAMPLES).max(1);
    (first..=last).step_by(step as usize).chain([last])
}

/// raft-log with blocking calls of [`Log::commit`].
pub struct BlockingLog {
    log: Log,
    contents: Contents,
    compaction: CompactionSchedule,
}

impl BlockingLog {
    pub fn open(dir: &Path, contents: &Contents) -> Result<BlockingLog> {
        let (log, _) = Log::open(dir, Options::new("bench"))?;
        let compaction = CompactionSchedule {
            next: log.first_index(),
        };
        Ok(BlockingLog {
            log,
            contents: contents.clone(),
            compaction,
        })
    }
}

impl Contender for BlockingLog {
    fn name(&self) -> &'static str {
        "raft-log, blocking"
    }

    fn run(&mut self, entries: usize, time: Duration) -> Result<RoundResult> {
        let mut work = RoundResult::default();
        let before = self.log.counters();
        let mut next = self.log.last_index() + 1;
        let begun = Instant::now();
        while begun.elapsed() < time {
            let commit = Instant::now();
            let mut batch = Batch::new();
            for index in next..next + entries as u64 {
                batch.append(Record {
                    index,
                    term: 1,
                    kind: 0,
                    payload: self.contents.of(index),
                });
            }
            self.log.commit(&batch)?;
            next += entries as u64;
            work.add(entries as u64, commit.elapsed());
            if let Some(up_to) = self.compaction.due(next - 1) {
                self.log.compact(up_to)?;
            }
        }
        work.seconds = begun.elapsed().as_secs_f64();
        work.count(before, self.log.counters());
        Ok(work)
    }

    fn verify(&mut self) -> Result<()> {
        verify_log(&self.log.reader(), &self.contents)
    }
}

fn verify_log(reader: &raft_log::Reader, contents: &Contents) -> Result<()> {
    for index in sample_indexes(reader.first_index(), reader.last_index()) {
        let records = reader.read(index, 1)?;
        ensure!(
            records[0].index == index && records[0].payload == contents.of(index),
            "raft-log returned other data for entry {index}"
        );
    }
    Ok(())
}

/// raft-log with its writer thread, and several batches in flight.
pub struct BackgroundLog {
    writer: Writer,
    commits: Receiver<Commit>,
    frames: Vec<Contents>,
    next: u64,
    compaction: CompactionSchedule,
    in_flight_max: usize,
    name: &'static str,
}

impl BackgroundLog {
    /// Opens a log that syncs each batch separately, like the other contenders.
    pub fn open_single(dir: &Path, contents: &Contents) -> Result<BackgroundLog> {
        let mut options = WriterOptions::default();
        options.commit_bytes_max = 1;
        BackgroundLog::open(
            dir,
            contents,
            options,
            4,
            "raft-log, thread, 4 in progress, one sync per batch",
        )
    }

    /// Opens a log whose batches share syncs, as in normal use.
    pub fn open_grouped(dir: &Path, contents: &Contents) -> Result<BackgroundLog> {
        BackgroundLog::open(
            dir,
            contents,
            WriterOptions::default(),
            16,
            "raft-log, thread, 16 in progress, shared syncs",
        )
    }

    fn open(
        dir: &Path,
        contents: &Contents,
        options: WriterOptions,
        in_flight_max: usize,
        name: &'static str,
    ) -> Result<BackgroundLog> {
        let (log, _) = Log::open(dir, Options::new("bench"))?;
        let next = log.last_index() + 1;
        let compaction = CompactionSchedule {
            next: log.first_index(),
        };
        let (commit_sender, commits) = channel();
        let writer = Writer::spawn_with(log, options, move |completion| {
            if let Completion::Durable(commit) = completion {
                let _ = commit_sender.send(commit);
            }
        })?;
        let frames = (0..in_flight_max).map(|_| contents.copy()).collect();
        Ok(BackgroundLog {
            writer,
            commits,
            frames,
            next,
            compaction,
            in_flight_max,
            name,
        })
    }

    fn wait(&mut self, entries: usize, open: &mut usize, work: &mut RoundResult) -> Result<()> {
        let commit = self.commits.recv().context("the writer has ended")?;
        *open -= commit.batches as usize;
        work.add(commit.batches * entries as u64, commit.took);
        if let Some(up_to) = self.compaction.due(commit.job) {
            assert!(self.writer.compact(up_to));
        }
        Ok(())
    }
}

impl Contender for BackgroundLog {
    fn name(&self) -> &'static str {
        self.name
    }

    fn run(&mut self, entries: usize, time: Duration) -> Result<RoundResult> {
        let mut work = RoundResult::default();
        let before = self.writer.reader().counters();
        let mut open = 0;
        let mut slot = 0;
        let begun = Instant::now();
        while begun.elapsed() < time {
            while open >= self.in_flight_max {
                self.wait(entries, &mut open, &mut work)?;
            }
            let frame = &self.frames[slot];
            let indexes = self.next..self.next + entries as u64;
            let record = |index| OwnedRecord {
                index,
                term: 1,
                kind: 0,
                payload: frame.shared(index),
            };
            let mut unit = OwnedBatch::default();
            unit.job = indexes.end - 1;
            unit.records = indexes.clone().map(record).collect();
            self.writer.submit(unit)?;
            self.next = indexes.end;
            slot = (slot + 1) % self.frames.len();
            open += 1;
        }
        while open > 0 {
            self.wait(entries, &mut open, &mut work)?;
        }
        work.seconds = begun.elapsed().as_secs_f64();
        work.count(before, self.writer.reader().counters());
        Ok(work)
    }

    fn verify(&mut self) -> Result<()> {
        verify_log(&self.writer.reader(), &self.frames[0])
    }
}

/// Tells raft-engine the index of an entry.
#[derive(Clone)]
pub struct Entries;

impl MessageExt for Entries {
    type Entry = RaftEngineEntry;

    fn index(entry: &RaftEngineEntry) -> u64 {
        entry.index
    }
}

/// raft-engine, with calls of `Engine::write(batch, sync = true)`.
pub struct RaftEngine {
    engine: Engine,
    /// A buffer that is reused for each batch.
    entries: Vec<RaftEngineEntry>,
    contents: Contents,
    batch: LogBatch,
    next: u64,
    compaction: CompactionSchedule,
}

/// The differences to raft-engine's default configuration, with reasons.
pub const RAFT_ENGINE_CONFIGURATION: &str = "raft-engine 0.4.2: target-file-size 64 MiB as ours, purge-threshold 128 MiB, \
     enable-log-recycle and prefill-for-recycle (its fastest: no sync changes a file's size or blocks), no compression (the \
     contents do not compress), else its defaults; Engine::write with sync, from one thread";

fn raft_engine_config(dir: &Path) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize::mb(64),
        purge_threshold: ReadableSize(2 * KEPT_BYTES),
        prefill_for_recycle: true,
        ..Config::default()
    }
}

/// The configuration for a log that is only filled and read, without compaction and recycling.
pub fn raft_engine_read_config(dir: &Path) -> Config {
    Config {
        purge_threshold: ReadableSize::gb(10),
        prefill_for_recycle: false,
        ..raft_engine_config(dir)
    }
}

impl RaftEngine {
    pub fn open(dir: &Path, contents: &Contents) -> Result<RaftEngine> {
        RaftEngine::open_with(raft_engine_config(dir), contents)
    }

    /// Opens the engine with [`raft_engine_read_config`].
    pub fn open_for_reading(dir: &Path, contents: &Contents) -> Result<RaftEngine> {
        RaftEngine::open_with(raft_engine_read_config(dir), contents)
    }

    fn open_with(config: Config, contents: &Contents) -> Result<RaftEngine> {
        let engine = Engine::open(config)?;
        let next = engine.last_index(GROUP).map_or(1, |last| last + 1);
        Ok(RaftEngine {
            engine,
            entries: vec![RaftEngineEntry::default(); ENTRIES_MAX],
            contents: contents.clone(),
            batch: LogBatch::default(),
            next,
            compaction: CompactionSchedule { next: 0 },
        })
    }

    /// Writes the next entries as one batch. `sync` is false while filling a log.
    fn write(&mut self, entries: usize, sync: bool) -> Result<()> {
        let used = &mut self.entries[..entries];
        for (entry, index) in used.iter_mut().zip(self.next..) {
            entry.index = index;
            entry.term = 1;
            entry.data = self.contents.shared(index);
        }
        self.batch.add_entries::<Entries>(GROUP, used)?;
        self.engine.write(&mut self.batch, sync)?;
        self.next += entries as u64;
        Ok(())
    }

    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Fills a log with `count` entries, in batches of `entries`.
    pub fn fill(&mut self, count: u64, entries: usize) -> Result<()> {
        while self.next <= count {
            self.write(entries, false)?;
        }
        Ok(self.engine.sync()?)
    }
}

impl Contender for RaftEngine {
    fn name(&self) -> &'static str {
        "raft-engine"
    }

    fn run(&mut self, entries: usize, time: Duration) -> Result<RoundResult> {
        let mut work = RoundResult::default();
        let begun = Instant::now();
        while begun.elapsed() < time {
            let commit = Instant::now();
            self.write(entries, true)?;
            work.add(entries as u64, commit.elapsed());
            if let Some(up_to) = self.compaction.due(self.next - 1) {
                self.engine.compact_to(GROUP, up_to + 1);
                self.engine.purge_expired_files()?;
            }
        }
        work.seconds = begun.elapsed().as_secs_f64();
        Ok(work)
    }

    fn verify(&mut self) -> Result<()> {
        let (Some(first), Some(last)) = (
            self.engine.first_index(GROUP),
            self.engine.last_index(GROUP),
        ) else {
            bail!("raft-engine has nothing");
        };
        for index in sample_indexes(first, last) {
            let entry = self.engine.get_entry::<Entries>(GROUP, index)?;
            ensure!(
                entry.is_some_and(
                    |entry| entry.index == index && entry.data == self.contents.of(index)
                ),
                "raft-engine returned other data for entry {index}"
            );
        }
        Ok(())
    }
}

/// A plain loop: writes as many bytes as our log to an existing file, and calls `fdatasync`.
pub struct BareLoop {
    file: File,
    path: PathBuf,
    bytes: Vec<u8>,
    offset: u64,
    /// Offset and length of the last write.
    last: (u64, usize),
}

impl BareLoop {
    pub fn open(dir: &Path, contents: &Contents) -> Result<BareLoop> {
        std::fs::create_dir_all(dir)?;
        let path = dir.join("bare");
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        let bytes: Vec<u8> = (0..1280)
            .flat_map(|index| contents.of(index).iter().copied())
            .collect();
        for offset in (0..BARE_BYTES).step_by(1 << 20) {
            file.write_all_at(&vec![0; 1 << 20], offset)?;
        }
        file.sync_all()?;
        Ok(BareLoop {
            file,
            path,
            bytes,
            offset: 0,
            last: (0, 0),
        })
    }
}

impl Contender for BareLoop {
    fn name(&self) -> &'static str {
        "bare loop"
    }

    fn run(&mut self, entries: usize, time: Duration) -> Result<RoundResult> {
        let mut work = RoundResult::default();
        let len = entries * (ENTRY_BYTES + RECORD_HEADER_BYTES as usize);
        let begun = Instant::now();
        while begun.elapsed() < time {
            let commit = Instant::now();
            if self.offset + len as u64 > BARE_BYTES {
                self.offset = 0;
            }
            self.file.write_all_at(&self.bytes[..len], self.offset)?;
            self.file.sync_data()?;
            self.last = (self.offset, len);
            self.offset += len as u64;
            work.add(entries as u64, commit.elapsed());
        }
        work.seconds = begun.elapsed().as_secs_f64();
        let syncs = work.latencies.len() as u64;
        work.syncs_and_bytes = Some((syncs, syncs * len as u64));
        Ok(work)
    }

    fn verify(&mut self) -> Result<()> {
        let (offset, len) = self.last;
        let mut found = vec![0; len];
        self.file.read_exact_at(&mut found, offset)?;
        ensure!(
            found == self.bytes[..len],
            "{} holds something else",
            self.path.display()
        );
        Ok(())
    }
}
