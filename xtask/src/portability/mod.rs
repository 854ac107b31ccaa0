//! `cargo xtask portability`: checks other systems and processors, from Linux.
//!
//! Some parts only compile (`compile.rs`). The others run programs under Wine (`wine.rs`) or qemu
//! (`leaves.rs`). All of them use a target directory of their own.

mod compile;
mod leaves;
mod wine;

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::cargo;
use crate::ci::{self, Part, needs};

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
    /// Run only this part; can be repeated
    #[arg(long, value_name = "PART", value_parser = PossibleValuesParser::new(PARTS.map(|part| part.name)))]
    only: Vec<String>,
    /// List the parts
    #[arg(long)]
    list: bool,
}

const PARTS: [Part; 9] = [
    Part {
        name: "wasm",
        what: "raft-core compiles for WebAssembly",
        run: || compile::core("wasm32-unknown-unknown"),
    },
    Part {
        name: "thumb",
        what: "raft-core compiles for a microcontroller",
        run: || compile::core("thumbv7em-none-eabihf"),
    },
    Part {
        name: "macos",
        what: "all crates compile for macOS, without warnings",
        run: || compile::workspace("aarch64-apple-darwin"),
    },
    Part {
        name: "windows",
        what: "all crates compile for Windows with Microsoft's tools, without warnings",
        run: || compile::workspace("x86_64-pc-windows-msvc"),
    },
    Part {
        name: "mingw",
        what: "all crates compile for Windows with the GNU tools, without warnings",
        run: || compile::workspace(wine::WINDOWS),
    },
    Part {
        name: "aarch64",
        what: "all crates compile for Linux on ARM, without warnings",
        run: || compile::workspace(AARCH64),
    },
    Part {
        name: "wine-demo",
        what: "`cargo xtask cluster` for Windows: three nodes under faults",
        run: wine::demo,
    },
    Part {
        name: "wine-tests",
        what: "short tests of raft-core, raft-log and raft-net-tcp, for Windows",
        run: leaves::under_wine,
    },
    Part {
        name: "qemu-tests",
        what: "the same tests, for Linux on ARM",
        run: leaves::under_qemu,
    },
];

const AARCH64: &str = "aarch64-unknown-linux-gnu";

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

    let begun = Instant::now();
    let mut outcomes = Vec::new();
    let mut failures = Vec::new();
    for part in PARTS.iter().filter(|part| arguments.selects(part)) {
        if let Err(error) = ci::run_part("portability", part, &mut outcomes) {
            failures.push(error.to_string());
        }
    }

    ci::print_summary(&outcomes, begun.elapsed());
    if !failures.is_empty() {
        bail!("{}", failures.join("\n"));
    }
    Ok(())
}

impl Arguments {
    fn selects(&self, part: &Part) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == part.name)
    }
}

/// Whether the machine has a target of Rust, and a list of programs. Notes all that it lacks.
fn is_installed(check: &str, target: &str, programs: &str) -> Result<bool> {
    let has_target = needs::has_target(check, target)?;
    let has_programs = needs::are_met(check, programs)?;
    Ok(has_target && has_programs)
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

/// Runs a command, and shows its output.
fn passes(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command
        .status()
        .with_context(|| format!("cannot run {program}"))?;

    ensure!(status.success(), "{program} ended with {status}; see above");
    Ok(())
}
