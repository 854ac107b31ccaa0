//! The setup of a run. By default, the seed determines all of it.

use std::fmt::Write as _;
use std::time::Duration;

use raft_kv_files::data::DataConfig;
use raft_kv_files::history::HistoryConfig;

use crate::event_queue::Time;
use crate::faults::{Fault, Faults, Occurrence};
use crate::random::{Purpose, random_duration, rng_stream};

/// The setup of a run. Equal setups give equal runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The seed of all random numbers.
    pub seed: u64,
    /// Whether the state is a database on disk. [`run_database`](crate::run_database) sets it.
    pub has_database: bool,
    /// The number of nodes that form the cluster.
    pub nodes: usize,
    /// The number of further nodes that an operator can add.
    pub spares: usize,
    /// The number of clients that use single keys.
    pub clients: usize,
    /// The clients that use more than single keys.
    pub coordination: Coordination,
    /// Whether the clients send their linearizable reads to all nodes.
    pub reads_at_all_nodes: bool,
    /// Whether the cluster runs as under Kubernetes: clients are behind a load balancer, wiped
    /// nodes are readmitted, and voters have priorities.
    pub is_orchestrated: bool,
    /// The classes of faults that may occur.
    pub faults: Faults,
    /// If set, only these single faults occur. It does not affect classes without single faults,
    /// such as lost messages: these depend on `faults`.
    pub only: Option<Vec<Occurrence>>,
    /// The duration of the faults, in simulated time. Afterwards the cluster has to recover.
    pub horizon: Time,
    /// The settings of the nodes.
    pub tuning: Tuning,
}

/// Clients that use more than single keys, and the length of the history that they need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coordination {
    /// The number of clients that use transactions, ranges and older revisions.
    pub transactors: usize,
    /// The number of clients that hold leases and locks.
    pub lockers: usize,
    /// The number of clients that watch keys.
    pub watchers: usize,
    /// The number of revisions in the replicated state. Older ones are in files.
    pub history_revisions_max: u64,
}

impl Coordination {
    /// No transaction, lock or watch clients.
    pub const NONE: Self = Self {
        transactors: 0,
        lockers: 0,
        watchers: 0,
        history_revisions_max: 50_000,
    };

    /// Returns the number of transaction, lock and watch clients.
    #[must_use]
    pub const fn clients(&self) -> usize {
        self.transactors + self.lockers + self.watchers
    }

    /// Draws the numbers of clients. Half of the runs have only single-key clients.
    fn draw(seed: u64) -> Self {
        let mut rng = rng_stream(seed, Purpose::Setup, 5);
        if rng.bool() {
            return Self::NONE;
        }

        Self {
            transactors: rng.usize(0..=2),
            lockers: [0, 2, 3, 4][rng.usize(0..4)],
            watchers: rng.usize(0..=2),
            history_revisions_max: match rng.u8(0..4) {
                0 => 50_000,
                1 => rng.u64(20..300),
                _ => rng.u64(2..20),
            },
        }
    }
}

/// Settings of the nodes. The limits are small, so that runs reach them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The time between heartbeats.
    pub heartbeat: Duration,
    /// See [`NodeConfig::election_timeout`](raft_node_runtime::NodeConfig::election_timeout).
    pub election_timeout: Duration,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The maximum size of the entries in one `AppendEntries`.
    pub batch_bytes_max: usize,
    /// The maximum number of `AppendEntries` in flight to a follower.
    pub inflight_appends_max: usize,
    /// The size of the cache for durable entries.
    pub log_cache_bytes_max: usize,
    /// The maximum number of open writes per node.
    pub writes_max: usize,
    /// The backpressure limit: a leader takes no requests while more bytes of entries wait for its
    /// disk.
    pub backlog_bytes_max: usize,
    /// The number of entries between snapshots, and the number of entries that remain in the log
    /// before a snapshot.
    pub snapshot: (u64, u64),
    /// The size of the responses to a fetch, in bytes.
    pub response_bytes: u32,
    /// How many fetch responses may be in flight at first. The window grows on a long link.
    pub window: usize,
    /// The limits of the history files.
    pub history: HistoryConfig,
    /// The limits of the data files.
    pub data: DataConfig,
    /// Whether some values are large, so that nodes can evict them.
    pub has_large_values: bool,
    /// The minimum and maximum latency of a message.
    pub latency: (Duration, Duration),
    /// The minimum and maximum duration of a disk operation.
    pub write: (Duration, Duration),
}

impl Setup {
    /// Returns whether a limit or a fault may destroy all copies of a part of the history.
    pub(crate) fn may_lose_history(&self) -> bool {
        use Fault::{DiskError, FullDisk, Membership, Rollback, Rot, Standby, Wipe};
        let faults = [
            DiskError, FullDisk, Membership, Rollback, Rot, Standby, Wipe,
        ];
        self.tuning.history.bytes_max < u64::MAX
            || faults.into_iter().any(|fault| self.faults.has(fault))
    }

    /// Returns whether the voters may change.
    pub(crate) fn changes_members(&self) -> bool {
        self.faults.has(Fault::Membership)
            || self.faults.has(Fault::Standby)
            || self.is_orchestrated
    }

    /// Returns the setup of a seed: 1, 3 or 5 nodes, with clients, faults and settings.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut rng = rng_stream(seed, Purpose::Setup, 0);
        let nodes = match rng.u8(0..8) {
            0 => 1,
            1 | 2 => 5,
            _ => 3,
        };
        let faults = Faults::draw(seed);
        // The number of spares has its own random stream, so that it does not change the other
        // values of a seed.
        let spares = rng_stream(seed, Purpose::Setup, 2).usize(0..=2);

        Self {
            seed,
            has_database: false,
            nodes,
            spares: if faults.has(Fault::Membership) {
                spares
            } else {
                0
            },
            clients: rng.usize(3..=6),
            coordination: Coordination::draw(seed),
            reads_at_all_nodes: false,
            is_orchestrated: false,
            faults,
            only: None,
            horizon: Duration::from_secs(60),
            tuning: Tuning::draw(seed),
        }
    }
}

impl Setup {
    /// Returns the number of clients of all kinds.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.clients + self.coordination.clients()
    }

    /// Returns the number of machines.
    #[must_use]
    pub fn hosts(&self) -> usize {
        self.nodes + self.spares.max(self.faults.has(Fault::Standby).into())
    }

    /// Returns the command that repeats this run. It has only the options that differ from the
    /// setup of the seed.
    #[must_use]
    pub fn command(&self) -> String {
        let drawn = Self::draw(self.seed);
        let mut command = format!("cargo xtask sim --seed {}", self.seed);
        let mut add = |text: String| {
            // Writing to a string cannot fail.
            let _ = write!(command, " {text}");
        };

        if self.has_database {
            add("--database".into());
        }
        if self.reads_at_all_nodes {
            add("--reads-at-all-nodes".into());
        }
        if self.is_orchestrated {
            add("--orchestrated".into());
        }
        if self.nodes != drawn.nodes {
            add(format!("--nodes {}", self.nodes));
        }
        if self.clients != drawn.clients {
            add(format!("--clients {}", self.clients));
        }
        if self.coordination != drawn.coordination && !self.has_database {
            let Coordination {
                transactors,
                lockers,
                watchers,
                history_revisions_max,
            } = self.coordination;
            add(format!(
                "--coordination {transactors},{lockers},{watchers},{history_revisions_max}"
            ));
        }
        if self.faults != drawn.faults {
            add(format!("--exactly {}", self.faults));
        }
        if self.horizon != drawn.horizon {
            add(format!("--horizon {}", self.horizon.as_secs_f64()));
        }
        if let Some(only) = &self.only {
            let names: Vec<String> = only.iter().map(ToString::to_string).collect();
            let names = if names.is_empty() {
                "none".into()
            } else {
                names.join(",")
            };
            add(format!("--only {names}"));
        }

        command
    }
}

impl Tuning {
    fn draw(seed: u64) -> Self {
        let ms = Duration::from_millis;
        let micros = Duration::from_micros;
        let mut rng = rng_stream(seed, Purpose::Setup, 1);
        let heartbeat = ms(10 * rng.u64(5..=10));
        let timeout = u32::from(rng.u8(5..=10));
        let near = random_duration(&mut rng, micros(50), ms(2));
        let fast = random_duration(&mut rng, micros(50), ms(1));
        let data = draw_data(seed);

        Self {
            heartbeat,
            election_timeout: heartbeat * timeout,
            // The small limits lead to rare cases.
            segment_bytes: if rng.bool() { 8 << 10 } else { 64 << 10 },
            batch_bytes_max: if rng.bool() { 1 << 20 } else { 300 },
            inflight_appends_max: rng.usize(1..=64),
            log_cache_bytes_max: if rng.bool() { 16 << 20 } else { 2000 },
            writes_max: if rng.u8(0..4) == 0 { 4 } else { 1 << 16 },
            // Newer settings have streams of their own, so that the others of a seed stay the same.
            backlog_bytes_max: {
                let mut rng = rng_stream(seed, Purpose::Setup, 6);
                if rng.bool() {
                    16 << 20
                } else {
                    rng.usize(100..1500)
                }
            },
            snapshot: {
                let mut rng = rng_stream(seed, Purpose::Setup, 3);
                let every = match rng.u8(0..4) {
                    0 => 1_000_000,
                    1 => rng.u64(200..400),
                    _ => rng.u64(10..60),
                };
                (every, rng.u64(0..20))
            },
            response_bytes: rng_stream(seed, Purpose::Setup, 4).u32(100..4000),
            window: rng_stream(seed, Purpose::Setup, 8).usize(1..6),
            history: draw_history(seed),
            data: data.unwrap_or(DataConfig::new(u64::MAX)),
            has_large_values: data.is_some(),
            latency: (near, near * u32::from(rng.u8(2..=10))),
            write: (fast, fast * u32::from(rng.u8(2..=10))),
        }
    }
}

/// Draws the limits of the history files. A file has up to a few hundred changes. A third of the
/// runs reaches the limits.
fn draw_history(seed: u64) -> HistoryConfig {
    let mut rng = rng_stream(seed, Purpose::Setup, 17);
    let file_bytes = rng.u64(5_000..100_000);
    let (bytes_max, unsaved_bytes_max) = match rng.u8(0..3) {
        0 => (file_bytes + rng.u64(0..20_000), rng.u64(2_000..50_000)),
        _ => (u64::MAX, u64::MAX),
    };

    HistoryConfig {
        bytes_max,
        file_bytes,
        unsaved_bytes_max,
    }
}

/// Draws the limits of the data files. In a third of the runs, snapshots are checkpoints, and few
/// values or none stay in memory.
fn draw_data(seed: u64) -> Option<DataConfig> {
    let mut rng = rng_stream(seed, Purpose::Setup, 18);
    (rng.u8(0..3) == 0).then(|| DataConfig {
        file_bytes: rng.u64(300..6_000),
        value_memory: [0, 0, 600, 2_000][rng.usize(0..4)],
    })
}
