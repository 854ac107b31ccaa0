//! Finds the tools, and builds the binaries that are counted.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::profile::Allocator;
use crate::cargo::{self, Binaries};

/// The binary of a node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NodeBinary {
    /// `raft-kv`, as it is shipped.
    Store,
    /// `raft-kv/bench/examples/counted_state.rs`.
    State,
}

impl NodeBinary {
    pub(super) fn allocator(self) -> Allocator {
        match self {
            NodeBinary::Store => Allocator {
                usual: "mi_malloc_aligned",
                others: &["mi_zalloc_aligned", "mi_realloc_aligned"],
            },
            NodeBinary::State => Allocator {
                usual: "malloc",
                others: &["calloc", "realloc", "posix_memalign"],
            },
        }
    }

    /// Builds the binary, and returns its path in `dir`.
    pub(super) fn build(self, dir: &Path) -> Result<PathBuf> {
        let (built, name) = match self {
            NodeBinary::Store => (Binaries::build_shipped(true)?.server, "raft-kv"),
            NodeBinary::State => (build_example()?, "counted_state"),
        };

        // Otherwise, valgrind reads the line tables for seconds at each start.
        let stripped = dir.join(name);
        let mut strip = Command::new("strip");
        output(
            strip
                .args(["--strip-debug", "-o"])
                .args([&stripped, &built]),
        )?;
        Ok(stripped)
    }
}

fn build_example() -> Result<PathBuf> {
    let mut build = cargo::command(&["build", "--release", "--locked", "--target-dir=target"]);
    build.args([
        "--manifest-path=raft-kv/bench/Cargo.toml",
        "--example=counted_state",
    ]);

    let [built] = cargo::executables(&mut build, ["counted_state"])?;
    Ok(built)
}

/// Compiles lockstep.c, and returns the path of the library in `dir`.
pub(super) fn build_lockstep(dir: &Path) -> Result<PathBuf> {
    let library = dir.join("lockstep.so");
    let mut cc = Command::new("cc");
    cc.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library);
    cc.args(["xtask/src/bench/counts/lockstep.c", "-ldl"]);

    output(&mut cc).context("cannot compile lockstep.c, which needs the headers of valgrind")?;
    Ok(library)
}

/// Describes what the counts depend on besides our code. Fails if a tool is missing.
pub(super) fn tools() -> Result<Vec<String>> {
    let mut tools = vec![format!("architecture: {}", env::consts::ARCH)];
    for (name, program, option) in [
        ("compiler", "rustc", "--version"),
        // The C compiler compiles the allocator.
        ("C compiler", "cc", "-dumpversion"),
        ("C library", "getconf", "GNU_LIBC_VERSION"),
        // Valgrind decides which instructions the CPU seems to have.
        ("valgrind", "valgrind", "--version"),
    ] {
        let version = output(Command::new(program).arg(option))?;
        tools.push(format!("{name}: {}", version.trim()));
    }
    Ok(tools)
}

/// Runs a tool in the repository, and returns its standard output.
fn output(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command
        .current_dir(cargo::workspace_root())
        .output()
        .with_context(|| {
            format!("cannot run `{name}`; install it (on Debian: `apt install gcc valgrind`)")
        })?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{name}` failed:\n{errors}");
    Ok(String::from_utf8(output.stdout)?)
}
