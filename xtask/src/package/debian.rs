//! The Debian package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::manual::{self, COMPLETIONS};
use super::root_dir::{Root, read};
use super::{Release, architecture, output, system_library_folder};
use crate::cargo::workspace_root;

/// The folders with documents. They keep their paths, because links and hints name those.
const DOCUMENTS: [&str; 8] = [
    "docs",
    "docs/guide",
    "docs/guide/images",
    "docs/internals",
    "docs/internals/images",
    "docs/operations",
    "docs/reference",
    "docs/reference/images",
];

/// The pages for operators that are outside of those folders.
const PAGES: [&str; 5] = [
    "CHANGELOG.md",
    "README.md",
    "SECURITY.md",
    "raft-cli/README.md",
    "raft-kv/README.md",
];

/// Creates the package. The revision counts packages of the same version.
pub(super) fn create(release: &Release, revision: u32) -> Result<PathBuf> {
    let architecture = architecture()?;
    let version = format!("{}-{revision}", release.version);
    let root = Root::new(release.folder.join(format!("debian-{revision}")));

    add_binaries(release, &root)?;
    add_services(&root)?;
    add_documents(release, &root, &version)?;
    add_control(release, &root, &version, architecture)?;

    let package = release
        .folder
        .join(format!("raft-kv_{version}_{architecture}.deb"));
    // Compressing would take longer than the tests.
    let compression: &[&str] = if release.is_test {
        &["-Znone"]
    } else {
        &["-Zxz"]
    };

    let mut build = Command::new("dpkg-deb");
    build
        .args(compression)
        .args(["--root-owner-group", "--build"]);
    build.arg(root.path()).arg(&package);
    // The compressed bytes depend on whether there are several threads.
    build.env("DPKG_DEB_THREADS_MAX", "1");
    output(build.env("SOURCE_DATE_EPOCH", &release.epoch))?;

    fs::remove_dir_all(root.path())?;
    Ok(package)
}

/// Adds the binaries, their manual pages and their completions.
fn add_binaries(release: &Release, root: &Root) -> Result<()> {
    let binaries = &release.binaries;
    for binary in [&binaries.server, &binaries.client] {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        root.write_executable(&format!("usr/bin/{name}"), read(binary)?)?;
        for (shell, before, after, folder) in COMPLETIONS {
            let file = format!("{before}{name}{after}");
            let script = read(release.folder.join("completions").join(shell).join(&file))?;
            root.write(&format!("{folder}/{file}"), script)?;
        }
    }

    for page in fs::read_dir(manual::folder(release))? {
        let page = page?;
        let name = page.file_name().to_string_lossy().into_owned();
        root.write_compressed(&format!("usr/share/man/man1/{name}"), read(page.path())?)?;
    }
    Ok(())
}

/// Adds the services and their settings.
fn add_services(root: &Root) -> Result<()> {
    let source = |name: &str| read(workspace_root().join("packaging").join(name));
    for unit in [
        "raft-kv.service",
        "raft-kv-backup.service",
        "raft-kv-backup.timer",
    ] {
        root.write(&format!("usr/lib/systemd/system/{unit}"), source(unit)?)?;
    }

    root.write_executable("usr/lib/raft-kv/backup", source("backup")?)?;
    root.write_executable("usr/bin/raft-kv-setup", source("raft-kv-setup")?)?;
    // Changing one of these files makes dpkg stop each upgrade with a question, wherever the
    // operator has changed it too.
    for settings in ["config.toml", "backup.env"] {
        root.write(&format!("etc/raft-kv/{settings}"), source(settings)?)?;
    }
    root.write(
        "etc/needrestart/conf.d/raft-kv.conf",
        source("needrestart.conf")?,
    )?;
    Ok(())
}

fn add_documents(release: &Release, root: &Root, version: &str) -> Result<()> {
    let source = workspace_root();
    let folder = "usr/share/doc/raft-kv";
    for documents in DOCUMENTS {
        for entry in fs::read_dir(source.join(documents))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                let name = format!("{folder}/{documents}/{}", entry.file_name().display());
                root.write(&name, read(entry.path())?)?;
            }
        }
    }
    for page in PAGES {
        root.write(&format!("{folder}/{page}"), read(source.join(page))?)?;
    }

    root.write(
        &format!("{folder}/copyright"),
        read(source.join("packaging/debian/copyright"))?,
    )?;
    root.write_compressed(&format!("{folder}/licenses"), &release.licences)?;
    root.write_compressed(
        &format!("{folder}/changelog"),
        read(source.join("CHANGELOG.md"))?,
    )?;

    let changes = format!(
        "raft-kv ({version}) unstable; urgency=medium\n\n  * changelog.gz lists the changes of version {}.\n\n -- {}  {}\n",
        release.version,
        maintainer()?,
        release.date("+%a, %d %b %Y %T %z")?
    );
    root.write_compressed(&format!("{folder}/changelog.Debian"), changes)
}

/// Adds the description of the package, its scripts, and the hashes of its files.
fn add_control(release: &Release, root: &Root, version: &str, architecture: &str) -> Result<()> {
    let mut find = Command::new("find");
    let files = output(
        find.args(["etc", "usr", "-type", "f"])
            .current_dir(root.path()),
    )?;
    let mut files: Vec<&str> = files.lines().collect();
    files.sort_unstable();

    let sums = output(Command::new("md5sum").args(&files).current_dir(root.path()))?;
    let mut bytes = 0;
    for file in &files {
        // dpkg counts whole KiB.
        bytes += fs::metadata(root.path().join(file))?
            .len()
            .next_multiple_of(1024);
    }

    let source = workspace_root().join("packaging/debian");
    let control = template()?
        .replace("@VERSION@", version)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@INSTALLED_SIZE@", &(bytes / 1024).to_string())
        .replace("@DEPENDS@", &libraries(release)?);
    root.write("DEBIAN/control", control)?;
    root.write("DEBIAN/md5sums", sums)?;

    // dpkg keeps the user's changes to these files.
    let settings = files.iter().filter(|file| file.starts_with("etc/"));
    let settings: String = settings.map(|file| format!("/{file}\n")).collect();
    root.write("DEBIAN/conffiles", settings)?;

    for script in ["postinst", "prerm", "postrm"] {
        root.write_executable(&format!("DEBIAN/{script}"), read(source.join(script))?)?;
    }
    Ok(())
}

fn template() -> Result<String> {
    let path = workspace_root().join("packaging/debian/control");
    fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

fn maintainer() -> Result<String> {
    let control = template()?;
    let maintainer = control
        .lines()
        .find_map(|line| line.strip_prefix("Maintainer: "));
    Ok(maintainer
        .context("the package has no maintainer")?
        .to_owned())
}

/// The packages with the libraries of the binaries, and the oldest versions that work.
fn libraries(release: &Release) -> Result<String> {
    // The tool reads this file, and needs no more of it.
    let folder = tempfile::tempdir()?;
    let source = Root::new(folder.path().to_path_buf());
    source.write(
        "debian/control",
        "Source: raft-kv\n\nPackage: raft-kv\nArchitecture: any\n",
    )?;

    let mut command = Command::new("dpkg-shlibdeps");
    command.arg(format!("-l{}", system_library_folder()?));
    let binaries: [&Path; 2] = [&release.binaries.server, &release.binaries.client];
    command
        .arg("-O")
        .args(binaries.map(|binary| format!("-e{}", binary.display())));

    let printed = output(command.current_dir(folder.path()))?;
    let depends = printed.trim_end().strip_prefix("shlibs:Depends=");
    Ok(depends
        .context("dpkg-shlibdeps names no packages")?
        .to_owned())
}
