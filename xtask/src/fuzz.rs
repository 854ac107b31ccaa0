//! `cargo xtask fuzz`: runs libFuzzer on the parsers. See `xtask/fuzz/README.md`.
//!
//! We have no unsafe code, so no sanitizer is needed, and the stable compiler is enough.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::checks::{self, Mode, Outcome, Part, Selection, Task, needs};
use crate::ci::{cargo_passes, package_compiles};
use crate::{cargo, cargo_json};

/// Fuzz all parsers, with coverage guidance
///
/// Each target is a part. A run continues with the inputs of earlier ones, in target/fuzz/corpus.
#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Time for each target
    #[arg(long, value_name = "N", default_value = "60", value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

/// The compiler flags that make a binary report its coverage to libFuzzer.
const RUSTFLAGS: &str = "--cfg=fuzzing -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=3 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares";

const FUZZER_OPTIONS: [&str; 4] = [
    "-timeout=60",
    // Some parsers of a target are a thousand times as fast as others.
    "-entropic_scale_per_exec_time=1",
    "-print_funcs=0",
    "-print_final_stats=1",
];

/// Where the code of a target is.
#[derive(Clone, Copy, PartialEq)]
enum Package {
    /// A binary with the name of the target, in this folder outside of the workspace.
    Leaf(&'static str),
    /// The one binary of `xtask/fuzz`. It writes its own seeds.
    Shared,
}

const CORE: &str = "raft-core/fuzz";
const LOG: &str = "raft-log/fuzz";

const TARGETS: [Part<Package>; 9] = [
    Part {
        name: "attack",
        description: "any calls and messages for the core",
        run: Package::Leaf(CORE),
    },
    Part {
        name: "segment",
        description: "a segment of the log",
        run: Package::Leaf(LOG),
    },
    Part {
        name: "directory",
        description: "all files of the log",
        run: Package::Leaf(LOG),
    },
    Part {
        name: "snapshot",
        description: "a snapshot file",
        run: Package::Leaf(LOG),
    },
    Part {
        name: "decoders",
        description: "frames, messages, CBOR, tokens, certificates and the files of raft-cli",
        run: Package::Shared,
    },
    Part {
        name: "port",
        description: "requests to a running store: our protocol, gRPC, JSON and HTTP",
        run: Package::Shared,
    },
    Part {
        name: "peers",
        description: "messages between nodes, from the bootstrap to the transfer of a snapshot",
        run: Package::Shared,
    },
    Part {
        name: "store-files",
        description: "data files, history files and checkpoints",
        run: Package::Shared,
    },
    Part {
        name: "backups",
        description: "backups of all kinds of state, log entries and keys from etcd",
        run: Package::Shared,
    },
];

/// Runs the selected targets, one after the other.
///
/// # Errors
/// If one of them has a finding, or cannot run.
pub fn run(arguments: &Arguments) -> Result<()> {
    match arguments.selection.task(&TARGETS)? {
        Task::List => checks::list(&TARGETS),
        Task::Start(targets) => run_targets(&targets, arguments.seconds)?,
        Task::Report(target, file) => {
            checks::report(target.name, file, || fuzz(target, arguments.seconds))?;
        }
    }
    Ok(())
}

fn run_targets(targets: &[&Part<Package>], seconds: u32) -> Result<()> {
    let begun = std::time::Instant::now();
    let seconds = format!("--seconds={seconds}");
    let start = |target: &&Part<Package>| target.start(&["fuzz", &seconds], Mode::Foreground);
    let outcomes: Vec<_> = targets.iter().map(start).collect();

    checks::print_table(&outcomes, begun.elapsed());
    checks::conclude("fuzz", &outcomes)?;
    ensure!(
        outcomes.iter().all(Outcome::is_ok),
        "some targets could not run; install what they need"
    );
    Ok(())
}

/// Checks that the targets compile, and that their seeds are still valid. The core and the log
/// check theirs in their tests.
pub(crate) fn ci() -> Result<()> {
    // Skip the C++ code of the fuzzer, which would take most of the time. Nothing is linked, so the
    // library need not exist.
    let library = [("CUSTOM_LIBFUZZER_PATH", "/not/linked/libfuzzer.a")];
    for folder in [CORE, LOG] {
        package_compiles(&format!("{folder}/Cargo.toml"), &library)?;
    }

    // With this profile, it is the binary that `cargo test` has built.
    let run = |name| cargo_passes(&["run", "--profile=test", "--example=fuzz", name], &[]);
    let shared = TARGETS
        .iter()
        .filter(|target| target.run == Package::Shared);
    checks::all_pass(shared.map(|target| run(target.name)))
}

fn fuzz(target: &Part<Package>, seconds: u32) -> Result<()> {
    let name = target.name;
    if !needs::are_met(&format!("the fuzz target {name}"), "c++")? {
        return Ok(());
    }

    let corpus = folder("corpus", name)?;
    let findings = folder("findings", name)?;
    // Syncs would take most of the time on a disk.
    let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;

    let mut fuzzer = Command::new(build(target)?);
    fuzzer.args(FUZZER_OPTIONS).env("TMPDIR", scratch.path());
    fuzzer.arg(format!("-max_total_time={seconds}"));
    fuzzer.arg(format!("-artifact_prefix={}/", findings.display()));

    // New inputs go to the first folder. A finding fails each run until it is fixed.
    fuzzer.args([&corpus, &findings]);
    match target.run {
        Package::Leaf(home) => {
            fuzzer.arg(cargo::workspace_root().join(home).join("corpus").join(name))
        }
        Package::Shared => fuzzer
            .env("RAFT_FUZZ_TARGET", name)
            .env("RAFT_FUZZ_CORPUS", &corpus),
    };

    checks::run_to_success(&mut fuzzer).with_context(|| {
        format!(
            "the target {name} has a finding in {}; see xtask/fuzz/README.md",
            findings.display()
        )
    })
}

fn folder(kind: &str, target: &str) -> Result<PathBuf> {
    let folder = cargo::workspace_root().join(format!("target/fuzz/{kind}/{target}"));
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    Ok(folder)
}

/// Builds a fuzz target, and returns the path of its binary.
fn build(target: &Part<Package>) -> Result<PathBuf> {
    let mut cargo = cargo::command(&[
        "build",
        "--locked",
        "--profile=fuzz",
        "--target-dir=target/fuzz",
    ]);
    // With a named target, the flags do not apply to build scripts.
    cargo.arg("--target=host-tuple").env("RUSTFLAGS", RUSTFLAGS);
    match target.run {
        Package::Leaf(home) => cargo.args([
            "--manifest-path",
            &format!("{home}/Cargo.toml"),
            "--bin",
            target.name,
        ]),
        Package::Shared => cargo.args(["--package=xtask-fuzz", "--example=fuzz"]),
    };

    let artifacts = cargo_json::artifacts(&mut cargo)
        .with_context(|| format!("cannot build the target {}", target.name))?;
    artifacts
        .into_iter()
        .find_map(|artifact| artifact.executable)
        .context("cargo has built no program")
}
