//! Checks that raft-core compiles without the standard library, also with its feature `serde`.
//!
//! On every machine, this uses a sysroot with only `core` and `alloc` for the machine's own target.
//! If a bare target is installed, it is used too.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo;

/// The libraries that a crate without `std` may use.
const NO_STD_LIBRARIES: [&str; 3] = ["libcore-", "liballoc-", "libcompiler_builtins-"];

/// Targets without an operating system. The first installed one is used.
const BARE_TARGETS: [&str; 4] = [
    "thumbv7em-none-eabi",
    "thumbv7em-none-eabihf",
    "riscv32imac-unknown-none-elf",
    "x86_64-unknown-none",
];

pub(super) fn check() -> Result<()> {
    let host = host()?;
    let sysroot = cargo::workspace_root().join("target/sysroot-without-std");
    let kept = create_sysroot_without_std(&libraries(&host)?, &sysroot, &host)?;
    // Check the sysroot first. If it still contained `std`, the core would compile in any case.
    ensure!(
        kept >= NO_STD_LIBRARIES.len(),
        "the sysroot holds no core or no alloc"
    );
    ensure!(
        !compiles_std(&sysroot)?,
        "a crate that names std compiles in {}: the check would see nothing",
        sysroot.display()
    );
    // `CARGO_ENCODED_RUSTFLAGS` separates arguments with 0x1f, so the path may contain spaces.
    let flags = format!("--sysroot\x1f{}", sysroot.display());
    let core = [
        "--package=raft-core",
        "--features=serde",
        "--lib",
        "--locked",
        "--target",
    ];
    let check = [&["check"], &core[..], &[host.as_str()]].concat();
    super::cargo_passes(&check, &[("CARGO_ENCODED_RUSTFLAGS", &flags)])?;
    let installed = |target: &&&str| libraries(target).is_ok_and(|folder| folder.is_dir());
    match BARE_TARGETS.iter().find(installed) {
        Some(target) => super::cargo_passes(&[&["build"], &core[..], &[*target]].concat(), &[]),
        None => {
            println!(
                "   no bare target is installed; `rustup target add {}` has the core built for it too",
                BARE_TARGETS[0]
            );
            Ok(())
        }
    }
}

fn rustc(arguments: &[&str]) -> Result<String> {
    let output = Command::new("rustc")
        .args(arguments)
        .current_dir(cargo::workspace_root())
        .output()
        .context("cannot run rustc")?;
    ensure!(
        output.status.success(),
        "`rustc {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The target of this machine.
fn host() -> Result<String> {
    let version = rustc(&["-vV"])?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("rustc names no host")?.to_owned())
}

/// The directory with the libraries of a target. It may not exist.
fn libraries(target: &str) -> Result<PathBuf> {
    let folder = rustc(&["--print", "target-libdir", "--target", target])?;
    Ok(PathBuf::from(folder.trim()))
}

/// Creates a sysroot without `std`. Returns the number of files.
fn create_sysroot_without_std(from: &Path, sysroot: &Path, host: &str) -> Result<usize> {
    let into = sysroot.join("lib/rustlib").join(host).join("lib");
    // Remove the libraries of another compiler version.
    if into.exists() {
        fs::remove_dir_all(&into).with_context(|| format!("cannot empty {}", into.display()))?;
    }
    fs::create_dir_all(&into).with_context(|| format!("cannot make {}", into.display()))?;
    let mut kept = 0;
    for file in fs::read_dir(from).with_context(|| format!("cannot list {}", from.display()))? {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        if NO_STD_LIBRARIES
            .iter()
            .any(|prefix| name.starts_with(prefix))
        {
            fs::copy(file.path(), into.join(&name))
                .with_context(|| format!("cannot copy {name}"))?;
            kept += 1;
        }
    }
    Ok(kept)
}

/// Whether a crate that uses `std` compiles with this sysroot. It must not.
fn compiles_std(sysroot: &Path) -> Result<bool> {
    let folder = tempfile::tempdir().context("cannot make a folder")?;
    let source = folder.path().join("uses_std.rs");
    fs::write(
        &source,
        "pub fn now() -> std::time::Instant { std::time::Instant::now() }",
    )?;
    let output = Command::new("rustc")
        .args(["--crate-type", "lib", "--emit", "metadata", "--sysroot"])
        .arg(sysroot)
        .arg("--out-dir")
        .arg(folder.path())
        .arg(&source)
        .output()
        .context("cannot run rustc")?;
    Ok(output.status.success())
}
