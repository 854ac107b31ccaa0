//! The settings of a node.

use core::fmt;

/// The settings of a node. [`Config::new`] returns safe defaults. All constructors of
/// [`Raft`](crate::Raft) check them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Config {
    /// The election timeout T, in ticks. The default is 100, which is 1 s with ticks of 10 ms.
    ///
    /// A follower that does not hear from a leader starts an election after a random time in [T,
    /// 2T). A leader steps down if no quorum responds for T (`CheckQuorum`). A short timeout causes
    /// unnecessary elections, and a long timeout delays failover.
    pub election_timeout_ticks: u32,
    /// The interval between heartbeats, in ticks. The default is 10. At most a third of the
    /// election timeout.
    pub heartbeat_ticks: u32,
    /// How long a restarted node waits for the other voters to respond to its
    /// [survey](crate#rollbacks), in ticks. The default is `None`, which means one election
    /// timeout.
    ///
    /// While a voter is down, each restart takes this much longer, and writes pause if the quorum
    /// needs the restarted node. But a rolled-back node can lose the committed entries that only a
    /// later responder has. raft-node therefore waits five election timeouts, and shortens the wait
    /// for a dead voter with [`report_silences`](crate::repair::report_silences). 0 turns the
    /// survey off, so that any rolled-back disk can lose committed entries.
    ///
    /// After the responses, the node waits for the voter with the most up-to-date log to be
    /// elected: for the same time, but for at least five election timeouts.
    pub survey_timeout_ticks: Option<u32>,
    /// The seed for election timeouts and request numbers. It is combined with the node's identity,
    /// so all nodes and all groups may use the same one. Outside of tests, draw it at random for
    /// each start.
    pub seed: u64,
    /// The maximum size of the entries in one `AppendEntries` request or apply job, in bytes. A
    /// single larger entry is still allowed. The default is 1 MiB.
    pub batch_bytes_max: usize,
    /// The maximum number of in-flight `AppendEntries` requests per follower, which limits
    /// pipelining. The default is 512.
    pub inflight_appends_max: usize,
    /// The maximum size of the in-flight entries per follower, in bytes. The default is 8 MiB.
    pub inflight_bytes_max: usize,
    /// The maximum size of the entries that the driver has been asked to apply and has not yet
    /// reported as applied, in bytes. The default is 8 MiB.
    pub apply_bytes_max: usize,
    /// The maximum size of uncommitted proposals, and of entries that wait for the leader's own
    /// disk, in bytes. At this limit, the leader applies backpressure: it rejects proposals with
    /// [`ProposeError::Busy`](crate::ProposeError::Busy). The default is 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// The largest command, in bytes. The default is 2 MiB. The network and the log must be able to
    /// handle an entry of this size.
    pub command_bytes_max: usize,
    /// The maximum size of the durable entries that are cached in memory for followers, in bytes.
    /// Entries that are not yet applied may need the same space again. The cache evicts whole
    /// batches, so it may exceed the limit by one batch. The default is 16 MiB.
    pub log_cache_bytes_max: usize,
    /// The maximum number of pending reads. Further reads are rejected with
    /// [`ReadError::Busy`](crate::ReadError::Busy). The default is 65,536.
    pub reads_max: usize,
    /// A leader steps down if its disk makes no progress for this many ticks, unless no healthier
    /// voter can take over. See [`health::set_disk_wait`](crate::health::set_disk_wait). The
    /// default is 200.
    pub disk_stall_ticks: u32,
    /// When to take snapshots. The default is none: the log grows forever, and the driver needs no
    /// support for snapshots.
    pub snapshots: Option<SnapshotPolicy>,
    /// Whether the state machine survives a crash. The default is [`StateMachineKind::OnDisk`],
    /// which is safe for all state machines.
    pub state_machine: StateMachineKind,
}

/// Whether the state machine survives a crash. This decides when a node may apply an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StateMachineKind {
    /// After a crash, the state machine restarts from the last snapshot that the log has recorded.
    ///
    /// It receives an entry as soon as the entry is committed, so clients do not wait for the
    /// leader's disk if the followers' disks are faster.
    InMemory,
    /// The state machine persists what it has applied, and continues from there after a crash. See
    /// [`Raft::recover`](crate::Raft::recover).
    ///
    /// It receives a committed entry only when this node's log has it on disk.
    OnDisk,
}

/// When to take a snapshot, and how much of the log to keep.
///
/// Nodes with the same policy take their snapshots at the same entries. A node skips a snapshot if
/// it is still writing the previous one, so the interval may reach twice the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SnapshotPolicy {
    /// Take a snapshot at each index that is a multiple of this. With a low value, the state
    /// machine is written often. With a high one, the log gets long, and so do restarts.
    pub entries_max: u64,
    /// Take a snapshot after about this many bytes of entries, unless
    /// [`entries_max`](Self::entries_max) is reached first. If all entries have the same size, the
    /// actual interval differs from this value by at most a third.
    pub bytes_max: usize,
    /// Keep at most this many entries before the newest snapshot, for followers that are slightly
    /// behind. Sending entries is cheaper than sending a snapshot.
    pub retained_entries: u64,
    /// Keep at most this many bytes of entries before the newest snapshot. Entries that were
    /// applied before the node's last start are not kept.
    pub retained_bytes: usize,
    /// Send a follower the current state instead of the last recorded snapshot, so that a state
    /// machine on disk need not keep a second copy of its data. See
    /// [Snapshots on demand](crate#snapshots-on-demand). The default is false.
    pub on_demand: bool,
}

impl SnapshotPolicy {
    /// A snapshot after 100,000 entries or 256 MiB. Keeps 10,000 entries or 64 MiB, whichever is
    /// less.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            entries_max: 100_000,
            bytes_max: 256 << 20,
            retained_entries: 10_000,
            retained_bytes: 64 << 20,
            on_demand: false,
        }
    }
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self::new()
    }
}

/// Why the settings are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigError {
    /// The field with this name is 0, and must be at least 1.
    Zero(&'static str),
    /// The election timeout is shorter than three heartbeat intervals. A single lost message could
    /// then depose a leader.
    ElectionTooShort {
        /// The configured [`Config::election_timeout_ticks`].
        election_timeout_ticks: u32,
        /// The configured [`Config::heartbeat_ticks`].
        heartbeat_ticks: u32,
    },
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zero(field) => write!(f, "{field} must be at least 1"),
            Self::ElectionTooShort {
                election_timeout_ticks,
                heartbeat_ticks,
            } => write!(
                f,
                "an election timeout of {election_timeout_ticks} ticks is under 3 heartbeats of {heartbeat_ticks} ticks; \
                 raise the election timeout or shorten the heartbeat"
            ),
        }
    }
}

impl core::error::Error for ConfigError {}

impl Config {
    /// The default settings, for ticks of 10 ms.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self {
            election_timeout_ticks: 100,
            heartbeat_ticks: 10,
            survey_timeout_ticks: None,
            seed,
            batch_bytes_max: 1 << 20,
            inflight_appends_max: 512,
            inflight_bytes_max: 8 << 20,
            apply_bytes_max: 8 << 20,
            uncommitted_bytes_max: 64 << 20,
            command_bytes_max: 2 << 20,
            log_cache_bytes_max: 16 << 20,
            reads_max: 1 << 16,
            disk_stall_ticks: 200,
            snapshots: None,
            state_machine: StateMachineKind::OnDisk,
        }
    }

    /// The survey timeout in ticks: the configured value, or one election timeout.
    pub(crate) fn effective_survey_timeout_ticks(&self) -> u64 {
        self.survey_timeout_ticks
            .unwrap_or(self.election_timeout_ticks)
            .into()
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let positive = [
            (
                self.election_timeout_ticks as usize,
                "election_timeout_ticks",
            ),
            (self.heartbeat_ticks as usize, "heartbeat_ticks"),
            (self.batch_bytes_max, "batch_bytes_max"),
            (self.inflight_appends_max, "inflight_appends_max"),
            (self.inflight_bytes_max, "inflight_bytes_max"),
            (self.apply_bytes_max, "apply_bytes_max"),
            (self.uncommitted_bytes_max, "uncommitted_bytes_max"),
            (self.command_bytes_max, "command_bytes_max"),
            (self.log_cache_bytes_max, "log_cache_bytes_max"),
            (self.reads_max, "reads_max"),
            (self.disk_stall_ticks as usize, "disk_stall_ticks"),
        ];
        for (value, name) in positive {
            if value == 0 {
                return Err(ConfigError::Zero(name));
            }
        }

        if let Some(policy) = &self.snapshots {
            if policy.entries_max == 0 {
                return Err(ConfigError::Zero("snapshots.entries_max"));
            }
            if policy.bytes_max == 0 {
                return Err(ConfigError::Zero("snapshots.bytes_max"));
            }
        }

        if u64::from(self.election_timeout_ticks) < 3 * u64::from(self.heartbeat_ticks) {
            return Err(ConfigError::ElectionTooShort {
                election_timeout_ticks: self.election_timeout_ticks,
                heartbeat_ticks: self.heartbeat_ticks,
            });
        }

        Ok(())
    }
}
