//! `cargo xtask package`: creates what users install.
//!
//! Builds are reproducible: the same commit, compiler and system give the same bytes. So nothing
//! depends on the time, the user or the directory of the build.

mod archives;
mod binaries;
mod debian;
mod image;
mod licences;
mod manual;
mod root_dir;
mod test;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};

use crate::cargo::{self, Binaries};
use crate::cargo_json;

/// Create a Debian package, an archive, a container image and the Helm chart in target/package
///
/// All times in them are $SOURCE_DATE_EPOCH, or else the time of the last commit.
#[derive(Args)]
pub struct Arguments {
    /// What to create
    #[arg(value_enum)]
    what: What,
    /// Package the binaries in this directory, for tests, and write to target/package-test
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Test the result on a temporary copy of this machine, which must be a Debian system; only for
    /// root
    #[arg(long, value_enum, value_name = "EXTENT", num_args = 0..=1, require_equals = true, default_missing_value = "full")]
    test: Option<test::Extent>,
}

/// What to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum What {
    /// A Debian package with both binaries, services for systemd, and the other results
    Deb,
    /// An archive with both binaries, their manual pages and their licences
    Archive,
    /// The Helm chart, as a file for `helm install`
    Chart,
    /// An OCI image, as a file for `docker load`, `podman load` and `skopeo copy`
    Image,
    /// Manual pages, and completions for bash, zsh and fish
    Man,
    /// Everything
    All,
}

/// The binaries and the metadata that all packages share.
struct Release {
    /// The binaries, without symbols.
    binaries: Binaries,
    /// The version, such as `0.1.0`.
    version: String,
    /// The licences of the libraries in the binaries.
    licences: String,
    /// The timestamp of all files, in seconds since 1970.
    epoch: String,
    /// The results are written here.
    folder: PathBuf,
    /// Whether the packages are only for tests. Then they are compressed fast.
    is_test: bool,
}

/// Creates the packages, and tests them.
///
/// # Errors
/// If a build or a test fails, or a program is missing.
pub fn run(arguments: &Arguments) -> Result<()> {
    if arguments.test.is_some() && !test::has_own_mounts() {
        return test::rerun_with_own_mounts();
    }

    // Report missing tools before the build, which takes minutes.
    if arguments.test == Some(test::Extent::Full) {
        test::ensure_tools_installed()?;
    }

    // The modes of the files must not depend on the user.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let release = Release::prepare(arguments.programs.as_deref())?;
    manual::create(&release)?;

    let creates = |what| [what, What::All].contains(&arguments.what);
    let debian = creates(What::Deb)
        .then(|| debian::create(&release, 1))
        .transpose()?;
    let image = creates(What::Image)
        .then(|| image::create(&release))
        .transpose()?;

    let mut packages: Vec<PathBuf> = debian.iter().chain(&image).cloned().collect();
    if creates(What::Archive) {
        packages.push(archives::binaries(&release)?);
    }
    if creates(What::Chart) {
        packages.push(archives::chart(&release)?);
    }

    write_checksums(&release.folder, &packages)?;
    println!("{}", release.folder.display());

    match arguments.test {
        Some(extent) => test::run(&release, extent, debian.as_deref(), image.as_deref()),
        None => Ok(()),
    }
}

/// Creates the container image for a test, and returns the path of its archive.
pub(crate) fn image_for_test(binaries_folder: &Path) -> Result<PathBuf> {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    image::create(&Release::prepare(Some(binaries_folder))?)
}

/// The directory of the distribution's libraries. A compiler that was installed without a package
/// may have its own, which neither dpkg nor the loader in an image can find.
fn system_library_folder() -> Result<String> {
    let triplet = output(Command::new("dpkg-architecture").arg("-qDEB_HOST_MULTIARCH"))?;
    Ok(format!("/lib/{}", triplet.trim_end()))
}

impl Release {
    fn prepare(binaries_folder: Option<&Path>) -> Result<Release> {
        let epoch = epoch()?;
        let (built, name) = match binaries_folder {
            Some(folder) => (Binaries::in_folder(folder)?, "target/package-test"),
            None => (Binaries::build_package(&epoch)?, "target/package"),
        };

        let folder = cargo::workspace_root().join(name);
        if folder.exists() {
            fs::remove_dir_all(&folder)
                .with_context(|| format!("cannot empty {}", folder.display()))?;
        }

        Ok(Release {
            binaries: binaries::strip(&built, &folder.join("programs"))?,
            version: version()?,
            licences: licences::text()?,
            epoch,
            folder,
            is_test: binaries_folder.is_some(),
        })
    }

    /// A date in the format of `date`.
    fn date(&self, format: &str) -> Result<String> {
        let at = format!("--date=@{}", self.epoch);
        let mut date = Command::new("date");
        let date = output(date.args(["--utc", &at, format]).env("LC_ALL", "C"))?;
        Ok(date.trim_end().to_owned())
    }
}

/// The architecture, as Debian and container images name it.
fn architecture() -> Result<&'static str> {
    match std::env::consts::ARCH {
        "x86_64" => Ok("amd64"),
        "aarch64" => Ok("arm64"),
        other => bail!("packages for {other} were never tested; add it to architecture()"),
    }
}

fn version() -> Result<String> {
    let packages = cargo_json::packages()?;
    let server = packages
        .into_iter()
        .find(|package| package.name == "raft-kv");
    Ok(server.context("the workspace has no raft-kv")?.version)
}

fn epoch() -> Result<String> {
    if let Ok(epoch) = std::env::var("SOURCE_DATE_EPOCH") {
        ensure!(
            epoch.parse::<u32>().is_ok(),
            "SOURCE_DATE_EPOCH is {epoch:?}"
        );
        return Ok(epoch);
    }

    let mut log = Command::new("git");
    log.args(["log", "-1", "--format=%ct"])
        .current_dir(cargo::workspace_root());
    let epoch = output(&mut log).context("set SOURCE_DATE_EPOCH outside of a Git repository")?;
    Ok(epoch.trim_end().to_owned())
}

/// Writes the hashes of the packages, so that users can check their downloads.
fn write_checksums(folder: &Path, packages: &[PathBuf]) -> Result<()> {
    let names: Vec<_> = packages
        .iter()
        .filter_map(|path| path.file_name())
        .collect();
    if names.is_empty() {
        return Ok(());
    }

    let sums = output(Command::new("sha256sum").args(names).current_dir(folder))?;
    fs::write(folder.join("SHA256SUMS"), sums).context("cannot write SHA256SUMS")
}

/// Runs a command, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output =
        output.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    ensure!(
        output.status.success(),
        "{command:?} failed ({}):\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );

    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
