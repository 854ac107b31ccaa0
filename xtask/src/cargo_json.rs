//! Reads what cargo reports in JSON about packages and builds. The types have only the fields that
//! we use.
//!
//! The crate cargo_metadata would enable the feature `unbounded_depth` of serde_json. The binaries
//! do not have that feature, so `cargo xtask cluster` would compile them twice.
//!
//! With `deserialize_with`, an `Option` may be null, but a missing or misspelt field is an error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::cargo;

/// The output of `cargo metadata`.
#[derive(Deserialize)]
pub(crate) struct Metadata {
    pub(crate) packages: Vec<Package>,
    pub(crate) target_directory: PathBuf,
}

/// A package of the workspace, or a library that it depends on.
#[derive(Default, Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) version: String,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) description: Option<String>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) license: Option<String>,
    pub(crate) keywords: Vec<String>,
    /// The registries to which the package may be published, or `None` for all.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) publish: Option<Vec<String>>,
    /// The registry or repository that the package comes from, or `None` for our own packages.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) source: Option<String>,
    pub(crate) manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
    /// Each feature, with what it enables.
    pub(crate) features: BTreeMap<String, Vec<String>>,
    pub(crate) targets: Vec<Target>,
}

/// A dependency as a manifest declares it.
#[derive(Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// `None` for a normal dependency.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) kind: Option<DependencyKind>,
    pub(crate) optional: bool,
    /// The folder of a dependency by path. Cargo omits the field for other dependencies.
    pub(crate) path: Option<PathBuf>,
}

/// Whether a dependency is only for tests, or only for the build script.
#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DependencyKind {
    Dev,
    Build,
}

/// A library, a binary, a test or another target of a package.
#[derive(Deserialize)]
pub(crate) struct Target {
    pub(crate) name: String,
    /// Such as `lib`, `bin` or `test`. Only a library can have several kinds.
    pub(crate) kind: Vec<String>,
    /// Whether a plain `cargo test` tests the target.
    pub(crate) test: bool,
}

/// A target that cargo has compiled, or has found up to date.
#[derive(Deserialize)]
pub(crate) struct Artifact {
    pub(crate) manifest_path: PathBuf,
    pub(crate) target: Target,
    pub(crate) profile: Profile,
    /// `None` for a library or a build script.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) executable: Option<PathBuf>,
}

/// The settings with which an [`Artifact`] was compiled.
#[derive(Deserialize)]
pub(crate) struct Profile {
    /// Whether the artifact is a test binary.
    pub(crate) test: bool,
}

/// A line that cargo prints during a build.
#[derive(Deserialize)]
#[serde(tag = "reason", rename_all = "kebab-case")]
enum Message {
    CompilerArtifact(Artifact),
    #[serde(other)]
    Other,
}

impl Package {
    /// The folder that contains the manifest.
    pub(crate) fn folder(&self) -> &Path {
        self.manifest_path
            .parent()
            .expect("a manifest is in a folder")
    }
}

/// Runs `cargo metadata` with these options. It fails if `Cargo.lock` is outdated.
pub(crate) fn metadata(options: &[&str]) -> Result<Metadata> {
    let arguments = ["metadata", "--format-version=1", "--locked"];
    let text = cargo::output(&[&arguments[..], options].concat())?;
    serde_json::from_str(&text).context("cannot understand the output of `cargo metadata`")
}

/// The packages of the workspace.
pub(crate) fn packages() -> Result<Vec<Package>> {
    Ok(metadata(&["--no-deps"])?.packages)
}

/// Runs a build, and returns what it has built.
pub(crate) fn artifacts(command: &mut Command) -> Result<Vec<Artifact>> {
    let mut artifacts = Vec::new();
    for json in cargo::build_messages(command)? {
        let message = Message::deserialize(&json)
            .with_context(|| format!("cannot understand cargo's message {json}"))?;
        if let Message::CompilerArtifact(artifact) = message {
            artifacts.push(artifact);
        }
    }
    Ok(artifacts)
}
