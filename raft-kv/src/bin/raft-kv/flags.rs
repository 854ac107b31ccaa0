//! The subcommands, flags and environment variables of the `raft-kv` binary.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args, Parser, Subcommand, ValueEnum};
use raft_kv::ServerConfig;
use raft_kv::backup::ClusterId;
use raft_kv_command_line::address::{host_and_port, split_list};
use raft_kv_command_line::completions_and_man::Shell;
use raft_kv_command_line::duration;
use raft_node_disk::parse_cluster_id;

/// Fault-tolerant key-value store for locks, leader election and configuration
#[derive(Debug, Parser)]
#[command(name = "raft-kv", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) verb: CliCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Run a node
    ///
    /// Options can also be set by environment variables or in a TOML file (--config). Flags
    /// override the environment, which overrides the file. An empty variable counts as unset.
    /// SIGTERM or Ctrl-C stops the node. SIGHUP reloads the certificates immediately.
    ///
    /// Exit status: 0 stopped; 2 invalid options; 3 an operator has to act, because the data
    /// directory is beyond repair, denies access, belongs to another node, or was halted after a
    /// split brain; 1 a restart may help, as after a full disk or an I/O error.
    Serve(ServeFlags),
    /// Check the settings of `serve`, and show where each comes from
    ///
    /// Run all checks of `serve` that need neither the port nor the data directory, including the
    /// certificate checks. This is safe while the node is running.
    CheckConfig(ServeFlags),
    /// Inspect the write-ahead log (WAL) of a stopped node, without changing it
    #[command(subcommand)]
    Log(LogCommand),
    /// Create a data directory from a backup, for a new cluster
    ///
    /// Run this once for each node of the new cluster, with the same backup and the same --cluster
    /// list. Then start all nodes. Revisions continue after a gap, so that no revision or fencing
    /// token is used twice.
    ///
    /// Leases below five minutes end, and so do all locks, semaphores and elections. A file of
    /// `raft-kv from-etcd` keeps them.
    ///
    /// The new cluster has its own id, so old nodes cannot join it. But they can still serve
    /// clients as a second cluster (split brain). Fence them so that they cannot start, and use
    /// --retire.
    ///
    /// Exit status: 0 done; 2 wrong usage, no such file, or the directory is not empty; 3 the
    /// backup is corrupt or the directory cannot be written; 1 other error; 128+N stopped by signal
    /// N.
    Restore(RestoreFlags),
    /// Create a backup from stopped nodes, for disaster recovery after quorum loss
    ///
    /// Pass every remaining data directory, even if it is corrupt. The command combines their
    /// readable parts, and changes none of them. The backup is the state as of one log entry,
    /// without the keys that cannot be read. Lines that start with LOST say what is missing. Create
    /// a new cluster from the file with `raft-kv restore`.
    ///
    /// This command recovers only the key-value store. For an application with a database, see
    /// "Import and disaster recovery after quorum loss" in docs/guide/databases.md.
    ///
    /// Exit status: 0 a backup was written, and no loss is known; 4 a backup was written, but the
    /// report says LOST; 2 wrong usage or only empty directories; 3 nothing can be saved, or a
    /// directory is in use or was written by another application or a newer release; 1 other error,
    /// such as a full disk; 128+N stopped by signal N.
    Recover(RecoverFlags),
    /// Migrate from etcd: create a backup from a running etcd cluster
    ///
    /// Stop all applications that write to etcd first. Keys keep their revisions, and leases their
    /// ids. Users and roles are copied without their passwords. Create a new cluster from the file
    /// with `raft-kv restore`. The connection options and environment variables match etcdctl.
    ///
    /// Exit status: 0 done; 2 wrong usage; 3 a key or a lease exceeds a limit; 1 other error; 128+N
    /// stopped by signal N.
    #[cfg(feature = "etcd")]
    FromEtcd(crate::etcd_migration::FromEtcdFlags),
    /// Migrate to etcd: copy a backup into a running, empty etcd cluster
    ///
    /// Keys get new revisions, in the order in which they were created. Leases keep their ids. The
    /// connection options and environment variables match etcdctl.
    ///
    /// Exit status: 0 done; 2 wrong usage, or etcd has keys, a lower revision or too low a limit;
    /// 3 the backup is corrupt; 1 other error; 128+N stopped by signal N.
    #[cfg(feature = "etcd")]
    ToEtcd(crate::etcd_migration::ToEtcdFlags),
    /// Print a completion script for your shell
    Completions {
        /// Shell to complete for
        shell: Shell,
    },
    /// Write manual pages to a directory
    #[cfg(feature = "man")]
    #[command(hide = true)]
    Manual {
        /// Directory, which must exist
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RestoreFlags {
    /// Backup from `raft-cli snapshot save`, `etcdctl snapshot save` against a raft-kv node,
    /// `raft-kv recover` or `raft-kv from-etcd`: a file, a pipe, or - for standard input
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: PathBuf,
    /// Directory to create; it must not exist, or be empty
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// Id of the node
    #[arg(long)]
    pub(crate) id: u64,
    /// All members of the new cluster, including this node
    #[arg(long, value_name = "ID=HOST:PORT,…")]
    pub(crate) cluster: Addresses,
    /// Raise the revision by at least N; use this if the clocks are wrong. The new revision must
    /// exceed all revisions used since the backup, including after earlier restores. Use the same N
    /// for every node [default: derive the revision from the time]
    #[arg(long, value_name = "N")]
    pub(crate) revision_jump: Option<u64>,
    /// Disable authentication in the restored cluster, so that every client can read and change
    /// everything. Use the same option for every node
    #[arg(long)]
    pub(crate) open_access: bool,
    /// Keep all leases, locks and elections. Use this only if no client has used the old cluster
    /// since the backup, and use it for every node
    #[arg(long)]
    pub(crate) keep_leases: bool,
    /// Halt the nodes of this old cluster when they meet the new cluster over TLS; they keep their
    /// data. `raft-kv recover` and `raft-cli snapshot verify` print the id. Repeat the option for
    /// clusters from earlier restores, and use it for every node [default: halt no cluster, which
    /// suits a test restore]
    #[arg(long, value_name = "CLUSTER_ID", value_parser = cluster_id)]
    pub(crate) retire: Vec<ClusterId>,
    /// Print text or one JSON object
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: LogFormat,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverFlags {
    /// Data directories of stopped nodes of one cluster
    #[arg(value_name = "DIR", required = true)]
    pub(crate) dirs: Vec<PathBuf>,
    /// Backup to write: a file, a pipe, or - for standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) out: PathBuf,
    /// Replace an existing file
    #[arg(long)]
    pub(crate) force: bool,
    /// Print text or one JSON object
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: LogFormat,
}

#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// List the entries of a log
    ///
    /// Values are never shown. For commands that only your application can decode, show the size
    /// and the first bytes.
    ///
    /// Exit status: 0 intact; 2 wrong usage or no log; 3 corrupt or in use.
    Dump(DumpFlags),
    /// Check all files of a stopped node for corruption
    ///
    /// A torn write at the end of the log is normal after a crash, and the next start removes it.
    /// Corruption of the last writes before a crash looks the same, so it is reported as intact. An
    /// old copy of the directory is also reported as intact. The node gets the missing writes back
    /// from the other voters.
    ///
    /// Exit status: 0 intact; 2 wrong usage or no log; 3 the directory is corrupt, is in use, does
    /// not belong to a node, was written by a newer release, or contains a database, which only its
    /// own application can check.
    Verify(VerifyFlags),
}

#[derive(Debug, Args)]
pub(crate) struct DumpFlags {
    /// Data directory of the node
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Print text, or JSON with one object per line
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: LogFormat,
    /// First index to list
    #[arg(long, value_name = "INDEX")]
    pub(crate) from: Option<u64>,
    /// Last index to list
    #[arg(long, value_name = "INDEX")]
    pub(crate) to: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct VerifyFlags {
    /// Data directory of the node
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Print text or one JSON object
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: LogFormat,
}

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Text
    Text,
    /// JSON, one object per line
    Json,
}

#[derive(Debug, Args)]
pub(crate) struct ServeFlags {
    /// Id of this node, at least 1
    #[arg(long, env = "RAFT_KV_ID")]
    pub(crate) id: Option<u64>,
    /// Address to listen on; `[::]:PORT` means all addresses of IPv4 and IPv6 [default: this node's
    /// address in --cluster]
    #[arg(long, value_name = "HOST:PORT", env = "RAFT_KV_LISTEN")]
    pub(crate) listen: Option<String>,
    /// Directory for this node's data; created if it does not exist
    #[arg(long, value_name = "DIR", env = "RAFT_KV_DATA_DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Initial members for bootstrapping a cluster, including this node. After the bootstrap, the
    /// node dials the addresses in the membership, which `raft-cli member update` changes
    #[arg(long, value_name = "ID=HOST:PORT,…", env = "RAFT_KV_CLUSTER")]
    pub(crate) cluster: Option<Addresses>,
    /// With an empty data directory, wait for `raft-cli member add`, and never bootstrap a new
    /// cluster. Ignored once the node has data
    #[arg(long, env = "RAFT_KV_JOIN", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) join: bool,
    /// Read --cluster from this file, and delete the file once the cluster has formed. Without the
    /// file, an empty node joins, so a node that loses its data cannot bootstrap a second cluster.
    /// --cluster and --join take precedence
    #[arg(long, value_name = "FILE", env = "RAFT_KV_BOOTSTRAP_FILE")]
    pub(crate) bootstrap_file: Option<PathBuf>,
    /// Address at which the other members reach this node, if it differs from the listen address.
    /// It must match this node's address in the membership
    #[arg(long, value_name = "HOST:PORT", env = "RAFT_KV_ADVERTISE")]
    pub(crate) advertise: Option<String>,
    /// Additional host names to accept for the JSON API, metrics and the web UI, such as the name
    /// of a load balancer
    #[arg(long, value_name = "HOST,…", env = "RAFT_KV_HTTP_HOSTS")]
    pub(crate) http_hosts: Option<String>,
    /// Minimum time without a leader before a follower starts an election; a silent leader is
    /// replaced after 30 % of this time, but no sooner than 300 ms
    #[arg(
        long,
        value_name = "TIME",
        env = "RAFT_KV_ELECTION_TIMEOUT",
        default_value_t = DurationFlag(default_config().node.election_timeout)
    )]
    pub(crate) election_timeout: DurationFlag,
    /// Interval between heartbeats, at most a third of --election-timeout
    #[arg(
        long,
        value_name = "TIME",
        env = "RAFT_KV_HEARTBEAT",
        default_value_t = DurationFlag(default_config().node.heartbeat)
    )]
    pub(crate) heartbeat: DurationFlag,
    /// How long a restarted node waits for unreachable voters, which may have writes that its disk
    /// lost in a rollback. The time counts from when the other voters last heard them; 0s disables
    /// this protection [default: 5 times --election-timeout]
    #[arg(long, value_name = "TIME", env = "RAFT_KV_SURVEY_TIMEOUT")]
    pub(crate) survey_timeout: Option<DurationFlag>,
    /// How long a voter must be unreachable before a standby replaces it. The next replacement
    /// waits four times as long. Use less than 5m only in tests
    #[arg(
        long,
        value_name = "TIME",
        env = "RAFT_KV_REPLACE_AFTER",
        default_value_t = DurationFlag(default_config().node.replace_after)
    )]
    pub(crate) replace_after: DurationFlag,
    /// Readmit a node that returns with an empty data directory, once the member that it replaces
    /// has been unreachable for this long. Set it on all nodes [default: wait for
    /// `raft-cli member add`]
    #[arg(long, value_name = "TIME", env = "RAFT_KV_READMIT_AFTER")]
    pub(crate) readmit_after: Option<DurationFlag>,
    /// Take a snapshot after this number of log entries
    #[arg(
        long,
        value_name = "ENTRIES",
        env = "RAFT_KV_SNAPSHOT_EVERY",
        default_value_t = default_config().node.snapshot_every
    )]
    pub(crate) snapshot_every: u64,
    /// Take a snapshot after about this many bytes of log entries
    #[arg(
        long,
        value_name = "SIZE",
        env = "RAFT_KV_SNAPSHOT_BYTES",
        default_value_t = ByteSize(default_config().node.snapshot_bytes as u64)
    )]
    pub(crate) snapshot_bytes: ByteSize,
    /// Storage quota for all keys and values. Above it, puts are rejected, but deletes still work.
    /// 0 for no limit
    #[arg(
        long,
        value_name = "SIZE",
        env = "RAFT_KV_STATE_MAX",
        default_value_t = ByteSize(default_config().state_max)
    )]
    pub(crate) state_max: ByteSize,
    /// Memory limit for values of 512 bytes or more. Above it, the least recently written values
    /// are evicted, and read from disk
    #[arg(
        long,
        value_name = "SIZE",
        env = "RAFT_KV_VALUE_MEMORY",
        default_value_t = ByteSize(default_config().value_memory)
    )]
    pub(crate) value_memory: ByteSize,
    /// Limit for the disk space of old revisions. Above it, the oldest are discarded even if they
    /// were not compacted. 0 to keep none on disk
    #[arg(
        long,
        value_name = "SIZE",
        env = "RAFT_KV_HISTORY_MAX",
        default_value_t = ByteSize(default_config().history_max)
    )]
    pub(crate) history_max: ByteSize,
    /// Interval between progress notifications on an idle watch, at most 10s
    #[arg(
        long,
        value_name = "TIME",
        env = "RAFT_KV_WATCH_PROGRESS_NOTIFY_INTERVAL",
        default_value_t = DurationFlag(default_config().watch_progress_notify_interval)
    )]
    pub(crate) watch_progress_notify_interval: DurationFlag,
    /// Size of each segment of the write-ahead log; the first segments are smaller
    #[arg(
        long,
        value_name = "SIZE",
        env = "RAFT_KV_SEGMENT_BYTES",
        default_value_t = ByteSize(default_config().node.segment_bytes)
    )]
    pub(crate) segment_bytes: ByteSize,
    /// Format of log lines on standard error; RUST_LOG sets the level
    #[arg(
        long,
        value_name = "FORMAT",
        env = "RAFT_KV_LOG_FORMAT",
        default_value = "text"
    )]
    pub(crate) log_format: LogFormat,
    /// Append an audit log to this file, as JSON lines that record who changed users, permissions,
    /// membership and leadership, and who requested backups
    #[arg(long, value_name = "FILE", env = "RAFT_KV_AUDIT_LOG")]
    pub(crate) audit_log: Option<PathBuf>,
    /// Also record key changes in the audit log, without values. This slows down writes
    #[arg(long, env = "RAFT_KV_AUDIT_KEYS", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) audit_keys: bool,
    /// Enable mutual TLS, with ca.crt, tls.crt and tls.key in this directory. All connections then
    /// use TLS
    #[arg(long, value_name = "DIR", env = "RAFT_KV_TLS_DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// Also accept plaintext connections, while a running cluster migrates to TLS
    #[arg(long, env = "RAFT_KV_TLS_MIGRATE", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) tls_migrate: bool,
    /// Use the common name (CN) of a client certificate as the user name, as in etcd. A common name
    /// never authenticates a node or an administrator
    #[arg(long, env = "RAFT_KV_COMMON_NAME_USERS", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) common_name_users: bool,
    /// Let everyone who reaches the port read and change everything. Required to listen on a
    /// non-loopback address without --tls-dir
    #[arg(long, env = "RAFT_KV_INSECURE", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) insecure: bool,
    /// Dial members at these addresses instead of their addresses in the membership, for example
    /// after a move without a quorum
    #[arg(long, value_name = "ID=HOST:PORT,…", env = "RAFT_KV_DIAL_OVERRIDE")]
    pub(crate) dial_override: Option<Addresses>,
    /// Print new entries of the log as JSON lines, with keys but without values. Under load, some
    /// are skipped
    #[arg(long, hide = true, env = "RAFT_KV_PRINT_ENTRIES", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) print_entries: bool,
    /// Stop when standard input is closed
    #[arg(long, hide = true, env = "RAFT_KV_EXIT_WITH_STDIN", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    pub(crate) exit_with_stdin: bool,
    /// TOML file with these options, written with _ instead of -
    #[arg(long, value_name = "FILE", env = "RAFT_KV_CONFIG")]
    pub(crate) config: Option<PathBuf>,
}

/// A `ServerConfig` from which the flags take their default values.
fn default_config() -> ServerConfig {
    ServerConfig::joining(0, "", "")
}

/// Replaces the names of `ServerConfig` fields in a message by the binary's options:
/// `` `data_dir` `` by `--data-dir`, or by `RAFT_KV_DATA_DIR` if the value came from that variable.
pub(crate) fn replace_fields_with_flags(message: &str, given: Option<&ArgMatches>) -> String {
    let serve = ServeFlags::augment_args(clap::Command::new("serve"));
    let arguments = serve.get_arguments();
    arguments.fold(message.to_owned(), |message, argument| {
        let field = argument.get_id().as_str();
        let source = given.and_then(|given| given.value_source(field));
        let option = match (source, argument.get_env()) {
            (Some(ValueSource::EnvVariable), Some(name)) => name.to_string_lossy().into_owned(),
            _ => format!("--{}", field.replace('_', "-")),
        };
        message.replace(&format!("`{field}`"), &option)
    })
}

fn cluster_id(text: &str) -> Result<ClusterId, &'static str> {
    parse_cluster_id(text).ok_or("expected the 32 digits that `raft-cli snapshot verify` prints")
}

/// Nodes and their addresses: `1=host:port,2=host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Addresses(pub(crate) BTreeMap<u64, String>);

impl FromStr for Addresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut addresses = BTreeMap::new();
        for part in split_list(text) {
            let parse_error = || format!("{part:?} is not ID=HOST:PORT");
            let (id, address) = part.split_once('=').ok_or_else(parse_error)?;
            let id: u64 = id.trim().parse().map_err(|_| parse_error())?;
            if addresses.insert(id, host_and_port(address)).is_some() {
                return Err(format!("node {id} is listed twice"));
            }
        }

        if addresses.is_empty() {
            return Err("the list is empty; use ID=HOST:PORT,…".into());
        }
        Ok(Self(addresses))
    }
}

/// A number of bytes, such as `4096`, `1.5GiB`, `8Gi` or `10GB`. Units without an `i` are decimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ByteSize(pub(crate) u64);

/// The suffixes for printing sizes, with their factors in bytes, the largest first.
const SIZE_UNITS: [(&str, u64); 4] = [
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("", 1),
];

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The library rounds down and saturates, but 0 turns some limits off.
        let is_zero = !text.contains(|digit| ('1'..='9').contains(&digit));
        match text
            .trim()
            .parse()
            .map(|size: bytesize::ByteSize| size.as_u64())
        {
            Ok(bytes) if (bytes > 0 || is_zero) && bytes < u64::MAX => Ok(Self(bytes)),
            _ => Err(format!(
                "{text:?} is not a size; use 4096, 64MiB, 1.5GiB or 10GB"
            )),
        }
    }
}

impl std::fmt::Display for ByteSize {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let divides_evenly =
            |(_, unit_bytes): &&(&str, u64)| self.0 > 0 && self.0.is_multiple_of(*unit_bytes);
        let (name, unit_bytes) = SIZE_UNITS.iter().find(divides_evenly).unwrap_or(&("", 1));
        write!(f, "{}{name}", self.0 / unit_bytes)
    }
}

/// A duration, such as `250ms` or `1m30s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DurationFlag(pub(crate) Duration);

impl FromStr for DurationFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        duration::parse(text)
            .map(Self)
            .map_err(|reason| format!("{text:?} is not a duration; {reason}"))
    }
}

impl std::fmt::Display for DurationFlag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0.as_millis() {
            millis @ 1.. if millis.is_multiple_of(60_000) => write!(f, "{}m", millis / 60_000),
            millis => write!(f, "{millis}ms"),
        }
    }
}
