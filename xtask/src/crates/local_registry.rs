//! Uses the packages as strangers would, from a registry in a temporary folder.
//!
//! The registry has only our packages and the dependencies in `Cargo.lock`. So a build fails if
//! anything asks for one of our names without the prefix.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{Publication, TARGET_DIR, packages_folder, remove_folder};
use crate::cargo;
use crate::ci::examples::blocks;
use crate::package::output;

/// It compiles only if raft-log and the library mean the same raft-core.
const LIBRARY: &str = "
pub fn storage(storage: raft_log::storage::LogStorage) -> impl raft_core::Storage {
    storage
}

pub fn inbox(listener: raft_net_tcp::Listener) -> raft_net_tcp::Inbox {
    raft_net_tcp::Inbox::new(listener)
}
";

struct Registry {
    /// It holds the crates in `crates`, and the projects that use them.
    folder: PathBuf,
}

pub(super) fn test(publication: &Publication) -> Result<()> {
    // Outside of the repository, so that cargo finds neither its workspace nor its settings.
    let folder = tempfile::tempdir()?;
    let registry = Registry::create(publication, folder.path())?;
    // Cargo assumes that a published version never changes, and would keep an earlier build.
    remove_folder(&target_dir())?;

    println!("   a library on the three leaves builds, and can be published");
    let version = &publication.version;
    let dependency = |package, features| {
        let name = publication.name_of(package);
        format!("{name} = {{ version = \"{version}\", features = [{features}] }}\n")
    };
    let dependencies = dependency("raft-core", "")
        + &dependency("raft-log", "\"raft-core\"")
        + &dependency("raft-net-tcp", "\"tls\"");
    let library = registry.project("library", &dependencies, "lib.rs", LIBRARY)?;
    registry.cargo(&library, &["package"])?;

    println!("   the example in the guide of raft-node builds");
    let package = format!("{}-{version}", publication.name_of("raft-node"));
    let guide = fs::read_to_string(
        registry
            .folder
            .join("crates")
            .join(package)
            .join("GUIDE.md"),
    )?;
    let dependencies = blocks(&guide, |kind| kind == "toml").concat();
    let examples = blocks(&guide, |kind| kind.starts_with("rust"));
    let example = examples.first().context("the guide has no example")?;
    let application = registry.project("application", &dependencies, "main.rs", example)?;
    registry.cargo(&application, &["build"])?;

    for binary in super::PROGRAMS {
        println!("   `cargo install` gives {binary}");
        let install = [
            "install",
            "--locked",
            "--debug",
            "--root=.",
            &publication.name_of(binary),
        ];
        registry.cargo(&registry.folder, &install)?;

        let installed = registry.folder.join("bin").join(binary);
        let printed = output(Command::new(installed).arg("--version"))?;
        ensure!(
            printed.starts_with(&format!("{binary} {version}")),
            "{binary} calls itself {printed}"
        );
    }
    Ok(())
}

impl Registry {
    fn create(publication: &Publication, folder: &Path) -> Result<Registry> {
        let crates = folder.join("crates");
        cargo::output(&["vendor", "--locked", &crates.display().to_string()])?;

        for package in &publication.crates {
            let name = format!(
                "{}-{}",
                publication.name_of(&package.name),
                publication.version
            );
            let archive = packages_folder().join(format!("{name}.crate"));
            output(
                Command::new("tar")
                    .arg("-xf")
                    .arg(&archive)
                    .arg("-C")
                    .arg(&crates),
            )?;

            // `cargo install --locked` compares this with the lock file in the binary's package.
            let line = output(Command::new("sha256sum").arg(&archive))?;
            let checksum = json!({ "files": {}, "package": line.split(' ').next() });
            fs::write(
                crates.join(name).join(".cargo-checksum.json"),
                checksum.to_string(),
            )?;
        }

        let settings = format!(
            "source.crates-io.replace-with = \"local\"\nsource.local.directory = {crates:?}\nprofile.dev.debug = false\n"
        );
        fs::write(folder.join("config.toml"), settings)?;
        Ok(Registry {
            folder: folder.to_owned(),
        })
    }

    fn project(&self, name: &str, dependencies: &str, file: &str, source: &str) -> Result<PathBuf> {
        let project = self.folder.join(name);
        let manifest = format!(
            "[package]\nname = \"{name}\"\nversion = \"1.0.0\"\nedition = \"2024\"\n\n[dependencies]\n{dependencies}"
        );
        fs::create_dir_all(project.join("src"))?;
        fs::write(project.join("Cargo.toml"), manifest)?;
        fs::write(project.join("src").join(file), source)?;
        Ok(project)
    }

    fn cargo(&self, folder: &Path, arguments: &[&str]) -> Result<()> {
        let mut command = cargo::command(arguments);
        command.arg("--config").arg(self.folder.join("config.toml"));
        command.arg("--target-dir").arg(target_dir());
        output(command.current_dir(folder)).map(drop)
    }
}

fn target_dir() -> PathBuf {
    cargo::workspace_root().join(TARGET_DIR).join("users")
}
