//! Advice on what replaces each option of etcd's server. raft-kv accepts none of these options,
//! because few would mean exactly the same.

/// Pairs of an advice and the etcd options that it is for. A name that ends with `*` is a prefix.
/// Each option may also start with `experimental-`.
const ADVICE: &[(&str, &str)] = &[
    ("use --id, with a number", "name"),
    ("use --data-dir, which has the log too", "data-dir wal-dir"),
    ("use --config, with a TOML file", "config-file"),
    (
        "use --listen HOST:PORT: members, clients and metrics share one port",
        "listen-client-urls listen-client-http-urls listen-peer-urls listen-metrics-urls",
    ),
    (
        "use --advertise HOST:PORT",
        "advertise-client-urls initial-advertise-peer-urls",
    ),
    (
        "use --cluster ID=HOST:PORT,… with all members",
        "initial-cluster discovery discovery-cacert discovery-cert discovery-dial-timeout \
         discovery-endpoints discovery-fallback discovery-insecure-* discovery-keepalive-* \
         discovery-key discovery-password discovery-proxy discovery-request-timeout \
         discovery-srv discovery-srv-name discovery-token discovery-user",
    ),
    (
        "use --join for an existing cluster, and --cluster for a new one",
        "initial-cluster-state",
    ),
    (
        "none is needed, because each new cluster gets its own id",
        "initial-cluster-token",
    ),
    (
        "use `raft-kv recover`, and then `raft-kv restore`",
        "force-new-cluster",
    ),
    (
        "use --heartbeat, with a unit such as 100ms",
        "heartbeat-interval",
    ),
    (
        "use --election-timeout, with a unit such as 1s",
        "election-timeout",
    ),
    (
        "use --watch-progress-notify-interval",
        "watch-progress-notify-interval",
    ),
    ("use --snapshot-every", "snapshot-count"),
    ("use --state-max", "quota-backend-bytes"),
    (
        "use --history-max, which limits the history by its size",
        "auto-compaction-mode auto-compaction-retention",
    ),
    (
        "use --tls-dir, with ca.crt, tls.crt and tls.key from `raft-cli certs`",
        "auto-tls cert-file key-file trusted-ca-file client-cert-file client-key-file \
         peer-auto-tls peer-cert-file peer-key-file peer-trusted-ca-file peer-client-cert-file \
         peer-client-key-file self-signed-cert-validity",
    ),
    (
        "use --tls-dir, and --common-name-users if the certificates of clients name their users",
        "client-cert-auth",
    ),
    (
        "use --tls-dir, with which each member and client must prove who it is",
        "client-cert-allowed-hostname peer-client-cert-auth \
         peer-cert-allowed-cn peer-cert-allowed-hostname peer-skip-client-san-verification",
    ),
    (
        "use `raft-cli user remove` or `raft-cli member remove` to refuse a certificate",
        "client-crl-file peer-crl-file",
    ),
    (
        "none is needed, because --tls-dir allows only TLS 1.3, and the safe suites of TLS 1.2",
        "cipher-suites tls-min-version tls-max-version",
    ),
    (
        "none is needed; `raft-cli user token --days` creates a token that expires",
        "auth-token auth-token-ttl bcrypt-cost",
    ),
    ("use --http-hosts", "host-whitelist"),
    (
        "there is none, because requests of web pages are always refused",
        "cors",
    ),
    (
        "use the variable RUST_LOG, such as RUST_LOG=debug",
        "debug log-level log-package-levels",
    ),
    (
        "use --log-format; the log always goes to standard error",
        "logger log-format log-output log-outputs enable-log-rotation log-rotation-config-json",
    ),
    (
        "there is none, because this limit is fixed; see docs/reference/limits.md",
        "max-request-bytes max-txn-ops max-concurrent-streams max-learners",
    ),
    (
        "none is needed, because this is always on",
        "pre-vote strict-reconfig-check enable-grpc-gateway metrics socket-reuse-address \
         enable-lease-checkpoint enable-lease-checkpoint-persist",
    ),
    (
        "none is needed: a node checks its files daily, and the nodes compare their data all the time",
        "initial-corrupt-check corrupt-check-time compact-hash-check-*",
    ),
    (
        "none is needed, because a node manages this by itself",
        "backend-batch-* backend-bbolt-freelist-type bootstrap-defrag-threshold-megabytes \
         compaction-batch-limit compaction-sleep-interval downgrade-check-time grpc-keepalive-* \
         initial-election-tick-advance max-snapshots max-wals next-cluster-version-compatible \
         raft-read-timeout raft-write-timeout snapshot-catchup-entries snapshot-catch-up-entries \
         stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer warning-apply-duration \
         warning-unary-request-duration",
    ),
    (
        "there is none, because only the v3 API is served, and only by members",
        "enable-v2 enable-v2v3 v2-deprecation proxy proxy-dial-timeout proxy-failure-wait \
         proxy-read-timeout proxy-refresh-interval proxy-write-timeout",
    ),
    (
        "there is none; leave it out",
        "enable-pprof enable-distributed-tracing distributed-tracing-* feature-gates \
         memory-mlock socket-reuse-port unsafe-no-fsync",
    ),
];

/// The advice on what replaces an etcd option. `option` has no leading hyphens.
fn advice_for(option: &str) -> Option<&'static str> {
    let option = option.strip_prefix("experimental-").unwrap_or(option);
    let matches_option = |name: &str| match name.strip_suffix('*') {
        Some(prefix) => option.starts_with(prefix),
        None => option == name,
    };
    let entry = ADVICE
        .iter()
        .find(|(_, names)| names.split(' ').any(matches_option));
    entry.map(|(advice, _)| *advice)
}

/// The error message that names all etcd options among `words`, except those that raft-kv has too.
/// It omits their values, which may be secrets.
pub(crate) fn rejection_message(
    words: &[String],
    is_own_option: impl Fn(&str) -> bool,
) -> Option<String> {
    let mut lines = Vec::new();
    for word in words.iter().filter(|word| word.starts_with('-')) {
        // etcd accepts one hyphen too. Names in a file have underscores.
        let name = word
            .trim_start_matches('-')
            .split('=')
            .next()?
            .replace('_', "-");
        if let Some(advice) = advice_for(&name)
            && !is_own_option(&name)
        {
            let line = format!("--{name} is an option of etcd: {advice}");
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
    }

    if lines.is_empty() {
        return None;
    }
    Some(lines.join(". "))
}

/// A warning for each environment variable that sets an etcd option. It omits the value, which may
/// be a secret. Other `ETCD_` variables get none: Kubernetes sets some, such as
/// `ETCD_SERVICE_HOST`.
pub(crate) fn environment_warnings() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, value)| {
        if value.is_empty() {
            return None;
        }
        let name = name.to_str()?;
        let option = name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-");
        let advice = advice_for(&option)?;
        Some(format!(
            "{name} is ignored, because it is for etcd: {advice}"
        ))
    })
}
