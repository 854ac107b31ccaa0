//! `cargo xtask ci`: all checks that a change must pass.
//!
//! The quick tests come first. The other tests often wait for clocks, disks and processes.
//! Meanwhile, parts that only compute run in the background (`STAGES`). All parts share the target
//! directory with `cargo test`, so that each can use what an earlier one has compiled.

mod dependency_graph;
pub(crate) mod examples;
mod guarantee_evidence;
pub(crate) mod links;
mod no_std_build;
mod references;
mod scripts;
mod standalone_builds;
mod test_files;
mod tidy;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::checks::{self, Outcome, Part, Selection, Stage, Task};
use crate::test::{self, Test, TestBinary, Tier};
use crate::{cargo, cargo_json};

/// Run all checks that a change must pass
///
/// Run the quick tests first, continue after a failure, and print the time of each part.
#[derive(Args)]
#[command(
    after_help = "The process tests start real clusters on 127.0.0.1. Some tests need other programs. Without them, \
                  the summary names these tests and what to install. If the variable CI is set, that is a failure."
)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
}

/// Selects the benchmark of whole clusters, which is not a member of the workspace.
const CLUSTER_BENCHMARK: &str = "--manifest-path=raft-kv/bench/Cargo.toml";

const PARTS: [Part; 25] = [
    Part {
        name: "test",
        description: "`cargo test`: the quick tests, and those in the documentation",
        run: || {
            cargo_passes(
                &["test", "--no-fail-fast", "--config=.ci/timeout.toml"],
                &[],
            )
        },
    },
    Part {
        name: "fmt",
        description: "formatting",
        run: fmt,
    },
    Part {
        name: "tidy",
        description: "documents, references, licences, purity of the core, leftovers",
        run: tidy::check,
    },
    Part {
        name: "graph",
        description: "dependencies between crates",
        run: dependency_graph::check,
    },
    Part {
        name: "build",
        description: "the binaries of `cargo xtask cluster`, without warnings",
        run: build,
    },
    Part {
        name: "clippy",
        description: "all crates, tests and examples have no warnings",
        run: clippy,
    },
    Part {
        name: "scripts",
        description: "the scripts of the demo and the web UI pass a linter and a type check",
        run: scripts::check,
    },
    Part {
        name: "simulator",
        description: "the simulator and the search compile, with all mutations",
        run: || crate::mutants::build_binaries().map(drop),
    },
    Part {
        name: "quick-start",
        description: "`cargo xtask cluster`: its commands and its page",
        run: quick_start,
    },
    Part {
        name: "process",
        description: "real clusters under faults",
        run: process,
    },
    Part {
        name: "search",
        description: "model checking: every state of a small cluster",
        run: crate::search::ci,
    },
    Part {
        name: "mutants",
        description: "mutation tests: mutants that the search and the simulator must find",
        run: crate::mutants::ci,
    },
    Part {
        name: "sim",
        description: "simulated clusters under faults",
        run: crate::sim::ci,
    },
    Part {
        name: "spec",
        description: "the TLA+ specification: small models, and traces of simulated clusters",
        run: crate::spec::ci,
    },
    Part {
        name: "slow",
        description: "tests that are slow, or need more than Rust",
        run: || test::ci(&TestBinary::of_cargo_test()?, is_slow),
    },
    Part {
        name: "bare",
        description: "the core without the standard library",
        run: no_std_build::check,
    },
    Part {
        name: "install",
        description: "each binary compiles alone, with the features that `cargo install` gives it",
        run: install,
    },
    Part {
        name: "packages",
        description: "the crates can be packaged under a prefix, each with the licences",
        run: || crate::crates::check(false),
    },
    Part {
        name: "features",
        description: "each crate compiles alone, without features and with each feature",
        run: standalone_builds::features,
    },
    Part {
        name: "doc",
        description: "documentation without warnings",
        run: doc,
    },
    Part {
        name: "systems",
        description: "all crates compile for macOS and Windows",
        run: crate::portability::compile::ci,
    },
    Part {
        name: "fuzz",
        description: "the fuzz targets compile, and their seeds are valid",
        run: crate::fuzz::ci,
    },
    Part {
        name: "examples",
        description: "the examples in the READMEs, with the dependencies listed there",
        run: examples::check,
    },
    Part {
        name: "replay",
        description: "a seed is the same simulation in every build",
        run: crate::sim::replay,
    },
    Part {
        name: "alone",
        description: "timing-sensitive tests, while nothing else runs",
        run: || test::ci(&TestBinary::all(&[])?, |test| test.mark.tier == Tier::Alone),
    },
];

/// The order of the parts. Each stage waits for the one before.
///
/// `build` and `quick-start` replace the binaries that `slow` starts, so they never run beside it.
/// Only one cargo at a time compiles with a profile, and the simulator has one of its own.
const STAGES: [Stage; 4] = [
    Stage {
        foreground: &["test"],
        background: &[],
    },
    Stage {
        foreground: &["fmt", "tidy", "graph", "clippy", "build", "quick-start"],
        background: &[&["simulator"], &["scripts"]],
    },
    Stage {
        foreground: &["slow", "process", "replay"],
        background: &[
            &[
                "bare", "install", "packages", "features", "doc", "systems", "fuzz", "examples",
            ],
            &["sim", "mutants", "spec", "search"],
        ],
    },
    Stage {
        foreground: &["alone"],
        background: &[],
    },
];

/// Runs the selected parts.
///
/// # Errors
/// If a part fails. The message has the command that repeats the failed parts.
pub fn run(arguments: &Arguments) -> Result<()> {
    match arguments.selection.task(&PARTS)? {
        Task::List => checks::list(&PARTS),
        Task::Start(parts) => run_stages(&parts)?,
        Task::Report(part, file) => checks::report(part.name, file, part.run)?,
    }
    Ok(())
}

fn run_stages(selected: &[&Part]) -> Result<()> {
    ensure!(
        cfg!(target_os = "linux") || selected.len() < PARTS.len(),
        "some checks need Linux; choose others with --only, or run `cargo test -p CRATE`"
    );

    let begun = Instant::now();
    let outcomes: Vec<Outcome> = STAGES
        .iter()
        .flat_map(|stage| stage.run(selected, |part, mode| part.start(&["ci"], mode)))
        .collect();

    checks::print_table(&outcomes, begun.elapsed());
    checks::conclude("ci", &outcomes)
}

/// Runs cargo, and shows its output.
pub(crate) fn cargo_passes(arguments: &[&str], environment: &[(&str, &str)]) -> Result<()> {
    let shown = format!("cargo {}", arguments.join(" "));
    println!("   {shown}");
    let status = cargo::command(arguments)
        .envs(environment.iter().copied())
        .status()
        .with_context(|| format!("cannot run `{shown}`"))?;

    ensure!(status.success(), "`{shown}` ended with {status}");
    Ok(())
}

fn fmt() -> Result<()> {
    cargo_passes(&["fmt", "--all", "--check"], &[])?;
    cargo_passes(&["fmt", "--check", CLUSTER_BENCHMARK], &[])
}

/// Runs cargo, and fails if the compiler has printed a warning.
fn has_no_warnings(arguments: &[&str]) -> Result<()> {
    cargo_passes(arguments, &[])?;
    // The second time, cargo compiles nothing, and prints only the warnings again.
    let output = cargo::command(&[arguments, &["--quiet"]].concat()).output()?;
    let warnings = String::from_utf8_lossy(&output.stderr);
    ensure!(warnings.is_empty(), "there are warnings:\n{warnings}");
    Ok(())
}

/// Checks the binaries one at a time. So each has only the features that it needs itself, and none
/// for tests.
fn install() -> Result<()> {
    ["raft-kv", "raft-cli"]
        .into_iter()
        .try_for_each(|package| has_no_warnings(&["check", "--bins", "--package", package]))
}

fn doc() -> Result<()> {
    cargo_passes(
        &["doc", "--workspace", "--no-deps", "--all-features"],
        &[("RUSTDOCFLAGS", "-D warnings")],
    )?;

    let metadata = cargo_json::metadata(&["--no-deps"])?;
    let pages = metadata.target_directory.join("doc");

    // The directory may also have the pages of dependencies.
    let mut wrong = Vec::new();
    for package in &metadata.packages {
        let dir = pages.join(package.name.replace('-', "_"));
        if dir.exists() {
            wrong.extend(links::broken_in_rustdoc(&dir)?);
        }
    }
    ensure!(
        wrong.is_empty(),
        "{}\nUse reference links, and replace their definitions as raft-log/src/lib.rs does",
        wrong.join("\n")
    );
    Ok(())
}

/// Lints everything. `--all-targets` leaves out the process tests, as `cargo test` does.
fn clippy() -> Result<()> {
    has_no_warnings(&["clippy", "--all-targets", "--keep-going"])?;
    has_no_warnings(&["clippy", "--test", "process"])?;
    has_no_warnings(&[
        "clippy",
        "--locked",
        "--all-targets",
        "--target-dir=target",
        CLUSTER_BENCHMARK,
    ])
}

/// Checks that a package outside of the workspace compiles with its own lock file.
pub(crate) fn package_compiles(manifest: &str, environment: &[(&str, &str)]) -> Result<()> {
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

/// Builds the binaries without test-only features. Then something may be unused that the tests use.
fn build() -> Result<()> {
    has_no_warnings(&[&["build", "--bins"], &cargo::BINARY_PACKAGES[..]].concat())
}

fn quick_start() -> Result<()> {
    let binaries = TestBinary::of_process_tests()?;
    test::ci(&binaries, |test| is_slow(test) && starts_the_demo(test))
}

fn process() -> Result<()> {
    let binaries = TestBinary::of_process_tests()?;
    test::ci(&binaries, |test| is_slow(test) && !starts_the_demo(test))
}

fn is_slow(test: &Test) -> bool {
    test.mark.tier == Tier::Slow
}

/// Whether a test starts the demo. The demo calls cargo, so these tests would have to wait for
/// other parts that compile.
fn starts_the_demo(test: &Test) -> bool {
    let files = ["cluster_command::", "demo_page::", "quick_start::"];
    files.iter().any(|file| test.name.starts_with(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ci_part_is_scheduled_in_exactly_one_stage() {
        let mut staged: Vec<&str> = STAGES.iter().flat_map(Stage::names).collect();
        let mut parts = PARTS.map(|part| part.name);
        staged.sort_unstable();
        parts.sort_unstable();
        assert_eq!(staged, parts);
    }
}
