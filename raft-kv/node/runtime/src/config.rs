//! `NodeConfig`: the settings of a node, and their validation.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use raft_core::{Config, ConfigError, NodeId, SnapshotPolicy};
use raft_net_tcp::Tunnels;
use raft_node_protocol::Advisor;
use raft_node_replica::bootstrap::{InitialMembersError, NodeAddresses, check_initial_members};
use raft_node_replica::ticks::TICK;
use raft_node_replica::{REPLACE_AFTER, SURVEY_ELECTION_TIMEOUTS};

use crate::launch::check_settings;
use crate::port::custom_transport::CustomTransport;

/// Limit on the size of a command, in bytes. It includes a header of up to 100 bytes with the
/// session and the user.
pub const COMMAND_BYTES_MAX: usize = 2 << 20;

/// Limit on the bytes of entries in one `AppendEntries`, which contains at least one entry in any
/// case. The wire format allows 4 MiB (see `ENTRIES_MAX` of the replica).
const BATCH_BYTES_MAX: usize = 1 << 20;
const _: () = assert!(BATCH_BYTES_MAX <= 4 << 20);

/// How many bytes of the newest log entries stay in memory for followers. This is as much as can be
/// in flight to one follower. For followers further behind, entries are read from the disk.
const LOG_CACHE_BYTES_MAX: usize = 8 << 20;

/// The settings of a node. Begin with [`new`](Self::new) or [`joining`](Self::joining), and assign
/// the fields that you want to change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeConfig {
    /// Id of this node, at least 1.
    pub id: u64,
    /// Address to listen on, as `host:port`. `[::]` means all IPv6 and IPv4 addresses, and works
    /// even on a machine without IPv6.
    pub listen: String,
    /// Directory for the log and the snapshots. It is created if it does not exist. At the first
    /// start, it must be empty, so keep the application's own files elsewhere. No other node may
    /// use it.
    pub data_dir: PathBuf,
    /// The initial members with their addresses, including this node, like etcd's
    /// `--initial-cluster`. They bootstrap the cluster if the data directory is new. On later
    /// starts, the list may be empty, and the node dials the addresses in the membership. To change
    /// one, call `move_member`.
    pub cluster: BTreeMap<u64, String>,
    /// Address at which the other nodes reach this one, as `host:port`. The default is `listen`.
    /// Their hints suggest this address if the node does not respond at its address in the
    /// membership.
    pub advertise: Option<String>,
    /// Additional host names that the node accepts in HTTP requests. To prevent DNS rebinding, it
    /// otherwise accepts only IP addresses, `localhost`, the host names of members, and the names
    /// in its certificate.
    pub http_hosts: Vec<String>,
    /// Wait until a leader adds this node to its cluster, instead of bootstrapping one. Only used
    /// while the data directory is new. `cluster` then only supplies addresses, and need not list
    /// this node.
    pub join: bool,
    /// The minimum election timeout. A follower that hears from no leader starts an election after
    /// a random time between this and twice as much. If the leader does not even answer a new
    /// connection, that can happen sooner. A multiple of 10 ms. Default 1 s.
    pub election_timeout: Duration,
    /// The interval of a leader's heartbeats. At most a third of the election timeout. Default 100
    /// ms.
    pub heartbeat: Duration,
    /// How long a restarted node waits for the other voters to respond before it votes or follows a
    /// leader. The node queries them (the survey) to detect whether a rollback of its disk has lost
    /// writes. The time counts from when the responding voters last heard a missing one. A multiple
    /// of 10 ms, up to an hour. Zero disables this protection. The default, `None`, means five
    /// election timeouts.
    pub survey_timeout: Option<Duration>,
    /// The timeout of a request through the node's handle, including all retries. The handle's
    /// `timeout` method overrides it. Default 10 s; a leader election takes 1 to 2 s.
    pub request_timeout: Duration,
    /// How long a voter must be unresponsive before a standby (a learner kept as a spare) replaces
    /// it. The leader's setting applies. The next replacement waits four times as long. The range
    /// is 1 s to a day, but the leader waits at least six election timeouts. Default 15 minutes,
    /// which is longer than a reboot.
    pub replace_after: Duration,
    /// Automatically readmit a voter that returns with an empty data directory, once its old
    /// incarnation (the node with its previous directory) has been unresponsive for this long. The
    /// member rejoins as a learner, and is promoted to voter when it has caught up. Set this on all
    /// nodes. It has the same range as [`replace_after`](Self::replace_after). By default, an
    /// operator has to add the node again.
    pub readmit_after: Option<Duration>,
    /// The minimum interval between divergence checks, which compare the members' full states. The
    /// leader's setting applies. The interval is longer for a large state: 8 s for each MiB, up to
    /// a day. Default 1 minute. Command outputs and the state of the key-value store are compared
    /// continuously.
    pub compare_interval: Duration,
    /// Addresses at which this node dials members, instead of their addresses in the membership.
    /// Use it for a proxy, or to let members that have moved find each other without a quorum.
    /// Clients are not told about these addresses.
    pub dial_override: BTreeMap<u64, String>,
    /// Take a snapshot and compact the log after this number of entries, like etcd's
    /// `--snapshot-count`. At least 1. Default 500,000. A restart replays up to that many entries.
    /// [`snapshot_bytes`](Self::snapshot_bytes) may trigger a snapshot earlier. With equal
    /// settings, all nodes take identical snapshots, so a corrupt snapshot can be repaired from
    /// another node's copy.
    pub snapshot_every: u64,
    /// Take a snapshot after about this many bytes of entries. At least 1. Default 64 MiB. If the
    /// last snapshot was more than twice this size, this limit and
    /// [`snapshot_every`](Self::snapshot_every) grow in proportion to the snapshot.
    pub snapshot_bytes: usize,
    /// Number of entries before the snapshot that stay in the log, for followers that are slightly
    /// behind. They take at most a quarter of [`snapshot_bytes`](Self::snapshot_bytes). Default
    /// 5,000.
    pub snapshot_tail: u64,
    /// Size of a segment file of the write-ahead log (WAL), in bytes. Default 16 MiB. The first
    /// segment has at most 512 KiB, and each new segment is twice as large, up to this size. The
    /// next segment is always preallocated.
    pub segment_bytes: u64,
    /// The scrubbing interval: how often the node reads all its files to detect and repair
    /// corruption. Default one day.
    pub check_interval: Duration,
    /// Directory with the certificates of this node: `ca.crt`, `tls.crt` and `tls.key`. With it,
    /// all connections use TLS. Needs the feature `tls`.
    pub tls_dir: Option<PathBuf>,
    /// Accept plaintext connections although `tls_dir` is set. Use this while you migrate a running
    /// cluster to TLS.
    pub tls_migrate: bool,
    /// Use the common name (CN) of a client certificate as the user name, as etcd does, unless a
    /// DNS name in the certificate already identifies a node or a user. A common name never
    /// authenticates a node or an administrator.
    pub common_name_users: bool,
    /// Allow listening without TLS on an address that other machines can reach. Anyone who can
    /// connect can then read and change everything.
    pub insecure: bool,
    /// Use connections that your application provides, and open no port. `listen` is then the
    /// address of this node in that transport. An address has up to 255 letters, digits and
    /// `._:/@[]%+=-`. The node serves no HTTP. This cannot be combined with `tls_dir` or
    /// `insecure`.
    ///
    /// If all nodes are in one process, start their addresses with `in-process/`. As with loopback
    /// addresses, bootstrap then skips its wait for members of an existing cluster on other
    /// machines.
    pub transport: Option<CustomTransport>,
    /// Adds hints, such as your application's flags and commands, to the problems that the node
    /// reports in its log messages, status and web UI. By default, the node only says what
    /// happened.
    pub advisor: Advisor,
    /// Whether the program writes the audit records to a file. The node only reports this, so that
    /// a difference between nodes shows.
    #[doc(hidden)]
    pub has_audit_log: bool,
    /// Whether that file also has the changed keys.
    #[doc(hidden)]
    pub has_audit_keys: bool,
}

/// Why the settings are invalid. The messages name fields of [`NodeConfig`] in backticks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeConfigError {
    /// The node id is 0.
    #[error("`id` is 0; it must be at least 1")]
    BadId,
    /// The data directory is new, and neither `cluster` nor `join` is set.
    #[error(
        "the data directory is new: set `cluster` to create a cluster, or `join` to join an existing one"
    )]
    NoCluster,
    /// The list of initial members is invalid.
    #[error(transparent)]
    Cluster(#[from] InitialMembersError),
    /// A duration is out of range, or not a multiple of the 10 ms tick.
    #[error("`{field}` is {given:?}; it must be a multiple of 10ms, at least 10ms and at most 1h")]
    Time {
        /// The name of the invalid field of [`NodeConfig`].
        field: &'static str,
        /// The invalid duration.
        given: Duration,
    },
    /// `raft-core` rejects the settings.
    #[error("{0}")]
    Core(ConfigError),
    /// The heartbeat interval is too long for the election timeout.
    #[error(
        "`election_timeout` is {election_timeout:?}, less than 3 times `heartbeat`, {heartbeat:?}: one lost message would depose \
         a leader; raise the election timeout or shorten the heartbeat"
    )]
    ElectionTooShort {
        /// The election timeout.
        election_timeout: Duration,
        /// The heartbeat interval.
        heartbeat: Duration,
    },
    /// `snapshot_every` or `snapshot_bytes` is 0.
    #[error(
        "`snapshot_every` and `snapshot_bytes` must be at least 1; leave them out to use the defaults"
    )]
    NoSnapshots,
    /// [`NodeConfig::replace_after`] is out of range.
    #[error("`replace_after` is {0:?}; it must be at least 1s and at most 24h")]
    ReplaceAfter(Duration),
    /// [`NodeConfig::readmit_after`] is out of range.
    #[error("`readmit_after` is {0:?}; it must be at least 1s and at most 24h")]
    ReadmitAfter(Duration),
    /// The segment size of the write-ahead log is invalid.
    #[error("`segment_bytes`: {0}")]
    Segments(raft_log::OptionsError),
    /// Other machines can reach the listen address, but neither `tls_dir` nor `insecure` is set.
    #[error(
        "{0} can be reached by others: set `tls_dir`, or `insecure` to let anyone read and change everything"
    )]
    Exposed(SocketAddr),
    /// Both `tls_dir` and `insecure` are set.
    #[error(
        "use either `tls_dir` or `insecure`; while a cluster changes to TLS, replace `insecure` by `tls_migrate`"
    )]
    SecureAndInsecure,
    /// `tls_migrate` is set without `tls_dir`.
    #[error("`tls_migrate` needs `tls_dir`")]
    NothingToMigrateTo,
    /// `common_name_users` is set without `tls_dir`, so there are no client certificates.
    #[error("`common_name_users` needs `tls_dir`")]
    CommonNamesWithoutTls,
    /// `transport` is combined with `tls_dir` or `insecure`, which apply only to a node's own port.
    #[error(
        "with `transport`, the program secures all connections; leave out `tls_dir` and `insecure`"
    )]
    TransportAndPort,
    /// Another running node already uses this `transport`.
    #[error("`transport` belongs to a node that still runs; give each node its own")]
    TransportInUse,
    /// The certificates cannot be used.
    #[error("`tls_dir`: {0}")]
    Tls(String),
    /// This process may not read the certificates or the key.
    #[error("`tls_dir`: {0}")]
    TlsPermission(String),
    /// A host name is invalid.
    #[error("`http_hosts`: {0:?} is not a host name; give each name in full, without a port")]
    HttpHost(String),
    /// An address is invalid.
    #[error("`{field}`: {error}")]
    Address {
        /// The name of the invalid field of [`NodeConfig`].
        field: &'static str,
        /// Why the address is invalid.
        error: AddressError,
    },
}

impl From<raft_log::OptionsError> for NodeConfigError {
    fn from(error: raft_log::OptionsError) -> Self {
        Self::Segments(error)
    }
}

/// The text is not an address of the form `host:port`, or of the form that a transport needs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{:?} is not an address; use {expected_form}",
    raft_node_client::hide_credentials(address)
)]
pub struct AddressError {
    address: String,
    expected_form: &'static str,
}

impl NodeConfig {
    /// The settings of a node that waits until it is added to a running cluster. It listens on
    /// `listen`, where the other nodes must be able to reach it.
    #[must_use]
    pub fn joining(id: u64, data_dir: impl Into<PathBuf>, listen: impl Into<String>) -> Self {
        Self {
            listen: listen.into(),
            join: true,
            ..Self::new(id, data_dir, None::<(u64, String)>)
        }
    }

    /// Creates the settings of node `id`. `cluster` lists the ids and addresses of the initial
    /// members, and must be the same on every node. The defaults suit most networks.
    #[must_use]
    pub fn new(
        id: u64,
        data_dir: impl Into<PathBuf>,
        cluster: impl IntoIterator<Item = (u64, impl Into<String>)>,
    ) -> Self {
        let cluster: BTreeMap<u64, String> = cluster
            .into_iter()
            .map(|(id, address)| (id, address.into()))
            .collect();

        Self {
            id,
            // `listen` is empty if `cluster` lacks `id`, which `validate` reports.
            listen: cluster.get(&id).cloned().unwrap_or_default(),
            data_dir: data_dir.into(),
            cluster,
            advertise: None,
            http_hosts: Vec::new(),
            join: false,
            election_timeout: Duration::from_secs(1),
            heartbeat: Duration::from_millis(100),
            survey_timeout: None,
            request_timeout: Duration::from_secs(10),
            replace_after: REPLACE_AFTER,
            readmit_after: None,
            compare_interval: Duration::from_mins(1),
            dial_override: BTreeMap::new(),
            snapshot_every: 500_000,
            snapshot_bytes: 64 << 20,
            snapshot_tail: 5_000,
            segment_bytes: 16 << 20,
            check_interval: Duration::from_secs(24 * 60 * 60),
            tls_dir: None,
            tls_migrate: false,
            common_name_users: false,
            insecure: false,
            advisor: Advisor::default(),
            has_audit_log: false,
            has_audit_keys: false,
            transport: None,
        }
    }

    /// Whether connections can authenticate the remote side, through TLS or a custom transport.
    pub(crate) fn has_authenticated_connections(&self) -> bool {
        self.tls_dir.is_some() || self.transport.is_some()
    }

    /// The [survey timeout](Self::survey_timeout), or its default.
    #[must_use]
    pub fn effective_survey_timeout(&self) -> Duration {
        self.survey_timeout.unwrap_or(
            self.election_timeout
                .saturating_mul(SURVEY_ELECTION_TIMEOUTS),
        )
    }

    /// Builds the `raft-core` configuration. `seed` randomizes the election timeouts.
    pub(crate) fn core_config(&self, seed: u64) -> Result<Config, NodeConfigError> {
        let election_timeout_ticks = duration_to_ticks("election_timeout", self.election_timeout)?;
        let heartbeat_ticks = duration_to_ticks("heartbeat", self.heartbeat)?;

        let mut config = Config::new(seed);
        config.election_timeout_ticks = election_timeout_ticks;
        config.heartbeat_ticks = heartbeat_ticks;
        config.survey_timeout_ticks = match self.survey_timeout {
            None => None,
            Some(Duration::ZERO) => Some(0),
            Some(timeout) => Some(duration_to_ticks("survey_timeout", timeout)?),
        };
        // The stall limit grows with the election timeout, so a longer election timeout keeps a
        // cluster with slow disks available.
        config.disk_stall_ticks = config.disk_stall_ticks.max(3 * election_timeout_ticks);
        config.command_bytes_max = COMMAND_BYTES_MAX;
        config.batch_bytes_max = BATCH_BYTES_MAX;
        config.log_cache_bytes_max = LOG_CACHE_BYTES_MAX;

        let mut policy = SnapshotPolicy::default();
        policy.entries_max = self.snapshot_every;
        policy.bytes_max = self.snapshot_bytes;
        // Retained entries let a briefly disconnected follower catch up without a snapshot.
        policy.retained_entries = self.snapshot_tail;
        policy.retained_bytes = self.snapshot_bytes / 4;
        config.snapshots = Some(policy);

        config.validate().map_err(|error| match error {
            ConfigError::ElectionTooShort { .. } => NodeConfigError::ElectionTooShort {
                election_timeout: self.election_timeout,
                heartbeat: self.heartbeat,
            },
            other => NodeConfigError::Core(other),
        })?;
        Ok(config)
    }

    /// Like [`validate`](Self::validate), but also checks the certificates and the listen address.
    /// It opens neither the port nor the data directory.
    ///
    /// # Errors
    /// Returns the first error that starting the node would report.
    pub async fn check(&self) -> Result<(), NodeConfigError> {
        check_settings(self, &[]).await.map(drop)
    }

    /// Checks all settings without using the disk or the network.
    ///
    /// # Errors
    /// Returns an error for the first invalid setting.
    pub fn validate(&self) -> Result<(), NodeConfigError> {
        if self.id == 0 {
            return Err(NodeConfigError::BadId);
        }
        if !self.cluster.is_empty() && !self.joins_existing_cluster() {
            check_initial_members(&initial_members_of(self), NodeId(self.id))?;
        }

        let cluster = self.cluster.values().map(|address| ("cluster", address));
        let dialed = self
            .dial_override
            .values()
            .map(|address| ("dial_override", address));
        let advertise = self.advertise.iter().map(|address| ("advertise", address));
        let addresses = cluster.chain(dialed).chain(advertise);
        for (field, address) in addresses.chain([("listen", &self.listen)]) {
            check_address(address, self.transport.is_none())
                .map_err(|error| NodeConfigError::Address { field, error })?;
        }
        if let Some(host) = self.http_hosts.iter().find(|host| !is_host_name(host)) {
            return Err(NodeConfigError::HttpHost(host.clone()));
        }

        if self.transport.is_some() && (self.tls_dir.is_some() || self.insecure) {
            return Err(NodeConfigError::TransportAndPort);
        }
        if self.tls_dir.is_some() && self.insecure {
            return Err(NodeConfigError::SecureAndInsecure);
        }
        if self.tls_dir.is_none() && self.tls_migrate {
            return Err(NodeConfigError::NothingToMigrateTo);
        }
        if self.tls_dir.is_none() && self.common_name_users {
            return Err(NodeConfigError::CommonNamesWithoutTls);
        }

        if self.snapshot_every == 0 || self.snapshot_bytes == 0 {
            return Err(NodeConfigError::NoSnapshots);
        }
        let is_in_range = |time: Duration| (1..=24 * 60 * 60).contains(&time.as_secs());
        if !is_in_range(self.replace_after) {
            return Err(NodeConfigError::ReplaceAfter(self.replace_after));
        }
        if let Some(time) = self.readmit_after.filter(|time| !is_in_range(*time)) {
            return Err(NodeConfigError::ReadmitAfter(time));
        }

        let mut options = raft_log::Options::default();
        options.segment_bytes = self.segment_bytes;
        // Opening the log validates these options too, but only after files have been created.
        options.validate()?;
        self.core_config(0).map(drop)
    }

    /// Whether a node with an empty data directory joins a cluster instead of bootstrapping one.
    /// With `readmit_after`, an orchestrator starts the nodes, and a node that `cluster` does not
    /// list is a new replica.
    pub(crate) fn joins_existing_cluster(&self) -> bool {
        let is_unlisted = !self.cluster.is_empty() && !self.cluster.contains_key(&self.id);
        self.join || (self.readmit_after.is_some() && is_unlisted)
    }
}

/// Returns the addresses of the initial members, keyed by [`NodeId`].
pub fn initial_members_of(config: &NodeConfig) -> NodeAddresses {
    config
        .cluster
        .iter()
        .map(|(&node, address)| (NodeId(node), address.clone()))
        .collect()
}

/// Checks the syntax of a TCP or tunnel address, without resolving the host.
pub(crate) fn check_address(address: &str, uses_tcp: bool) -> Result<(), AddressError> {
    let (is_valid, expected_form) = if uses_tcp {
        (is_host_and_port(address), "HOST:PORT")
    } else {
        let expected_form = "1 to 255 letters, digits and ._:/@[]%+=- without a leading -";
        (Tunnels::is_address(address), expected_form)
    };

    if is_valid {
        return Ok(());
    }
    let address = address.to_owned();
    Err(AddressError {
        address,
        expected_form,
    })
}

fn is_host_and_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        let is_bracketed = host.starts_with('[') && host.ends_with(']');
        let is_valid_char = |c: char| !c.is_control() && !c.is_whitespace() && c != '/';
        // An IPv6 address contains colons. Without brackets, it is not clear where its port begins.
        let has_bare_colon = !is_bracketed && host.contains(':');
        !host.is_empty()
            && !has_bare_colon
            && host.chars().all(is_valid_char)
            && port.parse::<u16>().is_ok()
    })
}

fn is_host_name(host: &str) -> bool {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    !host.is_empty() && host.chars().all(is_valid_char)
}

fn duration_to_ticks(field: &'static str, given: Duration) -> Result<u32, NodeConfigError> {
    let error = NodeConfigError::Time { field, given };
    let millis = given.as_millis();
    // `raft-core` measures time in whole ticks.
    if !millis.is_multiple_of(TICK.as_millis()) || millis == 0 || given > Duration::from_secs(3600)
    {
        return Err(error);
    }
    u32::try_from(millis / TICK.as_millis()).map_err(|_| error)
}

/// Returns the address at which this process can connect to its own listener.
pub fn dialable_address(mut address: SocketAddr) -> SocketAddr {
    // The wildcards `0.0.0.0` and `::` cannot be dialed. Use the IPv4 loopback address, because
    // both wildcards include it, and `::1` may be disabled.
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_address_needs_a_host_and_a_port() {
        for valid in ["127.0.0.1:7101", "[::1]:7101", "node-1.example:7101"] {
            assert_eq!(check_address(valid, true), Ok(()), "{valid}");
        }
        for invalid in [
            "",
            "a",
            ":1",
            "a:x",
            "a:65536",
            "http://a:1",
            "a/b:1",
            "::1:7101",
            "a b:1",
            "a\u{7}:1",
        ] {
            let error = check_address(invalid, true).unwrap_err();
            assert!(error.to_string().contains("use HOST:PORT"), "{invalid}");
        }
    }
}
