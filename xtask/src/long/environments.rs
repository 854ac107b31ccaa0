//! Runs the README's first two commands in each environment of `.ci/in-environment`.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::checks::{all_pass, needs};
use crate::{cargo, ci};

/// The environments, each with what it needs besides Rust.
const ENVIRONMENTS: [(&str, Option<&str>); 6] = [
    ("unfriendly", None),
    ("one-core", None),
    ("workstation", Some("PID namespaces, script")),
    ("container", Some("network namespaces, PID namespaces")),
    ("beside-demo", None),
    ("archive", None),
];

/// The demo has other ports than usual, because one environment has a running demo.
const COMMANDS: [&str; 2] = [
    "cargo xtask cluster --fresh --data-dir target/long/cluster --base-port 7301 \
     --script xtask/src/long/demo.txt",
    "cargo test --no-fail-fast --config=.ci/timeout.toml",
];

pub(super) fn check() -> Result<()> {
    // Some environments have no network.
    ci::cargo_passes(&["fetch", "--locked"], &[])?;

    all_pass(ENVIRONMENTS.map(|(name, needs)| match needs {
        Some(needs) => needs::run_with(&format!("the environment {name}"), needs, || run_in(name)),
        None => run_in(name),
    }))
}

fn run_in(environment: &str) -> Result<()> {
    all_pass(COMMANDS.map(|command| {
        let line = format!(".ci/in-environment {environment} {command}");
        println!("   {line}");

        let mut shell = Command::new("sh");
        shell
            .args(["-c", &line])
            .current_dir(cargo::workspace_root());
        let status = shell.status().context("cannot run sh")?;
        ensure!(status.success(), "`{line}` ended with {status}");
        Ok(())
    }))
}
