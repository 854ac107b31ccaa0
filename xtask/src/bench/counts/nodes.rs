//! Three nodes under callgrind, which work only when they are told to, and one at a time.
//!
//! lockstep.c is the other side. It gets commands of one byte. After each, it lets the node work
//! until all threads wait, and then reports whether there was any work.

use std::env;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use xtask_process::Process;

use super::binaries::NodeBinary;
use super::profile::Profile;
use crate::local::free_port;

/// How long a step may take, on a very busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

const RUN: u8 = b'r';
/// Advances the clock by 10 ms.
const TICK: u8 = b't';
/// Writes a profile, and resets the counts.
const DUMP: u8 = b'd';

const CALLGRIND: [&str; 5] = [
    "--quiet",
    "--tool=callgrind",
    "--vgdb=no",
    "--collect-systime=yes",
    "--separate-recs=1",
];

/// The binary that the nodes run, and the library that controls them.
pub(super) struct Setup<'a> {
    pub binary: NodeBinary,
    pub executable: &'a Path,
    pub lockstep: &'a Path,
}

/// A cluster. Dropping it kills the processes.
pub(crate) struct Nodes {
    /// The nodes, in the order in which they work.
    pub all: [Node; 3],
    binary: NodeBinary,
    dumps: u32,
}

pub(crate) struct Node {
    pub address: String,
    /// Where the client of a load connects.
    pub client_address: String,
    /// The directory with the node's data, log and profiles.
    dir: PathBuf,
    control: UnixStream,
    _process: Process,
}

impl Nodes {
    pub(super) fn start(setup: &Setup<'_>, dir: &Path) -> Result<Nodes> {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }

        let cluster = [free_address()?, free_address()?, free_address()?];
        let start = |id| Node::start(setup, id, &cluster, dir.join(format!("n{id}")));
        let all = [start(1)?, start(2)?, start(3)?];

        for node in &all {
            node.report()?;
        }
        Ok(Nodes {
            all,
            binary: setup.binary,
            dumps: 0,
        })
    }

    /// Lets the nodes work until none has anything to do. No time passes for them.
    pub(super) fn settle(&self) -> Result<()> {
        while self.command_each_node(RUN)? {}
        Ok(())
    }

    /// Lets 100 ms pass.
    pub(super) fn pass_time(&self) -> Result<()> {
        for _ in 0..10 {
            self.command_each_node(TICK)?;
            self.settle()?;
        }
        Ok(())
    }

    /// The counts of each node since the last call.
    pub(super) fn profiles(&mut self) -> Result<Vec<Profile>> {
        self.command_each_node(DUMP)?;
        self.dumps += 1;

        let read = |node: &Node| {
            let path = node.dir.join(format!("profile.{}", self.dumps));
            let unusable = || format!("cannot use {}", path.display());
            let text = fs::read_to_string(&path).with_context(unusable)?;
            Profile::parse(&text, &self.binary.allocator()).with_context(unusable)
        };
        self.all.iter().map(read).collect()
    }

    /// The number of history files that every node has.
    pub(super) fn history_files(&self) -> Result<usize> {
        let mut fewest = usize::MAX;
        for node in &self.all {
            let files = fs::read_dir(node.dir.join("data"))?.flatten();
            let names = files.map(|file| file.file_name());
            let history = names.filter(|name| name.as_encoded_bytes().starts_with(b"history-"));
            fewest = fewest.min(history.count());
        }
        Ok(fewest)
    }

    /// Kills the nodes and removes their data. The logs and profiles stay.
    pub(super) fn finish(self) -> Result<()> {
        for data in self.all.map(|node| node.dir.join("data")) {
            fs::remove_dir_all(data)?;
        }
        Ok(())
    }

    /// Gives a command to one node after the other. Returns whether any had work.
    fn command_each_node(&self, command: u8) -> Result<bool> {
        let mut has_worked = false;
        for node in &self.all {
            (&node.control).write_all(&[command])?;
            has_worked |= node.report()?;
        }
        Ok(has_worked)
    }
}

impl Node {
    fn start(setup: &Setup<'_>, id: usize, cluster: &[String; 3], dir: PathBuf) -> Result<Node> {
        let mut command = Command::new("valgrind");
        command.args(CALLGRIND).arg("--callgrind-out-file=profile");
        command.arg(setup.executable);

        // Variables could change the settings of the node, its allocator or valgrind.
        command.env_clear();
        command.env("PATH", env::var_os("PATH").unwrap_or_default());
        command.env("LD_PRELOAD", setup.lockstep);
        command.env("LOCKSTEP_SEED", id.to_string());

        let address = cluster.get(id - 1).expect("ids are 1 to 3").clone();
        let client_address = match setup.binary {
            NodeBinary::Store => {
                let [first, second, third] = cluster;
                command.args(["serve", "--data-dir=data", &format!("--id={id}")]);
                command.arg(format!("--cluster=1={first},2={second},3={third}"));
                address.clone()
            }
            NodeBinary::State => {
                let listen = free_address()?;
                command.args([&id.to_string(), "data", &listen]);
                command.args(cluster);
                listen
            }
        };

        fs::create_dir_all(&dir)?;
        let log = File::create(dir.join("log"))?;
        let (control, other_end) = UnixStream::pair()?;
        control.set_read_timeout(Some(TIMEOUT))?;
        command.current_dir(&dir).stdin(OwnedFd::from(other_end));
        command.stdout(log.try_clone()?).stderr(log);

        Ok(Node {
            address,
            client_address,
            dir,
            control,
            _process: Process::start(&mut command)?,
        })
    }

    /// Waits until all threads wait. Returns whether any has worked.
    fn report(&self) -> Result<bool> {
        let mut has_worked = [0];
        let read = (&self.control).read_exact(&mut has_worked);
        read.with_context(|| {
            format!(
                "a node has ended, or waits in a way that lockstep.c does not know; see {}/log",
                self.dir.display()
            )
        })?;
        Ok(has_worked != [0])
    }
}

fn free_address() -> Result<String> {
    let port = free_port()?;
    Ok(format!("127.0.0.1:{port}"))
}
