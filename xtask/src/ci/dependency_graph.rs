//! Checks which packages of the workspace depend on each other.
//!
//! The packages are layers, as ARCHITECTURE.md draws them. A package may use those below it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};

use crate::cargo;
use crate::cargo_json::{self, DependencyKind, Package};

/// Each package of the workspace, with the packages directly below it.
const LAYERS: &[(&str, &[&str])] = &[
    // The leaves.
    ("raft-core", &[]),
    ("raft-log", &[]),
    ("raft-net-tcp", &[]),
    // An example that has only the leaves.
    (
        "raft-durable-counter",
        &["raft-core", "raft-log", "raft-net-tcp"],
    ),
    // The node.
    ("raft-node-protocol", &["raft-net-tcp"]),
    ("raft-node-client", &["raft-node-protocol"]),
    (
        "raft-node-machine",
        &["raft-node-protocol", "raft-core", "raft-log"],
    ),
    ("raft-node-replica", &["raft-node-machine"]),
    ("raft-node-disk", &["raft-node-replica"]),
    ("raft-node-runtime", &["raft-node-disk", "raft-node-client"]),
    ("raft-node-http", &["raft-node-runtime"]),
    ("raft-node-database", &["raft-node-disk"]),
    ("raft-node", &["raft-node-database", "raft-node-http"]),
    // The store.
    ("raft-kv-api", &["raft-node-protocol"]),
    ("raft-kv-client", &["raft-kv-api", "raft-node-client"]),
    ("raft-kv-etcd", &["raft-kv-client"]),
    ("raft-kv-state", &["raft-kv-api", "raft-node-machine"]),
    ("raft-kv-files", &["raft-kv-state", "raft-node-disk"]),
    ("raft-kv-service", &["raft-kv-files", "raft-node-runtime"]),
    // The binaries.
    ("raft-kv-command-line", &["raft-node-machine"]),
    (
        "raft-kv",
        &[
            "raft-kv-command-line",
            "raft-kv-etcd",
            "raft-kv-service",
            "raft-node-http",
        ],
    ),
    (
        "raft-cli",
        &["raft-kv-command-line", "raft-kv-client", "raft-kv-state"],
    ),
    // Simulators and tools.
    ("raft-core-search", &["raft-core"]),
    ("raft-log-sim", &["raft-log"]),
    (
        "raft-kv-sim",
        &[
            "raft-kv-client",
            "raft-kv-service",
            "raft-log-sim",
            "raft-node-database",
        ],
    ),
    (
        "xtask-testing",
        &["raft-core", "raft-node-protocol", "xtask-process"],
    ),
    ("xtask-fuzz", &["raft-kv", "raft-kv-sim"]),
    ("xtask-soak-app", &["raft-node"]),
    ("xtask-process", &[]),
    ("xtask-cluster", &["xtask-process"]),
    ("xtask", &["xtask-cluster", "xtask-testing"]),
    ("xtask-start", &[]),
];

pub(super) fn check() -> Result<()> {
    let packages = cargo_json::packages()?;
    let names: BTreeSet<&str> = packages
        .iter()
        .map(|package| package.name.as_str())
        .collect();

    // A new package must be added to `LAYERS`, so that its place is a deliberate choice.
    let known = BTreeSet::from_iter(LAYERS.iter().map(|(name, _)| *name));
    let different: Vec<_> = names.symmetric_difference(&known).collect();
    ensure!(
        different.is_empty(),
        "the workspace and xtask/src/ci/dependency_graph.rs differ in these packages: {different:?}"
    );

    let wrong: Vec<String> = packages.iter().flat_map(manifest_errors).collect();
    if !wrong.is_empty() {
        bail!("{}", wrong.join("\n"));
    }

    no_registry_crate_has_our_name(&names)?;
    benches_are_locked()?;
    binaries_compile_once()?;
    tests_have_all_features()?;
    libraries_are_light()
}

/// All packages below a package.
fn below(name: &str) -> BTreeSet<&'static str> {
    let layer = LAYERS.iter().filter(|(package, _)| *package == name);
    let direct = layer.flat_map(|(_, direct)| direct.iter().copied());
    direct
        .flat_map(|on| below(on).into_iter().chain([on]))
        .collect()
}

/// Whether the tests of a package may use a package that is not below it.
fn tests_may_use(name: &str, on: &str) -> bool {
    match on {
        "raft-log-sim" | "xtask-cluster" | "xtask-process" | "xtask-testing" => true,
        // Clients need a server, and the binaries are tried with other state machines too.
        "raft-kv" => name == "raft-cli",
        "raft-core" | "raft-kv-state" | "raft-node-machine" => name == "raft-kv-client",
        "raft-node" => ["raft-kv", "raft-kv-sim", "raft-cli"].contains(&name),
        _ => false,
    }
}

/// The errors in the manifest of a package.
fn manifest_errors(package: &Package) -> Vec<String> {
    let name = package.name.as_str();
    let mut wrong = Vec::new();

    for (field, text) in [
        ("license", &package.license),
        ("description", &package.description),
    ] {
        if text.as_deref().is_none_or(str::is_empty) {
            wrong.push(format!("{name}: has no `{field}`"));
        }
    }

    let allowed = below(name);
    for dependency in &package.dependencies {
        let on = dependency.name.as_str();
        if LAYERS.iter().all(|(ours, _)| *ours != on) {
            continue;
        }

        // Without a path, cargo would fetch a crate of the same name from the registry.
        if dependency.path.is_none() {
            wrong.push(format!("{name}: depends on {on} other than by path"));
        }

        // A package names itself to enable its own features in tests.
        let is_for_tests = dependency.kind == Some(DependencyKind::Dev);
        let is_exception = is_for_tests && (on == name || tests_may_use(name, on));
        // The feature for the `Storage` of raft-log. By default, the leaves are independent.
        let is_storage =
            (name, on) == ("raft-log", "raft-core") && (is_for_tests || dependency.optional);
        if !allowed.contains(on) && !is_exception && !is_storage {
            wrong.push(format!("{name}: must not depend on {on}"));
        }
    }

    wrong
}

/// Checks that the lock file contains no crate from the registry with one of our names, because
/// some of these names belong to others there.
fn no_registry_crate_has_our_name(names: &BTreeSet<&str>) -> Result<()> {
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

/// Checks that xtask needs no other features of common dependencies than the binaries of a cluster.
/// Otherwise `cargo xtask cluster` would compile the binaries twice, because `xtask/start` builds
/// them together with xtask.
fn binaries_compile_once() -> Result<()> {
    let tree_arguments = [&["--edges", "normal,build"], &cargo::BINARY_PACKAGES[..]].concat();
    let alone = features(&tree_arguments)?;
    let together = features(&[&tree_arguments[..], &["--package", "xtask"]].concat())?;

    let others: Vec<_> = alone.difference(&together).collect();
    ensure!(
        others.is_empty(),
        "with xtask, these dependencies of the programs have other features: {others:?}"
    );
    Ok(())
}

/// Checks that a plain `cargo test` has all features. Otherwise, some tests would never run.
fn tests_have_all_features() -> Result<()> {
    let plain = features(&[])?;
    let all = features(&["--all-features"])?;

    let lacking: Vec<_> = all.difference(&plain).collect();
    ensure!(
        lacking.is_empty(),
        "`cargo test` lacks features of these; enable them in a dev-dependency: {lacking:?}"
    );
    Ok(())
}

/// Each package that `cargo tree` lists with these options, with its features.
fn features(options: &[&str]) -> Result<BTreeSet<String>> {
    let list = ["tree", "--locked", "--prefix=none", "--format={p} {f}"];
    let tree = cargo::output(&[&list, options].concat())?;
    let line = |line: &str| line.trim_end_matches(" (*)").to_owned();
    Ok(tree.lines().map(line).collect())
}

/// Checks that a node, and `raft-kv` without its default features, do not need the dependencies of
/// the binary.
fn libraries_are_light() -> Result<()> {
    const BINARY_DEPENDENCIES: [&str; 6] = [
        "clap",
        "hyper",
        "mimalloc",
        "serde_json",
        "toml",
        "tracing-subscriber",
    ];
    let tree = |package: &[&str]| {
        let all = ["tree", "--locked", "--edges", "normal", "--prefix", "none"];
        cargo::output(&[&all[..], &["--package"], package].concat())
    };
    let has = |tree: &str, name: &str| {
        tree.lines()
            .any(|line| line.split(' ').next() == Some(name))
    };

    let binary = tree(&["raft-kv"])?;
    let library = tree(&["raft-kv", "--no-default-features"])?;
    let node = tree(&["raft-node", "--no-default-features"])?;

    for name in BINARY_DEPENDENCIES {
        // Otherwise, the second check would always pass.
        ensure!(
            has(&binary, name),
            "raft-kv does not depend on {name} any more; adapt xtask/src/ci/dependency_graph.rs"
        );
        ensure!(
            !has(&library, name) && !has(&node, name),
            "raft-kv or raft-node depends on {name} without its default features"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cargo_json::Dependency;

    fn package(name: &str, dependencies: Vec<Dependency>) -> Package {
        Package {
            name: name.into(),
            license: Some("MIT".into()),
            description: Some("d".into()),
            dependencies,
            ..Package::default()
        }
    }

    fn from_registry(name: &str) -> Dependency {
        Dependency {
            name: name.into(),
            kind: None,
            optional: false,
            path: None,
        }
    }

    fn by_path(name: &str) -> Dependency {
        Dependency {
            path: Some(format!("/w/{name}").into()),
            ..from_registry(name)
        }
    }

    #[test]
    fn core_log_and_network_may_not_depend_on_each_other() {
        for leaf in ["raft-core", "raft-log", "raft-net-tcp"] {
            assert!(below(leaf).is_empty());
        }
    }

    #[test]
    fn node_crates_may_not_depend_on_the_store() {
        let used = below("raft-node");

        assert!(used.contains("raft-node-replica"));
        assert!(!used.iter().any(|name| name.starts_with("raft-kv")));
    }

    #[test]
    fn the_client_needs_neither_the_store_nor_the_core() {
        let used = [
            "raft-kv-api",
            "raft-net-tcp",
            "raft-node-client",
            "raft-node-protocol",
        ];

        assert_eq!(below("raft-kv-client"), BTreeSet::from(used));
    }

    #[test]
    fn a_package_may_use_all_layers_below_it() {
        let dependencies = vec![by_path("raft-core"), from_registry("bytes")];

        assert!(manifest_errors(&package("raft-kv", dependencies)).is_empty());
    }

    #[test]
    fn only_tests_of_clients_may_use_the_server() {
        let server = || Dependency {
            kind: Some(DependencyKind::Dev),
            ..by_path("raft-kv")
        };

        assert!(manifest_errors(&package("raft-cli", vec![server()])).is_empty());
        assert_eq!(
            manifest_errors(&package("raft-node", vec![server()])),
            ["raft-node: must not depend on raft-kv"]
        );
    }

    #[test]
    fn each_manifest_error_is_reported() {
        let strange = vec![from_registry("raft-core")];
        assert_eq!(
            manifest_errors(&package("raft-log", strange)),
            [
                "raft-log: depends on raft-core other than by path",
                "raft-log: must not depend on raft-core"
            ]
        );

        let mut unlicensed = package("raft-core", Vec::new());
        unlicensed.license = None;
        assert_eq!(
            manifest_errors(&unlicensed),
            ["raft-core: has no `license`"]
        );
    }
}
