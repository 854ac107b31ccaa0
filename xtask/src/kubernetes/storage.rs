//! Runs Kubernetes' own storage tests against raft-kv: the packages `etcd3` and `cacher` of
//! `k8s.io/apiserver`, unchanged. This needs Linux and Go.
//!
//! One file of that library starts an etcd for each test. We copy the library into `target`,
//! replace the file with `xtask/go/kubernetes/test_server.go`, and add
//! `xtask/go/kubernetes/progress_test.go`. The command fails if a test fails, is missing, or is
//! skipped unexpectedly.
//!
//! Some tests have time limits, and can fail on a busy machine. To find out whether raft-kv is at
//! fault, run the test against etcd, in `xtask/go/kubernetes`:
//! `go test k8s.io/apiserver/pkg/storage/cacher -run NAME`.
//!
//! For a new release of Kubernetes, run `go get k8s.io/apiserver@VERSION` and `go mod tidy` there,
//! and correct the expected numbers of tests below. The robustness driver shares the Go module, so
//! etcd's client can be newer here than in Kubernetes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::go;

/// The module of Kubernetes that has the tests.
const LIBRARY: &str = "k8s.io/apiserver";

/// The file of the library that starts an etcd for each test.
const TEST_SERVER: &str = "pkg/storage/etcd3/testserver/test_server.go";

/// Each package, with the number of its tests that must pass. Subtests do not count.
const PACKAGES: [(&str, usize); 3] = [
    ("k8s.io/apiserver/pkg/storage/etcd3", 70),
    ("k8s.io/apiserver/pkg/storage/cacher", 135),
    ("raft-kv/xtask/kubernetes", 1),
];

/// The tests that may be skipped, each with its reason. No test may fail.
const EXPECTED_SKIPS: &[&str] = &[
    // Kubernetes skips these with any store: its watch cache ignores a limit at version 0.
    "TestLists/ListFromCacheSnapshot=true/List/test_List_with_limit_at_resource_version_0",
    "TestLists/ListFromCacheSnapshot=true/List/test_List_with_limit_at_resource_version_0_match=NotOlderThan",
    "TestLists/ListFromCacheSnapshot=false/List/test_List_with_limit_at_resource_version_0",
    "TestLists/ListFromCacheSnapshot=false/List/test_List_with_limit_at_resource_version_0_match=NotOlderThan",
];

/// A line of `go test -json`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Event {
    action: Action,
    package: String,
    /// `None` if the event concerns the whole package.
    test: Option<String>,
    output: String,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Action {
    Pass,
    Fail,
    Skip,
    #[default]
    #[serde(other)]
    Other,
}

pub(super) fn run(server: &Path) -> Result<()> {
    let folder = empty_folder()?;
    let modfile = format!("-modfile={}", replace_test_server(&folder)?.display());
    println!("compiling Kubernetes' storage tests; the first time, this takes some minutes");
    go::lint(&go::module().join("kubernetes"), &[&modfile])?;

    let json = folder.join("events.json");
    println!("running them; {} shows the progress", json.display());
    let status = go::command(&go::module(), &["test", &modfile, "-json"])
        .args(["-vet=off", "-count=1", "-timeout=1h"])
        .args(PACKAGES.map(|(package, _)| package))
        .env("RAFT_KV", fs::canonicalize(server)?)
        // So the next run removes the data that an interrupted one has left.
        .env("TMPDIR", &folder)
        .stdout(File::create(&json)?)
        .status()?;

    let events = parse(&fs::read_to_string(json)?)?;
    let log = folder.join("tests.log");
    let output: String = events.iter().map(|event| event.output.as_str()).collect();
    fs::write(&log, output)?;

    let mut problems = Vec::new();
    for (package, expected) in PACKAGES {
        problems.extend(check_package(&events, package, expected));
    }
    if !status.success() {
        problems.push(format!("`go test` ended with {status}"));
    }
    ensure!(
        problems.is_empty(),
        "the storage tests have failed; see {}\n  {}",
        log.display(),
        problems.join("\n  ")
    );
    Ok(())
}

/// Returns an empty working folder. Its path is always the same, because Go's build cache depends
/// on it.
fn empty_folder() -> Result<PathBuf> {
    let folder = go::output_folder("kubernetes/storage-tests")?;
    let emptied = fs::remove_dir_all(&folder).and_then(|()| fs::create_dir(&folder));
    emptied.with_context(|| format!("cannot empty {}", folder.display()))?;
    Ok(folder)
}

/// Makes a copy of the library whose tests start raft-kv, and returns a `go.mod` that uses it. Go's
/// `-overlay` would be simpler, but it refuses to replace a downloaded file.
fn replace_test_server(folder: &Path) -> Result<PathBuf> {
    let ours = go::module();
    let copy = folder.join("apiserver");
    copy_folder(&go::download(&ours, LIBRARY)?, &copy)?;

    // If the file had moved, the tests would pass with etcd.
    let replaced = copy.join(TEST_SERVER);
    ensure!(
        replaced.is_file(),
        "{LIBRARY} has no {TEST_SERVER}; correct TEST_SERVER in {}",
        file!()
    );
    fs::copy(ours.join("kubernetes/test_server.go"), replaced)?;

    let modfile = folder.join("replaced.mod");
    let mut module = fs::read_to_string(ours.join("go.mod"))?;
    module.push_str(&format!("replace {LIBRARY} => \"{}\"\n", copy.display()));
    fs::write(&modfile, module)?;
    fs::copy(ours.join("go.sum"), modfile.with_extension("sum"))?;
    Ok(modfile)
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

fn parse(json: &str) -> Result<Vec<Event>> {
    let event = |line| {
        serde_json::from_str(line).with_context(|| format!("`go test` printed no event: {line}"))
    };
    json.lines().map(event).collect()
}

/// Prints the result of a package, and returns its problems.
fn check_package(events: &[Event], package: &str, expected: usize) -> Vec<String> {
    let mut problems = Vec::new();
    let mut passed = 0;
    for event in events.iter().filter(|event| event.package == package) {
        let Some(test) = event.test.as_deref() else {
            continue;
        };
        let is_subtest = test.contains('/');
        match event.action {
            Action::Pass if !is_subtest => passed += 1,
            Action::Fail => problems.push(format!("{package}: {test} failed")),
            Action::Skip if !EXPECTED_SKIPS.contains(&test) => {
                problems.push(format!("{package}: {test} was skipped"));
            }
            Action::Pass | Action::Skip | Action::Other => {}
        }
    }

    println!("{package}: {passed} of {expected} tests passed");
    if passed != expected {
        problems.push(format!("{package}: {passed} passed instead of {expected}"));
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_package_that_runs_no_tests_is_reported() {
        let events = parse(r#"{"Action":"pass","Package":"p"}"#).unwrap();

        assert_eq!(check_package(&events, "p", 1), ["p: 0 passed instead of 1"]);
    }

    #[test]
    fn failed_and_unexpectedly_skipped_go_tests_are_reported() {
        let json = r#"{"Action":"run","Package":"p","Test":"A"}
            {"Action":"pass","Package":"p","Test":"A/one"}
            {"Action":"skip","Package":"p","Test":"A/two"}
            {"Action":"pass","Package":"p","Test":"A"}
            {"Action":"fail","Package":"p","Test":"B"}
            {"Action":"pass","Package":"other","Test":"B"}"#;

        let problems = check_package(&parse(json).unwrap(), "p", 1);

        assert_eq!(problems, ["p: A/two was skipped", "p: B failed"]);
    }
}
