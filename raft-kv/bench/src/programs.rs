//! Finds the binaries that the benchmark runs, and builds each tool whose path is not given.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

const SOURCES: &str = env!("CARGO_MANIFEST_DIR");
const GO_HINT: &str = "install Go 1.27 or newer from https://go.dev/dl/";
const C_HINT: &str = "install a C compiler, such as the Debian package gcc";

/// The paths of the programs.
#[derive(Args, Clone)]
#[command(next_help_heading = "Programs")]
pub(crate) struct Programs {
    /// Measure this raft-kv [default: a release build of the repository]
    #[arg(long, value_name = "PATH", env = "BENCH_RAFT_KV")]
    pub(crate) raft_kv: PathBuf,
    /// Use this raft-cli [default: a release build of the repository]
    #[arg(long, value_name = "PATH", env = "BENCH_RAFT_CLI")]
    pub(crate) raft_cli: PathBuf,
    /// Also measure this earlier build of raft-kv, as the side "before"
    #[arg(long, value_name = "PATH", env = "BENCH_BEFORE")]
    pub(crate) before: Option<PathBuf>,
    /// Compare with this etcd [default: build etcd 3.7.4 with Go]
    #[arg(long, value_name = "PATH", env = "BENCH_ETCD")]
    etcd: Option<PathBuf>,
    /// Use this etcdctl [default: build etcdctl 3.7.4 with Go]
    #[arg(long, value_name = "PATH", env = "BENCH_ETCDCTL")]
    etcdctl: Option<PathBuf>,
    /// Compare locks with this jar of ZooKeeper
    #[arg(long, value_name = "PATH", env = "BENCH_ZOOKEEPER")]
    #[arg(default_value = "/usr/share/java/zookeeper.jar")]
    pub(crate) zookeeper: PathBuf,
    /// Use this load program [default: build raft-kv/bench/etcd-load with Go]
    #[arg(long, value_name = "PATH", env = "BENCH_ETCD_LOAD")]
    etcd_load: Option<PathBuf>,
    /// Measure the physical limit with this program [default: build raft-kv/bench/floor.c]
    #[arg(long, value_name = "PATH", env = "BENCH_FLOOR")]
    floor: Option<PathBuf>,
}

/// A binary that is not written in Rust, and that the benchmark can build.
#[derive(Clone, Copy)]
pub(crate) enum Tool {
    Etcd,
    Etcdctl,
    EtcdLoad,
    Floor,
}

impl Tool {
    /// The name of its file, and of the option for its path.
    fn name(self) -> &'static str {
        match self {
            Tool::Etcd => "etcd",
            Tool::Etcdctl => "etcdctl",
            Tool::EtcdLoad => "etcd-load",
            Tool::Floor => "floor",
        }
    }
}

impl Programs {
    fn named(&self, tool: Tool) -> Option<&PathBuf> {
        match tool {
            Tool::Etcd => self.etcd.as_ref(),
            Tool::Etcdctl => self.etcdctl.as_ref(),
            Tool::EtcdLoad => self.etcd_load.as_ref(),
            Tool::Floor => self.floor.as_ref(),
        }
    }

    /// The path of a tool. If no option names it, it is in `dir` once it is built.
    pub(crate) fn path(&self, tool: Tool, dir: &Path) -> PathBuf {
        let built = || dir.join("tools").join(tool.name());
        self.named(tool).cloned().unwrap_or_else(built)
    }

    /// Builds a tool in `dir`, unless an option names it.
    pub(crate) fn build(&self, tool: Tool, dir: &Path) -> Result<()> {
        let name = tool.name();
        if let Some(path) = self.named(tool) {
            ensure!(
                path.is_file(),
                "--{name} names {}, which is not a file",
                path.display()
            );
            return Ok(());
        }

        fs::create_dir_all(dir.join("tools"))?;
        let output = std::path::absolute(self.path(tool, dir))?;
        let (mut command, hint) = match tool {
            Tool::Etcd => (go_build("go.etcd.io/etcd/server/v3", &output), GO_HINT),
            Tool::Etcdctl => (go_build("go.etcd.io/etcd/etcdctl/v3", &output), GO_HINT),
            Tool::EtcdLoad => (go_build(".", &output), GO_HINT),
            Tool::Floor => (c_build("floor.c", &output), C_HINT),
        };

        eprintln!("Building {name}");
        let compiler = command.get_program().display().to_string();
        let hint = format!("hint: {hint}, or name a built program with --{name}");
        match command.status() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => bail!("cannot build {name}: `{compiler}` ended with {status}\n{hint}"),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("cannot build {name}, because `{compiler}` is missing\n{hint}")
            }
            Err(error) => Err(error).context(format!("cannot run `{compiler}`")),
        }
    }
}

fn go_build(package: &str, output: &Path) -> Command {
    let mut command = Command::new("go");
    command.args([
        "build",
        "-C",
        &format!("{SOURCES}/etcd-load"),
        "-buildvcs=false",
        "-o",
    ]);
    command.arg(output).arg(package);
    command
}

fn c_build(file: &str, output: &Path) -> Command {
    let mut command = Command::new("cc");
    command.args(["-O2", "-pthread", &format!("{SOURCES}/{file}"), "-o"]);
    command.arg(output);
    command
}

/// Runs a command, and returns its standard output.
pub(crate) fn run_for_stdout(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    standard_output(command, output)
}

/// Returns a command's standard output, or an error with its standard error if it has failed.
pub(crate) fn standard_output(command: &Command, output: Output) -> Result<String> {
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?} ended with {}: {errors}",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?)
}
