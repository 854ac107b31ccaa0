//! Every single corruption of a small log: each byte, sector and length of each file, and files
//! that are missing, exchanged or from elsewhere. Opening then returns correct records, or an error
//! that names the location. An inspection comes to the same result.
//!
//! `corruption_cases.rs` has corruptions that need an explanation.

use std::collections::HashSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::harness::{
    ActiveSegment, History, Op, Step, append, bits_to_flip, build, bytes_to_corrupt,
    check_recovery, dir, lengths_to_truncate, options, read_model, segments_of, three_segments,
    two_page_segments,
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
struct TestLog {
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

impl TestLog {
    fn new(steps: &[Step], close: bool, mut options: Options) -> TestLog {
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
        TestLog {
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
    Intact,
    /// An error named the location.
    Detected,
    /// The last batch was removed as an incomplete write, and reported.
    LastBatchTrimmed,
}

/// Opens a corrupt disk and checks the result. An error must name one of `files`, and no offset
/// after the corruption.
fn check_corrupt_disk(
    test_log: &TestLog,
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
            test_log.options.clone(),
        ));
    });
    // The simulated disk copies the files that an opening changes, and has the copy of a trimmed
    // write in memory. Only large files matter.
    let has_trimmed = matches!(&opened, Some(Ok((_, recovery))) if recovery.trimmed.is_some());
    let count = if has_trimmed { 10 } else { 6 };
    let copies = count * test_log.options.segment_bytes.saturating_sub(8192);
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
            return Ok(Verdict::Detected);
        }
        Err(OpenError::ForeignIdentity { .. }) if files.iter().any(|file| !is_segment(file)) => {
            return Ok(Verdict::Detected);
        }
        Err(error) => return Err(format!("names another place: {error}")),
        Ok(opened) => opened,
    };
    let history = &test_log.history;
    let found = read_model(&log, Some(&recovery))?;
    let (verdict, history) = if found == history.acknowledged {
        (Verdict::Intact, history.clone())
    } else if found == history.before_last {
        // The corruption may extend beyond the end of the log.
        let within = files == [&*test_log.active] && test_log.last_batch.start <= at.start;
        let reported = recovery.trimmed.as_ref().is_some_and(|trimmed| {
            trimmed.file == test_log.active && trimmed.offset <= at.start as u64
        });
        if history.closed || !within || !reported {
            return Err(format!(
                "the last batch {:?} was trimmed without need or report: {:?}",
                test_log.last_batch, recovery.trimmed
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
    if test_log.seen.lock().unwrap().insert(disk.fingerprint()) {
        check_recovery(disk, &dir(), &test_log.options, &history)
            .map_err(|error| format!("afterwards: {error}"))?;
    }
    Ok(verdict)
}

#[derive(Default)]
struct VerdictCounts {
    cases: u64,
    found: u64,
    trimmed: u64,
}

impl VerdictCounts {
    fn check_corrupt_disk(
        &mut self,
        what: &str,
        test_log: &TestLog,
        disk: &SimDisk,
        files: &[&Path],
        at: Range<usize>,
    ) -> Verdict {
        let verdict = check_corrupt_disk(test_log, disk, files, &at)
            .unwrap_or_else(|error| panic!("{what} of {files:?}: {error}"));
        self.cases += 1;
        self.found += u64::from(verdict == Verdict::Detected);
        self.trimmed += u64::from(verdict == Verdict::LastBatchTrimmed);
        verdict
    }

    /// Corrupts one file. `at` is reduced to the bytes that really changed.
    fn corrupt_and_check(
        &mut self,
        what: &str,
        test_log: &TestLog,
        file: &Path,
        at: Range<usize>,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Verdict {
        let disk = test_log.disk.fork();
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
        self.check_corrupt_disk(
            &format!("{what} at {at:?}"),
            test_log,
            &disk,
            &[file],
            range,
        )
    }
}

fn corrupt_every_byte(test_log: &TestLog, tally: &mut VerdictCounts) {
    for file in &test_log.files {
        for at in bytes_to_corrupt(&bytes_of(&test_log.disk, file)) {
            for bit in bits_to_flip(at) {
                let verdict = tally.corrupt_and_check(
                    &format!("bit {bit}"),
                    test_log,
                    file,
                    at..at + 1,
                    |bytes| {
                        bytes[at] ^= 1 << bit;
                    },
                );
                let stale = *file == test_log.active && at >= test_log.end;
                assert!(
                    !stale || verdict == Verdict::Intact,
                    "bit {bit} of byte {at}, where nothing counts: {verdict:?}"
                );
            }
        }
    }
}

fn corrupt_every_sector_and_page(test_log: &TestLog, tally: &mut VerdictCounts) {
    for file in &test_log.files {
        let length = bytes_of(&test_log.disk, file).len();
        for chunk in [512, 4096] {
            for at in (0..length).step_by(chunk) {
                let range = at..(at + chunk).min(length);
                // Zeros, and what a disk may return for a lost sector.
                for byte in [0, 0xa5, 0xff] {
                    tally.corrupt_and_check(
                        "a lost sector",
                        test_log,
                        file,
                        range.clone(),
                        |bytes| {
                            bytes[range.clone()].fill(byte);
                        },
                    );
                }
            }
        }
    }
}

fn truncate_to_every_length(test_log: &TestLog, tally: &mut VerdictCounts) {
    for file in &test_log.files {
        let length = bytes_of(&test_log.disk, file).len();
        for len in lengths_to_truncate(length) {
            tally.corrupt_and_check("a shorter file", test_log, file, len..length, |bytes| {
                bytes.truncate(len);
            });
        }
        for more in [1, 512, 4096] {
            tally.corrupt_and_check(
                "a longer file",
                test_log,
                file,
                length..length + more,
                |bytes| {
                    bytes.resize(length + more, 0);
                },
            );
        }
    }
}

fn remove_and_swap_files(test_log: &TestLog, tally: &mut VerdictCounts) {
    // Files for recycling. The log does not need them.
    let mut spare = HashSet::new();
    for (nth, one) in test_log.files.iter().enumerate() {
        let disk = test_log.disk.fork();
        disk.lose(one);
        if tally.check_corrupt_disk("the loss", test_log, &disk, &[one], 0..1) == Verdict::Intact {
            spare.insert(one);
        }
        for two in &test_log.files[..nth] {
            let disk = test_log.disk.fork();
            let first = bytes_of(&disk, one);
            let second = bytes_of(&disk, two);
            disk.rot(one, |bytes| *bytes = second);
            disk.rot(two, |bytes| *bytes = first);
            let verdict =
                tally.check_corrupt_disk("a swap", test_log, &disk, &[one, two], 0..usize::MAX);
            let expected = if spare.contains(one) && spare.contains(two) {
                Verdict::Intact
            } else {
                Verdict::Detected
            };
            assert_eq!(verdict, expected, "{one:?} and {two:?} changed places");
        }
        for other in &test_log.files {
            let disk = test_log.disk.fork();
            disk.rot(one, |bytes| *bytes = bytes_of(&test_log.disk, other));
            tally.check_corrupt_disk("a copy", test_log, &disk, &[one], 0..usize::MAX);
        }
    }
}

/// Replaces each file by the same file of other logs: of another node, of another log of this node,
/// and older copies.
fn substitute_foreign_files(test_log: &TestLog, tally: &mut VerdictCounts) {
    let steps = &test_log.steps[..];
    let mut others = test_log.options.clone();
    others.identity = b"another node".to_vec();
    let (other_disk, _) = build(&others, steps, true);
    // The payloads depend on the number of the step. Everything else is equal.
    let other_history = [&[Step::UpdateWatermark], steps].concat();
    let (twin, _) = build(&test_log.options, &other_history, true);
    let backups = (0..steps.len()).flat_map(|upto| {
        [false, true].map(|close| {
            let (disk, _) = build(&test_log.options, &steps[..upto], close);
            (format!("an old copy (step {upto}, closed: {close})"), disk)
        })
    });
    let sources = [
        ("another node's".to_owned(), other_disk),
        ("another log's".to_owned(), twin),
    ];
    for (what, source) in sources.into_iter().chain(backups) {
        for file in &test_log.files {
            let theirs = bytes_of(&source, file);
            if theirs.is_empty() || theirs == bytes_of(&test_log.disk, file) {
                continue;
            }
            // After a crash, an older copy of the current segment looks like a crash before the
            // last batches. Only a clean close records the end elsewhere.
            if *file == test_log.active && !test_log.history.closed && what.starts_with("an old") {
                continue;
            }
            let disk = test_log.disk.fork();
            disk.rot(file, |bytes| *bytes = theirs);
            // An older superblock may need a compacted segment, and the error names that one. A
            // valid but wrong segment is noticed at the next one, which does not continue it.
            let wanted = source.files();
            let named: Vec<&Path> = match test_log.files.iter().position(|name| name == file) {
                Some(nth) if is_segment(file) => test_log.files[nth..].iter().take(2),
                _ => wanted.iter().take(usize::MAX),
            }
            .map(PathBuf::as_path)
            .collect();
            tally.check_corrupt_disk(&what, test_log, &disk, &named, 0..usize::MAX);
        }
    }
}

fn sweep(test_log: &TestLog) {
    let mut tally = VerdictCounts::default();
    corrupt_every_byte(test_log, &mut tally);
    corrupt_every_sector_and_page(test_log, &mut tally);
    truncate_to_every_length(test_log, &mut tally);
    remove_and_swap_files(test_log, &mut tally);
    substitute_foreign_files(test_log, &mut tally);
    let VerdictCounts {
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
        test_log.history.closed,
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
fn recycled_test_log(close: bool) -> TestLog {
    let test_log = TestLog::new(&recycled(), close, two_page_segments());
    let active = ActiveSegment::of(&test_log.disk).unwrap();
    assert_eq!(active.file, test_log.active);
    assert!(active.is_recycled(), "{}", active.file.display());
    println!("the log ends at {}", test_log.end);
    let (cleared, stale) = active.bytes[test_log.end..].split_at(4096 - test_log.end);
    assert!(cleared.len() >= 512 && cleared.iter().all(|&byte| byte == 0));
    assert!(stale.iter().filter(|&&byte| byte != 0).count() > 2000);
    test_log
}

/// The log must not mistake zeros for its end, trust a corrupt length field, or overlook a file
/// that is missing or contradicts its name.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn corruption_after_a_clean_close_is_detected_or_harmless() {
    sweep(&TestLog::new(&three_segments(), true, options()));
}

/// Bit rot must not be mistaken for a torn tail, because that would truncate committed entries.
/// Alagappan et al. found this fault in several stores:
/// <https://www.usenix.org/conference/fast18/presentation/alagappan>.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn corruption_after_a_crash_is_detected_trimmed_or_harmless() {
    sweep(&TestLog::new(&three_segments(), false, options()));
}

/// Zeros must not be mistaken for the end of the log.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn corrupt_recycled_segment_after_a_clean_close_is_detected_or_harmless() {
    sweep(&recycled_test_log(true));
}

/// Bit rot must not be mistaken for a torn tail.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn corrupt_recycled_segment_after_a_crash_is_detected_trimmed_or_harmless() {
    sweep(&recycled_test_log(false));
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
/// anywhere. `None` if that could make it look like a log that ends earlier: see
/// `corruption_cases.rs`.
fn corrupt_at_random(test_log: &TestLog, seed: u64, tally: &mut VerdictCounts) -> Option<Verdict> {
    let mut rng = Rng::with_seed(seed);
    let mut file = rng.choice(&test_log.files)?;
    let other = bytes_of(&test_log.disk, rng.choice(&test_log.files)?);
    let at = match rng.u8(..4) {
        0 => {
            file = &test_log.active;
            rng.usize(test_log.last_batch.clone())
        }
        1 => rng.usize(..8192),
        _ => rng.usize(..bytes_of(&test_log.disk, file).len()),
    };
    let bytes = bytes_of(&test_log.disk, file);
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
    let crashed = !test_log.history.closed;
    let end = test_log.end;
    if crashed && *file == test_log.active && at.start <= test_log.last_batch.start && at.end >= end
    {
        return None;
    }
    let change = |bytes: &mut Vec<u8>| bytes[at.clone()].copy_from_slice(&new);
    Some(tally.corrupt_and_check(
        &format!("seed {seed}: {what}"),
        test_log,
        file,
        at.clone(),
        change,
    ))
}

/// Zeros must not be mistaken for the end of the log, nor bit rot for a torn tail.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn random_corruption_of_large_segments_yields_no_wrong_record() {
    for close in [true, false] {
        let options = segments_of(2 << 20);
        let test_log = TestLog::new(&large(), close, options);
        let mut tally = VerdictCounts::default();
        let seeds = xtask_testing::seeds(0..50);
        let cases = seeds.len() as u64;
        for seed in seeds {
            corrupt_at_random(&test_log, seed, &mut tally);
        }

        assert!(!close || tally.trimmed == 0);
        if cases > 1 {
            assert!(tally.found > cases / 4 && (close || tally.trimmed > 0));
        }
    }
}

/// Any number of bytes of the last write may arrive. The rest is removed, and never hides later
/// writes.
fn every_prefix_of_the_last_write(test_log: &TestLog) {
    let Range { start, end } = test_log.last_batch;
    for arrived in 0..end - start {
        let at = start + arrived..end;
        let disk = test_log.disk.fork();
        disk.rot(&test_log.active, |bytes| bytes[at.clone()].fill(0));
        if test_log.disk.content(&test_log.active).unwrap()[start..at.start]
            .iter()
            .any(|&byte| byte != 0)
        {
            let verdict = check_corrupt_disk(test_log, &disk, &[&test_log.active], &at);
            assert_eq!(verdict, Ok(Verdict::LastBatchTrimmed), "{arrived} bytes");
        } else {
            // Nothing of the batch arrived.
            let history = History {
                acknowledged: test_log.history.before_last.clone(),
                ..test_log.history.clone()
            };
            let checked = check_recovery(&disk, &dir(), &test_log.options, &history);
            assert_eq!(checked, Ok(None), "{arrived} bytes");
        }
    }
}

/// A torn tail must not be fatal or hide later records, whether it ends within the header or the
/// body of a record.
#[test]
fn every_prefix_of_the_last_write_is_trimmed() {
    every_prefix_of_the_last_write(&TestLog::new(&three_segments(), false, options()));
    every_prefix_of_the_last_write(&recycled_test_log(false));
}
