//! Runs cargo for the development commands.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::system::{binary_in, is_same_file};

/// The root of the workspace in which this package was compiled.
#[must_use]
pub fn workspace_root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest
        .ancestors()
        .nth(2)
        .unwrap_or(manifest)
        .to_path_buf()
}

/// Creates a cargo command that runs in the root of the workspace.
///
/// `cargo run` sets variables about the package that it runs. They are removed from the
/// environment, or build scripts that depend on them would run again after each other way to call
/// cargo.
#[must_use]
pub fn command(arguments: &[&str]) -> Command {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }

    command.args(arguments).current_dir(workspace_root());
    command
}

/// Runs cargo and returns its standard output.
///
/// # Errors
/// Cargo cannot be started, or fails. The message contains its standard error.
pub fn output(arguments: &[&str]) -> Result<String> {
    let shown = format!("cargo {}", arguments.join(" "));
    let output = command(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run `{shown}`"))?;
    if !output.status.success() {
        bail!(
            "`{shown}` failed ({}):\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim_end()
        );
    }

    String::from_utf8(output.stdout)
        .with_context(|| format!("`{shown}` printed something that is not UTF-8"))
}

/// The packages with the binaries of a cluster. One command for both compiles `raft-kv` only once:
/// alone, `raft-cli` would need it without its default features.
///
/// TLS and the etcd API are left out, so that the first `cargo xtask cluster` compiles fast.
pub const BINARY_PACKAGES: [&str; 4] = [
    "--package=raft-kv",
    "--package=raft-cli",
    "--no-default-features",
    "--features=raft-kv/server",
];

/// The features with which the binaries are shipped.
pub const SHIPPED_FEATURES: [&str; 2] = ["--features", "tls,etcd,man"];

/// The binaries of a cluster.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// `raft-kv`.
    pub server: PathBuf,
    /// `raft-cli`.
    pub client: PathBuf,
}

impl Binaries {
    /// Builds both binaries without TLS and the etcd API, and with cargo's progress on standard
    /// error.
    ///
    /// # Errors
    /// If the build fails.
    pub fn build(release: bool) -> Result<Binaries> {
        Binaries::build_with(release, &[])
    }

    /// Like [`Binaries::build`], and adds the etcd API.
    ///
    /// # Errors
    /// If the build fails.
    pub fn build_with_etcd(release: bool) -> Result<Binaries> {
        Binaries::build_with(release, &["--features=raft-kv/etcd"])
    }

    /// Builds both binaries as they are shipped: with TLS, the etcd API and manual pages.
    ///
    /// # Errors
    /// If the build fails.
    pub fn build_shipped(release: bool) -> Result<Binaries> {
        Binaries::build_with(release, &SHIPPED_FEATURES)
    }

    /// Builds both binaries for a package. They contain no paths of this machine, and `epoch`
    /// instead of the time, so that another build gives the same bytes.
    ///
    /// # Errors
    /// If the build fails.
    pub fn build_package(epoch: &str) -> Result<Binaries> {
        let profile = ["--release", "--locked"];
        let arguments = [
            &["build", "--bins"],
            &BINARY_PACKAGES[..],
            &SHIPPED_FEATURES,
            &profile,
        ]
        .concat();

        let home = std::env::var_os("CARGO_HOME")
            .map(PathBuf::from)
            .or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")))
            .context("neither CARGO_HOME nor HOME is set")?;
        let renamed = [(home, "/cargo"), (workspace_root(), "/raft-kv")];
        let flags = |option: &str, separator: &str| {
            let flag = |(path, name): &(PathBuf, _)| format!("{option}={}={name}", path.display());
            renamed.each_ref().map(flag).join(separator)
        };

        Binaries::built_by(
            command(&arguments)
                .env(
                    "CARGO_ENCODED_RUSTFLAGS",
                    flags("--remap-path-prefix", "\x1f"),
                )
                .env("CFLAGS", flags("-ffile-prefix-map", " "))
                // The C compiler puts this time into mimalloc.
                .env("SOURCE_DATE_EPOCH", epoch),
        )
    }

    fn build_with(release: bool, features: &[&str]) -> Result<Binaries> {
        let profile: &[&str] = if release { &["--release"] } else { &[] };
        let arguments = [
            &["build", "--bins"],
            &BINARY_PACKAGES[..],
            features,
            profile,
        ]
        .concat();
        Binaries::built_by(&mut command(&arguments))
    }

    /// Runs a build that creates both binaries.
    ///
    /// # Errors
    /// If the build fails.
    pub fn built_by(command: &mut Command) -> Result<Binaries> {
        let [server, client] = executables(command, ["raft-kv", "raft-cli"])?;
        Ok(Binaries { server, client })
    }

    /// Keeps the binaries in `folder`, because the next build with other features replaces them.
    ///
    /// # Errors
    /// The folder cannot be written, or is on another disk.
    pub fn kept_in(&self, folder: &Path) -> Result<Binaries> {
        fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;

        let server = binary_in(folder, "raft-kv");
        let client = binary_in(folder, "raft-cli");
        keep_binary(&self.server, &server)?;
        keep_binary(&self.client, &client)?;
        Ok(Binaries { server, client })
    }

    /// The binaries in `folder`.
    ///
    /// # Errors
    /// A binary is missing. The message says how to build them.
    pub fn in_folder(folder: &Path) -> Result<Binaries> {
        let binaries = Binaries {
            server: binary_in(folder, "raft-kv"),
            client: binary_in(folder, "raft-cli"),
        };

        for binary in [&binaries.server, &binaries.client] {
            ensure!(
                binary.is_file(),
                "{} is missing; build it with `cargo build -p raft-kv -p raft-cli`",
                binary.display()
            );
        }

        Ok(binaries)
    }
}

/// Hard-links a binary to `kept`, so that it survives when cargo replaces the original.
///
/// # Errors
/// `kept` cannot be written, or is on another disk.
pub fn keep_binary(binary: &Path, kept: &Path) -> Result<()> {
    // Another process may be using an unchanged file.
    if !is_same_file(kept, binary) {
        if kept.exists() {
            fs::remove_file(kept).with_context(|| format!("cannot remove {}", kept.display()))?;
        }
        fs::hard_link(binary, kept).with_context(|| format!("cannot create {}", kept.display()))?;
    }
    Ok(())
}

/// Runs a build and returns cargo's messages about what it has built.
///
/// # Errors
/// The build fails.
pub fn build_messages(command: &mut Command) -> Result<Vec<Value>> {
    let output = command
        .arg("--message-format=json-render-diagnostics")
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "the build failed; see above");

    let stdout = String::from_utf8_lossy(&output.stdout);
    let messages = stdout.lines().map(serde_json::from_str);
    Ok(messages.filter_map(Result::ok).collect())
}

/// Runs a build and returns the paths of the executables with these names.
///
/// # Errors
/// The build fails, or does not create one of the executables.
pub fn executables<const N: usize>(
    command: &mut Command,
    names: [&str; N],
) -> Result<[PathBuf; N]> {
    let executables = build_messages(command)?.into_iter().filter_map(|artifact| {
        // The unit tests of a binary have its name too.
        if artifact.pointer("/profile/test")?.as_bool()? {
            return None;
        }

        let name = artifact.pointer("/target/name")?.as_str()?;
        let path = artifact.get("executable")?.as_str()?;
        Some((name.to_owned(), PathBuf::from(path)))
    });
    let mut built: BTreeMap<String, PathBuf> = executables.collect();

    let mut paths = names.map(|_| PathBuf::new());
    for (name, path) in names.iter().zip(&mut paths) {
        let found = built.remove(*name);
        *path = found.with_context(|| format!("cargo built no program named {name}"))?;
    }
    Ok(paths)
}
