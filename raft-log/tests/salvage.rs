//! Repairs corrupt logs: what is kept, what is known about the rest, and a power loss at every file
//! operation of a repair.

use std::collections::{BTreeMap, HashMap};

use std::path::{Path, PathBuf};

use crate::common::{
    after_power_losses, append, assert_matches, content, foreign_segment, last_index_or_corruption,
    open, record_in_term, recover, rotate, segment, snapshot_file, superblock, try_open, used_len,
    write_snapshot,
};
use crate::harness::{dir, options, segments_of};
use crate::hostile::seal_block;
use fastrand::Rng;
use raft_log::advanced;
use raft_log::salvage::{End, Remains, Salvage};
use raft_log::{Batch, Corruption, Log, OpenError, RecordId};
use raft_log_sim::SimDisk;

/// A log as Raft writes it: index and term determine an entry, and all entries before it.
#[derive(Default)]
struct WrittenLog {
    disk: SimDisk,
    /// The term of each entry, from index 1 on.
    terms: Vec<u64>,
    /// For each entry that ever existed, the term of the one before it.
    term_before: HashMap<(u64, u64), u64>,
    term: u64,
    metadata: Vec<u8>,
    boot: u64,
}

fn payload(index: u64, term: u64) -> Vec<u8> {
    vec![(index * 7 + term) as u8 | 1; [0, 20, 300, 900][(index + term) as usize % 4]]
}

impl WrittenLog {
    fn random(rng: &mut Rng) -> WrittenLog {
        let mut written = WrittenLog::default();
        let mut log = open(&written.disk);
        written.commit(&mut log, true, rng);
        for _ in 0..rng.u8(3..25) {
            let covered = log.snapshot().map_or(0, |id| id.index);
            match rng.u8(..12) {
                0 => {
                    drop(log);
                    log = open(&written.disk);
                }
                1 if log.last_index() > covered => {
                    let index = rng.u64(covered + 1..=log.last_index());
                    let snapshot = write_snapshot(&log, index, log.term(index).unwrap(), &[1; 700]);
                    log.commit(Batch::new().snapshot(&snapshot)).unwrap();
                    log.compact(index - rng.u64(..2)).unwrap();
                }
                kind => written.commit(&mut log, kind < 5, rng),
            }
        }
        written.boot = log.boot();
        log.update_watermark().unwrap();
        written
    }

    /// Appends entries. A new term replaces some.
    fn commit(&mut self, log: &mut Log<SimDisk>, new_term: bool, rng: &mut Rng) {
        if new_term {
            self.term += 1;
            let covered = log.snapshot().map_or(0, |id| id.index as usize);
            let kept = self.terms.len().saturating_sub(rng.usize(..4));
            self.terms.truncate(kept.max(covered));
        }
        let first = self.last().index + 1;
        let term = self.term;
        let fallback = self.fallback();
        let mut batch = Batch::new();
        if new_term || rng.bool() {
            self.metadata = format!("term {term}, {}", rng.u32(..)).into();
            advanced::set_fallback(&mut batch, &fallback).metadata(&self.metadata);
        }
        batch.truncate_from(first);
        let payloads: Vec<_> = (first..first + rng.u64(1..4))
            .map(|index| payload(index, term))
            .collect();
        for (index, payload) in (first..).zip(&payloads) {
            self.term_before
                .insert((index, term), self.terms.last().copied().unwrap_or(0));
            self.terms.push(term);
            batch.append(record_in_term(index, term, payload));
        }
        log.commit(&batch).unwrap();
    }

    fn fallback(&self) -> Vec<u8> {
        format!("above {}", self.term).into()
    }

    fn last(&self) -> RecordId {
        RecordId {
            index: self.terms.len() as u64,
            term: self.terms.last().copied().unwrap_or(0),
        }
    }

    /// Checks that all entries in the remains once existed, and after the terms that they name.
    fn check_remains(&self, disk: &SimDisk) {
        let remains = Remains::scan(disk.clone(), &dir()).unwrap();
        for run in remains.runs() {
            let term = run.term;
            let before = self.term_before[&(run.first, term)];
            assert_eq!(run.term_before, (before != term).then_some(before));
            for index in run.first..=run.last {
                let records = remains.read(RecordId { index, term }, 0);
                assert_eq!(records[0].payload, payload(index, term));
            }
        }
    }

    /// Checks that a repaired log ends at `kept`, and that this node once had it.
    fn check_repaired(&self, disk: &SimDisk, kept: RecordId) -> Log<SimDisk> {
        let (log, recovery) = recover(disk);
        assert!(recovery.boot > self.boot);
        assert_eq!(log.metadata(), Some(&b"repaired"[..]));
        assert_eq!(
            (log.last_index(), log.term(kept.index)),
            (kept.index, Some(kept.term))
        );
        assert_eq!(
            log.snapshot().map_or(0, |id| id.index) + 1,
            log.first_index()
        );
        for index in log.first_index()..=log.last_index() {
            let record = log.reader().read(index, 0).unwrap().remove(0);
            assert_eq!(record.payload, payload(index, record.term));
            assert_eq!(
                log.term(index - 1),
                Some(self.term_before[&(index, record.term)])
            );
        }
        log
    }
}

fn salvage(disk: &SimDisk) -> Result<Salvage<SimDisk>, OpenError> {
    Salvage::open_with(disk.clone(), &dir())
}

fn repair(salvage: Salvage<SimDisk>) -> Result<(), OpenError> {
    salvage.repair(options(), b"repaired", b"next")
}

fn flip_bytes(disk: &SimDisk, file: &Path, at: usize, length: usize) {
    disk.rot(file, |bytes| {
        bytes
            .iter_mut()
            .skip(at)
            .take(length)
            .for_each(|byte| *byte ^= 0x55);
    });
}

/// Removes, shortens or zeroes one file, makes a sector unreadable, or changes bytes in several.
fn corrupt_at_random(disk: &SimDisk, rng: &mut Rng) {
    let how = rng.u8(..9);
    for _ in 0..how.saturating_sub(4).max(1) {
        let file = rng.choice(disk.files()).unwrap();
        let at = rng.usize(..=used_len(&content(disk, &file)));
        let length = [1, 8, 512, 4096][rng.usize(..4)];
        match how {
            0 => disk.lose(&file),
            1 => disk.rot(&file, |bytes| bytes.truncate(at)),
            2 => disk.rot(&file, |bytes| {
                bytes
                    .iter_mut()
                    .skip(at)
                    .take(length)
                    .for_each(|byte| *byte = 0);
            }),
            3 => disk.break_sector(&file, at as u64),
            _ => flip_bytes(disk, &file, at, length),
        }
    }
}

/// The contents of all segments and snapshots.
fn contents(disk: &SimDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = disk
        .files()
        .into_iter()
        .filter(|file| !file.ends_with("superblock"));
    files
        .map(|file| (file.clone(), content(disk, &file)))
        .collect()
}

#[test]
fn random_corruption_is_reported_accurately_and_repaired() {
    let seeds = xtask_testing::seeds(0..400);
    let cases = seeds.len();
    let mut whole = 0;
    let mut shorter = 0;
    let mut unknown = 0;
    for seed in seeds {
        let mut rng = Rng::with_seed(seed);
        let written = WrittenLog::random(&mut rng);
        let disk = &written.disk;
        corrupt_at_random(disk, &mut rng);
        // Corruption that an opening does not notice must have cost nothing.
        if let Ok((log, _)) = try_open(&disk.fork()) {
            assert_eq!(log.last_index(), written.last().index);
            assert_eq!(log.metadata(), Some(&*written.metadata));
        }
        let before = contents(disk);
        let Ok(salvage) = salvage(disk) else {
            assert!(raft_log::advanced::peek_identity_with(disk, &dir()).is_err());
            continue;
        };
        assert!(
            salvage
                .fallback
                .as_ref()
                .is_none_or(|found| *found == written.fallback())
        );
        let kept = salvage.kept;
        written.check_remains(disk);
        match &salvage.end {
            End::Known { last, metadata } => {
                assert_eq!(
                    (*last, metadata.as_ref()),
                    (written.last(), Some(&written.metadata))
                );
                *(if kept == *last {
                    &mut whole
                } else {
                    &mut shorter
                }) += 1;
            }
            End::MetadataLost { last } => {
                assert_eq!(*last, written.last());
                shorter += 1;
            }
            // Without it, the caller could not continue.
            End::Unknown if salvage.fallback.is_none() => continue,
            End::Unknown => unknown += 1,
        }
        repair(salvage).unwrap();
        let mut log = written.check_repaired(disk, kept);
        let after = contents(disk);
        assert!(
            before
                .values()
                .all(|old| after.values().any(|new| new == old))
        );
        log.commit(advanced::remove_corrupt_files(&mut Batch::new()))
            .unwrap();
        let is_left = |file: &PathBuf| {
            before.contains_key(file) || file.extension() == Some("damaged".as_ref())
        };
        let left = disk.files().into_iter().filter(is_left).count();
        assert_eq!(left, usize::from(log.snapshot().is_some()));
        drop(log);
        let _ = written.check_repaired(disk, kept);
    }
    let least = cases / 10;
    assert!(
        whole.min(shorter).min(2 * unknown) >= least,
        "{whole}, {shorter}, {unknown}"
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_power_loss_leaves_a_log_that_is_repaired_or_can_be_repaired_again() {
    for seed in xtask_testing::seeds(0..3) {
        let mut rng = Rng::with_seed(seed);
        let (written, first) = loop {
            let written = WrittenLog::random(&mut rng);
            corrupt_at_random(&written.disk, &mut rng);
            if try_open(&written.disk.fork()).is_err()
                && let Ok(first) = salvage(&written.disk)
                && first.reader.last_index() > first.reader.first_index()
            {
                break (written, first);
            }
        };
        let expected = (first.kept, first.end.clone(), first.fallback.clone());
        written.disk.record();
        repair(first).unwrap();
        for moment in written.disk.recorded() {
            for (_, disk) in after_power_losses(&moment, 1, seed) {
                if try_open(&disk).is_err() {
                    let again = salvage(&disk).unwrap();
                    assert_eq!(
                        (again.kept, again.end.clone(), again.fallback.clone()),
                        expected
                    );
                    repair(again).unwrap();
                }
                let _ = written.check_repaired(&disk, expected.0);
            }
        }
    }
}

/// Three segments with records of 1500 bytes, metadata and a fallback. Returns the last index.
fn three_segments(disk: &SimDisk) -> u64 {
    let mut log = open(disk);
    log.commit(advanced::set_fallback(&mut Batch::new(), b"far").metadata(b"vote"))
        .unwrap();
    rotate(&mut log, 2);
    log.last_index()
}

#[test]
fn repair_on_a_full_disk_fails_without_losing_a_file() {
    let disk = SimDisk::new();
    let last = three_segments(&disk);
    flip_bytes(&disk, &segment(2), 1000, 1);
    let before = contents(&disk);
    let bytes: usize = before.values().map(Vec::len).sum();
    disk.set_capacity(Some(bytes as u64 + 2 * 8192 + 100));
    let error = repair(salvage(&disk).unwrap()).unwrap_err();
    assert_matches!(&error, OpenError::Io(failure) if failure.is_full());
    assert_matches!(
        last_index_or_corruption(&disk),
        Err((_, Corruption::RepairInterrupted))
    );

    disk.set_capacity(None);
    let again = salvage(&disk).unwrap();
    assert_matches!(again.end, End::Known { last: found, .. } if found.index == last);
    repair(again).unwrap();
    assert!(
        before
            .iter()
            .all(|(file, bytes)| content(&disk, file) == *bytes)
    );
}

#[test]
fn log_end_without_superblock_is_known_only_if_no_segment_can_be_missing() {
    let disk = SimDisk::new();
    let last = three_segments(&disk);
    disk.lose(&superblock());
    let found = salvage(&disk.fork()).unwrap();
    assert_eq!((&*found.identity, found.kept.index), (&b"sim"[..], last));
    assert!(matches!(found.end, End::Known { .. }) && found.fallback.is_none());
    // Segment 3 is the last one in use, and segment 4 was prepared.
    for number in [3, 4] {
        disk.lose(&segment(number));
        assert_eq!(salvage(&disk.fork()).unwrap().end, End::Unknown);
    }
}

#[test]
fn fallback_metadata_survives_one_lost_superblock_copy_unless_outdated() {
    let disk = SimDisk::new();
    three_segments(&disk);
    let old = content(&disk, &superblock());
    open(&disk)
        .commit(advanced::set_fallback(&mut Batch::new(), b"farther"))
        .unwrap();
    for copy in [0, 4096] {
        let disk = disk.fork();
        flip_bytes(&disk, &superblock(), copy, 1);
        assert_eq!(salvage(&disk).unwrap().fallback.unwrap(), b"farther");
    }
    disk.rot(&superblock(), |bytes| *bytes = old);
    assert_eq!(salvage(&disk).unwrap().fallback, None);
}

#[test]
fn salvage_rejects_a_segment_of_another_log() {
    let disk = SimDisk::new();
    three_segments(&disk);
    disk.rot(&segment(1), |bytes| *bytes = foreign_segment());
    let error = salvage(&disk).unwrap_err();
    assert_matches!(
        error,
        OpenError::Corrupt {
            what: Corruption::SegmentForeign,
            ..
        }
    );
}

#[test]
fn corrupt_last_batch_is_reported_if_no_crash_explains_it() {
    let disk = SimDisk::new();
    append(&mut open(&disk), 1500).unwrap();
    let end = used_len(&content(&disk, &segment(1)));
    let is_reported = |disk: &SimDisk| match try_open(disk) {
        Ok((log, recovery)) => {
            assert!(log.last_index() == 0 && recovery.trimmed.is_some());
            false
        }
        Err(error) => matches!(
            error,
            OpenError::Corrupt {
                what: Corruption::LastBatch,
                ..
            }
        ),
    };
    // A disk that loses power during a write may leave any bytes in a sector.
    let changed = disk.fork();
    flip_bytes(&changed, &segment(1), end - 700, 1);
    assert!(!is_reported(&changed));
    // A sector of zeros may never have been written.
    disk.rot(&segment(1), |bytes| bytes[1024..1536].fill(0));
    assert!(!is_reported(&disk.fork()));
    // But one crash does not interrupt two writes.
    flip_bytes(&disk, &superblock(), 4096, 1);
    assert!(is_reported(&disk));
}

#[test]
fn scrub_and_inspection_name_every_corrupt_file() {
    let files = |errors: Vec<OpenError>| -> Vec<_> {
        let file = |error| match error {
            OpenError::Corrupt { file, .. } => file,
            error => panic!("{error}"),
        };
        errors.into_iter().map(file).collect()
    };

    // Corruption of a header or a checkpoint hides where the segment before it ends.
    for at in [20, 520, 1000] {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        rotate(&mut log, 3);
        flip_bytes(&disk, &superblock(), 4096, 1);
        flip_bytes(&disk, &segment(3), at, 1);
        flip_bytes(&disk, &segment(2), 1000, 1);

        let expected = [superblock(), segment(3), segment(2)];
        assert_eq!(files(advanced::scrub(&log.reader(), |_| true)), expected);

        drop(log);
        let dir = superblock().parent().unwrap().to_owned();
        let inspection = raft_log::inspect::Inspection::open_with(disk, &dir).unwrap();
        assert_eq!(files(inspection.corrupt_files()), expected);
    }
}

#[test]
fn open_log_detects_corrupt_files_and_replaces_them_by_compaction() {
    let positions = [(superblock(), 0), (superblock(), 4096)];
    let in_segments = (1..=3).flat_map(|number| [20, 520, 1000].map(|at| (segment(number), at)));
    for (file, at) in positions.into_iter().chain(in_segments) {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        rotate(&mut log, 2);
        assert!(advanced::scrub(&log.reader(), |_| true).is_empty());
        flip_bytes(&disk, &file, at, 1);
        let errors = advanced::scrub(&log.reader(), |_| true);
        assert_matches!(&errors[..], [OpenError::Corrupt { file: found, .. }] if *found == file);

        let last = advanced::retire_segments(&mut log).unwrap();
        append(&mut log, 100).unwrap();
        log.compact(last).unwrap();
        assert!(advanced::scrub(&log.reader(), |_| true).is_empty());
        assert!((1..=3).all(|number| disk.content(&segment(number)).is_none()));
        drop(log);
        assert_eq!(open(&disk).last_index(), last + 1);
    }
}

#[test]
fn opening_restores_a_shortened_superblock_durably() {
    let disk = SimDisk::new();
    drop(open(&disk));
    let file = dir().join(raft_log::advanced::SUPERBLOCK);
    disk.rot(&file, |bytes| bytes.truncate(1000));
    drop(open(&disk));
    let restored = content(&disk, &file);
    assert!(restored.len() > 4096);
    disk.restart(raft_log_sim::Keep::Nothing);
    assert_eq!(content(&disk, &file), restored);
}

#[test]
fn local_corruption_loses_only_the_affected_records() {
    // A header, a checkpoint, an entry in the middle, and the unused end of the last segment.
    for (number, at, lost) in [
        (2, 0, 0),
        (3, 0, 0),
        (2, 520, 0),
        (2, 1000, 1),
        (3, 8000, 0),
    ] {
        let disk = SimDisk::new();
        let last = three_segments(&disk);
        flip_bytes(&disk, &segment(number), at, 8);
        // The end does not depend on both copies of the superblock.
        flip_bytes(&disk, &superblock(), 4096, 1);
        let found = salvage(&disk).unwrap();
        assert_matches!(found.end, End::Known { last: end, .. } if end.index == last);
        repair(found).unwrap();
        let runs = Remains::scan(disk.clone(), &dir()).unwrap().runs();
        let readable: u64 = runs.iter().map(|run| run.last + 1 - run.first).sum();
        assert_eq!(readable, last - lost, "segment {number}, byte {at}");
    }
}

#[test]
fn log_end_without_metadata_is_known_only_if_never_repaired() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    log.commit(advanced::set_fallback(&mut Batch::new(), b"far").metadata(b"vote"))
        .unwrap();
    drop(log);
    for (number, is_known) in [(1, true), (3, false)] {
        let mut log = open(&disk);
        append(&mut log, 1500).unwrap();
        append(&mut log, 100).unwrap();
        drop(log);
        flip_bytes(&disk, &segment(number), 0, 1024);
        let found = salvage(&disk).unwrap();
        assert_eq!(matches!(found.end, End::MetadataLost { .. }), is_known);
        assert_eq!(found.end == End::Unknown, !is_known);
        repair(found).unwrap();
    }
}

#[test]
fn two_corrupt_snapshot_copies_combine_into_an_intact_one() {
    let copies = [100, 6000].map(|at| {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        let snapshot = write_snapshot(&log, 7, 1, &[1; 10_000]);
        log.commit(Batch::new().install_snapshot(&snapshot))
            .unwrap();
        drop(log);
        flip_bytes(&disk, &snapshot_file(7, 1), at, 1);
        repair(salvage(&disk).unwrap()).unwrap();
        Remains::scan(disk, &dir()).unwrap()
    });
    let log = open(&SimDisk::new());
    let id = copies[0].snapshots()[0];
    let mut receiver = log.snapshots().receive(id).unwrap();
    let copies = copies.map(|copy| copy.open_snapshot(RecordId { index: 7, term: 1 }));
    let mut used = Vec::new();
    for part in id.parts() {
        let length = (part.end - part.start) as usize;
        let read = |nth: usize| copies[nth].read_part(part.start, length).unwrap();
        let nth = (0..2).find(|&nth| receiver.valid_bytes(&read(nth)) == length);
        receiver.write(&read(nth.unwrap())).unwrap();
        used.push(nth.unwrap());
    }

    assert!(used.contains(&0) && used.contains(&1), "{used:?}");
    assert_eq!(receiver.finish().unwrap().id(), id);
}

#[test]
fn a_second_repair_keeps_the_snapshot_that_the_first_has_set_aside() {
    let disk = SimDisk::new();
    let mut intact = Vec::new();
    for at in [1000, 6000] {
        let mut log = open(&disk);
        let snapshot = write_snapshot(&log, 7, 1, &[1; 10_000]);
        log.commit(Batch::new().install_snapshot(&snapshot))
            .unwrap();
        drop(log);

        intact = content(&disk, &snapshot_file(7, 1));
        flip_bytes(&disk, &snapshot_file(7, 1), at, 1);
        repair(salvage(&disk).unwrap()).unwrap();
    }

    let remains = Remains::scan(disk.clone(), &dir()).unwrap();
    let block = |offset: usize| {
        let copies = remains.open_snapshot(RecordId { index: 7, term: 1 });
        copies.read_part(offset as u64, 4096)
    };
    // Each file has the only intact copy of one of them.
    for offset in [512, 512 + 4096] {
        assert_eq!(block(offset).unwrap(), intact[offset..][..4096]);
    }
    assert_eq!(remains.snapshots().len(), 1);

    let mut log = open(&disk);
    log.commit(advanced::remove_corrupt_files(&mut Batch::new()))
        .unwrap();
    assert_eq!(block(512), None);
}

#[test]
fn entries_stay_readable_without_the_superblock_a_header_and_the_right_length() {
    let disk = SimDisk::new();
    let last = three_segments(&disk);
    let first_header = content(&disk, &segment(1))[..512].to_vec();

    disk.lose(&superblock());
    disk.rot(&segment(1), |bytes| bytes.truncate(used_len(bytes) + 8));
    disk.rot(&segment(2), |bytes| {
        bytes[..512].copy_from_slice(&first_header);
    });
    disk.rot(&segment(3), |bytes| {
        bytes[..512].fill(0);
        bytes.push(0);
    });

    let remains = Remains::scan(disk, &dir()).unwrap();
    for index in 1..=last {
        let records = remains.read(RecordId { index, term: 1 }, 0);
        assert_eq!(records.len(), 1, "entry {index}");
    }
}

/// Entry 1 has term 1. Entries of term 2 follow it over this number of borders of segments, and are
/// replaced with two entries of term 3. Returns the segment and the offset of the first of these.
fn truncate_across(disk: &SimDisk, borders: u64) -> (PathBuf, usize) {
    let mut log = open(disk);
    log.commit(advanced::set_fallback(&mut Batch::new(), b"far").metadata(b"vote"))
        .unwrap();
    append(&mut log, 100).unwrap();
    while log.last_index() < 2 || log.counters().rotations < borders {
        let entry = record_in_term(log.last_index() + 1, 2, &[2; 1000]);
        log.commit(Batch::new().append(entry)).unwrap();
    }

    let mut batch = Batch::new();
    batch.metadata(b"vote 3").truncate_from(2);
    batch.append(record_in_term(2, 3, b"first of term 3"));
    log.commit(&batch).unwrap();

    let file = segment(borders + 1);
    let offset = used_len(&content(disk, &file)) - b"first of term 3".len() - 48;
    log.commit(Batch::new().append(record_in_term(3, 3, b"next")))
        .unwrap();
    (file, offset)
}

fn term_before_term_3(disk: &SimDisk) -> Option<u64> {
    let runs = Remains::scan(disk.clone(), &dir()).unwrap().runs();
    let run = runs.iter().find(|run| (run.first, run.term) == (2, 3));
    run.unwrap().term_before
}

#[test]
fn previous_term_is_recovered_after_a_truncation_across_segments() {
    for borders in 0..4 {
        let disk = SimDisk::new();
        truncate_across(&disk, borders);
        assert_eq!(term_before_term_3(&disk), Some(1), "{borders} borders");
    }
}

#[test]
fn first_entry_of_a_term_is_salvaged_from_an_otherwise_destroyed_segment() {
    let disk = SimDisk::new();
    let (file, offset) = truncate_across(&disk, 1);

    disk.rot(&file, |bytes| {
        bytes[..offset].fill(0);
        bytes[offset + 64..].fill(0);
    });
    assert_eq!(term_before_term_3(&disk), Some(1));
}

#[test]
fn lost_truncation_record_before_a_new_term_loses_no_entry() {
    let disk = SimDisk::new();
    let (file, offset) = truncate_across(&disk, 1);

    flip_bytes(&disk, &file, offset - 48, 1);
    assert_eq!(salvage(&disk).unwrap().kept, RecordId { index: 3, term: 3 });
}

/// Two segments. The second has three batches, and two unused pages. Returns where each batch ends.
fn partly_used_segment(disk: &SimDisk) -> (u64, Vec<usize>) {
    let (mut log, _) = Log::open_with(disk.clone(), &dir(), segments_of(3 * 4096)).unwrap();
    log.commit(advanced::set_fallback(&mut Batch::new(), b"far").metadata(b"vote"))
        .unwrap();
    rotate(&mut log, 1);

    let mut ends = Vec::new();
    for _ in 0..3 {
        append(&mut log, 96).unwrap();
        ends.push(used_len(&content(disk, &segment(2))));
    }

    // After a clean close, the superblock would also show where the log ends.
    disk.kill();
    (log.last_index(), ends)
}

/// A copy of the disk in which segment 2 has this length. Bit 0 of `losses` also removes its
/// header, and bit 1 the superblock.
fn resized(disk: &SimDisk, length: usize, losses: u8) -> SimDisk {
    let disk = disk.fork();
    disk.rot(&segment(2), |bytes| bytes.resize(length, 0xee));
    if losses & 1 != 0 {
        flip_bytes(&disk, &segment(2), 0, 512);
    }
    if losses & 2 != 0 {
        disk.lose(&superblock());
    }
    disk
}

#[test]
fn wrong_segment_length_loses_nothing_if_the_trailing_zeros_remain() {
    let disk = SimDisk::new();
    let (index, _) = partly_used_segment(&disk);
    let last = RecordId { index, term: 1 };

    for length in [4096, 4097, 3 * 4096 - 1, 3 * 4096 + 1, 5 * 4096] {
        for losses in 0..4 {
            println!("length {length}, losses {losses}");
            let disk = resized(&disk, length, losses);
            disk.rot(&segment(1), |bytes| bytes.push(0));
            disk.rot(&segment(3), |bytes| bytes.push(0));

            let found = salvage(&disk).unwrap();
            let metadata = Some(b"vote".to_vec());
            assert_eq!(found.end, End::Known { last, metadata });

            repair(found).unwrap();
            let records = open(&disk).reader().read(1, 1 << 20).unwrap();
            assert_eq!(records.len() as u64, index);
        }
    }
}

#[test]
fn log_end_is_unknown_if_the_file_is_cut_right_after_a_batch() {
    let disk = SimDisk::new();
    let (index, ends) = partly_used_segment(&disk);

    for (&end, kept) in ends.iter().zip(index - 2..) {
        for (length, losses) in
            (end..end + 50).flat_map(|at| (0..4).map(move |losses| (at, losses)))
        {
            let found = salvage(&resized(&disk, length, losses)).unwrap();
            assert_eq!(found.end, End::Unknown, "length {length}, losses {losses}");
            assert_eq!(found.kept.index, kept);
        }
    }
}

/// A log whose last entry has 100 bytes. Returns it, the entry, and the offset at which it ends.
fn log_with_a_last_entry(disk: &SimDisk) -> (Log<SimDisk>, RecordId, usize) {
    let mut log = open(disk);
    log.commit(advanced::set_fallback(&mut Batch::new(), b"far").metadata(b"vote"))
        .unwrap();
    append(&mut log, 100).unwrap();
    append(&mut log, 100).unwrap();

    let index = log.last_index();
    let term = log.term(index).unwrap();
    let bytes = content(disk, &segment(1));
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    (log, RecordId { index, term }, end)
}

#[test]
fn superblock_identifies_a_corrupt_last_entry_after_a_clean_close() {
    let disk = SimDisk::new();
    let (log, last, end) = log_with_a_last_entry(&disk);
    log.close().unwrap();

    for filler in [0, 0xff] {
        let disk = disk.fork();
        disk.rot(&segment(1), |bytes| bytes[end - 90..end + 90].fill(filler));

        let found = salvage(&disk).unwrap();
        assert_eq!(found.end, End::MetadataLost { last });
        assert_eq!(found.kept.index, last.index - 1);
    }
}

#[test]
fn superblock_of_an_idle_log_identifies_a_corrupt_last_entry() {
    let disk = SimDisk::new();
    let (mut log, last, end) = log_with_a_last_entry(&disk);
    log.update_watermark().unwrap();
    drop(log);

    flip_bytes(&disk, &segment(1), end - 50, 1);

    assert_eq!(salvage(&disk).unwrap().end, End::MetadataLost { last });
}

#[test]
fn log_end_is_unknown_if_corruption_may_hide_a_later_write() {
    for (reopens, filler) in [(false, 0), (false, 0xff), (true, 0), (true, 0xff)] {
        let disk = SimDisk::new();
        let (mut log, _, end) = log_with_a_last_entry(&disk);
        if reopens {
            log.close().unwrap();
            log = open(&disk);
        } else {
            log.update_watermark().unwrap();
        }
        append(&mut log, 100).unwrap();
        drop(log);

        let watermark = end.next_multiple_of(8);
        for from in (watermark - 96..watermark).step_by(8) {
            let disk = disk.fork();
            disk.rot(&segment(1), |bytes| bytes[from..end + 400].fill(filler));
            assert_eq!(salvage(&disk).unwrap().end, End::Unknown, "from {from}");
        }
    }
}

#[test]
fn a_segment_that_was_cut_to_its_header_does_not_count_as_prepared() {
    let disk = SimDisk::new();
    partly_used_segment(&disk);

    let disk = resized(&disk, 512, 2);
    disk.lose(&segment(3));
    assert_eq!(salvage(&disk).unwrap().end, End::Unknown);
}

#[test]
fn misplaced_segment_header_loses_no_entry() {
    let disk = SimDisk::new();
    let (index, _) = partly_used_segment(&disk);
    let header = content(&disk, &segment(1))[..512].to_vec();
    disk.rot(&segment(2), |bytes| bytes[..512].copy_from_slice(&header));

    let found = salvage(&disk).unwrap();
    assert_matches!(found.end, End::Known { last, .. } if last == found.kept);
    repair(found).unwrap();
    assert_eq!(open(&disk).last_index(), index);
}

#[test]
fn entries_of_unknown_later_boots_stay_readable_after_a_repair() {
    for is_outdated in [false, true] {
        let disk = SimDisk::new();
        rotate(&mut open(&disk), 1);
        let old = content(&disk, &superblock());
        for _ in 0..10 {
            drop(open(&disk));
        }
        let mut log = open(&disk);
        rotate(&mut log, 2);
        let index = log.last_index();
        drop(log);

        if is_outdated {
            disk.rot(&superblock(), |bytes| *bytes = old);
        } else {
            disk.lose(&superblock());
        }
        // These have all records and headers that name a later boot.
        disk.lose(&segment(2));
        for number in 3..=5 {
            flip_bytes(&disk, &segment(number), 0, 512);
        }

        repair(salvage(&disk).unwrap()).unwrap();
        let remains = Remains::scan(disk.clone(), &dir()).unwrap();
        assert_eq!(remains.read(RecordId { index, term: 1 }, 0).len(), 1);
    }
}

#[test]
fn a_log_of_a_newer_version_is_neither_opened_nor_repaired() {
    let disk = SimDisk::new();
    three_segments(&disk);
    for file in disk.files() {
        disk.rot(&file, |bytes| {
            for block in bytes
                .chunks_mut(4096)
                .filter(|block| block.starts_with(b"RLOG"))
            {
                block[8] = 3;
                seal_block(block);
            }
        });
    }
    let before = (contents(&disk), content(&disk, &superblock()));

    let check = |error: OpenError| {
        assert_matches!(error, OpenError::UnknownVersion { found: 3, .. });
        assert!(error.to_string().contains("that wrote it"), "{error}");
    };
    check(try_open(&disk).unwrap_err());
    check(salvage(&disk).unwrap_err());
    check(Remains::scan(disk.clone(), &dir()).unwrap_err());
    assert_eq!((contents(&disk), content(&disk, &superblock())), before);

    disk.lose(&superblock());
    check(salvage(&disk).unwrap_err());
}
