//! What checks need besides Rust, and the list of those that did not run without it.
//!
//! A test that needs something is ignored, with a reason such as "needs curl, etcdctl". So
//! `cargo test` never reports it as passed without running it. `cargo xtask ci` runs it if the
//! machine has all that it names.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail};

struct Need {
    name: &'static str,
    /// A shell command that succeeds if the machine has it.
    probe: &'static str,
    /// How to get it.
    advice: &'static str,
}

const NEEDS: [Need; 16] = [
    Need {
        name: "aarch64-gcc",
        probe: "echo '#include <stdio.h>' | aarch64-linux-gnu-gcc -E -",
        advice: "run `apt-get install gcc-aarch64-linux-gnu libc6-dev-arm64-cross`",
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
        name: "openssl",
        probe: "command -v openssl",
        advice: "install the package openssl",
    },
    Need {
        name: "PID namespaces",
        probe: "unshare --map-root-user --pid --fork true",
        advice: "allow user namespaces and PID namespaces",
    },
    Need {
        name: "promtool",
        probe: "command -v promtool",
        advice: "install promtool, from the package prometheus",
    },
    Need {
        name: "qemu",
        probe: "command -v qemu-aarch64",
        advice: "run `apt-get install qemu-user`",
    },
    Need {
        name: "strace",
        probe: "command -v strace",
        advice: "install the package strace",
    },
    Need {
        name: "wine",
        probe: "command -v wine && command -v wineserver",
        advice: "run `apt-get install wine wine64`",
    },
];

/// Many containers forbid these, even in CI.
const NETWORK_NAMESPACES: &str = "network namespaces";

/// Starts the line with which a part in the background reports a [`NotRun`].
const MARK: &str = "   not run: ";

/// A test or a check that did not run.
#[derive(Debug, PartialEq)]
pub(super) struct NotRun {
    what: String,
    advice: String,
}

/// Whether the machine has all that a check needs. If not, notes that the check does not run.
/// `needs` is a list such as "curl, etcdctl".
///
/// # Errors
/// A need is unknown. Or it is missing although the variable `CI` is set.
pub(crate) fn are_met(check: &str, needs: &str) -> Result<bool> {
    let mut missing = Vec::new();
    for name in needs.split(", ") {
        let need = NEEDS.iter().find(|need| need.name == name);
        let need = need.with_context(|| {
            format!("{check} needs `{name}`, which xtask/src/ci/needs.rs does not list")
        })?;
        if succeeds(need.probe) {
            continue;
        }

        if std::env::var_os("CI").is_some() && name != NETWORK_NAMESPACES {
            bail!("{check} needs {name}: {}", need.advice);
        }
        missing.push(need.advice);
    }

    if !missing.is_empty() {
        note_not_run(check, &missing.join("; "));
    }
    Ok(missing.is_empty())
}

/// Whether Rust's libraries for a target are installed. If not, notes that the check does not run.
///
/// # Errors
/// They are missing although the variable `CI` is set.
pub(crate) fn has_target(check: &str, target: &str) -> Result<bool> {
    if succeeds(&format!(
        r#"test -d "$(rustc --print target-libdir --target {target})""#
    )) {
        return Ok(true);
    }

    let advice = format!("run `rustup target add {target}`");
    if std::env::var_os("CI").is_some() {
        bail!("{check} needs another target: {advice}");
    }
    note_not_run(check, &advice);
    Ok(false)
}

fn succeeds(script: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).stdin(Stdio::null());
    shell.output().is_ok_and(|output| output.status.success())
}

/// Notes for the summary that a check does not run, and what would let it run.
pub(super) fn note_not_run(what: &str, advice: &str) {
    println!("{MARK}{what}; {advice}");
    noted().push(NotRun {
        what: what.to_owned(),
        advice: advice.to_owned(),
    });
}

/// What this process has noted since the last call.
pub(super) fn take_noted() -> Vec<NotRun> {
    std::mem::take(&mut noted())
}

fn noted() -> MutexGuard<'static, Vec<NotRun>> {
    static NOTED: Mutex<Vec<NotRun>> = Mutex::new(Vec::new());
    NOTED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What another process has noted, according to its output.
pub(super) fn noted_in(output: &str) -> Vec<NotRun> {
    let parse = |line: &str| {
        let (what, advice) = line.strip_prefix(MARK)?.split_once("; ")?;
        Some(NotRun {
            what: what.to_owned(),
            advice: advice.to_owned(),
        })
    };
    output.lines().filter_map(parse).collect()
}

/// Lists the checks that did not run, under what each needs. Empty if all ran.
pub(super) fn summary<'a>(not_run: impl Iterator<Item = &'a NotRun>) -> String {
    let mut by_advice: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for check in not_run {
        by_advice
            .entry(&check.advice)
            .or_default()
            .push(&check.what);
    }

    let paragraph = |(advice, checks): (&str, Vec<&str>)| {
        let checks = checks.join("\n  ");
        format!("\nThese did NOT run. To run them, {advice}:\n  {checks}\n")
    };
    by_advice.into_iter().map(paragraph).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_what_did_not_run_in_another_process() {
        let output =
            format!("{MARK}a::x; get A\ntest b ... ok\n{MARK}c; get C; get D\n{MARK}a::y; get A\n");
        assert_eq!(
            summary(noted_in(&output).iter()),
            "\nThese did NOT run. To run them, get A:\n  a::x\n  a::y\n\
             \nThese did NOT run. To run them, get C; get D:\n  c\n"
        );
        assert_eq!(summary(noted_in("test b ... ok\n").iter()), "");
    }

    #[test]
    fn an_unknown_need_is_an_error() {
        let error = are_met("a test", "a miracle").unwrap_err();
        assert!(error.to_string().contains("a miracle"), "{error}");
    }
}
