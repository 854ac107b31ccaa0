//! Checks that the examples in READMEs and guides compile with the dependencies that each lists.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::cargo_json::{self, Package};

/// The documents for the authors of applications.
const DOCUMENTS: [&str; 10] = [
    "README.md",
    "raft-core/README.md",
    "raft-log/README.md",
    "raft-log/sim/README.md",
    "raft-net-tcp/README.md",
    "raft-kv/README.md",
    "raft-kv/client/README.md",
    "raft-kv/node/README.md",
    "raft-kv/sim/README.md",
    "raft-kv/node/GUIDE.md",
];

/// An example may define items that it does not use. All other warnings are errors.
const LINTS: &str =
    "[lints.rust]\nwarnings = { level = \"deny\", priority = -1 }\ndead_code = \"allow\"\n";

pub(super) fn check() -> Result<()> {
    let root = cargo::workspace_root();
    let folder = root.join("target/examples");
    // An example may have been removed.
    let _ = fs::remove_dir_all(&folder);
    let packages = cargo_json::packages()?;
    for name in DOCUMENTS {
        let text = read(&root.join(name))?;
        let project = Project::of_readme(&text, &packages).context(name)?;
        project.write(&folder, &package_name(name))?;
    }

    let manifest = folder.join("Cargo.toml");
    write(&manifest, &workspace(&read(&root.join("Cargo.toml"))?)?)?;
    // Use the versions of the workspace. Cargo adds the new projects to the lock file.
    fs::copy(root.join("Cargo.lock"), folder.join("Cargo.lock"))?;
    let manifest = manifest.display().to_string();
    let location_options = ["--target-dir", "target", "--manifest-path", &manifest];

    // In one call for all, cargo would give each project the features of the others.
    DOCUMENTS.into_iter().try_for_each(|name| {
        let check = ["check", "--quiet", "--package", &package_name(name)];
        super::cargo_passes(&[&check[..], &location_options].concat(), &[])
    })
}

/// The name of the project for a document.
fn package_name(document: &str) -> String {
    let name = document.trim_end_matches(".md").replace('/', "-");
    format!("examples-{}", name.to_lowercase())
}

/// The manifest of a workspace with all projects, so that cargo checks a common dependency once.
/// With the same profiles, it also uses what it has compiled for the workspace `of`.
fn workspace(of: &str) -> Result<String> {
    let (_, profiles) = of
        .split_once("\n[profile.dev]\n")
        .context("Cargo.toml has no [profile.dev]")?;
    let workspace = "[workspace]\nresolver = \"3\"\nmembers = [\"*\"]\n";
    Ok(format!("{workspace}\n[profile.dev]\n{profiles}"))
}

/// The dependencies and examples that a reader copies from a README.
#[derive(Debug, PartialEq)]
struct Project {
    dependencies: String,
    examples: Vec<String>,
}

impl Project {
    fn of_readme(readme: &str, packages: &[Package]) -> Result<Project> {
        let dependencies = blocks(readme, |kind| kind == "toml");
        let examples = blocks(readme, |kind| ["rust", "rust,no_run"].contains(&kind));
        ensure!(
            dependencies.len() == 1,
            "it must list the dependencies of its examples once"
        );
        ensure!(!examples.is_empty(), "it has no example");
        // Some examples have only types.
        let with_main = |example: &&str| {
            if example.contains("fn main()") {
                (*example).to_owned()
            } else {
                format!("{example}\nfn main() {{}}\n")
            }
        };
        Ok(Project {
            dependencies: with_paths(dependencies.concat(), packages),
            examples: examples.iter().map(with_main).collect(),
        })
    }

    /// Writes the project into its own folder in `folder`.
    fn write(&self, folder: &Path, package: &str) -> Result<()> {
        let folder = folder.join(package);
        let bin_folder = folder.join("src/bin");
        fs::create_dir_all(&bin_folder)
            .with_context(|| format!("cannot make {}", bin_folder.display()))?;
        let dependencies = &self.dependencies;
        let manifest = format!(
            "[package]\nname = \"{package}\"\nedition = \"2024\"\n\n{LINTS}\n[dependencies]\n{dependencies}"
        );
        write(&folder.join("Cargo.toml"), &manifest)?;
        for (number, example) in (1..).zip(&self.examples) {
            write(&bin_folder.join(format!("example-{number}.rs")), example)?;
        }
        Ok(())
    }
}

/// Replaces the Git dependencies on our packages by paths, so that uncommitted changes count.
fn with_paths(mut dependencies: String, packages: &[Package]) -> String {
    for package in packages {
        let name = &package.name;
        let folder = package.folder();

        let by_git = format!("{name} = {{ git = \"URL\"");
        dependencies = dependencies.replace(&by_git, &format!("{name} = {{ path = {folder:?}"));
    }
    dependencies
}

/// The code blocks of certain kinds.
pub(crate) fn blocks(text: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<&str> {
    let parts = text.split("```").skip(1).step_by(2);
    let blocks = parts.filter_map(|block| block.split_once('\n'));
    let wanted = blocks.filter(|(kind, _)| is_wanted(kind));
    wanted.map(|(_, code)| code).collect()
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readme_examples_and_dependencies_become_a_cargo_project() {
        let packages = [Package {
            name: "a".into(),
            manifest_path: "/w/a/Cargo.toml".into(),
            ..Package::default()
        }];
        let readme = "```rust\nfn main() {}\n```\nx\n```toml\na = { git = \"URL\" }\n```\n```rust,no_run\nstruct A;\n```\n```rust,ignore\n!\n```\n";
        assert_eq!(
            Project::of_readme(readme, &packages).unwrap(),
            Project {
                dependencies: "a = { path = \"/w/a\" }\n".into(),
                examples: vec![
                    "fn main() {}\n".into(),
                    "struct A;\n\nfn main() {}\n".into()
                ],
            }
        );
        assert!(Project::of_readme("```rust\nfn main() {}\n```\n", &packages).is_err());
    }
}
