//! Checks that `cargo package` works for the crates that users can take.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::cargo_passes;
use crate::cargo;

/// A package contains only the files in its own folder, so each has a copy of these.
const LICENCES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

pub(super) fn check() -> Result<()> {
    let metadata = cargo::metadata()?;
    let packages = metadata.get("packages").and_then(Value::as_array);
    let packages = packages.context("cargo metadata lists no packages")?;

    // All in one call. Otherwise, cargo would look for our crates in the registry, where some of
    // their names belong to others. The other checks compile them.
    let mut arguments = vec!["package", "--quiet", "--no-verify", "--allow-dirty"];
    arguments.extend(["--target-dir", "target/crates"]);
    for package in packages.iter().filter(|it| it["publish"].is_null()) {
        let name = package["name"].as_str().context("a package has no name")?;
        let manifest = package["manifest_path"].as_str().unwrap_or_default();

        has_licences(Path::new(manifest))?;
        arguments.extend(["--package", name]);
    }

    cargo_passes(&arguments, &[])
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
