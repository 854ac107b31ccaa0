//! Checks that `cargo package` works for the crates that users can take, and that `cargo publish`
//! rejects all.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use super::cargo_passes;
use crate::{cargo, mutants};

/// A package contains only the files in its own folder, so each has a copy of these licences.
const LICENCES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

/// Creates the packages, and compiles nothing.
pub(super) fn check() -> Result<()> {
    let packages = cargo::packages()?;
    let copy = publishable_copy()?;
    let manifest = format!(
        "--manifest-path={}",
        copy.path().join("Cargo.toml").display()
    );

    // All in one call. Otherwise, cargo would look for our crates in the registry, where some of
    // their names belong to others.
    let mut arguments = vec!["package", "--allow-dirty", &manifest];
    arguments.extend(["--quiet", "--no-verify", "--target-dir=target/crates"]);
    for package in &packages {
        let name = package["name"].as_str().context("a package has no name")?;
        let manifest = package["manifest_path"].as_str().unwrap_or_default();

        let registries = package["publish"].as_array();
        ensure!(
            registries.is_some_and(Vec::is_empty),
            "{name} could be published; add `publish.workspace = true` to {manifest}"
        );

        // Our tools and examples have no keywords.
        if package["keywords"].get(0).is_some() {
            has_licences(Path::new(manifest))?;
            arguments.extend(["--package", name]);
        }
    }

    cargo_passes(&arguments, &[])
}

/// Copies the source with `publish = true`. Cargo packages a crate only if its dependencies may be
/// published.
fn publishable_copy() -> Result<TempDir> {
    let root = cargo::workspace_root();
    let manifest =
        fs::read_to_string(root.join("Cargo.toml"))?.replace("publish = false", "publish = true");

    let copy = tempfile::tempdir().context("cannot create a temporary folder")?;
    mutants::copy_source(&root, copy.path(), [("Cargo.toml".into(), manifest)].into())?;
    Ok(copy)
}

fn has_licences(manifest: &Path) -> Result<()> {
    for name in LICENCES {
        let original = fs::read(cargo::workspace_root().join(name)).context(name)?;
        let copy = manifest.with_file_name(name);
        ensure!(
            fs::read(&copy).is_ok_and(|copy| copy == original),
            "{} is missing or differs; copy it from the root of the repository",
            copy.display()
        );
    }
    Ok(())
}
