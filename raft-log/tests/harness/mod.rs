//! Runs random or scripted steps on a log and on a simple model, and compares them.

pub(crate) mod crash_sweep;

use std::io::{Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use raft_log::{
    Batch, Files, FinishedSnapshot, Log, OpenError, Options, Record, Recovery, TrimmedTail,
    WriteError,
};
use raft_log_sim::SimDisk;

/// One part of a batch.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    Metadata(u8),
    /// Truncates this number of records, or all if there are fewer.
    Truncate(u64),
    /// Appends a record of this size, in a new term if set.
    Append {
        bytes: usize,
        new_term: bool,
    },
}

/// Appends a record of this size, in the same term.
pub(crate) fn append(bytes: usize) -> Op {
    Op::Append {
        bytes,
        new_term: false,
    }
}

/// Appends a record of this size, in a new term.
pub(crate) fn append_in_new_term(bytes: usize) -> Op {
    Op::Append {
        bytes,
        new_term: true,
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Commit(Vec<Op>),
    /// Compacts this part of the log, in eighths.
    Compact(u64),
    UpdateWatermark,
    /// Closes the log and opens it again.
    Reopen,
    /// Drops the log and opens it again.
    Drop,
    /// Writes and marks a snapshot. Its last record is this number of records before the end.
    Snapshot(u64),
    /// Installs a snapshot that ends this number of records after the log, or at its end with
    /// another term. The ops follow in the same batch.
    Install(u64, Vec<Op>),
}

/// The expected log. `entries[0]` has index 1. Entries up to `base` are compacted, and blank.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(crate) struct Model {
    pub(crate) base: u64,
    pub(crate) entries: Vec<Entry>,
    pub(crate) metadata: Option<Vec<u8>>,
    pub(crate) snapshot: Option<Snapshot>,
}

/// The newest marked snapshot.
#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct Snapshot {
    index: u64,
    term: u64,
    payload: Vec<u8>,
}

impl Snapshot {
    /// The snapshot for this record. It is always the same, like that of a deterministic state
    /// machine.
    fn at(index: u64, term: u64) -> Snapshot {
        let seed = index.wrapping_mul(131) ^ term;
        let bytes = [0, 100, 5000, 9000][seed as usize % 4];
        let byte = |nth: u64| (nth.wrapping_mul(seed | 1) >> 3) as u8;
        Snapshot {
            index,
            term,
            payload: (0..bytes).map(byte).collect(),
        }
    }
}

#[derive(Clone, Default, PartialEq, Hash)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    pub(crate) kind: u8,
    pub(crate) payload: Vec<u8>,
}

/// Prints only term, kind, length and first byte of the payload, because messages contain whole
/// models.
impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let length = self.payload.len();
        let first = self.payload.first();
        write!(f, "{}/{} {length}*{first:?}", self.term, self.kind)
    }
}

impl Model {
    pub(crate) fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    fn last_term(&self) -> u64 {
        self.entries.last().map_or(1, |entry| entry.term)
    }

    /// Entries up to this one cannot be truncated.
    fn truncation_floor(&self) -> u64 {
        let snapshot = self.snapshot.as_ref();
        self.base.max(snapshot.map_or(0, |snapshot| snapshot.index))
    }

    fn compact(&mut self, base: u64) {
        self.base = base;
        for (entry, index) in self.entries.iter_mut().zip(1..=base) {
            *entry = Entry {
                term: if index == base { entry.term } else { 0 },
                ..Entry::default()
            };
        }
    }

    /// The log now begins after this record.
    fn reset(&mut self, index: u64, term: u64) {
        self.entries.truncate(index as usize);
        self.entries.resize(index as usize, Entry::default());
        if let Some(last) = self.entries.last_mut() {
            last.term = term;
        }
        self.compact(index);
    }

    /// Applies ops to the model. Returns them for a batch. `salt` makes the payloads of different
    /// steps differ.
    fn commit(&mut self, ops: &[Op], salt: u64) -> Vec<BatchPart> {
        let mut plan = Vec::new();
        for op in ops {
            match *op {
                Op::Metadata(byte) => {
                    let metadata = vec![byte; 1 + byte as usize % 40];
                    self.metadata = Some(metadata.clone());
                    plan.push(BatchPart::Metadata(metadata));
                }
                Op::Truncate(count) => {
                    let last = self.last() - count.min(self.last() - self.truncation_floor());
                    self.entries.truncate(last as usize);
                    plan.push(BatchPart::Truncate(last + 1));
                }
                Op::Append { bytes, new_term } => {
                    let term = self.last_term() + u64::from(new_term);
                    let index = self.last() + 1;
                    let byte = (salt ^ index.wrapping_mul(31) ^ term) as u8;
                    let entry = Entry {
                        term,
                        kind: byte % 4,
                        payload: vec![byte; bytes],
                    };
                    self.entries.push(entry.clone());
                    plan.push(BatchPart::Append(index, entry));
                }
            }
        }
        plan
    }

    /// The expected `term_starts` of a recovery.
    fn term_starts(&self) -> Vec<(u64, u64)> {
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (entry, index) in self.entries.iter().zip(1..).skip(self.base as usize) {
            if runs.last().is_none_or(|run| run.1 != entry.term) {
                runs.push((index, entry.term));
            }
        }
        runs
    }

    fn records_with_kind(&self) -> Vec<(u64, u8)> {
        let entries = self.entries.iter().zip(1..).skip(self.base as usize);
        entries
            .filter(|(entry, _)| entry.kind != 0)
            .map(|(entry, index)| (index, entry.kind))
            .collect()
    }
}

enum BatchPart {
    Metadata(Vec<u8>),
    Truncate(u64),
    Append(u64, Entry),
    Snapshot(FinishedSnapshot),
    Install(FinishedSnapshot),
}

fn batch(plan: &[BatchPart]) -> Batch<'_> {
    let mut batch = Batch::new();
    for part in plan {
        match part {
            BatchPart::Metadata(metadata) => batch.metadata(metadata),
            BatchPart::Truncate(index) => batch.truncate_from(*index),
            BatchPart::Snapshot(finished) => batch.snapshot(finished),
            BatchPart::Install(finished) => batch.install_snapshot(finished),
            BatchPart::Append(index, entry) => batch.append(Record {
                index: *index,
                term: entry.term,
                kind: entry.kind,
                payload: &entry.payload,
            }),
        };
    }
    batch
}

pub(crate) fn dir() -> PathBuf {
    PathBuf::from("/log")
}

pub(crate) fn options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 4096;
    options.advanced.background = false;
    options.identity = b"sim".to_vec();
    options
}

/// Segments of two pages. Recycling clears only the first, so the second keeps old bytes.
pub(crate) fn two_page_segments() -> Options {
    segments_of(8192)
}

/// Segments of one page, then two, then three.
pub(crate) fn growing_segments() -> Options {
    let mut options = segments_of(12_288);
    options.first_segment_bytes = Some(4096);
    options
}

pub(crate) fn segments_of(segment_bytes: u64) -> Options {
    let mut options = options();
    options.segment_bytes = segment_bytes;
    options
}

/// The current segment, according to the superblock.
pub(crate) struct ActiveSegment {
    pub(crate) file: PathBuf,
    pub(crate) bytes: Vec<u8>,
}

impl ActiveSegment {
    /// `None` if the log is new or the segment is missing.
    pub(crate) fn of(disk: &SimDisk) -> Option<ActiveSegment> {
        let superblock = disk.content(&dir().join("superblock"))?;
        // See `log_format.rs`: the copy with the higher sequence is valid. (Both are complete,
        // because a copy is one sector.)
        let number = |at: usize| {
            let bytes = superblock.get(at..at + 8)?;
            Some(u64::from_le_bytes(bytes.try_into().ok()?))
        };
        let newer = usize::from(number(4096 + 16) > number(16)) * 4096;
        let file = dir().join(format!("{:020}.seg", number(newer + 40)?));
        let bytes = disk.content(&file)?;
        Some(ActiveSegment { file, bytes })
    }

    /// Whether the header marks it as recycled.
    pub(crate) fn is_recycled(&self) -> bool {
        self.bytes.get(44) == Some(&1)
    }
}

/// The expected log after a run: the acknowledged state, and the step in progress at the end.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct History {
    pub(crate) acknowledged: Model,
    /// The expected state if the unfinished step took effect.
    pub(crate) unacknowledged: Option<Model>,
    /// The state before the last acknowledged batch, for tests that corrupt this batch.
    pub(crate) before_last: Model,
    pub(crate) boot: u64,
    /// Whether the log was closed at the end.
    pub(crate) closed: bool,
    pub(crate) error: Option<String>,
}

/// Opens a log and runs steps until the first error. Closes the log at the end if `close` is set.
pub(crate) fn run<F: Files>(
    files: &F,
    dir: &Path,
    options: &Options,
    steps: &[Step],
    close: bool,
) -> History {
    run_from(files, dir, options, steps, close, History::default())
}

/// Runs steps on a new disk without faults, and ends the process.
pub(crate) fn build(options: &Options, steps: &[Step], close: bool) -> (SimDisk, History) {
    let disk = SimDisk::new();
    let history = run(&disk, &dir(), options, steps, close);
    assert_eq!(history.error, None);
    disk.kill();
    (disk, history)
}

/// [`run`] on a disk with an earlier history.
pub(crate) fn run_from<F: Files>(
    files: &F,
    dir: &Path,
    options: &Options,
    steps: &[Step],
    close: bool,
    mut history: History,
) -> History {
    if let Err(error) = run_steps(files, dir, options, steps, close, &mut history) {
        history.error = Some(error);
    }
    history
}

fn run_steps<F: Files>(
    files: &F,
    dir: &Path,
    options: &Options,
    steps: &[Step],
    close: bool,
    history: &mut History,
) -> Result<(), String> {
    // Only at the first opening can there be an incomplete write.
    let mut log = reopen(files, dir, options, history, true)?;
    for (step, salt) in steps.iter().zip(1..) {
        let mut next = history.acknowledged.clone();
        let done = match step {
            Step::Commit(ops) => {
                let plan = next.commit(ops, salt * 7);
                history.unacknowledged = Some(next);
                log.commit(&batch(&plan))
            }
            Step::Compact(eighths) => {
                let limit = next
                    .snapshot
                    .as_ref()
                    .map_or(next.last(), |snapshot| snapshot.index);
                let base = next.base + (limit - next.base) * eighths / 8;
                next.compact(base);
                history.unacknowledged = Some(next);
                log.compact(base)
            }
            Step::Snapshot(back) => {
                let index = next.last() - back.min(&(next.last() - next.truncation_floor()));
                let Some(term) = log.term(index).filter(|&term| term > 0) else {
                    continue;
                };
                next.snapshot = Some(Snapshot::at(index, term));
                let plan = [BatchPart::Snapshot(make_snapshot(&log, next, history)?)];
                log.commit(&batch(&plan))
            }
            Step::Install(ahead, ops) => {
                let ahead = if next.last() == next.truncation_floor() {
                    ahead + 1
                } else {
                    *ahead
                };
                let index = next.last() + ahead;
                let term = next.last_term() + 1;
                next.reset(index, term);
                next.snapshot = Some(Snapshot::at(index, term));
                let mut plan = next.commit(ops, salt * 7);
                plan.insert(0, BatchPart::Install(make_snapshot(&log, next, history)?));
                log.commit(&batch(&plan))
            }
            Step::UpdateWatermark => log.update_watermark(),
            Step::Reopen => {
                log.close().map_err(|error| error.to_string())?;
                log = reopen(files, dir, options, history, false)?;
                Ok(())
            }
            Step::Drop => {
                drop(log);
                log = reopen(files, dir, options, history, false)?;
                Ok(())
            }
        };
        done.map_err(|error: WriteError| error.to_string())?;
        if let Some(next) = history.unacknowledged.take() {
            history.before_last = std::mem::replace(&mut history.acknowledged, next);
        }
    }
    if close {
        log.close().map_err(|error| error.to_string())?;
        history.closed = true;
    }
    Ok(())
}

/// Writes the snapshot of the next state. From now on, a crash may leave that state.
fn make_snapshot<F: Files>(
    log: &Log<F>,
    next: Model,
    history: &mut History,
) -> Result<FinishedSnapshot, String> {
    let snapshot = next.snapshot.clone().ok_or("no snapshot")?;
    history.unacknowledged = Some(next);
    let mut writer = log
        .snapshots()
        .create(snapshot.index, snapshot.term, &[])
        .map_err(|error| error.to_string())?;
    for part in snapshot.payload.chunks(1700) {
        writer.write_all(part).map_err(|error| error.to_string())?;
    }
    writer.finish().map_err(|error| error.to_string())
}

fn reopen<F: Files>(
    files: &F,
    dir: &Path,
    options: &Options,
    history: &mut History,
    may_be_cut: bool,
) -> Result<Log<F>, String> {
    let (log, recovery) =
        Log::open_with(files.clone(), dir, options.clone()).map_err(|e| e.to_string())?;
    check_boot(recovery.boot, history.boot)?;
    history.boot = recovery.boot;
    let found = read_model(&log, Some(&recovery))?;
    if found != history.acknowledged || (!may_be_cut && recovery.trimmed.is_some()) {
        let expected = &history.acknowledged;
        return Err(format!(
            "reopened: {recovery:?} with {found:?}, not {expected:?}"
        ));
    }
    Ok(log)
}

fn check_boot(boot: u64, before: u64) -> Result<(), String> {
    if boot <= before {
        Err(format!("boot {boot} after boot {before}"))
    } else {
        Ok(())
    }
}

/// Reads the whole log, and compares it with the recovery.
pub(crate) fn read_model<F: Files>(
    log: &Log<F>,
    recovery: Option<&Recovery>,
) -> Result<Model, String> {
    let reader = log.reader();
    let first = log.first_index();
    let last = log.last_index();
    let mut model = Model {
        metadata: log.metadata().map(<[u8]>::to_vec),
        snapshot: read_snapshot(log)?,
        ..Model::default()
    };
    model.reset(first - 1, log.term(first - 1).ok_or("no term")?);
    let mut next = first;
    while next <= last {
        let budget = [0, 100, 5000][next as usize % 3];
        for record in reader
            .read(next, budget)
            .map_err(|error| error.to_string())?
        {
            if record.index != next {
                return Err(format!("read record {} for {next}", record.index));
            }
            let payload = record.payload.to_vec();
            model.entries.push(Entry {
                term: record.term,
                kind: record.kind,
                payload,
            });
            next += 1;
        }
    }
    if let Some(recovery) = recovery
        && (recovery.term_starts != model.term_starts()
            || recovery.kinds != model.records_with_kind()
            || recovery.snapshot != log.snapshot())
    {
        return Err(format!("{recovery:?} does not fit {model:?}"));
    }
    Ok(model)
}

/// Reads the newest snapshot.
fn read_snapshot<F: Files>(log: &Log<F>) -> Result<Option<Snapshot>, String> {
    let Some(id) = log.snapshot() else {
        return Ok(None);
    };
    let mut reader = log
        .snapshots()
        .open(&id)
        .map_err(|error| error.to_string())?;
    let mut payload = Vec::new();
    let read = reader.read_to_end(&mut payload);
    read.map_err(|error| error.to_string())?;
    Ok(Some(Snapshot {
        index: id.index,
        term: id.term,
        payload,
    }))
}

/// Opens the log after a crash and checks all guarantees: nothing acknowledged is missing, nothing
/// else is there, each batch is complete or absent, the boot number rises, and the log stays
/// usable.
pub(crate) fn check_recovery<F: Files>(
    files: &F,
    dir: &Path,
    options: &Options,
    history: &History,
) -> Result<Option<TrimmedTail>, String> {
    let open = |before: u64| -> Result<(Log<F>, Recovery), String> {
        let opened = Log::open_with(files.clone(), dir, options.clone());
        let (log, recovery) = opened.map_err(|error: OpenError| format!("cannot open: {error}"))?;
        check_boot(recovery.boot, before)?;
        Ok((log, recovery))
    };
    let (mut log, recovery) = open(history.boot)?;
    let mut model = read_model(&log, Some(&recovery))?;
    if model != history.acknowledged && Some(&model) != history.unacknowledged.as_ref() {
        let History {
            acknowledged,
            unacknowledged,
            ..
        } = history;
        return Err(format!(
            "found {model:?}\nacknowledged {acknowledged:?}\nor {unacknowledged:?}"
        ));
    }
    let names = files.list(dir).map_err(|error| error.to_string())?;
    let snapshots = names.iter().filter(|name| name.contains(".snap"));
    if snapshots.count() != usize::from(recovery.snapshot.is_some()) {
        return Err(format!("{names:?} with {:?}", recovery.snapshot));
    }
    for ops in [
        [append(30), Op::Metadata(9)],
        [Op::Truncate(2), append_in_new_term(500)],
    ] {
        let plan = model.commit(&ops, 99);
        log.commit(&batch(&plan))
            .map_err(|error| format!("after recovery: {error}"))?;
    }
    drop(log);
    let (log, again) = open(recovery.boot)?;
    if again.trimmed.is_some() || read_model(&log, Some(&again))? != model {
        return Err(format!(
            "after recovery and two commits: {again:?}, expected {model:?}"
        ));
    }
    log.close()
        .map_err(|error| format!("after recovery: {error}"))?;
    let (log, last) = open(again.boot)?;
    if !last.clean || last.trimmed.is_some() || read_model(&log, Some(&last))? != model {
        return Err(format!(
            "after recovery and a clean close: {last:?}, expected {model:?}"
        ));
    }
    Ok(recovery.trimmed)
}

/// Three segments. The last batch has several records in several sectors.
pub(crate) fn three_segments() -> Vec<Step> {
    vec![
        Step::Commit(vec![Op::Metadata(1), append(700), append(10)]),
        Step::Commit(vec![append(900), append(900)]),
        Step::Reopen,
        Step::Commit(vec![Op::Truncate(1), append(1200), Op::Metadata(2)]),
        Step::Commit(vec![append(1500)]),
        Step::Drop,
        Step::Commit(vec![append(300), append(700)]),
        Step::Commit(vec![append(600), append(20), append(600)]),
    ]
}

/// Random steps. The seed determines them.
pub(crate) fn random_steps(seed: u64, count: usize) -> Vec<Step> {
    let mut rng = fastrand::Rng::with_seed(seed);
    std::iter::repeat_with(|| match rng.u8(..16) {
        0 => Step::Compact(rng.u64(..9)),
        1 => Step::UpdateWatermark,
        2 => Step::Reopen,
        3 => Step::Drop,
        4 => Step::Snapshot(rng.u64(..5)),
        5 => Step::Install(rng.u64(..4), random_ops(&mut rng)),
        _ => Step::Commit(random_ops(&mut rng)),
    })
    .take(count)
    .collect()
}

fn random_ops(rng: &mut fastrand::Rng) -> Vec<Op> {
    (0..rng.u8(1..=4))
        .map(|_| match rng.u8(..8) {
            0 | 1 => Op::Metadata(rng.u8(..)),
            2 => Op::Truncate(rng.u64(..4)),
            _ => Op::Append {
                bytes: [0, 20, 300, 1200][rng.usize(..4)],
                new_term: rng.u8(..5) == 0,
            },
        })
        .collect()
}

/// Whether `RAFT_EVERY_BIT=1` asks for all corruptions, including equivalent ones. This
/// takes ten times as long.
fn tests_every_corruption() -> bool {
    std::env::var_os("RAFT_EVERY_BIT").is_some()
}

/// The bits to flip in the byte at `at`: one, or all eight.
pub(crate) fn bits_to_flip(at: usize) -> Range<usize> {
    if tests_every_corruption() {
        0..8
    } else {
        at % 8..at % 8 + 1
    }
}

/// The bytes of a file to corrupt: all of them, but only one in 17 in the middle of unused zeros.
pub(crate) fn bytes_to_corrupt(content: &[u8]) -> Vec<usize> {
    let is_unused = |at: usize| {
        let around = at.saturating_sub(64)..(at + 64).min(content.len());
        content[around].iter().all(|&byte| byte == 0)
    };
    (0..content.len())
        .filter(|&at| at % 17 == 0 || tests_every_corruption() || !is_unused(at))
        .collect()
}

/// The lengths to truncate a file to: all near a sector boundary or the end, and one in 17 others.
pub(crate) fn lengths_to_truncate(length: usize) -> Vec<usize> {
    (0..length)
        .filter(|&len| {
            len % 17 == 0 || tests_every_corruption() || (len + 8) % 512 <= 16 || len + 64 > length
        })
        .collect()
}
