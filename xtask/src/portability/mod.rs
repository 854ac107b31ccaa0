//! `cargo xtask portability`: checks other systems and CPU architectures, from Linux.
//!
//! Some parts only compile (`compile.rs`). The others run binaries under Wine (`wine.rs`) or qemu
//! (`emulation.rs`). All of them use a target directory of their own.
//!
//! Wine uses the files and sockets of Linux, and qemu the memory ordering of the host. So they
//! cannot show that our writes are durable on NTFS, or that ARM's weaker ordering does no harm.

pub(crate) mod compile;
mod emulation;
mod wine;

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use clap::Args;

use crate::cargo;
use crate::checks::{self, Mode, Part, Selection, Task, needs, run_to_success};

/// Compile for other systems, and run tests under Wine and qemu
///
/// Run all parts, also after a failure, and print the time of each.
#[derive(Args)]
#[command(after_help = "\
Each part needs a target of Rust, and some need other programs. Without them, the summary names the \
part and the command that installs them. If the variable CI is set, that is a failure.

Examples:
  cargo xtask portability --only macos --only windows
  cargo xtask portability --only wine-demo")]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
}

const PARTS: [Part; 9] = [
    Part {
        name: "wasm",
        description: "raft-core compiles for WebAssembly",
        run: || compile::core("wasm32-unknown-unknown"),
    },
    Part {
        name: "thumb",
        description: "raft-core compiles for a microcontroller",
        run: || compile::core("thumbv7em-none-eabihf"),
    },
    Part {
        name: "macos",
        description: "all crates compile for macOS, without warnings",
        run: || compile::workspace(MACOS),
    },
    Part {
        name: "windows",
        description: "all crates compile for Windows with Microsoft's tools, without warnings",
        run: || compile::workspace(WINDOWS_MSVC),
    },
    Part {
        name: "mingw",
        description: "all crates compile for Windows with the GNU tools, without warnings",
        run: || compile::workspace(wine::WINDOWS),
    },
    Part {
        name: "aarch64",
        description: "all crates compile for Linux on ARM, without warnings",
        run: || compile::workspace(AARCH64),
    },
    Part {
        name: "wine-demo",
        description: "`cargo xtask cluster` for Windows: three nodes under faults",
        run: wine::demo,
    },
    Part {
        name: "wine-tests",
        description: "short tests of raft-core, raft-log and raft-net-tcp, for Windows",
        run: emulation::under_wine,
    },
    Part {
        name: "qemu-tests",
        description: "the same tests, for Linux on ARM",
        run: emulation::under_qemu,
    },
];

const MACOS: &str = "aarch64-apple-darwin";
const WINDOWS_MSVC: &str = "x86_64-pc-windows-msvc";
const AARCH64: &str = "aarch64-unknown-linux-gnu";

/// Runs the selected parts.
///
/// # Errors
/// If a part fails. The message has the command that repeats the failed parts.
pub fn run(arguments: &Arguments) -> Result<()> {
    match arguments.selection.task(&PARTS)? {
        Task::List => checks::list(&PARTS),
        Task::Start(parts) => run_parts(&parts)?,
        Task::Report(part, file) => checks::report(part.name, file, part.run)?,
    }
    Ok(())
}

fn run_parts(parts: &[&Part]) -> Result<()> {
    let begun = Instant::now();
    let start = |part: &&Part| part.start(&["portability"], Mode::Foreground);
    let outcomes: Vec<_> = parts.iter().map(start).collect();

    checks::print_table(&outcomes, begun.elapsed());
    checks::conclude("portability", &outcomes)
}

/// Whether the machine has a target of Rust, and a list of tools. Notes all that it lacks.
fn is_installed(check: &str, target: &str, tools: &str) -> Result<bool> {
    let has_target = needs::has_target(check, target);
    let has_tools = needs::are_met(check, tools)?;
    Ok(has_target && has_tools)
}

fn target_dir() -> PathBuf {
    cargo::workspace_root().join("target/portability")
}

/// Creates a cargo command for another target.
fn cargo_for(target: &str, verb: &str) -> Command {
    let mut command = cargo::command(&[verb, "--locked", "--target", target]);
    command.env("CARGO_TARGET_DIR", target_dir());
    // Incremental builds for so many targets would take many gigabytes.
    command.env("CARGO_INCREMENTAL", "0");
    command
}
