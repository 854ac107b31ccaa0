//! Every single corruption of a small log: each byte, sector and length of each file, and files
//! that are missing, exchanged or from elsewhere. Opening then returns correct records, or an error
//! that names the location. An inspection comes to the same result.
//!
//! `damage_cases.rs` has corruptions that need an explanation.

use std::collections::HashSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::harness::{
    Active, History, Op, Step, append, bits, build, bytes_to_damage, check_recovery, dir,
    lengths_to_truncate, options, read_model, segments_of, three_segments, two_pages,
};
use crate::inspect::{result_of, verify};
use fastrand::Rng;
use raft_log::{Log, OpenError, Options};
use raft_log_sim::SimDisk;

/// The maximum memory for opening: 1.5 MiB for the index, two buffers of 64 KiB, and small things.
/// If a corrupt length were trusted, it would take more, because these logs allow records of 512
/// MiB.
const OPEN_BYTES_MAX: u64 = (1536 + 200) * 1024;

/// The log to corrupt, and its expected content.
struct Subject {
    disk: SimDisk,
    options: Options,
    steps: Vec<Step>,
    history: History,
    files: Vec<PathBuf>,
    /// The current segment, and the byte range of its last batch.
    active: PathBuf,
    last_batch: Range<usize>,
    /// The end of the log in the current segment.
    end: usize,
    /// The disks that already passed `check_recovery`, by their fingerprints.
    seen: Mutex<HashSet<u64>>,
}

/// The content of a file, which is empty if the file does not exist.
fn bytes_of(disk: &SimDisk, file: &Path) -> Vec<u8> {
    disk.content(file).unwrap_or_default()
}

impl Subject {
    fn new(steps: &[Step], close: bool, mut options: Options) -> Subject {
        options.record_bytes_max = 512 << 20;
        let (disk, history) = build(&options, steps, close);
        // The same log without its last batch shows where that batch is.
        let (before, _) = build(&options, &steps[..steps.len() - 1], false);
        let files = disk.files();
        let segments = files.iter().filter(|file| is_segment(file));
        let changed = |file: &&PathBuf| bytes_of(&disk, file) != bytes_of(&before, file);
        let active: Vec<_> = segments.filter(changed).cloned().collect();
        let [active] = &active[..] else {
            panic!("the last step changed {active:?}")
        };
        let old = bytes_of(&before, active);
        let new = bytes_of(&disk, active);
        let start = (0..new.len()).find(|&at| old[at] != new[at]).unwrap();
        let end = (0..new.len()).rfind(|&at| old[at] != new[at]).unwrap() + 1;
        Subject {
            active: active.clone(),
            last_batch: start..end,
            end,
            disk,
            options,
            steps: steps.to_vec(),
            history,
            files,
            seen: Mutex::default(),
        }
    }
}

fn is_segment(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "seg")
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    /// Nothing is missing, and the log stays usable.
    Whole,
    /// An error named the location.
    Found,
    /// The last batch was removed as an incomplete write, and reported.
    LastBatchTrimmed,
}

/// Opens a corrupt disk and checks the result. An error must name one of `files`, and no offset
/// after the corruption.
fn judge(
    subject: &Subject,
    disk: &SimDisk,
    files: &[&Path],
    at: &Range<usize>,
) -> Result<Verdict, String> {
    disk.kill();
    let verified = verify(disk);
    let mut opened = None;
    let memory = allocation_counter::measure(|| {
        opened = Some(Log::open_with(
            disk.clone(),
            &dir(),
            subject.options.clone(),
        ));
    });
    // The simulated disk copies the files that an opening changes. Only large ones matter.
    let copies = 6 * subject.options.segment_bytes.saturating_sub(8192);
    if memory.bytes_max > OPEN_BYTES_MAX + copies {
        return Err(format!("the opening took {} bytes", memory.bytes_max));
    }
    let opened = opened.unwrap();
    // An inspection accepts any identity.
    let is_foreign = matches!(opened, Err(OpenError::ForeignIdentity { .. }));
    if !is_foreign && verified != result_of(&opened) {
        return Err(format!("opening: {opened:?}, but verify: {verified:?}"));
    }
    let (log, recovery) = match opened {
        Err(OpenError::Corrupt { file, offset, .. })
            if files.contains(&&*file) && offset < at.end as u64 =>
        {
            return Ok(Verdict::Found);
        }
        Err(OpenError::ForeignIdentity { .. }) if files.iter().any(|file| !is_segment(file)) => {
            return Ok(Verdict::Found);
        }
        Err(error) => return Err(format!("names another place: {error}")),
        Ok(opened) => opened,
    };
    let history = &subject.history;
    let found = read_model(&log, Some(&recovery))?;
    let (verdict, history) = if found == history.acknowledged {
        (Verdict::Whole, history.clone())
    } else if found == history.before_last {
        // The corruption may extend beyond the end of the log.
        let within = files == [&*subject.active] && subject.last_batch.start <= at.start;
        let reported = recovery.trimmed.as_ref().is_some_and(|trimmed| {
            trimmed.file == subject.active && trimmed.offset <= at.start as u64
        });
        if history.closed || !within || !reported {
            return Err(format!(
                "the last batch {:?} was trimmed without need or report: {:?}",
                subject.last_batch, recovery.trimmed
            ));
        }
        let acknowledged = found;
        (
            Verdict::LastBatchTrimmed,
            History {
                acknowledged,
                ..history.clone()
            },
        )
    } else {
        return Err(format!(
            "{} records, {:?}",
            found.entries.len(),
            recovery.trimmed
        ));
    };
    // The log must stay usable. This depends only on the bytes, so equal disks are tested once.
    drop(log);
    if subject.seen.lock().unwrap().insert(disk.fingerprint()) {
        check_recovery(disk, &dir(), &subject.options, &history)
            .map_err(|error| format!("afterwards: {error}"))?;
    }
    Ok(verdict)
}

#[derive(Default)]
struct Tally {
    cases: u64,
    found: u64,
    trimmed: u64,
}

impl Tally {
    fn judge(
        &mut self,
        what: &str,
        subject: &Subject,
        disk: &SimDisk,
        files: &[&Path],
        at: Range<usize>,
    ) -> Verdict {
        let verdict = judge(subject, disk, files, &at)
            .unwrap_or_else(|error| panic!("{what} of {files:?}: {error}"));
        self.cases += 1;
        self.found += u64::from(verdict == Verdict::Found);
        self.trimmed += u64::from(verdict == Verdict::LastBatchTrimmed);
        verdict
    }

    /// Corrupts one file. `at` is reduced to the bytes that really changed.
    fn rot(
        &mut self,
        what: &str,
        subject: &Subject,
        file: &Path,
        at: Range<usize>,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Verdict {
        let disk = subject.disk.fork();
        let mut range = at.clone();
        disk.rot(file, |bytes| {
            let before = bytes.get(at.clone()).unwrap_or_default().to_vec();
            change(bytes);
            let after = bytes.get(at.clone()).unwrap_or_default();
            let differs = |nth: &usize| after.get(*nth) != before.get(*nth);
            if let Some(first) = (0..at.len()).find(differs) {
                let last = (0..at.len()).rfind(differs).unwrap_or(first);
                range = at.start + first..at.start + last + 1;
            }
        });
        self.judge(&format!("{what} at {at:?}"), subject, &disk, &[file], range)
    }
}

fn every_byte(subject: &Subject, tally: &mut Tally) {
    for file in &subject.files {
        for at in bytes_to_damage(&bytes_of(&subject.disk, file)) {
            for bit in bits(at) {
                let verdict =
                    tally.rot(&format!("bit {bit}"), subject, file, at..at + 1, |bytes| {
                        bytes[at] ^= 1 << bit;
                    });
                let stale = *file == subject.active && at >= subject.end;
                assert!(
                    !stale || verdict == Verdict::Whole,
                    "bit {bit} of byte {at}, where nothing counts: {verdict:?}"
                );
            }
        }
    }
}

fn every_sector_and_page(subject: &Subject, tally: &mut Tally) {
    for file in &subject.files {
        let length = bytes_of(&subject.disk, file).len();
        for chunk in [512, 4096] {
            for at in (0..length).step_by(chunk) {
                let range = at..(at + chunk).min(length);
                // Zeros, and what a disk may return for a lost sector.
                for byte in [0, 0xa5, 0xff] {
                    tally.rot("a lost sector", subject, file, range.clone(), |bytes| {
                        bytes[range.clone()].fill(byte);
                    });
                }
            }
        }
    }
}

fn every_length(subject: &Subject, tally: &mut Tally) {
    for file in &subject.files {
        let length = bytes_of(&subject.disk, file).len();
        for len in lengths_to_truncate(length) {
            tally.rot("a shorter file", subject, file, len..length, |bytes| {
                bytes.truncate(len);
            });
        }
        for more in [1, 512, 4096] {
            tally.rot(
                "a longer file",
                subject,
                file,
                length..length + more,
                |bytes| {
                    bytes.resize(length + more, 0);
                },
            );
        }
    }
}

fn files_gone_and_swapped(subject: &Subject, tally: &mut Tally) {
    // Files for recycling. The log does not need them.
    let mut spare = HashSet::new();
    for (nth, one) in subject.files.iter().enumerate() {
        let disk = subject.disk.fork();
        disk.lose(one);
        if tally.judge("the loss", subject, &disk, &[one], 0..1) == Verdict::Whole {
            spare.insert(one);
        }
        for two in &subject.files[..nth] {
            let disk = subject.disk.fork();
            let first = bytes_of(&disk, one);
            let second = bytes_of(&disk, two);
            disk.rot(one, |bytes| *bytes = second);
            disk.rot(two, |bytes| *bytes = first);
            let verdict = tally.judge("a swap", subject, &disk, &[one, two], 0..usize::MAX);
            let expected = if spare.contains(one) && spare.contains(two) {
                Verdict::Whole
            } else {
                Verdict::Found
            };
            assert_eq!(verdict, expected, "{one:?} and {two:?} changed places");
        }
        for other in &subject.files {
            let disk = subject.disk.fork();
            disk.rot(one, |bytes| *bytes = bytes_of(&subject.disk, other));
            tally.judge("a copy", subject, &disk, &[one], 0..usize::MAX);
        }
    }
}

/// Replaces each file by the same file of other logs: of another node, of another log of this node,
/// and older copies.
fn files_from_elsewhere(subject: &Subject, tally: &mut Tally) {
    let steps = &subject.steps[..];
    let mut others = subject.options.clone();
    others.identity = b"another node".to_vec();
    let (other_disk, _) = build(&others, steps, true);
    // The payloads depend on the number of the step. Everything else is equal.
    let other_history = [&[Step::UpdateWatermark], steps].concat();
    let (twin, _) = build(&subject.options, &other_history, true);
    let backups = (0..steps.len()).flat_map(|upto| {
        [false, true].map(|close| {
            let (disk, _) = build(&subject.options, &steps[..upto], close);
            (format!("an old copy (step {upto}, closed: {close})"), disk)
        })
    });
    let sources = [
        ("another node's".to_owned(), other_disk),
        ("another log's".to_owned(), twin),
    ];
    for (what, source) in sources.into_iter().chain(backups) {
        for file in &subject.files {
            let theirs = bytes_of(&source, file);
            if theirs.is_empty() || theirs == bytes_of(&subject.disk, file) {
                continue;
            }
            // After a crash, an older copy of the current segment looks like a crash before the
            // last batches. Only a clean close records the end elsewhere.
            if *file == subject.active && !subject.history.closed && what.starts_with("an old") {
                continue;
            }
            let disk = subject.disk.fork();
            disk.rot(file, |bytes| *bytes = theirs);
            // An older superblock may need a compacted segment, and the error names that one. A
            // valid but wrong segment is noticed at the next one, which does not continue it.
            let wanted = source.files();
            let named: Vec<&Path> = match subject.files.iter().position(|name| name == file) {
                Some(nth) if is_segment(file) => subject.files[nth..].iter().take(2),
                _ => wanted.iter().take(usize::MAX),
            }
            .map(PathBuf::as_path)
            .collect();
            tally.judge(&what, subject, &disk, &named, 0..usize::MAX);
        }
    }
}

fn sweep(subject: &Subject) {
    let mut tally = Tally::default();
    every_byte(subject, &mut tally);
    every_sector_and_page(subject, &mut tally);
    every_length(subject, &mut tally);
    files_gone_and_swapped(subject, &mut tally);
    files_from_elsewhere(subject, &mut tally);
    let Tally {
        cases,
        found,
        trimmed,
    } = tally;
    println!(
        "{cases} damages: {found} found, {trimmed} trimmed the last batch, {} without a loss",
        cases - found - trimmed
    );
    assert_eq!(
        trimmed == 0,
        subject.history.closed,
        "only a crash can have torn a batch"
    );
}

/// Compacted files are recycled, and old bytes fill the second page of the current one.
fn recycled() -> Vec<Step> {
    let mut steps = vec![Step::Commit(vec![Op::Metadata(1), append(700), append(10)])];
    for _ in 0..5 {
        steps.push(Step::Commit(vec![append(2500), append(3500)]));
        steps.push(Step::Compact(6));
    }
    steps.extend([
        Step::Drop,
        Step::Commit(vec![append(4500), append(2000), Op::Truncate(1)]),
        Step::Commit(vec![append(800), Op::Metadata(2), append(100)]),
        Step::Commit(vec![append(300), append(20), append(300)]),
    ]);
    steps
}

/// The current segment is recycled, and contains old bytes after the cleared area.
fn recycled_subject(close: bool) -> Subject {
    let subject = Subject::new(&recycled(), close, two_pages());
    let active = Active::of(&subject.disk).unwrap();
    assert_eq!(active.file, subject.active);
    assert!(active.is_recycled(), "{}", active.file.display());
    println!("the log ends at {}", subject.end);
    let (cleared, stale) = active.bytes[subject.end..].split_at(4096 - subject.end);
    assert!(cleared.len() >= 512 && cleared.iter().all(|&byte| byte == 0));
    assert!(stale.iter().filter(|&&byte| byte != 0).count() > 2000);
    subject
}

/// Known faults F-L3, F-L12, F-L16, F-L18, F-L20.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn after_a_clean_close() {
    sweep(&Subject::new(&three_segments(), true, options()));
}

/// Known fault F-L4.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn after_a_crash() {
    sweep(&Subject::new(&three_segments(), false, options()));
}

/// Known fault F-L3.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn recycled_after_a_clean_close() {
    sweep(&recycled_subject(true));
}

/// Known fault F-L4.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn recycled_after_a_crash() {
    sweep(&recycled_subject(false));
}

/// Segments of 2 MiB, which are read in many parts, with records of up to 20,000 bytes. The last
/// batch has many pages.
fn large() -> Vec<Step> {
    let mut rng = Rng::with_seed(1);
    let mut steps = Vec::new();
    for nth in 1..=90 {
        let bytes_max = if nth % 4 == 0 { 20_000 } else { 500 };
        let mut ops = vec![Op::Truncate(rng.u64(..3)), Op::Metadata(nth)];
        ops.extend((0..rng.usize(1..40)).map(|_| append(rng.usize(..bytes_max))));
        steps.push(Step::Commit(ops));
    }
    steps.insert(60, Step::Reopen);
    steps.insert(30, Step::Compact(4));
    steps.push(Step::Commit(vec![append(900); 100]));
    steps
}

/// Corrupts a large log at a random position: in its last batch, at the start of a file, or
/// anywhere. `None` if that could make it look like a log that ends earlier: see `damage_cases.rs`.
fn damage_at_random(subject: &Subject, seed: u64, tally: &mut Tally) -> Option<Verdict> {
    let mut rng = Rng::with_seed(seed);
    let mut file = rng.choice(&subject.files)?;
    let other = bytes_of(&subject.disk, rng.choice(&subject.files)?);
    let at = match rng.u8(..4) {
        0 => {
            file = &subject.active;
            rng.usize(subject.last_batch.clone())
        }
        1 => rng.usize(..8192),
        _ => rng.usize(..bytes_of(&subject.disk, file).len()),
    };
    let bytes = bytes_of(&subject.disk, file);
    let page = at / 4096 * 4096;
    let (what, at, new) = match rng.u8(..5) {
        0 => ("a flipped bit", at, vec![bytes[at] ^ 1 << rng.u8(..8)]),
        1 => ("a sector of zeros", at / 512 * 512, vec![0; 512]),
        2 => ("a page of zeros", page, vec![0; 4096]),
        3 if is_segment(file) => {
            let moved = other.chunks(4096).nth(rng.usize(..other.len() / 4096))?;
            ("a misdirected page", page, moved.to_vec())
        }
        _ => {
            let mut noise = vec![0; rng.usize(1..64 << 10).min(bytes.len() - at)];
            rng.fill(&mut noise);
            ("noise", at, noise)
        }
    };
    let at = at..at + new.len();
    let crashed = !subject.history.closed;
    let end = subject.end;
    if crashed && *file == subject.active && at.start <= subject.last_batch.start && at.end >= end {
        return None;
    }
    let change = |bytes: &mut Vec<u8>| bytes[at.clone()].copy_from_slice(&new);
    Some(tally.rot(
        &format!("seed {seed}: {what}"),
        subject,
        file,
        at.clone(),
        change,
    ))
}

/// Known faults F-L3, F-L4.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn random_damage_to_large_files() {
    for close in [true, false] {
        let options = segments_of(2 << 20);
        let subject = Subject::new(&large(), close, options);
        let mut tally = Tally::default();
        let seeds = xtask_testing::seeds(0..50);
        let cases = seeds.len() as u64;
        for seed in seeds {
            damage_at_random(&subject, seed, &mut tally);
        }

        assert!(!close || tally.trimmed == 0);
        if cases > 1 {
            assert!(tally.found > cases / 4 && (close || tally.trimmed > 0));
        }
    }
}

/// Any number of bytes of the last write may arrive. The rest is removed, and never hides later
/// writes.
fn every_prefix_of_the_last_write(subject: &Subject) {
    let Range { start, end } = subject.last_batch;
    for arrived in 0..end - start {
        let at = start + arrived..end;
        let disk = subject.disk.fork();
        disk.rot(&subject.active, |bytes| bytes[at.clone()].fill(0));
        if subject.disk.content(&subject.active).unwrap()[start..at.start]
            .iter()
            .any(|&byte| byte != 0)
        {
            let verdict = judge(subject, &disk, &[&subject.active], &at);
            assert_eq!(verdict, Ok(Verdict::LastBatchTrimmed), "{arrived} bytes");
        } else {
            // Nothing of the batch arrived.
            let history = History {
                acknowledged: subject.history.before_last.clone(),
                ..subject.history.clone()
            };
            let checked = check_recovery(&disk, &dir(), &subject.options, &history);
            assert_eq!(checked, Ok(None), "{arrived} bytes");
        }
    }
}

/// Known faults F-L1, F-L2.
#[test]
fn every_prefix_of_the_last_write_is_trimmed() {
    every_prefix_of_the_last_write(&Subject::new(&three_segments(), false, options()));
    every_prefix_of_the_last_write(&recycled_subject(false));
}
