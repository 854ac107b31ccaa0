//! `cargo xtask crates`: a copy of the source whose crates can be published under a prefix.
//!
//! On crates.io, some of our names belong to other projects. So the packages in the repository
//! cannot be published, and those in the copy have other names. Their libraries and binaries keep
//! their names, so that all code works unchanged.

mod documents;
mod local_registry;
mod manifests;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::ci::cargo_passes;
use crate::{cargo, cargo_json, git, mutants};

const COPY: &str = "target/publish";
/// Cargo writes the packages to the folder `package` in this one.
const TARGET_DIR: &str = "target/crates";

/// A package contains only the files in its own folder, so each has a copy of these licences.
const LICENCES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

/// The packages whose binaries keep these names.
const PROGRAMS: [&str; 2] = ["raft-kv", "raft-cli"];

/// crates.io allows 64 characters in a name, and our longest has 20.
const PREFIX_CHARACTERS_MAX: usize = 32;

/// Prepare all crates for crates.io under a prefix, in target/publish
///
/// Upload nothing, and print the command that does.
#[derive(Args)]
#[command(after_help = "\
Example:
  cargo xtask crates --prefix acme --url https://github.com/acme/raft")]
pub struct Arguments {
    /// Start of each package's name: `acme` makes acme-raft-core
    #[arg(long, value_parser = parse_prefix)]
    prefix: String,
    /// Web address of the repository on GitHub, for the links in the documentation
    #[arg(long, value_parser = parse_url)]
    url: String,
    /// Accept uncommitted changes and untracked files, which become part of the packages
    #[arg(long)]
    allow_dirty: bool,
    /// Also build a library and an application against the packages, and install both binaries
    #[arg(long)]
    test: bool,
}

/// The names and links that the published crates get.
struct Publication {
    prefix: String,
    url: String,
    /// Links lead to this commit, because published documentation never changes.
    commit: String,
    version: String,
    crates: Vec<Crate>,
}

/// A package that users can take.
struct Crate {
    /// Its name in the repository.
    name: String,
    /// Its folder, relative to the root of the repository.
    folder: String,
}

impl Publication {
    fn name_of(&self, package: &str) -> String {
        format!("{}-{package}", self.prefix)
    }

    fn has(&self, package: &str) -> bool {
        self.crates.iter().any(|other| other.name == package)
    }
}

/// Writes the copy, and creates its packages without compiling them.
///
/// # Errors
/// If the source has uncommitted changes, a link is broken, or cargo rejects a package.
pub fn run(arguments: &Arguments) -> Result<()> {
    ensure!(
        arguments.allow_dirty || git::output(&["status", "--porcelain"])?.is_empty(),
        "the source has uncommitted changes or untracked files; commit them, or pass --allow-dirty"
    );
    let publication = Publication {
        prefix: arguments.prefix.clone(),
        url: arguments.url.clone(),
        commit: git::output(&["rev-parse", "HEAD"])?.trim().to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        crates: crates_for_users()?,
    };
    write_copy(&publication)?;

    // All in one call. Otherwise, cargo would look for our crates in the registry.
    let manifest = format!("--manifest-path={COPY}/Cargo.toml");
    let package = [
        "package",
        "--workspace",
        "--quiet",
        "--no-verify",
        &manifest,
    ];
    cargo_passes(&[&package[..], &["--target-dir", TARGET_DIR]].concat(), &[])?;
    if arguments.test {
        local_registry::test(&publication)?;
    }

    print_next_steps(&publication, &manifest)
}

fn print_next_steps(publication: &Publication, manifest: &str) -> Result<()> {
    println!("These crates are ready. Check that nobody else has one of their names:");
    for package in &publication.crates {
        println!("  {}", publication.name_of(&package.name));
    }
    println!(
        "Their links lead to commit {:.8}, so push it first. To upload them, run\n  \
         cargo publish --workspace {manifest}",
        publication.commit
    );

    let tag = format!("v{}", publication.version);
    let tags = git::output(&["tag", "--points-at", "HEAD"])?;
    if !tags.lines().any(|other| other == tag) {
        println!("warning: this commit lacks the tag {tag}, and an upload cannot be undone");
    }
    Ok(())
}

/// Runs the command with an example's prefix. With `test`, that takes minutes.
pub(crate) fn check(test: bool) -> Result<()> {
    run(&Arguments {
        prefix: "example".to_owned(),
        url: "https://example.com/example/raft".to_owned(),
        allow_dirty: true,
        test,
    })
}

/// Lists the crates to publish, and checks that `cargo publish` rejects all in the repository.
fn crates_for_users() -> Result<Vec<Crate>> {
    let root = cargo::workspace_root();
    let mut crates = Vec::new();

    for package in cargo_json::packages()? {
        let name = &package.name;
        let manifest = &package.manifest_path;
        ensure!(
            package.publish.as_ref().is_some_and(Vec::is_empty),
            "{name} could be published without a prefix; add `publish.workspace = true` to {}",
            manifest.display()
        );

        // Our tools and examples have no keywords.
        if !package.keywords.is_empty() {
            has_licences(manifest)?;
            let folder = package.folder();
            crates.push(Crate {
                name: name.clone(),
                folder: folder.strip_prefix(&root)?.display().to_string(),
            });
        }
    }
    Ok(crates)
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

fn write_copy(publication: &Publication) -> Result<()> {
    let root = cargo::workspace_root();
    let mut changed = manifests::rewrite_all(publication)?;

    let is_in_a_crate = |file: &&String| {
        let mut crates = publication.crates.iter();
        crates.any(|package| Path::new(file).starts_with(&package.folder))
    };
    for file in mutants::source_files(&root)?.iter().filter(is_in_a_crate) {
        if let Some(text) = documents::rewrite(publication, file).context(file.clone())? {
            changed.insert(file.clone(), text);
        }
    }

    let copy = root.join(COPY);
    remove_folder(&copy)?;
    remove_folder(&packages_folder())?;
    mutants::copy_source(&root, &copy, changed)?;

    for package in &publication.crates {
        let readme = copy.join(&package.folder).join("README.md");
        if !readme.exists() {
            fs::write(&readme, documents::internal_readme(publication, package))
                .with_context(|| format!("cannot write {}", readme.display()))?;
        }
    }
    Ok(())
}

/// The changed files of the copy, by their paths in the repository.
type ChangedFiles = BTreeMap<String, String>;

fn packages_folder() -> PathBuf {
    cargo::workspace_root().join(TARGET_DIR).join("package")
}

fn remove_folder(folder: &Path) -> Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)
            .with_context(|| format!("cannot remove {}", folder.display()))?;
    }
    Ok(())
}

fn read(file: &str) -> Result<String> {
    let path = cargo::workspace_root().join(file);
    fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

fn parse_prefix(text: &str) -> Result<String> {
    let prefix = text.strip_suffix('-').unwrap_or(text);
    let is_word = |word: &str| {
        !word.is_empty()
            && word
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
    };
    ensure!(
        prefix.starts_with(|c: char| c.is_ascii_lowercase())
            && prefix.split('-').all(is_word)
            && prefix.len() <= PREFIX_CHARACTERS_MAX,
        "a prefix begins with a letter, and has at most {PREFIX_CHARACTERS_MAX} lower-case letters, digits and single \
         hyphens, such as acme"
    );
    Ok(prefix.to_owned())
}

fn parse_url(text: &str) -> Result<String> {
    let url = text.trim_end_matches('/');
    let url = url.strip_suffix(".git").unwrap_or(url);
    let parts: Vec<&str> = url
        .strip_prefix("https://")
        .unwrap_or_default()
        .split('/')
        .collect();
    let is_name = |part: &&str| {
        part.contains(|c: char| c.is_ascii_alphanumeric())
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.~:".contains(c))
    };
    ensure!(
        parts.len() == 3 && parts.iter().all(is_name),
        "expected https://HOST/OWNER/REPOSITORY, without a password or a query, such as \
         https://github.com/acme/raft"
    );
    Ok(url.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prefixes_that_make_valid_package_names_are_accepted() {
        for prefix in ["acme", "acme-", "a1-b2"] {
            assert_eq!(parse_prefix(prefix).unwrap(), prefix.trim_end_matches('-'));
        }
        for prefix in [
            "",
            "-",
            "1a",
            "Acme",
            "a b",
            "a--b",
            "a/b",
            "ä",
            &"a".repeat(33),
        ] {
            assert!(parse_prefix(prefix).is_err(), "{prefix}");
        }
    }

    #[test]
    fn only_the_web_address_of_a_repository_is_accepted() {
        for url in [
            "https://a.io/b/c",
            "https://a.io/b/c/",
            "https://a.io/b/c.git",
        ] {
            assert_eq!(parse_url(url).unwrap(), "https://a.io/b/c");
        }
        for url in [
            "URL",
            "git@a.io:b/c",
            "http://a.io/b/c",
            "https://a.io/b",
            "https://me:secret@a.io/b/c",
            "https://a.io/b/c?d",
            "https://a.io/b/c/tree/main",
            "https://a.io/b/c d",
            "https://a.io/b/..",
            "https://:/b/c",
        ] {
            assert!(parse_url(url).is_err(), "{url}");
        }
    }
}
