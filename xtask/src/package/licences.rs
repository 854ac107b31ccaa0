//! The licences of the libraries that the binaries contain. They demand that every copy has them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::cargo::{self, BINARY_PACKAGES, SHIPPED_FEATURES};
use crate::cargo_json;

/// Names of files with a licence start with one of these, in any case.
const NAMES: [&str; 5] = ["licen", "copying", "copyright", "notice", "unlicense"];

/// Returns a text with all libraries, and then with each licence once.
pub(super) fn text() -> Result<String> {
    let tree = ["tree", "--locked", "--prefix", "none", "--format", "{p}"];
    let kinds = ["--edges", "normal,no-proc-macro"];
    let tree = cargo::output(&[&tree[..], &kinds, &BINARY_PACKAGES, &SHIPPED_FEATURES].concat())?;
    // A line is `NAME vVERSION`, and more for our own crates and for repeated ones.
    let used: BTreeSet<(&str, &str)> = tree
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            Some((words.next()?, words.next()?.strip_prefix('v')?))
        })
        .collect();

    // Without the platform, cargo would download the libraries for Windows too.
    let about = cargo::output(&["-vV"])?;
    let platform = about.lines().find_map(|line| line.strip_prefix("host: "));
    let platform = [
        "--filter-platform",
        platform.context("cargo names no platform")?,
    ];
    let packages = cargo_json::metadata(&platform)?.packages;

    let mut list = String::new();
    let mut texts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in &packages {
        let name = package.name.as_str();
        let version = package.version.as_str();

        // Our own crates have no source.
        if package.source.is_none() || !used.contains(&(name, version)) {
            continue;
        }

        let licence = package.license.as_deref().unwrap_or_default();
        list += &format!("  {name} {version}: {licence}\n");
        for text in licences(package.folder())? {
            texts.entry(text).or_default().push(name.to_owned());
        }
    }

    let mut all = format!("raft-kv and raft-cli contain these libraries:\n\n{list}");
    for (text, names) in texts {
        let line = "-".repeat(72);
        all += &format!(
            "\n{line}\n{}:\n\n{}\n",
            names.join(", "),
            text.trim_matches('\n')
        );
    }

    Ok(all)
}

/// The texts of all licences in the directory of a crate.
fn licences(folder: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in
        fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?
    {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if NAMES.iter().any(|start| name.starts_with(start)) && entry.path().is_file() {
            let text = fs::read(entry.path())?;
            found.push(String::from_utf8_lossy(&text).replace("\r\n", "\n"));
        }
    }

    // The order of a directory differs between machines.
    found.sort();
    Ok(found)
}
