//! `cargo xtask ci`: all checks that a change must pass.
//!
//! The tests often wait for clocks, disks and other processes. Meanwhile, parts that only compute
//! run in the background, at low priority (`STAGES`). All parts share one target directory, so that
//! each can use what an earlier one has compiled. After a failure, no other part starts. At the
//! end, a table shows the time of each part, and a list names the tests that did not run.

mod alone;
mod background;
mod bare;
mod examples;
mod graph;
pub(crate) mod needs;
mod packages;
mod programs;
mod references;
mod test_program;
mod tidy;

use std::process::Command;
use std::sync::{OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;

use self::background::{Background, Ended};
use self::needs::NotRun;
use self::test_program::TestProgram;
use crate::cargo::{self, Binaries};

/// Run all checks that a change must pass
///
/// Stop at the first check that fails, and print the time of each.
#[derive(Args)]
#[command(
    after_help = "The process tests start real clusters on 127.0.0.1. Some tests need other programs. Without them, \
                  the summary names these tests and what to install. If the variable CI is set, that is a failure."
)]
pub struct Arguments {
    /// Run only this part; can be repeated
    #[arg(long, value_name = "PART", value_parser = clap::builder::PossibleValuesParser::new(PARTS.map(|part| part.name)))]
    only: Vec<String>,
    /// List the parts
    #[arg(long)]
    list: bool,
}

/// A check that can run alone.
pub(crate) struct Part {
    pub(crate) name: &'static str,
    pub(crate) what: &'static str,
    pub(crate) run: fn() -> Result<()>,
}

const PARTS: [Part; 24] = [
    Part {
        name: "fmt",
        what: "formatting",
        run: fmt,
    },
    Part {
        name: "tidy",
        what: "documents, references, licences, purity of the core, leftovers",
        run: tidy::check,
    },
    Part {
        name: "graph",
        what: "dependencies between crates",
        run: graph::check,
    },
    Part {
        name: "build",
        what: "the programs of `cargo xtask cluster`, without warnings",
        run: build,
    },
    Part {
        name: "clippy",
        what: "all tests and examples compile, without warnings",
        run: clippy,
    },
    Part {
        name: "simulator",
        what: "the simulator and the search compile, with all deliberate bugs",
        run: || crate::bugs::programs().map(drop),
    },
    Part {
        name: "quick-start",
        what: "`cargo xtask cluster`: its commands and its page",
        run: quick_start,
    },
    Part {
        name: "process",
        what: "real clusters under faults",
        run: process,
    },
    Part {
        name: "search",
        what: "every state of a small cluster",
        run: crate::search::ci,
    },
    Part {
        name: "bugs",
        what: "deliberate bugs that the search and the simulator must find",
        run: crate::bugs::ci,
    },
    Part {
        name: "sim",
        what: "simulated clusters under faults",
        run: crate::sim::ci,
    },
    Part {
        name: "spec",
        what: "the TLA+ specification: small models, and traces of simulated clusters",
        run: crate::spec::ci,
    },
    Part {
        name: "engine",
        what: "tests of raft-core, raft-log, raft-kv-store and raft-kv-sim",
        run: engine,
    },
    Part {
        name: "test",
        what: "all other tests, and documentation tests",
        run: test,
    },
    Part {
        name: "bare",
        what: "the core without the standard library",
        run: bare::check,
    },
    Part {
        name: "install",
        what: "the programs compile as `cargo install` builds them",
        run: install,
    },
    Part {
        name: "packages",
        what: "`cargo package` works, and each package has the licences",
        run: packages::check,
    },
    Part {
        name: "features",
        what: "each crate compiles alone, without features and with each feature",
        run: alone::features,
    },
    Part {
        name: "oldest-rust",
        what: "everything compiles with the `rust-version` of the manifests",
        run: alone::oldest_rust,
    },
    Part {
        name: "doc",
        what: "documentation without warnings",
        run: doc,
    },
    Part {
        name: "fuzz",
        what: "the fuzz targets compile",
        run: fuzz,
    },
    Part {
        name: "examples",
        what: "the examples in the READMEs, with the dependencies listed there",
        run: examples::check,
    },
    Part {
        name: "replay",
        what: "a seed is the same simulation in every build",
        run: crate::sim::replay,
    },
    Part {
        name: "bench",
        what: "the benchmarks compile (only on request; needs Go)",
        run: bench,
    },
];

/// Lists that run at the same time. The parts of each list run one after the other.
struct Stage {
    parts: &'static [&'static str],
    /// Parts that only compute, and many of them on one core. The next stage does not wait for
    /// them.
    background: [&'static [&'static str]; 2],
}

/// The parts that run if none is named: all except `bench`.
///
/// Only one cargo compiles at a time; others wait for it. The tests of `quick-start` call cargo, so
/// only `engine` runs beside them, which `clippy` has compiled. In the last stage, the parts that
/// compile come first. So they have usually ended when `test` calls cargo.
const STAGES: [Stage; 3] = [
    Stage {
        parts: &["fmt", "tidy", "graph", "build", "clippy"],
        background: [&[], &[]],
    },
    Stage {
        parts: &["quick-start"],
        background: [&["engine"], &[]],
    },
    Stage {
        parts: &["process", "test"],
        background: [
            &[
                "bare",
                "install",
                "packages",
                "features",
                "oldest-rust",
                "doc",
                "fuzz",
                "examples",
            ],
            &["simulator", "sim", "bugs", "spec", "replay", "search"],
        ],
    },
];

/// How a part has ended.
pub(crate) struct Outcome {
    name: &'static str,
    time: Duration,
    has_passed: bool,
    not_run: Vec<NotRun>,
}

impl Outcome {
    fn of_background(part: &Ended) -> Self {
        let printed = part.output.as_ref().map(|output| &output.stdout[..]);
        let printed = String::from_utf8_lossy(printed.unwrap_or_default());
        Self {
            name: part.name,
            time: part.time,
            has_passed: part.has_passed(),
            not_run: needs::noted_in(&printed),
        }
    }

    fn verdict(&self) -> String {
        match (self.has_passed, self.not_run.len()) {
            (false, _) => "FAILED".to_owned(),
            (true, 0) => "ok".to_owned(),
            (true, count) => format!("incomplete: {count} not run"),
        }
    }
}

/// Runs the selected parts.
///
/// # Errors
/// If a part fails. The message has the command that runs it alone.
pub fn run(arguments: &Arguments) -> Result<()> {
    if arguments.list {
        for part in &PARTS {
            println!("{:<11}  {}", part.name, part.what);
        }
        return Ok(());
    }
    ensure!(
        cfg!(target_os = "linux") || !arguments.only.is_empty(),
        "some checks need Linux; choose others with --only, or run `cargo test -p CRATE`"
    );

    let begun = Instant::now();
    let mut outcomes = Vec::new();
    let outcome = if arguments.only.is_empty() {
        run_stages(&mut outcomes)
    } else {
        let named = |part: &&Part| arguments.only.iter().any(|name| name == part.name);
        let mut parts = PARTS.iter().filter(named);
        parts.try_for_each(|part| run_part("ci", part, &mut outcomes))
    };
    print_summary(&outcomes, begun.elapsed());
    outcome
}

fn run_stages(outcomes: &mut Vec<Outcome>) -> Result<()> {
    // Cargo may replace the file of this program. The path stays the same.
    let xtask = std::env::current_exe().context("cannot find this program")?;
    let alone = |name| {
        // The parts in the foreground decide how long everything takes.
        let mut command = Command::new("nice");
        command.args(["-n", "15"]).arg(&xtask);
        command.args(["ci", "--only", name]);
        (name, command)
    };
    let background = Background::ended_by_signals()?;
    let (queues, threads): (Vec<_>, Vec<_>) = [mpsc::channel(), mpsc::channel()]
        .into_iter()
        .map(|(queue, programs)| (queue, background.start(programs)))
        .unzip();
    let outcome = STAGES.iter().try_for_each(|stage| {
        for (queue, names) in queues.iter().zip(stage.background) {
            // If a part has failed, the thread has ended. The failure is shown below.
            let _ = names
                .iter()
                .try_for_each(|name| queue.send(alone(*name)).map_err(drop));
        }
        let parts = PARTS.iter().filter(|part| stage.parts.contains(&part.name));
        // A thread waits for more parts, so it ends only after a failure.
        let mut parts = parts.take_while(|_| !threads.iter().any(JoinHandle::is_finished));
        parts.try_for_each(|part| run_part("ci", part, outcomes))
    });
    drop(queues);
    if outcome.is_err() {
        background.stop();
    }
    let join = |thread: JoinHandle<_>| thread.join().expect("the thread does not panic");
    let mut ended: Vec<Ended> = threads.into_iter().flat_map(join).collect();
    // The output ends with the failure, if there is one.
    ended.sort_by_key(|part| !part.has_passed());
    outcomes.extend(ended.iter().map(Outcome::of_background));
    outcome.and(ended.into_iter().try_for_each(show))
}

/// Runs a part of `cargo xtask COMMAND`, and adds its outcome to the list.
pub(crate) fn run_part(command: &str, part: &Part, outcomes: &mut Vec<Outcome>) -> Result<()> {
    let Part { name, what, run } = part;
    println!("── {name}: {what}");
    let begun = Instant::now();
    let outcome = run();

    outcomes.push(Outcome {
        name,
        time: begun.elapsed(),
        has_passed: outcome.is_ok(),
        not_run: needs::take_noted(),
    });
    outcome.map_err(|error| {
        anyhow!(
            "part `{name}` failed: {error:#}\nhint: `cargo xtask {command} --only {name}` runs it alone"
        )
    })
}

/// Prints the output of a part that ran in the background.
fn show(part: Ended) -> Result<()> {
    let name = part.name;
    let output = part
        .output
        .with_context(|| format!("cannot run part `{name}`"))?;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "part `{name}` failed; see above");
    Ok(())
}

/// Prints the time of each part, and what did not run. The total is less than the sum, because
/// parts run at the same time.
pub(crate) fn print_summary(outcomes: &[Outcome], total: Duration) {
    println!();
    for outcome in outcomes {
        let seconds = outcome.time.as_secs_f64();
        println!(
            "{:<11}  {seconds:>7.1} s  {}",
            outcome.name,
            outcome.verdict()
        );
    }
    println!("{:<11}  {:>7.1} s", "total", total.as_secs_f64());

    let not_run = outcomes.iter().flat_map(|outcome| &outcome.not_run);
    print!("{}", needs::summary(not_run));
}

/// Runs cargo, and shows its output.
fn cargo_passes(arguments: &[&str], environment: &[(&str, &str)]) -> Result<()> {
    let shown = format!("cargo {}", arguments.join(" "));
    println!("   {shown}");
    let status = cargo::command(arguments)
        .envs(environment.iter().copied())
        .status()
        .with_context(|| format!("cannot run `{shown}`"))?;
    if !status.success() {
        bail!("`{shown}` ended with {status}");
    }
    Ok(())
}

fn fmt() -> Result<()> {
    cargo_passes(&["fmt", "--all", "--check"], &[])
}

/// Runs cargo, and fails if the compiler has printed a warning.
fn has_no_warnings(arguments: &[&str]) -> Result<()> {
    cargo_passes(arguments, &[])?;
    // The second time, cargo compiles nothing, and prints only the warnings again.
    let output = cargo::command(&[arguments, &["--quiet"]].concat()).output()?;
    let warnings = String::from_utf8_lossy(&output.stderr);
    ensure!(warnings.is_empty(), "there are warnings; see above");
    Ok(())
}

/// Checks the programs one at a time. So each has only the features that it needs itself, and none
/// for tests.
fn install() -> Result<()> {
    ["raft-kv", "raft-cli"]
        .into_iter()
        .try_for_each(|program| has_no_warnings(&["check", "--bins", "--package", program]))
}

fn doc() -> Result<()> {
    cargo_passes(
        &["doc", "--workspace", "--no-deps", "--all-features"],
        &[("RUSTDOCFLAGS", "-D warnings")],
    )
}

/// How all tests are compiled. It is always the same, so that cargo compiles everything once, and
/// `replay` can use the programs of `test`.
///
/// Clippy is the compiler with more lints. After the tests, `cargo clippy` would check all of the
/// source again, which takes ten times as long as the lints.
pub(crate) const TESTED: [&str; 4] = [
    "--workspace",
    "--all-features",
    "--config",
    "build.rustc-workspace-wrapper='clippy-driver'",
];

/// Compiles and lints all tests, and the examples. Tests run those examples that have a result.
fn clippy() -> Result<()> {
    let all = [&["test", "--no-run"], &TESTED[..]].concat();
    has_no_warnings(&[&all[..], &["--tests", "--examples"]].concat())?;
    has_no_warnings(&[&all[..], &["--test", "process"]].concat())
}

/// The packages whose tests are CPU-bound. The other tests mostly wait for timers, the network or
/// other processes.
const CPU_BOUND: [&str; 4] = ["raft-core", "raft-log", "raft-kv/sim", "raft-kv/store"];

fn engine() -> Result<()> {
    let programs = TestProgram::compile(&["--tests"])?;
    run_tests(&programs, |package| CPU_BOUND.contains(&package))
}

fn test() -> Result<()> {
    run_tests(&Tests::compiled()?.others, |package| {
        !CPU_BOUND.contains(&package)
    })?;
    cargo_passes(&[&["test", "--doc"], &TESTED[..]].concat(), &[])
}

/// Runs the tests of the packages in some folders.
fn run_tests(programs: &[TestProgram], is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    programs
        .iter()
        .filter(|program| program.package.to_str().is_some_and(&is_wanted))
        .try_for_each(|program| program.run(&[], &[]))
}

/// Checks that a package outside of the workspace compiles with its own lock file.
fn package_compiles(manifest: &str, environment: &[(&str, &str)]) -> Result<()> {
    let arguments = [
        "check",
        "--locked",
        "--all-targets",
        "--target-dir",
        "target",
        "--manifest-path",
        manifest,
    ];
    cargo_passes(&arguments, environment)
}

fn fuzz() -> Result<()> {
    // Skip the C++ code of the fuzzer, which would take most of the time. Nothing is linked, so the
    // library need not exist.
    let library = [("CUSTOM_LIBFUZZER_PATH", "/not/linked/libfuzzer.a")];
    package_compiles("raft-core/fuzz/Cargo.toml", &library)?;
    package_compiles("raft-log/fuzz/Cargo.toml", &library)
}

fn bench() -> Result<()> {
    package_compiles("raft-log/bench/Cargo.toml", &[])?;
    package_compiles("raft-core/bench/Cargo.toml", &[])?;
    // Without its node of hiqlite, which takes minutes and uses none of our crates.
    package_compiles("raft-kv/node/sqlite/bench/Cargo.toml", &[])?;
    package_compiles("raft-kv/bench/Cargo.toml", &[])?;

    tool_passes("cc", "-fsyntax-only -Wall -Werror raft-kv/bench/floor.c")?;
    tool_passes("go", "vet -C raft-kv/bench/etcd-load")
}

/// Runs a program other than cargo in the repository.
fn tool_passes(program: &str, arguments: &str) -> Result<()> {
    println!("   {program} {arguments}");
    let status = Command::new(program)
        .args(arguments.split(' '))
        .current_dir(cargo::workspace_root())
        .status()
        .with_context(|| format!("cannot run `{program}`; is it installed?"))?;
    ensure!(status.success(), "`{program}` ended with {status}");
    Ok(())
}

/// Builds the programs without test-only features. Then something may be unused that the tests
/// use.
fn build() -> Result<()> {
    has_no_warnings(&[&["build", "--bins"], &cargo::PROGRAMS[..]].concat())
}

/// Names a folder to the process tests, with the programs that they run. So nothing is compiled
/// only for them.
pub const PROGRAMS_FOLDER: &str = "RAFT_PROGRAMS_FOLDER";

/// Tests of `cargo xtask` commands that call cargo.
const CALL_CARGO: [&str; 3] = ["cluster_command::", "demo_page::", "quick_start::"];

/// Tests that take all processor time, or that fail if the cluster stalls for a moment.
const NEED_THE_MACHINE: [&str; 7] = [
    "slow_disk",
    "etcd::",
    "history::",
    "hostile_network::",
    "lock::",
    "moved_members::",
    "transfers::",
];

fn quick_start() -> Result<()> {
    process_tests("1", &CALL_CARGO)?;
    // These tests have replaced the programs in the target folder with those of `cluster`.
    TestProgram::compile(&["--tests"]).map(drop)
}

fn process() -> Result<()> {
    process_tests("1", &NEED_THE_MACHINE)?;
    // Each test starts several processes, so more than two at a time would not be faster.
    let others = CALL_CARGO.iter().chain(&NEED_THE_MACHINE);
    let skipped: Vec<&str> = others.flat_map(|tests| ["--skip", tests]).collect();
    process_tests("2", &skipped)
}

fn process_tests(threads: &str, filter: &[&str]) -> Result<()> {
    let tests = Tests::compiled()?;
    let environment = [
        ("RUST_TEST_THREADS", threads),
        (PROGRAMS_FOLDER, tests.programs_folder.as_str()),
    ];
    let mut process = tests.process.iter();
    process.try_for_each(|tests| tests.run(filter, &environment))
}

/// The compiled tests.
struct Tests {
    process: Vec<TestProgram>,
    others: Vec<TestProgram>,
    /// See [`PROGRAMS_FOLDER`].
    programs_folder: String,
}

impl Tests {
    /// Calls cargo only the first time. Later, it would wait for parts that compile in the
    /// background.
    fn compiled() -> Result<&'static Self> {
        static TESTS: OnceLock<Tests> = OnceLock::new();
        if let Some(tests) = TESTS.get() {
            return Ok(tests);
        }
        let mut build = cargo::command(&["test", "--no-run", "--tests"]);
        let programs = Binaries::built_by(build.args(TESTED))?;
        let folder = programs.server.with_file_name("tested");
        programs.kept_in(&folder)?;
        let tests = Self {
            process: TestProgram::compile(&["--test", "process"])?,
            others: TestProgram::compile(&["--tests"])?,
            programs_folder: folder.to_str().context("the path is not UTF-8")?.into(),
        };
        Ok(TESTS.get_or_init(|| tests))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_belongs_to_one_stage() {
        let lists = STAGES
            .iter()
            .flat_map(|stage| [stage.parts, stage.background[0], stage.background[1]]);
        let mut staged: Vec<&str> = lists.flatten().copied().chain(["bench"]).collect();
        let mut parts = PARTS.map(|part| part.name);
        staged.sort_unstable();
        parts.sort_unstable();
        assert_eq!(staged, parts);
    }
}
