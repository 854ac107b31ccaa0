//! Checks that each crate compiles as its users compile it.
//!
//! When cargo compiles several packages together, each gets the features that any of them asks for.
//! That hides a missing `#[cfg(feature)]`, and a feature that a manifest forgets to enable. So
//! these checks call cargo once for each crate and feature.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::has_no_warnings;
use crate::cargo;
use crate::checks::needs;

/// Checks each package without features, and with each of its features.
pub(super) fn features() -> Result<()> {
    for package in &cargo::packages()? {
        let name = package["name"].as_str().context("a package has no name")?;
        // `cargo xtask` builds these, always in the same way.
        if name.starts_with("xtask") {
            continue;
        }

        let bare = ["check", "--locked", "-p", name, "--no-default-features"];
        has_no_warnings(&bare)?;

        let features = package["features"].as_object().into_iter().flatten();
        for (feature, _) in features.filter(|(feature, _)| *feature != "default") {
            has_no_warnings(&[&bare[..], &["--features", feature]].concat())?;
        }
    }
    Ok(())
}

/// Checks that each package compiles with the Rust that its manifest names as the oldest one.
pub(super) fn oldest_rust() -> Result<()> {
    let of_workspace = env!("CARGO_PKG_RUST_VERSION");
    let mut older = BTreeMap::<&str, Vec<&str>>::new();
    let packages = cargo::packages()?;
    for package in &packages {
        let name = package["name"].as_str().context("a package has no name")?;
        if let Some(version) = package["rust_version"].as_str()
            && version != of_workspace
        {
            older
                .entry(version)
                .or_default()
                .extend(["--package", name]);
        }
    }

    for (version, selection) in older {
        check_with_rust(version, &selection)?;
    }
    check_with_rust(of_workspace, &["--workspace"])
}

fn check_with_rust(oldest: &str, selection: &[&str]) -> Result<()> {
    let check = [&["check", "--locked", "--all-features"], selection].concat();

    let current = stdout_of(Command::new("rustc").arg("--version")).context("cannot run rustc")?;
    if current.split(' ').any(|word| is_release_of(word, oldest)) {
        // The part `doc` needs most of this too.
        return super::cargo_passes(&check, &[]);
    }

    let toolchains =
        stdout_of(Command::new("rustup").args(["toolchain", "list"])).unwrap_or_default();
    let mut names = toolchains.split_whitespace();
    let Some(toolchain) = names.find(|name| is_release_of(name, oldest)) else {
        let advice = format!("run `rustup toolchain install {oldest}`");
        needs::record_skipped(&format!("the build with Rust {oldest}"), &advice);
        return Ok(());
    };

    println!("   cargo +{toolchain} check");
    let status = Command::new("rustup")
        .args(["run", toolchain, "cargo"])
        .args(check)
        .args(["--target-dir", "target/oldest-rust"])
        .current_dir(cargo::workspace_root())
        .status()
        .context("cannot run rustup")?;
    ensure!(
        status.success(),
        "Rust {oldest} is too old; raise `rust-version`, also in the documents"
    );
    Ok(())
}

/// Whether a version or the name of a toolchain is a release of a version such as `1.95`.
fn is_release_of(name: &str, version: &str) -> bool {
    let rest = name.strip_prefix(version);
    rest.is_some_and(|rest| rest.starts_with(['.', '-']))
}

/// The output of a program. None if it cannot be started.
fn stdout_of(command: &mut Command) -> Option<String> {
    let output = command.current_dir(cargo::workspace_root()).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toolchains_are_recognized_by_their_version() {
        assert!(is_release_of("1.95.0", "1.95"));
        assert!(is_release_of("1.95-x86_64-unknown-linux-gnu", "1.95"));
        assert!(!is_release_of("1.100.0", "1.10"));
        assert!(!is_release_of("stable-x86_64-unknown-linux-gnu", "1.95"));
    }

    #[test]
    fn documents_state_the_minimum_supported_rust_version() {
        let wanted = concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"), " or newer");
        for document in ["README.md", "CONTRIBUTING.md"] {
            let text = std::fs::read_to_string(cargo::workspace_root().join(document)).unwrap();
            assert!(text.contains(wanted), "{document} must say: {wanted}");
        }
    }
}
