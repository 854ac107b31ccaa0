//! The options of a run, and its directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};

use crate::clients::{self, Load};
use crate::cluster::Side;
use crate::failover::Fault;
use crate::load::Op;
use crate::programs::{Programs, Tool, run_for_stdout};
use crate::wide::WideOptions;
use crate::zookeeper;

const CLIENTS: &str = "Options of the part \"clients\"";
const OTHERS: &str = "Options of the other parts";

/// Measure clusters on this machine
#[derive(Clone, Parser)]
#[command(bin_name = "cargo xtask bench cluster")]
pub(crate) struct Run {
    /// Compare raft-kv with this
    #[arg(long, value_enum, default_value = "etcd")]
    against: Against,
    /// Parts to measure, separated by commas
    #[arg(long, value_delimiter = ',', value_enum, default_value = "clients")]
    pub(crate) only: Vec<BenchmarkPart>,
    /// Number of times that each side is measured
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    pub(crate) turns: u32,
    /// Duration of each measurement in seconds
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "2", value_parser = seconds)]
    pub(crate) time: Duration,
    /// Seconds of load before each measurement
    #[arg(long, value_name = "SECONDS", default_value = "0.5", value_parser = seconds)]
    pub(crate) warm_up: Duration,
    /// Round trip between the nodes in milliseconds; clients have none; not for "distance" and
    /// "locks"
    #[arg(long, value_name = "MS", default_value_t = 0)]
    pub(crate) round_trip: u32,
    /// Directory for the data of the servers, not on a tmpfs
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
    /// Write the charts into this directory [default: --dir]
    #[arg(long, value_name = "DIR")]
    charts: Option<PathBuf>,

    /// Loads to measure, separated by commas [default: all]
    #[arg(long, help_heading = CLIENTS, value_delimiter = ',', value_enum)]
    #[arg(default_values_t = Load::value_variants().to_vec(), hide_default_value = true)]
    pub(crate) loads: Vec<Load>,

    /// Numbers of clients, separated by commas
    #[arg(long, help_heading = OTHERS, value_delimiter = ',', default_value = "1,16,64,256,1000", value_parser = value_parser!(u32).range(1..))]
    pub(crate) clients: Vec<u32>,
    /// Operations, separated by commas; a get is linearizable, a mix is nine gets per put
    #[arg(long, help_heading = OTHERS, value_delimiter = ',', default_value = "put,get,mix", value_parser = op)]
    pub(crate) ops: Vec<Op>,
    /// Number of keys
    #[arg(long, help_heading = OTHERS, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) keys: u32,
    /// Size of each value in bytes
    #[arg(long, help_heading = OTHERS, default_value_t = 256)]
    pub(crate) value_size: usize,
    /// Faults of the part "failover", separated by commas; large-packets and cut-off-preferred need
    /// root and iptables
    #[arg(long, help_heading = OTHERS, value_delimiter = ',', value_enum, default_value = Fault::DEFAULT)]
    pub(crate) faults: Vec<Fault>,
    /// Number of times that the leader is killed or frozen in each turn
    #[arg(long, help_heading = OTHERS, default_value_t = 4)]
    pub(crate) kills: u32,
    /// Number of clients in the part "crowd"
    #[arg(long, help_heading = OTHERS, default_value_t = 2000)]
    pub(crate) holders: u32,
    /// In "crowd", let raft-kv serve etcd's Go client instead of its Rust client
    #[arg(long, help_heading = OTHERS)]
    pub(crate) go_holders: bool,

    #[command(flatten)]
    pub(crate) wide: WideOptions,
    #[command(flatten)]
    pub(crate) programs: Programs,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Against {
    /// etcd, with its default settings; for locks, ZooKeeper too
    Etcd,
    /// raft-kv with TLS; not for the parts "clients", "distance", "locks", "wide" and "failover"
    Tls,
    /// Nothing, except for --before
    None,
}

/// A part of the benchmark. Its help is also the title of its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchmarkPart {
    /// etcd's Go client at all nodes, and raft-kv's own client next to the physical limit
    Clients,
    /// etcd's Go client, with round trips of 0, 10 and 50 ms between the nodes
    Distance,
    /// Round trips and CPU time of locks, next to etcd and ZooKeeper
    Locks,
    /// The wall time and the CPU time of each feature that raft-kv shares with etcd
    Wide,
    /// Each operation with each number of clients
    Load,
    /// The longest time without an acknowledged write during each fault
    Failover,
    /// A change of leader beside many clients with TLS, each of which holds a lock
    Crowd,
    /// A restart of all nodes after SIGKILL, until the first linearizable read
    Restart,
    /// A follower that has missed 1 % of the keys, and a new node while 4 clients write
    Transfer,
    /// Puts with one slow node, compared with the healthy cluster; needs strace
    SlowNode,
    /// The puts of one client while another one deletes all keys with one request
    Deletion,
    /// The bytes that reach the disk of one node for each byte that a client puts
    DiskWrites,
    /// 3, 5 and 7 nodes
    Nodes,
}

impl BenchmarkPart {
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
    /// The sides in the order of a turn.
    pub(crate) fn sides(&self, turn: u32) -> Vec<Side> {
        let mut sides = vec![Side::RaftKv];
        if self.programs.before.is_some() {
            sides.push(Side::Before);
        }
        match self.against {
            Against::Etcd => sides.push(Side::Etcd),
            Against::Tls => sides.push(Side::Tls),
            Against::None => {}
        }
        in_turn(sides, turn)
    }

    /// The sides of the part "locks".
    pub(crate) fn lock_sides(&self) -> Vec<Side> {
        let mut sides = self.sides(0);
        if self.against == Against::Etcd {
            sides.push(Side::ZooKeeper);
        }
        sides
    }

    /// Whether a round-trip time between the nodes is simulated.
    pub(crate) fn has_distance(&self) -> bool {
        self.round_trip > 0
    }

    fn uses_go_client(&self) -> bool {
        let needs_go_client = |part: &BenchmarkPart| {
            matches!(
                part,
                BenchmarkPart::Clients | BenchmarkPart::Distance | BenchmarkPart::Locks
            )
        };
        self.only.iter().any(needs_go_client)
    }

    /// The binary that a side runs.
    pub(crate) fn binary(&self, side: Side) -> PathBuf {
        match side {
            Side::RaftKv | Side::Tls => self.programs.raft_kv.clone(),
            Side::Before => self
                .programs
                .before
                .clone()
                .expect("--before adds this side"),
            Side::Etcd => self.tool(Tool::Etcd),
            Side::ZooKeeper => "java".into(),
            Side::Limit => self.tool(Tool::Floor),
        }
    }

    pub(crate) fn tool(&self, tool: Tool) -> PathBuf {
        self.programs.path(tool, &self.dir)
    }

    pub(crate) fn charts_dir(&self) -> &Path {
        self.charts.as_ref().unwrap_or(&self.dir)
    }

    /// The directory with the files of all servers.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join("cluster")
    }

    /// The directory with the certificate of a node, such as `node-1`, or of the clients: `bench`.
    pub(crate) fn certificate(&self, owner: &str) -> PathBuf {
        self.data_dir().join("certificates").join(owner)
    }

    /// Checks the options, empties the data directory, and makes the tools and the certificates.
    /// Returns a lock, which must be kept.
    pub(crate) fn prepare(&self) -> Result<File> {
        const TMPFS: i64 = 0x0102_1994;

        ensure!(
            self.time >= Duration::from_millis(1),
            "--seconds must be at least 0.001"
        );
        let is_wide = self.only.contains(&BenchmarkPart::Wide);
        self.wide.check()?;
        let uses_etcd_api =
            self.uses_go_client() || is_wide || self.only.contains(&BenchmarkPart::Failover);
        ensure!(
            self.against != Against::Tls || !uses_etcd_api,
            "the parts \"clients\", \"distance\", \"locks\", \"wide\" and \"failover\" \
             have no side with TLS\n\
             hint: choose other parts, such as `--only load`"
        );

        for dir in [self.charts_dir(), &self.dir] {
            fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        let dir = self.dir.display();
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

        if self.only.contains(&BenchmarkPart::Locks) && self.lock_sides().contains(&Side::ZooKeeper)
        {
            self.version(Side::ZooKeeper)?;
        }
        self.build_tools()?;
        if self.against == Against::Tls || is_wide || self.only.contains(&BenchmarkPart::Crowd) {
            self.make_certificates()?;
        }
        Ok(lock)
    }

    fn make_certificates(&self) -> Result<()> {
        let mut clients = "client admin".to_owned();
        if self.only.contains(&BenchmarkPart::Crowd) {
            clients.extend((0..self.holders).map(|number| format!(" holder-{number}")));
        }

        for owners in ["ca", "node 1 2 3 4 5 6 7", &clients] {
            let mut command = Command::new(&self.programs.raft_cli);
            command.arg("certs").args(owners.split(' '));
            run_for_stdout(command.arg("--dir").arg(self.certificate("")))?;
        }
        Ok(())
    }

    fn build_tools(&self) -> Result<()> {
        let mut tools = Vec::new();
        if self.uses_go_client() {
            tools.extend(clients::tools(self));
        } else if self.only.contains(&BenchmarkPart::Crowd)
            && (self.go_holders || self.against == Against::Etcd)
        {
            tools.push(Tool::EtcdLoad);
        }
        if self.only.contains(&BenchmarkPart::Wide) {
            tools.extend([Tool::EtcdLoad, Tool::Etcdctl]);
        }
        // Build etcd last, because that takes minutes, and other errors should appear first.
        if self.against == Against::Etcd {
            tools.push(Tool::Etcd);
        }
        tools
            .into_iter()
            .try_for_each(|tool| self.programs.build(tool, &self.dir))
    }

    /// The first line that the binary of a side prints for `--version`.
    pub(crate) fn version(&self, side: Side) -> Result<String> {
        if side == Side::ZooKeeper {
            return zookeeper::version(&self.programs.zookeeper);
        }
        let text = run_for_stdout(Command::new(self.binary(side)).arg("--version"))?;
        Ok(text.lines().next().unwrap_or_default().to_owned())
    }

    /// Returns the header of the report: the version of each side, and the settings.
    pub(crate) fn describe(&self) -> Result<String> {
        let mut text = String::new();
        for side in self.sides(0) {
            text += &format!("- {side}: {}\n", self.version(side)?);
        }

        if self.round_trip > 0 {
            text += &format!("- round trip between the nodes: {} ms\n", self.round_trip);
        }

        text += &format!(
            "\nCores: {}. Turns: {}, of {:?} after {:?} of warm-up. \
             Each cell has the median, and the quartiles in parentheses.",
            std::thread::available_parallelism()?,
            self.turns,
            self.time,
            self.warm_up,
        );
        Ok(text)
    }
}

/// Puts sides in the order of a turn. Each turn starts with another one.
pub(crate) fn in_turn(mut sides: Vec<Side>, turn: u32) -> Vec<Side> {
    let first = turn as usize % sides.len();
    sides.rotate_left(first);
    sides
}

/// Creates a directory, or removes its content.
pub(crate) fn empty(dir: &Path) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}
