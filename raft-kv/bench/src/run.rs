//! The options of a run, and its directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};

use crate::cluster::Side;
use crate::load::Op;

/// Measure clusters on this machine
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench cluster")]
pub(crate) struct Run {
    /// Compare with `etcd`, with an etcd at this path, or with `tls`: raft-kv with TLS [default:
    /// measure only raft-kv]
    #[arg(long, value_name = "etcd|tls|PATH")]
    pub(crate) against: Option<PathBuf>,
    /// Use etcd's client for raft-kv too, through its etcd API
    #[arg(long)]
    pub(crate) etcd_api: bool,
    /// Parts to measure, separated by commas
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Part::value_variants().to_vec())]
    pub(crate) only: Vec<Part>,
    /// Number of rounds; medians are printed
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// Duration of each measurement in seconds
    #[arg(long = "seconds", default_value = "10", value_parser = seconds)]
    pub(crate) time: Duration,
    /// Seconds of load before each measurement
    #[arg(long, default_value = "2", value_parser = seconds)]
    pub(crate) warm_up: Duration,
    /// Numbers of clients, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256,1000", value_parser = value_parser!(u32).range(1..))]
    pub(crate) clients: Vec<u32>,
    /// Operations, separated by commas; a get is linearizable, a mix is nine gets per put
    #[arg(long, value_delimiter = ',', default_value = "put,get,mix", value_parser = op)]
    pub(crate) ops: Vec<Op>,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) keys: u32,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    pub(crate) value_size: usize,
    /// Number of times that the leader is killed in each round
    #[arg(long, default_value_t = 7)]
    pub(crate) kills: u32,
    /// Directory for the data of the servers, not on a tmpfs
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
    /// Path of the program raft-kv
    #[arg(long, env = "BENCH_RAFT_KV")]
    pub(crate) raft_kv: PathBuf,
    /// Path of the program raft-cli
    #[arg(long, env = "BENCH_RAFT_CLI")]
    pub(crate) raft_cli: PathBuf,
}

/// A part of the benchmark. Its help is also the title of its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Each operation with each number of clients, and the limits of the machine
    Load,
    /// The longest time without an acknowledged write around a SIGKILL of the leader
    Failover,
    /// A restart of all nodes after SIGKILL, until the first linearizable read
    Restart,
    /// A follower catches up while 64 clients write
    CatchUp,
    /// A follower that has missed 1 % of the keys, and a new node while 4 clients write
    Transfer,
    /// Puts with one slow node, compared with the healthy cluster; needs strace
    SlowNode,
    /// 10,000 leases, and 10,000 watches: from sending a put to its last event
    Coordination,
    /// 1,000 clients connect while 64 others write
    Arrivals,
    /// The puts of one client while another one deletes all keys with one request
    Deletion,
    /// 3, 5 and 7 nodes
    Nodes,
    /// Values from 16 bytes to 1 MiB
    Values,
    /// From 10,000 to 1,000,000 keys
    Keys,
}

impl Part {
    pub(crate) fn title(self) -> String {
        let value = self.to_possible_value().expect("no part is hidden");
        value.get_help().expect("each part has help").to_string()
    }
}

fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

fn op(text: &str) -> Result<Op> {
    let mut ops = [Op::Put, Op::Get, Op::Mix].into_iter();
    ops.find(|op| op.name() == text)
        .context("choose put, get or mix")
}

impl Run {
    fn other_side(&self) -> Option<Side> {
        if self.against.as_deref()? == Path::new("tls") {
            Some(Side::Tls)
        } else {
            Some(Side::Etcd)
        }
    }

    /// The sides in the order of a turn. The first one alternates.
    pub(crate) fn sides(&self, turn: u32) -> Vec<Side> {
        let mut sides = vec![Side::RaftKv];
        sides.extend(self.other_side());
        if turn % 2 == 1 {
            sides.reverse();
        }
        sides
    }

    /// The directory with the files of all servers.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join("cluster")
    }

    /// The directory with the certificate of a node, such as `node-1`, or of the clients: `bench`.
    pub(crate) fn certificate(&self, owner: &str) -> PathBuf {
        self.data_dir().join("certificates").join(owner)
    }

    /// Empties the data directory, and makes the certificates. Returns a lock, which must be kept.
    pub(crate) fn prepare(&self) -> Result<File> {
        const TMPFS: i64 = 0x0102_1994;
        let dir = self.dir.display();
        fs::create_dir_all(&self.dir).with_context(|| format!("cannot create {dir}"))?;
        ensure!(
            rustix::fs::statfs(&self.dir)?.f_type as i64 != TMPFS,
            "{dir} is a tmpfs, where a sync costs nothing; choose a directory on a disk with --dir"
        );
        let lock = File::create(self.dir.join("cluster.lock"))?;
        ensure!(
            lock.try_lock().is_ok(),
            "another benchmark is using {dir}; wait for it, or choose another --dir"
        );
        empty(&self.data_dir())?;
        if self.other_side() == Some(Side::Tls) {
            for owners in ["ca", "node 1 2 3 4 5 6 7", "client bench"] {
                let mut command = Command::new(&self.raft_cli);
                command.arg("certs").args(owners.split(' '));
                printed(command.arg("--dir").arg(self.certificate("")))?;
            }
        }
        Ok(lock)
    }

    /// Says what is compared, and how.
    pub(crate) fn describe(&self) -> Result<String> {
        let version = |program: &Path| -> Result<String> {
            let text = printed(Command::new(program).arg("--version"))?;
            Ok(text.lines().next().unwrap_or_default().to_owned())
        };
        let other = match (self.other_side(), &self.against) {
            (Some(Side::Etcd), Some(etcd)) => {
                let hint = "etcd is missing; try `apt-get install etcd-server`, or --against PATH";
                format!(" / {}", version(etcd).context(hint)?)
            }
            (Some(_), _) => " / the same with TLS".to_owned(),
            (None, _) => String::new(),
        };
        Ok(format!(
            "{}{other}, on {} cores. Medians of {} rounds of {:?}, after {:?} of warm-up. \
             The ratio compares the first column, with its range over the rounds.",
            version(&self.raft_kv)?,
            std::thread::available_parallelism()?,
            self.rounds,
            self.time,
            self.warm_up,
        ))
    }
}

/// Creates a directory, or removes its content.
pub(crate) fn empty(dir: &Path) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

fn printed(command: &mut Command) -> Result<String> {
    let output = command.output();
    let output = output.with_context(|| format!("cannot run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {errors}");
    Ok(String::from_utf8(output.stdout)?)
}
