//! Judges whether memory, descriptors, threads and disk stop growing.
//!
//! Caches fill during the first third of a run. The last third may then use only a little more than
//! the second. Snapshots and repairs cause peaks, but a leak raises the floor between them. So the
//! *level* of a third is its lower quartile, or for the heap its minimum.
//!
//! Memory is judged twice. The *heap* is what a node has allocated and not freed, so it shows a
//! leak soonest. Resident memory also includes the free space that the allocator retains.
//!
//! A leak that stays within the tolerances below does not fail a run.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Result, ensure};
use xtask_process::mimalloc::Page;
use xtask_process::usage;

use super::cluster::{NEVER_REPLACED, NEVER_STOPPED};
use super::corruption::DATA_FILES;

/// The minimum number of samples in a third of a run. With fewer, its level would be random.
const SAMPLES_MIN: usize = 10;

/// By how much the level of the application's heap may rise.
const APP_HEAP_TOLERANCE_KIB: f64 = 128.0;

/// By how much the level of the store's heap may rise. Its caches make it vary more.
const STORE_HEAP_TOLERANCE_KIB: f64 = 1024.0;

/// A block of the store's heap counts with at most this size. A reused buffer, such as the log's,
/// doubles its capacity when a batch does not fit, which can be late in a run. So a single
/// growing block shows only in resident memory, while a growing number of blocks still counts.
const BLOCK_BYTES_JUDGED_MAX: u64 = 256 << 10;

/// A repair may copy the whole store into one data file, which the keys that never change then keep
/// in use: the store tolerates that much garbage. So the disk usage alternates between two levels,
/// for many minutes each. Of the largest data file, only what exceeds this size is judged.
/// `store/leaked_files.rs` finds a leaked file of any size.
const DATA_FILE_BYTES_USUAL: u64 = 8 << 20;

/// The resource usage of a node at one moment.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    memory_kib: u64,
    descriptors: u64,
    threads: u64,
    disk_bytes: u64,
    largest_data_file_bytes: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Sample {
    /// The time since the start of the run.
    pub(super) at: Duration,
    pub(super) node: u8,
    pub(super) pid: u32,
    pub(super) usage: Usage,
}

pub(super) struct Resource {
    pub(super) name: &'static str,
    pub(super) amount: fn(&Usage) -> f64,
    /// By how much a level may rise.
    tolerance: fn(f64) -> f64,
    /// The nodes on which a leak would add up.
    nodes: &'static [u8],
}

const APP_MEMORY: Resource = Resource {
    name: "Memory in MiB",
    amount: |usage| usage.memory_kib as f64 / 1024.0,
    tolerance: |level| (level * 0.1).max(2.0),
    nodes: &[NEVER_STOPPED],
};

/// mimalloc gives each thread its own pages for each size of block, and a page that has once been
/// full stays resident while it is in use. The store has about 400 such pages, with 43 to 58 MiB
/// together. Their number does not grow, but their resident part creeps towards that size: by about
/// 1 MiB in 20 minutes, and in steps of 2 MiB when a thread has its first burst of work. A third of
/// a run may have one such step.
const STORE_MEMORY: Resource = Resource {
    tolerance: |_| 4.0,
    ..APP_MEMORY
};

const DISK: Resource = Resource {
    name: "Disk in MiB",
    amount: |usage| usage.disk_bytes as f64 / 1024.0 / 1024.0,
    tolerance: |level| level * 0.15,
    nodes: &[NEVER_STOPPED, NEVER_REPLACED],
};

const DESCRIPTORS: Resource = Resource {
    name: "File descriptors",
    amount: |usage| usage.descriptors as f64,
    tolerance: |level| (level * 0.08).max(3.0),
    nodes: &[NEVER_STOPPED],
};

const THREADS: Resource = Resource {
    name: "Threads",
    amount: |usage| usage.threads as f64,
    tolerance: |_| 2.0,
    nodes: &[NEVER_STOPPED],
};

pub(super) const STORE_RESOURCES: [Resource; 4] = [STORE_MEMORY, DISK, DESCRIPTORS, THREADS];
const APP_RESOURCES: [Resource; 4] = [APP_MEMORY, DISK, DESCRIPTORS, THREADS];

impl Usage {
    /// Measures a running node. Fails if its process has ended.
    pub(super) fn measure(pid: u32, data_dir: &Path) -> io::Result<Usage> {
        Ok(Usage {
            memory_kib: usage::anonymous_kib(pid)?,
            descriptors: usage::descriptors(pid)?,
            threads: usage::threads(pid)?,
            disk_bytes: bytes_in(data_dir),
            largest_data_file_bytes: largest_data_file_bytes(data_dir),
        })
    }

    /// The part of the usage that must not grow.
    fn judged(mut self) -> Usage {
        let usual = self.largest_data_file_bytes.min(DATA_FILE_BYTES_USUAL);
        self.disk_bytes = self.disk_bytes.saturating_sub(usual);
        self
    }
}

/// The part of the store's heap that must not grow.
pub(super) fn judged_heap_bytes(pages: &[Page]) -> u64 {
    pages
        .iter()
        .map(|page| page.used_blocks * page.block_bytes.min(BLOCK_BYTES_JUDGED_MAX))
        .sum()
}

fn largest_data_file_bytes(data_dir: &Path) -> u64 {
    let entries = fs::read_dir(data_dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| (DATA_FILES.has_name)(&entry.file_name().to_string_lossy()));
    let sizes = files.filter_map(|entry| Some(entry.metadata().ok()?.len()));
    sizes.max().unwrap_or(0)
}

/// The total size of a folder, without the files that the node removes meanwhile.
fn bytes_in(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// Prints the levels of the store, and fails if one keeps rising.
pub(super) fn judge_store(samples: &[Sample], heap_bytes: &[u64]) -> Result<()> {
    let verdict = judge_resources(samples, &STORE_RESOURCES);
    verdict.and(judge_heap(heap_bytes, |_| STORE_HEAP_TOLERANCE_KIB))
}

/// Prints the levels of the application, and fails if one keeps rising.
pub(super) fn judge_app(samples: &[Sample], heap_bytes: &[u64]) -> Result<()> {
    let verdict = judge_resources(samples, &APP_RESOURCES);
    verdict.and(judge_heap(heap_bytes, |_| APP_HEAP_TOLERANCE_KIB))
}

fn judge_resources(samples: &[Sample], resources: &[Resource]) -> Result<()> {
    let of_node = |node: u8| samples.iter().filter(move |sample| sample.node == node);
    let mut pids: Vec<u32> = of_node(NEVER_STOPPED).map(|sample| sample.pid).collect();
    pids.dedup();
    ensure!(
        pids.len() == 1,
        "n{NEVER_STOPPED} must keep its process, because a restart hides leaks"
    );

    println!("\nThe level in each third of the run:");
    let mut verdict = Ok(());
    for resource in resources {
        for node in resource.nodes {
            let name = format!("{} of n{node}", resource.name);
            let amounts = of_node(*node).map(|sample| (resource.amount)(&sample.usage.judged()));
            let levels = levels(amounts.collect(), 25)?;
            verdict = verdict.and(judge_levels(&name, levels, resource.tolerance));
        }
    }
    verdict
}

fn judge_heap(bytes: &[u64], tolerance: fn(f64) -> f64) -> Result<()> {
    let name = format!("Heap in KiB of n{NEVER_STOPPED}");
    let amounts = bytes.iter().map(|bytes| *bytes as f64 / 1024.0);

    // The heap may stay above its floor for a whole round, which could raise a quartile.
    let minima = levels(amounts.collect(), 0)?;
    judge_levels(&name, minima, tolerance)
}

fn judge_levels(name: &str, levels: [f64; 3], tolerance: fn(f64) -> f64) -> Result<()> {
    let [first, second, last] = levels;
    let limit = second + tolerance(second);
    println!("{name:>24} {first:8.2} {second:8.2} {last:8.2}  (at most {limit:.2})");

    ensure!(
        last <= limit,
        "still growing: {name}, from {second:.2} to {last:.2}"
    );
    Ok(())
}

/// A percentile of each third.
fn levels(mut amounts: Vec<f64>, percentile: usize) -> Result<[f64; 3]> {
    let length = amounts.len() / 3;
    ensure!(
        length >= SAMPLES_MIN,
        "{} samples are too few to judge growth",
        amounts.len()
    );

    let mut levels = [0.0; 3];
    for (level, third) in levels.iter_mut().zip(amounts.chunks_mut(length)) {
        let (_, amount, _) =
            third.select_nth_unstable_by(length * percentile / 100, f64::total_cmp);
        *level = *amount;
    }
    Ok(levels)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An hour with caches that fill, and with peaks. `change` also gets the minute.
    fn samples(change: fn(&mut Sample, u64)) -> Vec<Sample> {
        let mut samples = Vec::new();
        for minute in 0..60 {
            for node in [NEVER_STOPPED, NEVER_REPLACED] {
                let amount = 25 + minute.min(15) + minute % 2 * minute;
                let usage = Usage {
                    memory_kib: amount << 10,
                    descriptors: amount,
                    threads: amount,
                    disk_bytes: amount << 20,
                    largest_data_file_bytes: 0,
                };
                let mut sample = Sample {
                    at: Duration::from_secs(minute * 60),
                    node,
                    pid: 7,
                    usage,
                };
                change(&mut sample, minute);
                samples.push(sample);
            }
        }
        samples
    }

    /// The heap in each minute of an hour.
    fn heap(leaked_kib_per_minute: u64) -> Vec<u64> {
        let bytes = |minute: u64| (9 << 20) + ((minute * leaked_kib_per_minute) << 10);
        (0..60).map(bytes).collect()
    }

    fn verdict(change: fn(&mut Sample, u64)) -> Result<()> {
        judge_app(&samples(change), &heap(0))
    }

    #[track_caller]
    fn assert_fails(part: &str, change: fn(&mut Sample, u64)) {
        let error = verdict(change).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }

    #[test]
    fn filling_caches_and_peaks_do_not_count_as_growth() {
        verdict(|_, _| {}).unwrap();
    }

    /// Seed 332269980 had a large data file from a repair during most of its last third.
    #[test]
    fn data_file_of_one_repair_does_not_count_as_growth() {
        fn add_files(sample: &mut Sample, count: u64, mib: u64) {
            sample.usage.disk_bytes += (count * mib) << 20;
            sample.usage.largest_data_file_bytes = (count.min(1) * mib) << 20;
        }

        verdict(|sample, minute| add_files(sample, minute / 40, 7)).unwrap();
        assert_fails("Disk", |sample, minute| add_files(sample, minute / 20, 7));
        assert_fails("Disk", |sample, minute| add_files(sample, 1, minute / 2));
    }

    #[test]
    fn largest_data_file_size_ignores_files_still_being_received() {
        let folder = tempfile::tempdir().unwrap();
        for (name, bytes) in [("data-1", 1), ("data-2", 2), ("data-3.received", 3)] {
            fs::write(folder.path().join(name), vec![0; bytes]).unwrap();
        }
        assert_eq!(largest_data_file_bytes(folder.path()), 2);
    }

    #[test]
    fn a_slow_leak_of_each_resource_is_found() {
        assert_fails("Memory", |sample, minute| {
            sample.usage.memory_kib += minute * 300;
        });
        assert_fails("Disk", |sample, minute| {
            sample.usage.disk_bytes += minute << 19;
        });
        assert_fails("descriptors", |sample, minute| {
            sample.usage.descriptors += minute / 3;
        });
        assert_fails("Threads", |sample, minute| {
            sample.usage.threads += minute / 6;
        });
    }

    #[test]
    fn a_small_leak_of_the_heap_is_found() {
        let samples = samples(|_, _| {});
        let app_error = judge_app(&samples, &heap(7)).unwrap_err();
        let store_error = judge_store(&samples, &heap(60)).unwrap_err();

        assert!(app_error.to_string().contains("Heap"), "{app_error}");
        assert!(store_error.to_string().contains("Heap"), "{store_error}");
    }

    /// With seed 24849462, the log's write buffer grew from 768 to 1536 KiB after 100 minutes.
    #[test]
    fn a_buffer_that_doubles_is_accepted_but_leaked_large_blocks_are_not() {
        let verdict = |page: fn(u64) -> Page| {
            let heap_bytes = (0..60).map(|minute| judged_heap_bytes(&[page(minute)]));
            judge_store(&samples(|_, _| {}), &heap_bytes.collect::<Vec<_>>())
        };

        let doubled_buffer = verdict(|minute| Page {
            block_bytes: (1536 << 10) << (minute / 40),
            used_blocks: 1,
        });
        doubled_buffer.unwrap();

        let leaked_blocks = verdict(|minute| Page {
            block_bytes: 512 << 10,
            used_blocks: minute / 4,
        });
        let error = leaked_blocks.unwrap_err();
        assert!(error.to_string().contains("Heap"), "{error}");
    }

    /// With seed 24849462, the store's resident memory rose from 20.4 to 22.7 MiB.
    #[test]
    fn a_step_of_the_stores_resident_memory_is_accepted_but_fast_growth_is_not() {
        let step = samples(|sample, minute| {
            sample.usage.memory_kib = if minute < 40 { 20_900 } else { 23_200 };
        });
        judge_store(&step, &heap(0)).unwrap();

        let growth = samples(|sample, minute| sample.usage.memory_kib = 20_900 + minute * 300);
        let error = judge_store(&growth, &heap(0)).unwrap_err();
        assert!(error.to_string().contains("Memory"), "{error}");
    }

    #[test]
    fn disk_usage_that_grows_with_each_node_kill_is_reported() {
        assert_fails("Disk in MiB of n2", |sample, minute| {
            if sample.node == NEVER_REPLACED {
                sample.pid = minute as u32;
                sample.usage.disk_bytes += minute << 19;
            }
        });
    }

    #[test]
    fn samples_that_could_hide_a_leak_are_rejected() {
        assert_fails("restart", |sample, minute| sample.pid = minute as u32 / 30);
        assert_fails("too few", |sample, minute| {
            sample.node += minute as u8 / 5 * 2;
        });
    }
}
