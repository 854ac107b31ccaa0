//! The tools that checks need besides Rust, and the list of checks that did not run without them.
//!
//! A test that needs something is ignored, with a reason such as "needs curl, etcdctl". So
//! `cargo test` never reports it as passed without running it. `cargo xtask ci` runs it if the
//! machine has all that it names.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

struct Need {
    name: &'static str,
    /// A shell command that succeeds if the machine has the tool.
    probe: &'static str,
    /// How to install the tool.
    advice: &'static str,
}

const NEEDS: [Need; 29] = [
    Need {
        name: "aarch64-gcc",
        probe: "echo '#include <stdio.h>' | aarch64-linux-gnu-gcc -E -",
        advice: "run `apt-get install gcc-aarch64-linux-gnu libc6-dev-arm64-cross`",
    },
    Need {
        name: BTRFS,
        probe: r#"dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT && truncate -s 128M "$dir/image" &&
            mkfs.btrfs -q "$dir/image" && unshare --mount mount -o loop "$dir/image" "$dir""#,
        advice: "install the package btrfs-progs, and run as root on a kernel with Btrfs and loop devices",
    },
    Need {
        name: "c++",
        probe: "command -v c++",
        advice: "install a C++ compiler, such as the package g++",
    },
    Need {
        name: "cargo-deny",
        probe: "cargo deny --version",
        advice: "run `cargo install --locked cargo-deny`",
    },
    Need {
        name: "cargo-semver-checks",
        probe: "cargo semver-checks --version",
        advice: "run `cargo install --locked cargo-semver-checks`",
    },
    Need {
        name: "cgroup v1",
        probe: "test -w /sys/fs/cgroup/memory",
        advice: "run as root on Debian with cgroup v1, or use `cargo xtask pods --kubeconfig`",
    },
    Need {
        name: "chromedriver",
        probe: "command -v chromedriver",
        advice: "install the packages chromium and chromium-driver",
    },
    Need {
        name: "curl",
        probe: "command -v curl",
        advice: "install the package curl",
    },
    Need {
        name: "devices",
        probe: r#"file=$(mktemp -u) && trap 'rm -f "$file"' EXIT && mknod "$file" c 1 3 && cat "$file""#,
        advice: "run as root, with a TMPDIR that allows devices",
    },
    Need {
        name: "dpkg",
        probe: "command -v dpkg-deb && command -v man",
        advice: "use Debian or Ubuntu, and install the package man-db",
    },
    Need {
        name: "etcdctl",
        probe: "command -v etcdctl",
        advice: "install the package etcd-client",
    },
    Need {
        name: "git",
        probe: "command -v git",
        advice: "install the package git",
    },
    Need {
        name: "go",
        probe: "command -v go",
        advice: "install Go from https://go.dev/dl",
    },
    Need {
        name: "java",
        probe: "command -v java",
        advice: "install the package default-jre-headless",
    },
    Need {
        name: "kube-apiserver",
        probe: "command -v kube-apiserver",
        advice: "install kube-apiserver from https://dl.k8s.io",
    },
    Need {
        name: "micromamba",
        probe: "command -v micromamba",
        advice: "install micromamba from https://mamba.readthedocs.io",
    },
    Need {
        name: "mingw",
        probe: "command -v x86_64-w64-mingw32-gcc",
        advice: "run `apt-get install gcc-mingw-w64-x86-64-win32`",
    },
    Need {
        name: "mounts",
        probe: "unshare --mount mount -t tmpfs none /mnt",
        advice: "run as root, with the right to mount",
    },
    Need {
        name: NETWORK_NAMESPACES,
        probe: "unshare --map-root-user --net ip link add one type veth peer name two",
        advice: "install the package iproute2, and allow network namespaces",
    },
    Need {
        name: "npm",
        probe: "command -v npm",
        advice: "install Node.js 26 or later from https://nodejs.org",
    },
    Need {
        name: "openssl",
        probe: "command -v openssl",
        advice: "install the package openssl",
    },
    Need {
        name: "PID namespaces",
        probe: "unshare --map-root-user --pid --fork --mount-proc true",
        advice: "allow user namespaces and PID namespaces",
    },
    Need {
        name: "promtool",
        probe: "command -v promtool",
        advice: "install promtool, from the package prometheus",
    },
    Need {
        name: "python3",
        probe: "python3 --version",
        advice: "install the package python3",
    },
    Need {
        name: "qemu",
        probe: "command -v qemu-aarch64",
        advice: "run `apt-get install qemu-user`",
    },
    Need {
        name: "script",
        probe: "command -v script",
        advice: "install `script`, from util-linux",
    },
    Need {
        name: "strace",
        probe: "command -v strace",
        advice: "install the package strace",
    },
    Need {
        name: "valgrind",
        probe: "command -v valgrind",
        advice: "install the package valgrind",
    },
    Need {
        name: "wine",
        probe: "command -v wine && command -v wineserver",
        advice: "run `apt-get install wine wine64`",
    },
];

/// A need that CI may lack, because it depends on the kernel of the host.
const BTRFS: &str = "btrfs";
/// A need that CI may lack, because many containers forbid network namespaces.
const NETWORK_NAMESPACES: &str = "network namespaces";

/// A test or a check that did not run.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct SkippedCheck {
    what: String,
    advice: String,
    /// Whether CI may pass without this check.
    is_excused: bool,
}

/// Whether the machine has all that a check needs. If not, notes that the check does not run.
/// `needs` is a list such as "curl, etcdctl".
///
/// # Errors
/// A need is unknown.
pub(crate) fn are_met(check: &str, needs: &str) -> Result<bool> {
    let mut are_met = true;
    for name in needs.split(", ") {
        let need = NEEDS
            .iter()
            .find(|need| need.name == name)
            .with_context(|| {
                format!("{check} needs `{name}`, which xtask/src/checks/needs.rs does not list")
            })?;

        if !succeeds(need.probe) {
            are_met = false;
            push_skipped(SkippedCheck {
                what: check.to_owned(),
                advice: need.advice.to_owned(),
                is_excused: matches!(name, BTRFS | NETWORK_NAMESPACES),
            });
        }
    }
    Ok(are_met)
}

/// Runs a check if its needs [are met](are_met).
pub(crate) fn run_with(check: &str, needs: &str, run: impl FnOnce() -> Result<()>) -> Result<()> {
    if are_met(check, needs)? {
        run()?;
    }
    Ok(())
}

/// Whether Rust's libraries for a target are installed. If not, notes that the check does not run.
pub(crate) fn has_target(check: &str, target: &str) -> bool {
    let is_installed = is_target_installed(target);
    if !is_installed {
        record_skipped(check, &target_advice(target));
    }
    is_installed
}

/// Like [`has_target`], but CI may pass without the check, because not every machine can download a
/// target.
pub(crate) fn has_optional_target(check: &str, target: &str) -> bool {
    let is_installed = is_target_installed(target);
    if !is_installed {
        push_skipped(SkippedCheck {
            what: check.to_owned(),
            advice: target_advice(target),
            is_excused: true,
        });
    }
    is_installed
}

fn is_target_installed(target: &str) -> bool {
    succeeds(&format!(
        r#"test -d "$(rustc --print target-libdir --target {target})""#
    ))
}

fn target_advice(target: &str) -> String {
    format!("run `rustup target add {target}`")
}

/// Fails in CI if a check did not run, because nobody reads the summary of a CI run that passes.
pub(super) fn fail_in_ci_if_skipped(not_run: &[SkippedCheck]) -> Result<()> {
    ensure!(
        std::env::var_os("CI").is_none() || not_run.iter().all(|check| check.is_excused),
        "a check could not run, and the variable CI is set"
    );
    Ok(())
}

fn succeeds(script: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).stdin(Stdio::null());
    shell.output().is_ok_and(|output| output.status.success())
}

/// Notes for the summary that a check does not run, and what would let it run.
fn record_skipped(what: &str, advice: &str) {
    push_skipped(SkippedCheck {
        what: what.to_owned(),
        advice: advice.to_owned(),
        is_excused: false,
    });
}

fn push_skipped(check: SkippedCheck) {
    println!("   not run: {}; {}", check.what, check.advice);
    skipped_checks().push(check);
}

/// Takes the checks that this process has skipped since the last call.
pub(crate) fn take_skipped() -> Vec<SkippedCheck> {
    std::mem::take(&mut skipped_checks())
}

fn skipped_checks() -> MutexGuard<'static, Vec<SkippedCheck>> {
    static SKIPPED: Mutex<Vec<SkippedCheck>> = Mutex::new(Vec::new());
    SKIPPED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lists the checks that did not run, under what each needs. Empty if all ran.
pub(crate) fn summary<'a>(not_run: impl Iterator<Item = &'a SkippedCheck>) -> String {
    let mut by_advice: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for check in not_run {
        by_advice
            .entry(&check.advice)
            .or_default()
            .push(&check.what);
    }

    let paragraph = |(advice, checks): (&str, Vec<&str>)| {
        let checks = checks.join("\n  ");
        format!("\nThese could NOT run. To run them, {advice}:\n  {checks}\n")
    };
    by_advice.into_iter().map(paragraph).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_groups_skipped_checks_by_missing_tool() {
        let checks =
            [("a::x", "get A"), ("c", "get C"), ("a::y", "get A")].map(|(what, advice)| {
                SkippedCheck {
                    what: what.into(),
                    advice: advice.into(),
                    is_excused: false,
                }
            });

        assert_eq!(
            summary(checks.iter()),
            "\nThese could NOT run. To run them, get A:\n  a::x\n  a::y\n\
             \nThese could NOT run. To run them, get C:\n  c\n"
        );
    }

    #[test]
    fn unknown_prerequisite_is_an_error() {
        let error = are_met("a test", "a miracle").unwrap_err();
        assert!(error.to_string().contains("a miracle"), "{error}");
    }
}
