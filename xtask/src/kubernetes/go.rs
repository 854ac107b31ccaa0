//! Builds kube-apiserver and Kubernetes' storage tests from their source, with Go.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cargo::workspace_root;

/// The release of Kubernetes. Its libraries have the same numbers after `v0`.
const RELEASE: &str = "37.2";

/// Builds kube-apiserver, unless an earlier run has.
pub(super) fn build_api_server() -> Result<PathBuf> {
    let folder = folder()?;
    let program = folder.join("kube-apiserver");
    if !program.exists() {
        write_module(&folder, None).context("kube-apiserver is not on the PATH")?;
        println!("building kube-apiserver 1.{RELEASE}, once; this takes about 10 minutes");
        let version = format!("-X k8s.io/component-base/version.gitVersion=v1.{RELEASE}");
        let mut build = go(&folder, &["build", "-mod=mod", "-ldflags", &version]);
        let status = build.arg("k8s.io/kubernetes/cmd/kube-apiserver").status()?;
        ensure!(status.success(), "the build failed; see above");
    }
    Ok(program)
}

/// Prepares a copy of Kubernetes' storage library whose tests start `raft-kv` instead of etcd.
pub(super) fn module_for_storage_tests() -> Result<PathBuf> {
    let folder = folder()?;
    let source = download(&folder, &format!("k8s.io/apiserver@v0.{RELEASE}"), "Dir")?;

    let copy = folder.join("apiserver");
    copy_folder(&source, &copy)?;
    let replaced = copy.join("pkg/storage/etcd3/testserver/test_server.go");
    fs::write(replaced, include_str!("test_server.go"))?;

    write_module(&folder, Some("k8s.io/apiserver"))?;
    Ok(folder)
}

pub(super) fn run_storage_tests(module: &Path, server: &Path) -> Result<()> {
    let log = module.join("storage-tests.log");
    println!(
        "running the storage tests of Kubernetes 1.{RELEASE}; see {}",
        log.display()
    );

    let status = go(
        module,
        &[
            "test",
            "-mod=mod",
            "-v",
            "-vet=off",
            "-count=1",
            "-timeout=1h",
        ],
    )
    .args(["etcd3", "cacher"].map(|name| format!("k8s.io/apiserver/pkg/storage/{name}")))
    .env("RAFT_KV", fs::canonicalize(server)?)
    .stdout(File::create(&log)?)
    .status()?;

    let log = fs::read(&log)?;
    let log = String::from_utf8_lossy(&log);
    let count = |start: &str| log.lines().filter(|line| line.starts_with(start)).count();
    // The results of subtests are indented.
    let passed = count("--- PASS: ");
    let skipped = count("--- SKIP: ");
    println!(
        "{passed} passed, {} failed, {skipped} skipped",
        count("--- FAIL: ")
    );

    let failed: Vec<&str> = log
        .lines()
        .filter_map(|line| {
            line.trim_start()
                .strip_prefix("--- FAIL: ")?
                .split(' ')
                .next()
        })
        .collect();
    for test in &failed {
        println!("  {test}");
    }

    // A package prints one of these lines only if it has run all of its tests.
    let packages = log.lines().filter(|line| ["PASS", "FAIL"].contains(line));
    let all_ran = packages.count() == 2 + usize::from(!status.success());
    ensure!(all_ran, "some tests did not run");
    ensure!(failed.is_empty(), "storage tests have failed");
    Ok(())
}

fn folder() -> Result<PathBuf> {
    let folder = workspace_root().join(format!("target/kubernetes/1.{RELEASE}"));
    fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    Ok(folder)
}

fn go(folder: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("go");
    command.args(arguments).current_dir(folder);
    command.stdin(Stdio::null()).stderr(Stdio::inherit());
    command
}

/// Downloads a module, and returns one of the paths that Go reports for it.
fn download(folder: &Path, module: &str, path: &str) -> Result<PathBuf> {
    let output = go(folder, &["mod", "download", "-json", module]).output();
    let output = output.context("cannot run `go`; install Go 1.26 or later from https://go.dev")?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let path = report.get(path).and_then(Value::as_str).map(PathBuf::from);
    path.with_context(|| format!("cannot download {module}: {report}"))
}

/// Writes a module that depends on Kubernetes. Kubernetes takes its libraries from its own
/// repository, which Go does not do for a dependency. So each is replaced by its release, except
/// the one that was `copied` to `folder`.
fn write_module(folder: &Path, copied: Option<&str>) -> Result<()> {
    let theirs = download(folder, &format!("k8s.io/kubernetes@v1.{RELEASE}"), "GoMod")?;
    let mut module = format!("module test\ngo 1.26.0\nrequire k8s.io/kubernetes v1.{RELEASE}\n");

    for line in fs::read_to_string(theirs)?.lines() {
        if let Some((library, _)) = line.trim().split_once(" => ./staging/") {
            let source = if copied == Some(library) {
                library.replace("k8s.io", ".")
            } else {
                format!("{library} v0.{RELEASE}")
            };
            module.push_str(&format!("replace {library} => {source}\n"));
        }
    }

    Ok(fs::write(folder.join("go.mod"), module)?)
}

/// Copies files without their permissions, because Go's downloads are read-only.
fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy_folder(&from, &to)?;
        } else {
            fs::write(to, fs::read(from)?)?;
        }
    }
    Ok(())
}
