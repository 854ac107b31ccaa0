//! `cargo xtask long`: the checks of a release. They take too long for each change, or can fail
//! without one.
//!
//! Most parts run one after the other, and the rest in `LAST_STAGE`. Each result is saved at once
//! (`saved_results.rs`), so the same command continues an interrupted run.
//!
//! A continued run skips what has passed on this commit, and the simulator continues its series of
//! seeds. Seeds that have failed are kept, and run again until they pass. The command fails if a
//! check could not run.

pub(crate) mod baseline;
mod builds;
mod saved_results;
mod seeds;

use std::io::{self, Write};
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use clap::Args;

use self::saved_results::Record;
use self::seeds::Seeds;
use crate::checks::{self, Mode, Outcome, Part, Selection, Stage, Task, needs};
use crate::{bench, cargo, crates, git, kubernetes, mutants, pods, robustness, soak};

/// Run the checks of a release, which takes hours
///
/// Skip the parts that have passed on this commit, so that the same command continues after Ctrl-C.
/// Succeed only if all selected parts have run and passed.
#[derive(Args)]
#[command(after_help = "\
Examples:
  cargo xtask long --status
  cargo xtask long --skip pods,kubernetes
  cargo xtask long --only sim --seeds 20000")]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Print the latest result of each part, and run nothing
    #[arg(long)]
    status: bool,
    /// Also run the parts that have passed on this commit
    #[arg(long)]
    again: bool,
    /// Number of seeds for the part `sim`; other parts with many seeds grow in proportion
    #[arg(long, value_name = "N", default_value = "2000", value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    seeds: u64,
    /// First seed [default: that of a failed or interrupted attempt, or else a random one]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(..1 << 62))]
    first: Option<u64>,
    /// Commit that the parts `upgrade` and `interfaces` compare with; by default the previous
    /// release
    #[arg(long, value_name = "COMMIT", default_value = baseline::PREVIOUS_RELEASE)]
    baseline: String,
}

/// This part is never skipped, because its result changes without a commit.
const ADVISORIES: &str = "advisories";

// These parts need a baseline.
const UPGRADE: &str = "upgrade";
const INTERFACES: &str = "interfaces";

type LongPart = Part<fn(Seeds) -> Result<()>>;

const PARTS: [LongPart; 21] = [
    Part {
        name: ADVISORIES,
        description: "no dependency has a security advisory, or was yanked",
        run: |_| builds::cargo_deny("advisories"),
    },
    Part {
        name: "licences",
        description: "all dependencies have permissive licences",
        run: |_| builds::cargo_deny("licenses"),
    },
    Part {
        name: "benchmarks",
        description: "the benchmarks compile",
        run: |_| builds::benchmarks(),
    },
    Part {
        name: "publishing",
        description: "the crates work under a prefix, from a local registry",
        run: |_| crates::check(true),
    },
    Part {
        name: INTERFACES,
        description: "the public interfaces are compatible with those of the baseline",
        run: |_| baseline::interfaces::check(),
    },
    Part {
        name: UPGRADE,
        description: "rolling upgrades from the baseline, with old and new clients",
        run: |seeds| {
            needs::run_with("the rolling upgrades", "etcdctl", || {
                baseline::upgrade::check(seeds.first)
            })
        },
    },
    Part {
        name: "counts",
        description: "instructions, allocations and system calls have not risen",
        run: |_| needs::run_with("the counts", "valgrind", bench::counts),
    },
    Part {
        name: "mutants",
        description: "mutation tests: mutants that ordinary tests must find",
        run: |_| mutants::long(),
    },
    Part {
        name: "properties",
        description: "property tests and other random tests, with many fresh seeds",
        run: seeds::properties,
    },
    Part {
        name: "sim",
        description: "simulated clusters, with fresh seeds",
        run: |seeds| seeds::simulate("store", seeds, &[]),
    },
    Part {
        name: "sim-database",
        description: "simulated clusters with a database",
        run: |seeds| seeds::simulate("database", seeds.divided_by(4), &["--database"]),
    },
    Part {
        name: "sim-reads",
        description: "simulated clusters with reads at all nodes",
        run: |seeds| seeds::simulate("reads", seeds.divided_by(8), &["--reads-at-all-nodes"]),
    },
    Part {
        name: "sim-orchestrated",
        description: "simulated forwarding, readmissions and priorities",
        run: |seeds| seeds::simulate("orchestrated", seeds, &["--orchestrated"]),
    },
    Part {
        name: "sim-standby",
        description: "simulated replacements by standbys, under network faults",
        run: |seeds| seeds::simulate("standby", seeds.divided_by(8), &seeds::STANDBY),
    },
    Part {
        name: "multi-raft",
        description: "the example with 1,000 groups survives kills, partitions and moves",
        run: seeds::multi_raft,
    },
    Part {
        name: "traces",
        description: "simulated clusters follow the TLA+ specification",
        run: |seeds| seeds::traces(seeds.divided_by(50)),
    },
    Part {
        name: "kubernetes",
        description: "Kubernetes' storage tests",
        run: |_| needs::run_with("Kubernetes' storage tests", "go", kubernetes::long),
    },
    Part {
        name: "pods",
        description: "the Helm chart and the container image on real pods",
        run: |_| needs::run_with("the Helm chart", "micromamba, cgroup v1", pods::long),
    },
    Part {
        name: "robustness",
        description: "etcd's robustness validation",
        run: |seeds| {
            let Seeds { first, count } = seeds.divided_by(20);
            needs::run_with("etcd's validation", "go", || robustness::long(first, count))
        },
    },
    Part {
        name: "soak",
        description: "soak test: a cluster runs for an hour without data loss or leaks",
        run: |seeds| needs::run_with("the soak test", "etcdctl", || soak::long(seeds.first)),
    },
    Part {
        name: "soak-state",
        description: "soak test of an application with a `State` whose types change",
        run: |seeds| soak::app::long(seeds.first),
    },
];

/// The parts with real clusters mostly wait, and leave enough CPU time for the simulations. A
/// simulation has no real clock, and its build has a profile of its own, so it delays no other
/// build.
const LAST_STAGE: Stage = Stage {
    foreground: &["pods", "robustness", "soak", "soak-state"],
    background: &[&[
        "sim",
        "sim-database",
        "sim-reads",
        "sim-orchestrated",
        "sim-standby",
        "traces",
    ]],
};

/// Runs the selected parts that have not passed on this commit.
///
/// # Errors
/// If one of them fails, or cannot run.
pub fn run(arguments: &Arguments) -> Result<()> {
    match arguments.selection.task(&PARTS)? {
        Task::List => checks::list(&PARTS),
        Task::Start(parts) if arguments.status => print_table(&parts, &Record::read(&folder())?)?,
        Task::Start(parts) => run_parts(&parts, arguments)?,
        Task::Report(part, file) => {
            let seeds = Seeds {
                first: arguments.first.expect("`run_part` passes it"),
                count: arguments.seeds,
            };
            checks::report(part.name, file, || (part.run)(seeds))?;
        }
    }
    Ok(())
}

fn run_parts(parts: &[&LongPart], arguments: &Arguments) -> Result<()> {
    let _lock = saved_results::lock(&folder())?;
    let record = Mutex::new(Record::read(&folder())?);
    if parts.iter().any(|part| needs_baseline(part)) {
        baseline::export(&arguments.baseline)
            .context("there is no baseline; `--skip upgrade,interfaces` runs the other checks")?;
    }

    let start = |part: &LongPart, mode| run_part(part, mode, &record, arguments);
    let mut outcomes = Vec::new();
    for part in parts {
        if !LAST_STAGE.names().contains(&part.name) {
            outcomes.push(start(part, Mode::Foreground)?);
        }
    }
    for outcome in LAST_STAGE.run(parts, start) {
        outcomes.push(outcome?);
    }

    print_table(parts, &record.into_inner().expect("no thread panics"))?;
    checks::conclude("long", &outcomes)?;
    ensure!(
        outcomes.iter().all(Outcome::is_ok),
        "some checks could not run; install what they need, or leave their parts out with --skip"
    );
    Ok(())
}

fn run_part(
    part: &LongPart,
    mode: Mode,
    record: &Mutex<Record>,
    arguments: &Arguments,
) -> Result<Outcome> {
    let record = || record.lock().expect("no thread panics");

    let commit = source_of(part)?;
    let may_skip = !arguments.again && arguments.first.is_none() && part.name != ADVISORIES;
    if may_skip && let Some(outcome) = record().passed(part.name, &commit, arguments.seeds) {
        println!(
            "── {}: has passed on {commit}; --again repeats it",
            part.name
        );
        return Ok(outcome.clone());
    }

    let count = arguments.seeds;
    let seeds = match arguments.first {
        Some(first) => Seeds { first, count },
        None => record().next_seeds(part.name, Seeds::fresh(count)),
    };
    record().begin(part.name, &commit, seeds)?;

    let first = format!("--first={}", seeds.first);
    let count = format!("--seeds={}", seeds.count);
    let mut outcome = part.start(&["long", &first, &count], mode);
    if let Some(error) = &mut outcome.error {
        let name = part.name;
        *error += &format!("\nOn another machine: cargo xtask long --only {name} {first} {count}");
        if needs_baseline(part) {
            *error += &format!(" --baseline={}", arguments.baseline);
        }
    }

    record().end(&outcome, &source_of(part)?)?;
    Ok(outcome)
}

fn needs_baseline(part: &LongPart) -> bool {
    [UPGRADE, INTERFACES].contains(&part.name)
}

/// Names the commits for which the result of a part holds.
fn source_of(part: &LongPart) -> Result<String> {
    let commit = git::commit()?;
    if needs_baseline(part)
        && let Some(baseline) = baseline::exported()
    {
        return Ok(format!("{commit} against {baseline}"));
    }
    Ok(commit)
}

fn print_table(parts: &[&LongPart], record: &Record) -> Result<()> {
    let names: Vec<&str> = parts.iter().map(|part| part.name).collect();
    let table = record.table(&names);
    let commit = git::commit()?;

    match writeln!(io::stdout(), "\n{table}\nThe source is now at {commit}.") {
        // A reader such as `head` has seen enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

/// The folder for results and progress.
fn folder() -> std::path::PathBuf {
    cargo::workspace_root().join("target/long")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_stage_names_only_parts_that_exist() {
        for name in LAST_STAGE.names() {
            assert!(PARTS.iter().any(|part| part.name == name), "{name}");
        }
    }
}
