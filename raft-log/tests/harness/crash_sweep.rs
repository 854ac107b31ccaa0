//! The crash sweep. The power fails at every file operation of a workload, with different effects.
//! It fails again at every operation of the recovery. After each failure, the log must equal the
//! model and stay usable.

use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use raft_log::{Files, Log, Options, TrimmedTail};
use raft_log_sim::{Fault, Keep, Operation, SimDisk};

use super::{ActiveSegment, History, Step, check_recovery, dir, read_model, run, run_from};

/// Names the case to replay: `workload/operation/variant`, or
/// `workload/operation/variant/operation/variant` for a failure during recovery. Operations are
/// counted from 1, variants from 0.
pub(crate) const REPLAY: &str = "RAFT_LOG_CRASH";

/// The number of random power failures at each operation.
const RANDOM_POWER_LOSSES: u64 = 8;

/// The operations that recycle a segment, in order.
const RECYCLING: [&str; 4] = [
    "Rename segment",
    "Write segment",
    "SyncAll segment",
    "SyncDir directory",
];

/// Counts the cases that a crash sweep has tested.
#[derive(Debug, Default)]
pub(crate) struct SweepCoverage {
    /// Different disks and histories that were recovered and compared.
    pub(crate) cases: u64,
    /// Cases with a power failure during recovery.
    pub(crate) in_recovery: u64,

    /// Recoveries that removed an incomplete write.
    pub(crate) trims: u64,
    /// The operations during which the power failed, in order, with the kind of their file.
    pub(crate) operations: Vec<String>,
    /// Recycled files whose recycling was interrupted at each of its operations.
    pub(crate) recyclings: u64,
    /// Cases in which the current segment is recycled, with old bytes after the end of the log.
    /// Without those with a power failure during recovery.
    pub(crate) stale_cases: u64,
    /// The cases among `stale_cases` that have an incomplete write.
    pub(crate) stale_trims: u64,
    /// The tested disks and histories, by their hashes, and whether the power had failed during
    /// recovery. Other disks are also tested with such failures, so the two are kept apart.
    seen: HashSet<(u64, u64, bool)>,
}

impl SweepCoverage {
    pub(crate) fn print(&self, what: &str) {
        println!(
            "{what}: {} cases, {} in a recovery, {} trims, {} recyclings, {} stale, {} stale trims",
            self.cases,
            self.in_recovery,
            self.trims,
            self.recyclings,
            self.stale_cases,
            self.stale_trims
        );
    }

    /// Checks that the power failed during each of these operations.
    pub(crate) fn assert_reached(&self, operations: &[&str]) {
        for operation in operations {
            let is_reached = self.operations.iter().any(|found| found == operation);
            assert!(is_reached, "never reached: {operation}");
        }
    }

    /// Counts a power failure during this operation.
    fn record_operation(&mut self, operation: String) {
        self.operations.push(operation);
        if self
            .operations
            .last_chunk::<4>()
            .is_some_and(|last| *last == RECYCLING)
        {
            self.recyclings += 1;
        }
    }

    /// Checks whether recovery has cleared old bytes of a recycled segment.
    fn count_stale_bytes_case(
        &mut self,
        crashed_disk: &SimDisk,
        repaired: &SimDisk,
        trimmed: Option<&TrimmedTail>,
    ) {
        let Some(before) = ActiveSegment::of(crashed_disk).filter(ActiveSegment::is_recycled)
        else {
            return;
        };
        let after = repaired.content(&before.file).unwrap_or_default();
        // After the incomplete write, opening clears only old bytes.
        let from = trimmed.map_or(0, |trimmed| (trimmed.offset + trimmed.bytes) as usize);
        let cleared = |(old, new): (&u8, &u8)| *old != 0 && *new == 0;
        if before.bytes.iter().zip(&after).skip(from).any(cleared) {
            self.stale_cases += 1;
            self.stale_trims += u64::from(trimmed.is_some());
        }
    }
}

/// The last operation, with the kind of its file.
fn describe_last_operation(disk: &SimDisk) -> String {
    let Some((operation, path)) = disk.last_operation() else {
        return "nothing".to_owned();
    };
    let class = match path.extension() {
        _ if operation == Operation::SyncDir || operation == Operation::CreateDir => "directory",
        Some(extension) if extension == "seg" => "segment",
        Some(extension) if extension == "snap" => "snapshot",
        Some(extension) if extension == "tmp" => "temporary file",
        _ => "superblock",
    };
    format!("{operation:?} {class}")
}

/// A workload, on a disk that may have an earlier history.
pub(crate) struct Sweep<'a, F: Files> {
    pub(crate) name: &'a str,
    pub(crate) options: Options,
    pub(crate) base: SimDisk,
    pub(crate) start: History,
    pub(crate) steps: Vec<Step>,
    /// Whether the power also fails during recovery.
    pub(crate) crashes_during_recovery: bool,
    pub(crate) wrap: &'a dyn Fn(SimDisk) -> F,
}

/// A workload that was interrupted by a power failure.
struct Crash {
    operation: u64,
    disk: SimDisk,
    losses: Vec<Keep>,
    history: History,
    /// The hash of `history`.
    history_hash: u64,
}

impl<'a, F: Files> Sweep<'a, F> {
    /// A workload on an empty disk, with power failures during recovery too.
    pub(crate) fn new(
        name: &'a str,
        options: Options,
        steps: Vec<Step>,
        wrap: &'a dyn Fn(SimDisk) -> F,
    ) -> Self {
        Sweep {
            name,
            options,
            base: SimDisk::new(),
            start: History::default(),
            steps,
            crashes_during_recovery: true,
            wrap,
        }
    }

    /// Returns an error for the first case that fails.
    pub(crate) fn run(&self) -> Result<SweepCoverage, String> {
        let mut coverage = SweepCoverage::default();
        let mut operation = 1;

        while let Some(crash) = self.crash(operation)? {
            coverage.record_operation(describe_last_operation(&crash.disk));
            for variant in 0..crash.losses.len() {
                self.test_power_loss(&crash, variant, &mut coverage)?;
            }
            operation += 1;
        }
        Ok(coverage)
    }

    /// Runs one case of [`REPLAY`]. `case` has no workload name.
    pub(crate) fn replay(&self, case: &[u64]) -> Result<SweepCoverage, String> {
        let mut coverage = SweepCoverage::default();
        let crash = self
            .crash(case[0])?
            .ok_or("the workload has no such operation")?;
        let crashed_disk = crash.disk_after_power_loss(case[1] as usize);
        let variant = case[1] as usize;
        if case.len() == 2 {
            self.check(&crash, &crashed_disk, variant, None, &mut coverage)?;
            return Ok(coverage);
        }
        let at = case[2];
        let again = case[3] as usize;
        let torn = self
            .recovery_crashes(&crashed_disk, &mut coverage)
            .remove(at as usize - 1);
        let keep = recovery_losses(&torn, true, at)[again];
        torn.restart(keep);
        self.check(
            &crash,
            &torn,
            variant,
            Some((at, again, keep)),
            &mut coverage,
        )?;
        Ok(coverage)
    }

    /// Runs the workload until this operation. `None` if it has fewer.
    fn crash(&self, operation: u64) -> Result<Option<Crash>, String> {
        let disk = self.base.fork();
        disk.fail(self.base.operations() + operation, Fault::PowerLoss);
        let files = (self.wrap)(disk.clone());
        let history = run_from(
            &files,
            &dir(),
            &self.options,
            &self.steps,
            true,
            self.start.clone(),
        );
        match &history.error {
            None => return Ok(None),
            Some(error) if disk.operations() < self.base.operations() + operation => {
                return Err(format!(
                    "workload {}, with no power lost: {error}",
                    self.name
                ));
            }
            Some(_) => {}
        }
        // The error names the operation, but does not change what must be there.
        let history = History {
            error: None,
            ..history
        };
        Ok(Some(Crash {
            operation,
            losses: disk.power_losses(RANDOM_POWER_LOSSES, operation),
            disk,
            history_hash: BuildHasherDefault::<DefaultHasher>::default().hash_one(&history),
            history,
        }))
    }

    /// Tests one kind of power failure, then recovery, and a power failure at each operation of the
    /// recovery. Those have three variants, and at every eighth case all of them.
    fn test_power_loss(
        &self,
        crash: &Crash,
        variant: usize,
        coverage: &mut SweepCoverage,
    ) -> Result<(), String> {
        let crashed_disk = crash.disk_after_power_loss(variant);
        if !self.check(crash, &crashed_disk, variant, None, coverage)?
            || !self.crashes_during_recovery
        {
            return Ok(());
        }
        let all = variant as u64 % 8 == crash.operation % 8;
        for (torn, at) in self
            .recovery_crashes(&crashed_disk, coverage)
            .iter()
            .zip(1..)
        {
            for (again, &keep) in recovery_losses(torn, all, at).iter().enumerate() {
                let twice = torn.fork();
                twice.restart(keep);
                self.check(crash, &twice, variant, Some((at, again, keep)), coverage)?;
            }
        }
        Ok(())
    }

    /// The disk at each operation of an opening.
    fn recovery_crashes(
        &self,
        crashed_disk: &SimDisk,
        coverage: &mut SweepCoverage,
    ) -> Vec<SimDisk> {
        let disk = crashed_disk.fork();
        disk.record();
        let opened = Log::open_with((self.wrap)(disk.clone()), &dir(), self.options.clone());
        // Other tests check the result.
        if let Ok(recovery) = opened.map(|(_, recovery)| recovery) {
            coverage.count_stale_bytes_case(crashed_disk, &disk, recovery.trimmed.as_ref());
        }
        disk.recorded()
    }

    /// Checks the recovery from a power failure. Returns `false` if the same case was already
    /// tested.
    fn check(
        &self,
        crash: &Crash,
        crashed_disk: &SimDisk,
        variant: usize,
        nested: Option<(u64, usize, Keep)>,
        coverage: &mut SweepCoverage,
    ) -> Result<bool, String> {
        let case = (
            crashed_disk.fingerprint(),
            crash.history_hash,
            nested.is_some(),
        );
        if !coverage.seen.insert(case) {
            return Ok(false);
        }
        coverage.cases += 1;
        coverage.in_recovery += u64::from(nested.is_some());
        let files = (self.wrap)(crashed_disk.fork());
        match check_recovery(&files, &dir(), &self.options, &crash.history) {
            Ok(trimmed) => {
                coverage.trims += u64::from(trimmed.is_some());
            }
            Err(error) => return Err(self.describe(crash, variant, nested, &error)),
        }
        Ok(true)
    }

    fn describe(
        &self,
        crash: &Crash,
        variant: usize,
        nested: Option<(u64, usize, Keep)>,
        error: &str,
    ) -> String {
        let name = self.name;
        let operation = crash.operation;
        let keep = crash.losses[variant];
        let mut case = format!("{name}/{operation}/{variant}");
        let mut location = format!(
            "power lost at operation {operation} ({}), {keep:?}",
            describe_last_operation(&crash.disk)
        );
        if let Some((at, again, keep)) = nested {
            case += &format!("/{at}/{again}");
            location += &format!("; and again at operation {at} of the recovery, {keep:?}");
        }
        let mut message = format!("workload {name}: {location}\n{error}");
        // Other tests repeat their earlier history themselves.
        if self.base.operations() == 0 {
            message +=
                &format!("\nreplay: {REPLAY}={case} cargo test --test raft-log crash::replay");
        }
        message
    }
}

impl Crash {
    fn disk_after_power_loss(&self, variant: usize) -> SimDisk {
        let crashed_disk = self.disk.fork();
        crashed_disk.restart(self.losses[variant]);
        crashed_disk
    }
}

/// The variants of a power failure during recovery. The short list is the start of the long one, so
/// that each variant has one number.
fn recovery_losses(torn: &SimDisk, all: bool, operation: u64) -> Vec<Keep> {
    let mut losses = vec![Keep::Nothing, Keep::All, Keep::Random(operation)];
    if all {
        losses.extend(torn.power_losses(4, operation));
    }
    losses
}

/// Lets each operation of a workload fail once, and restarts the process. Everything acknowledged
/// must be there. What the new process sees must survive a power failure, even if a failed sync has
/// dropped it.
pub(crate) fn fail_each_operation<F: Files>(
    wrap: impl Fn(SimDisk) -> F,
    options: &Options,
    steps: &[Step],
    fault: Fault,
) -> Result<(), String> {
    for operation in 1.. {
        let disk = SimDisk::new();
        disk.fail(operation, fault);
        let history = run(&wrap(disk.clone()), &dir(), options, steps, true);
        if disk.operations() < operation {
            break;
        }
        let at = |error: String| format!("{fault:?} at operation {operation}: {error}");
        disk.kill();
        check_recovery(&wrap(disk.fork()), &dir(), options, &history).map_err(at)?;

        let opened = Log::open_with(wrap(disk.clone()), &dir(), options.clone());
        let (log, recovery) = opened.map_err(|error| at(error.to_string()))?;
        let seen = History {
            acknowledged: read_model(&log, Some(&recovery)).map_err(at)?,
            boot: recovery.boot,
            ..History::default()
        };
        disk.restart(Keep::Nothing);
        check_recovery(&wrap(disk), &dir(), options, &seen).map_err(at)?;
    }
    Ok(())
}
