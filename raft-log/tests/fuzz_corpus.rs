//! Hostile files: the saved inputs of the fuzzer, seeds made by hand, and random bytes.
//!
//! `RAFT_LOG_CORPUS=write cargo test --test raft-log fuzz_corpus::` writes the seeds again, after
//! a change of the format.
//!
//! `cargo xtask fuzz --only directory,segment,snapshot` runs the fuzzer, with the same assertions
//! (`raft-log/tests/hostile/mod.rs`). When it finds a bug, fix it, and save the input in the
//! target's folder in `raft-log/fuzz/corpus`.

use std::fs;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::common::{
    content, open, record, segment, snapshot_file, superblock, used_len, write_snapshot,
};
use crate::harness::{Op, Step, append_in_new_term, build, options};
use crate::hostile::{self, COPY_TAGS, SEAL_ALL, push_part};
use proptest::prelude::*;

use raft_log::inspect::Inspection;
use raft_log::salvage::Salvage;
use raft_log::{Batch, Corruption, Log, OpenError, Record};
use raft_log_sim::{Fault, SimDisk};

type Target = (&'static str, fn(&[u8]));

const TARGETS: [Target; 3] = [
    ("snapshot", hostile::snapshot),
    ("segment", hostile::segment),
    ("directory", hostile::directory),
];

fn fuzz_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz")
}

/// The saved inputs of a target, with their paths.
fn corpus(target: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let dir = fuzz_dir().join("corpus").join(target);
    let files = fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    files
        .into_iter()
        .map(|file| (file.clone(), fs::read(file).unwrap()))
        .collect()
}

#[test]
fn every_fuzz_target_passes_its_corpus() {
    write_seeds_if_asked();
    for (target, function) in TARGETS {
        let inputs = corpus(target);
        assert!(!inputs.is_empty(), "the corpus of {target} is empty");
        for (file, bytes) in &inputs {
            println!("{}", file.display());
            function(bytes);
        }
        println!("{target}: {} inputs", inputs.len());
    }
}

/// A fuzz target that `TARGETS` lacks would run only in the fuzzer.
#[test]
fn every_fuzz_target_is_run_by_these_tests() {
    let mut targets: Vec<String> = fs::read_dir(fuzz_dir().join("fuzz_targets"))
        .unwrap()
        .map(|file| {
            file.unwrap()
                .path()
                .file_stem()
                .unwrap()
                .to_string_lossy()
                .into_owned()
        })
        .collect();
    targets.sort();
    let mut listed = TARGETS.map(|(target, _)| target);
    listed.sort_unstable();
    assert_eq!(targets, listed);
    let manifest = fs::read_to_string(fuzz_dir().join("Cargo.toml")).unwrap();
    for target in listed {
        assert!(
            manifest.contains(&format!("name = \"{target}\"")),
            "{target}"
        );
    }
}

/// If all inputs failed at the same early check, the corpus would be useless.
#[test]
fn fuzz_corpus_gets_past_the_early_checks() {
    let mut sound = 0;
    let mut trimmed = 0;
    let mut corrupt = 0;
    let mut entries = 0;
    for (_, bytes) in corpus("directory") {
        let disk = hostile::image(&bytes);
        let Ok(inspection) = Inspection::open_with(disk, hostile::dir()) else {
            continue;
        };
        match inspection.verify() {
            Ok(verified) => {
                sound += 1;
                trimmed += u32::from(verified.recovery.trimmed.is_some());
                let recovery = verified.recovery;
                entries += u32::from(recovery.last_index >= recovery.first_index);
            }
            Err(OpenError::Corrupt { .. }) => corrupt += 1,
            Err(_) => {}
        }
    }
    println!("{sound} sound, {trimmed} trimmed, {corrupt} damaged, {entries} with entries");
    assert!(sound >= 5 && trimmed >= 1 && corrupt >= 5 && entries >= 3);
}

/// The fuzzer found this checkpoint, whose last entry has a term but no index. After a change of
/// the format, an earlier check might reject the saved input.
#[test]
fn saved_fuzz_input_still_reaches_the_inconsistent_checkpoint() {
    let bytes = fs::read(fuzz_dir().join("corpus/directory/found_checkpoint_terms")).unwrap();
    let inspection = Inspection::open_with(hostile::image(&bytes), hostile::dir()).unwrap();

    let error = inspection.verify().unwrap_err();
    let OpenError::Corrupt { what, .. } = error else {
        panic!("{error}");
    };
    assert_eq!(what, Corruption::Checkpoint);
}

/// A log whose superblock has the highest valid number at this offset.
fn log_with_highest_number(offset: usize) -> SimDisk {
    let mut image = image_of(&small_log(), hostile::SEAL_BLOCKS);
    let mut copy = content(&small_log(), &superblock())[..512].to_vec();
    copy[offset..offset + 8].copy_from_slice(&(u64::MAX >> 1).to_le_bytes());
    for tag in COPY_TAGS {
        push_part(&mut image, tag, &copy);
    }
    hostile::image(&image)
}

#[test]
fn log_with_an_exhausted_counter_is_rejected_unchanged() {
    let (sequence, boot, segment_last) = (16, 24, 40);
    let corruption = |error| match error {
        Some(OpenError::Corrupt { what, .. }) => what,
        other => panic!("{other:?}"),
    };

    for offset in [sequence, boot, segment_last] {
        let disk = log_with_highest_number(offset);
        let before = image_of(&disk, 0);

        let opened = Log::open_with(disk.clone(), hostile::dir(), options());
        assert_eq!(
            corruption(opened.err()),
            Corruption::Counter,
            "offset {offset}"
        );
        assert_eq!(image_of(&disk, 0), before, "offset {offset}");
    }

    // A repair starts a new sequence, but continues the other two.
    for offset in [boot, segment_last] {
        let salvage = Salvage::open_with(log_with_highest_number(offset), hostile::dir());
        assert_eq!(
            corruption(salvage.err()),
            Corruption::Counter,
            "offset {offset}"
        );
    }
}

/// Memory is limited by fixed buffers and the actual size of the files, whatever lengths they
/// state.
#[test]
fn forged_lengths_cause_no_large_allocation() {
    const FIXED: u64 = 2 * 1024 * 1024;
    for (file, bytes) in corpus("directory") {
        let disk = hostile::image(&bytes);
        let length = |file: &PathBuf| disk.content(file).unwrap().len() as u64;
        let there: u64 = disk.files().iter().map(length).sum();
        let bytes = allocation_counter::measure(|| hostile::verify(&disk)).bytes_max;
        assert!(bytes < FIXED + 4 * there, "{bytes} bytes for {file:?}");
    }
}

/// Converts a disk to an input, without the zeros at the end of files.
fn image_of(disk: &SimDisk, mode: u8) -> Vec<u8> {
    let mut image = vec![mode];
    for file in disk.files() {
        let content = content(disk, &file);
        let trimmed = |bytes: &[u8]| bytes[..used_len(bytes)].to_vec();
        let name = file.file_stem().unwrap().to_string_lossy();
        match name.parse() {
            Ok(number) => push_part(&mut image, number, &trimmed(&content)),
            Err(_) => {
                push_part(&mut image, COPY_TAGS[0], &trimmed(&content[..512]));
                push_part(&mut image, COPY_TAGS[1], &trimmed(&content[4096..4608]));
            }
        }
    }
    image
}

fn small_log() -> SimDisk {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    let record = |index, payload| Record {
        index,
        term: 1,
        kind: 2,
        payload,
    };
    log.commit(
        Batch::new()
            .metadata(b"vote")
            .append(record(1, b"one"))
            .append(record(2, b"two")),
    )
    .unwrap();
    log.commit(Batch::new().truncate_from(2).append(record(2, b"more")))
        .unwrap();
    disk.kill();
    disk
}

fn long_log(close: bool) -> SimDisk {
    let steps = [
        Step::Commit(vec![
            Op::Metadata(1),
            append_in_new_term(700),
            append_in_new_term(1500),
        ]),
        Step::Commit(vec![append_in_new_term(1500)]),
        Step::Compact(4),
        Step::Commit(vec![append_in_new_term(1900)]),
        Step::Commit(vec![append_in_new_term(1900)]),
        Step::Compact(4),
    ];
    build(&options(), &steps, close).0
}

fn torn_log() -> SimDisk {
    let disk = small_log();
    let mut log = open(&disk);
    // Only half of the batch is written.
    disk.fail(disk.operations() + 1, Fault::Io);
    log.commit(Batch::new().append(record(3, &[7; 2500])))
        .unwrap_err();
    disk.kill();
    disk
}

/// The offsets of the first record of a segment and of its payload.
const FIRST: usize = 512;
const FIRST_BODY: usize = FIRST + 48;

/// Valid directories, and directories with one extreme number and valid checksums.
fn directories() -> Vec<(String, Vec<u8>)> {
    let mut seeds = Vec::new();
    for (name, disk) in [
        ("small", small_log()),
        ("long", long_log(false)),
        ("closed", long_log(true)),
        ("torn", torn_log()),
    ] {
        seeds.push((format!("{name}_as_it_is"), image_of(&disk, 0)));
        seeds.push((format!("{name}_sealed"), image_of(&disk, SEAL_ALL)));
    }
    let worst = [
        [0xff; 8],
        [0; 8],
        [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
    ];
    // Superblock: sequence, boot, first and last segment, watermark, length of the identity.
    for at in [16, 24, 32, 40, 48, 56, 60] {
        for (nth, value) in worst.iter().enumerate() {
            let disk = small_log();
            let width = if at >= 56 { 4 } else { 8 };
            disk.rot(&superblock(), |bytes| {
                for copy in [0, 4096] {
                    bytes[copy + at..copy + at + width].copy_from_slice(&value[..width]);
                }
            });
            seeds.push((format!("superblock_{at}_{nth}"), image_of(&disk, SEAL_ALL)));
        }
    }
    // Segment: its header, header and payload of the checkpoint, and the record after it.
    let boot_record = FIRST + 128;
    let header = [(16, 8), (24, 8), (32, 4), (36, 4), (40, 8)];
    let record = [(8, 4), (12, 4), (16, 4), (20, 4), (24, 8), (32, 8), (40, 8)];
    let body = [0, 8, 16, 24, 32, 40, 64, 72].map(|at| (FIRST_BODY + at, 8));
    let positions = header
        .into_iter()
        .chain(record.map(|(at, width)| (FIRST + at, width)))
        .chain(body)
        .chain(record.map(|(at, width)| (boot_record + at, width)));
    for (at, width) in positions {
        for (nth, value) in worst.iter().enumerate() {
            let disk = small_log();
            disk.rot(&segment(1), |bytes| {
                bytes[at..at + width].copy_from_slice(&value[..width]);
            });
            seeds.push((format!("segment_{at}_{nth}"), image_of(&disk, SEAL_ALL)));
        }
    }
    seeds
}

fn write_seeds_if_asked() {
    if std::env::var_os("RAFT_LOG_CORPUS").is_none() {
        return;
    }
    let write = |target: &str, name: &str, bytes: &[u8]| {
        let dir = fuzz_dir().join("corpus").join(target);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(format!("seed_{name}")), bytes).unwrap();
    };
    for (name, image) in directories() {
        write("directory", &name, &image);
    }
    for (name, disk) in [("small", small_log()), ("long", long_log(true))] {
        let files = disk.files();
        let first = files
            .iter()
            .find(|file| file.extension().is_some())
            .unwrap();
        let segment = content(&disk, first);
        for mode in [0, SEAL_ALL] {
            let input = [&[mode], &segment[..used_len(&segment)]].concat();
            write("segment", &format!("{name}_{mode}"), &input);
        }
    }
    for (name, len) in [("empty", 0), ("one_block", 100), ("two_blocks", 4093)] {
        let disk = small_log();
        let log = open(&disk);
        write_snapshot(&log, 2, 1, &vec![3; len]);
        let bytes = content(&disk, &snapshot_file(2, 1));
        write("snapshot", name, &[&[0], &bytes[..]].concat());
    }
    for (target, _) in TARGETS {
        write(target, "nothing", b"");
        write(target, "ones", &[0xff; 700]);
    }
}

/// The files of a directory, with their contents.
type Files = Vec<(PathBuf, Vec<u8>)>;

/// The corpus of each target, read once.
static CORPORA: LazyLock<Vec<Files>> =
    LazyLock::new(|| TARGETS.iter().map(|(target, _)| corpus(target)).collect());

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    /// Random bytes as the input of every target.
    #[test]
    fn every_fuzz_target_passes_random_bytes(bytes in prop::collection::vec(any::<u8>(), 0..1200)) {
        for (_, function) in TARGETS {
            function(&bytes);
        }
    }

    /// Saved inputs with a few changed bytes, with or without valid checksums.
    #[test]
    fn every_fuzz_target_passes_mutated_corpus_inputs(
        pick in any::<prop::sample::Index>(),
        mode in any::<Option<u8>>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        for ((_, function), inputs) in TARGETS.iter().zip(CORPORA.iter()) {
            let (_, mut bytes) = pick.get(inputs).clone();
            if bytes.is_empty() {
                continue;
            }
            for (at, byte) in &changes {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            if let Some(mode) = mode {
                bytes[0] = mode;
            }
            function(&bytes);
        }
    }
}
