//! Checks which packages of the workspace depend on each other.
//!
//! `raft-core`, `raft-log` and `raft-net-tcp` do not depend on each other. The shipped programs
//! contain no simulator.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::cargo;

/// The packages of the workspace, each with the packages of the workspace on which it depends.
/// Tests may also use the simulators and `xtask-process`, and those of the clients a node.
const EXPECTED: [(&str, &[&str]); 14] = [
    ("raft-core", &[]),
    ("raft-core-search", &["raft-core"]),
    ("raft-log", &[]),
    ("raft-log-sim", &["raft-log"]),
    ("raft-net-tcp", &[]),
    ("raft-kv-store", &["raft-core", "raft-net-tcp"]),
    (
        "raft-kv-client",
        &["raft-core", "raft-kv-store", "raft-log", "raft-net-tcp"],
    ),
    (
        "raft-kv",
        &[
            "raft-core",
            "raft-kv-client",
            "raft-kv-store",
            "raft-log",
            "raft-net-tcp",
        ],
    ),
    (
        "raft-kv-sim",
        &[
            "raft-core",
            "raft-kv",
            "raft-log",
            "raft-log-sim",
            "raft-net-tcp",
        ],
    ),
    (
        "raft-cli",
        &["raft-kv-client", "raft-kv-store", "raft-net-tcp"],
    ),
    ("xtask", &["xtask-cluster", "xtask-process"]),
    ("xtask-cluster", &["xtask-process"]),
    ("xtask-process", &[]),
    ("xtask-start", &[]),
];

pub(super) fn check() -> Result<()> {
    let metadata = cargo::metadata()?;
    let packages = metadata
        .get("packages")
        .and_then(Value::as_array)
        .context("cargo metadata lists no packages")?;
    let expected: BTreeMap<&str, &[&str]> = EXPECTED.into_iter().collect();
    let names: BTreeSet<&str> = packages
        .iter()
        .filter_map(|package| package["name"].as_str())
        .collect();
    // A new package must be added to `EXPECTED`, so that its dependencies are a deliberate choice.
    ensure!(
        names == expected.keys().copied().collect(),
        "the workspace holds {names:?}; xtask/src/ci/graph.rs knows {:?}",
        expected.keys()
    );
    let mut wrong = Vec::new();
    for package in packages {
        let name = package["name"].as_str().unwrap_or_default();
        wrong.extend(package_faults(
            package,
            &names,
            expected.get(name).copied().unwrap_or(&[]),
        ));
    }
    if !wrong.is_empty() {
        bail!("{}", wrong.join("\n"));
    }
    no_stranger_of_our_name(&names)?;
    benches_are_locked()?;
    programs_compile_once()?;
    library_is_light()
}

/// The errors in the manifest of a package.
fn package_faults(package: &Value, ours: &BTreeSet<&str>, expected: &[&str]) -> Vec<String> {
    let name = package["name"].as_str().unwrap_or_default();
    let mut wrong = Vec::new();
    if package["publish"]
        .as_array()
        .is_none_or(|registries| !registries.is_empty())
    {
        wrong.push(format!("{name}: has no `publish = false`"));
    }
    for field in ["license", "description"] {
        if package[field].as_str().is_none_or(str::is_empty) {
            wrong.push(format!("{name}: has no `{field}`"));
        }
    }
    let mut found = BTreeSet::new();
    for dependency in package["dependencies"].as_array().into_iter().flatten() {
        let on = dependency["name"].as_str().unwrap_or_default();
        if !ours.contains(on) {
            continue;
        }
        // The dependency must have a path and no version. With a version, a packaging step would
        // fetch a crate of the same name from the registry.
        if dependency["path"].as_str().is_none() || dependency["req"].as_str() != Some("*") {
            wrong.push(format!(
                "{name}: depends on {on} other than by path without a version"
            ));
        }
        // Tests may also use a simulator, start processes, and enable features of their own
        // package. Those of the clients need a node.
        let is_for_tests = on.ends_with("-sim")
            || on == "xtask-process"
            || (["raft-kv-client", "raft-cli"].contains(&name) && on == "raft-kv");
        let is_used_by_tests = dependency["kind"].as_str() == Some("dev") && is_for_tests;
        if on != name && !is_used_by_tests {
            found.insert(on);
        }
    }
    for on in found.iter().filter(|on| !expected.contains(on)) {
        wrong.push(format!("{name}: must not depend on {on}"));
    }
    for on in expected.iter().filter(|on| !found.contains(*on)) {
        wrong.push(format!(
            "{name}: does not depend on {on}, which it is there to use"
        ));
    }
    wrong
}

/// Checks that the lock file contains no crate from the registry with one of our names, because
/// some of these names belong to others there.
fn no_stranger_of_our_name(names: &BTreeSet<&str>) -> Result<()> {
    let lock = std::fs::read_to_string(cargo::workspace_root().join("Cargo.lock"))
        .context("cannot read Cargo.lock")?;
    for block in lock.split("[[package]]") {
        let field = |key: &str| block.lines().find_map(|line| line.strip_prefix(key));
        let Some(name) = field("name = ") else {
            continue;
        };
        let name = name.trim_matches('"');
        ensure!(
            !names.contains(name) || field("source = ").is_none(),
            "Cargo.lock takes `{name}` from a registry; it has to be the one in this workspace"
        );
    }
    Ok(())
}

/// Checks that the lock files of the benchmarks fit the dependencies of our crates, without
/// compiling the benchmarks.
fn benches_are_locked() -> Result<()> {
    for package in ["raft-core", "raft-log", "raft-kv"] {
        let manifest = format!("{package}/bench/Cargo.toml");
        cargo::output(&["update", "--workspace", "--locked", "--manifest-path", &manifest])
            .with_context(|| {
                format!("{package}/bench/Cargo.lock is out of date; `cargo metadata --manifest-path {manifest}` updates it")
            })?;
    }
    Ok(())
}

/// Checks that xtask needs no other features of common dependencies than the programs of a cluster.
/// Otherwise `cargo xtask cluster` would compile the programs twice, because `xtask/start` builds
/// them together with xtask.
fn programs_compile_once() -> Result<()> {
    let tree = |packages: &[&str]| {
        let all = ["tree", "--locked", "--edges", "normal,build"];
        let lines = ["--prefix", "none", "--format", "{p} {f}"];
        let tree = cargo::output(&[&all, &lines, &cargo::PROGRAMS[..], packages].concat())?;
        let line = |line: &str| line.trim_end_matches(" (*)").to_owned();
        anyhow::Ok(tree.lines().map(line).collect::<BTreeSet<String>>())
    };
    let alone = tree(&[])?;
    let together = tree(&["--package", "xtask"])?;
    let others: Vec<_> = alone.difference(&together).collect();
    ensure!(
        others.is_empty(),
        "with xtask, these dependencies of the programs have other features: {others:?}"
    );
    Ok(())
}

/// Checks that `raft-kv` without its default features does not need the dependencies of the
/// program.
fn library_is_light() -> Result<()> {
    const PROGRAM: [&str; 6] = [
        "clap",
        "hyper",
        "mimalloc",
        "serde_json",
        "toml",
        "tracing-subscriber",
    ];
    let tree = [
        "tree",
        "--locked",
        "--edges",
        "normal",
        "--prefix",
        "none",
        "--package",
        "raft-kv",
    ];
    let has = |tree: &str, name: &str| {
        tree.lines()
            .any(|line| line.split(' ').next() == Some(name))
    };
    let program = cargo::output(&tree)?;
    let library = cargo::output(&[&tree[..], &["--no-default-features"]].concat())?;
    for name in PROGRAM {
        // Otherwise, the second check would always pass.
        ensure!(
            has(&program, name),
            "raft-kv does not depend on {name} any more; adapt xtask/src/ci/graph.rs"
        );
        ensure!(
            !has(&library, name),
            "raft-kv depends on {name} without its default features"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn package(name: &str, dependencies: &Value) -> Value {
        json!({ "name": name, "publish": [], "license": "MIT", "description": "d", "dependencies": dependencies })
    }

    fn faults(package: &Value, expected: &[&str]) -> Vec<String> {
        package_faults(
            package,
            &BTreeSet::from(["raft-core", "raft-log", "raft-kv"]),
            expected,
        )
    }

    #[test]
    fn a_package_as_it_should_be_has_no_fault() {
        let dependencies = json!([
            { "name": "raft-core", "req": "*", "path": "/w/raft-core" },
            { "name": "bytes", "req": "^1", "path": null },
            { "name": "raft-kv", "req": "*", "path": "/w/raft-kv" },
        ]);
        assert_eq!(
            faults(&package("raft-kv", &dependencies), &["raft-core"]),
            Vec::<String>::new()
        );
    }

    #[test]
    fn only_tests_of_the_client_may_use_a_node() {
        let node = json!([{ "name": "raft-kv", "req": "*", "path": "/w/raft-kv", "kind": "dev" }]);
        assert_eq!(
            faults(&package("raft-kv-client", &node), &[]),
            Vec::<String>::new()
        );
        assert_eq!(
            faults(&package("raft-log", &node), &[]),
            ["raft-log: must not depend on raft-kv"]
        );
    }

    #[test]
    fn each_fault_is_named() {
        let strange = json!([{ "name": "raft-core", "req": "^0.7", "path": null }]);
        assert_eq!(
            faults(&package("raft-log", &strange), &[]),
            [
                "raft-log: depends on raft-core other than by path without a version",
                "raft-log: must not depend on raft-core"
            ]
        );
        assert_eq!(
            faults(&package("raft-kv", &json!([])), &["raft-log"]),
            ["raft-kv: does not depend on raft-log, which it is there to use"]
        );
        let mut published = package("raft-core", &json!([]));
        published["publish"] = Value::Null;
        published["license"] = Value::Null;
        assert_eq!(
            faults(&published, &[]),
            [
                "raft-core: has no `publish = false`",
                "raft-core: has no `license`"
            ]
        );
    }
}
