//! Checks that every test file belongs to a test binary.
//!
//! A package with `autotests = false` lists its test binaries in the manifest. Its other test files
//! are modules of `tests/all.rs`. A file that is neither is never compiled, so its tests would
//! never fail.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

/// The test files that belong to no binary, one line each.
pub(super) fn uncompiled_test_files(root: &Path, packages: &[&str]) -> Result<Vec<String>> {
    let mut wrong = Vec::new();
    for package in packages {
        let folder = root.join(package);
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };
        let manifest = read(&folder.join("Cargo.toml"))?;
        if !manifest.lines().any(|line| line == "autotests = false") {
            continue;
        }
        let tests = folder.join("tests");
        let all = read(&tests.join("all.rs"))?;
        for entry in
            fs::read_dir(&tests).with_context(|| format!("cannot list {}", tests.display()))?
        {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some(name) = name.strip_suffix(".rs")
                && !is_compiled(name, &manifest, &all)
            {
                wrong.push(format!(
                    "{package}/tests/{name}.rs: is compiled by nothing; add `mod {name};` to {package}/tests/all.rs"
                ));
            }
        }
    }
    wrong.sort();
    Ok(wrong)
}

/// Whether a file is a binary of its own, or a module of `tests/all.rs`.
fn is_compiled(name: &str, manifest: &str, all: &str) -> bool {
    let name_line = format!("name = \"{name}\"");
    let path = format!("path = \"tests/{name}.rs\"");
    let module = format!("mod {name};");
    manifest.split("[[").any(|table| {
        table.starts_with("test]]") && table.lines().any(|line| line == name_line || line == path)
    }) || all.lines().any(|line| line == module)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_file_outside_of_any_test_binary_is_reported() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write(
            "a/Cargo.toml",
            "name = \"c\"\nautotests = false\n[[test]]\nname = \"a\"\npath = \"tests/all.rs\"\n[[test]]\nname = \"b\"\n[[bin]]\nname = \"d\"\n",
        );
        write("a/tests/all.rs", "mod c;\n// mod e;\n");
        for name in ["b", "c", "d", "e"] {
            write(&format!("a/tests/{name}.rs"), "");
        }
        write("by-itself/Cargo.toml", "name = \"x\"\n");
        write("by-itself/tests/y.rs", "");
        let told = uncompiled_test_files(root.path(), &["a", "by-itself"]).unwrap();
        let named: Vec<&str> = told
            .iter()
            .filter_map(|line| Some(line.split_once(':')?.0))
            .collect();
        assert_eq!(named, ["a/tests/d.rs", "a/tests/e.rs"], "{told:?}");
    }
}
