//! How a node secures its connections: with the TLS certificates in a directory, by the
//! application's custom transport, or not at all.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raft_core::{MemberId, Membership, NodeId};
use raft_net_tcp::advanced::OnlyTls;
use raft_net_tcp::{Certificate, Link, Plain, Security, Transport};
use raft_node_disk::WatchedFiles;
use raft_node_protocol::access::decode_hello;
use raft_node_protocol::{Advisor, Problem, ProblemKind, SecuritySettings};
use raft_node_replica::addresses;
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::certificates::{CertificateFiles, Certificates};
use super::client_certificates::ClientCertificates;
use crate::config::{NodeConfig, NodeConfigError};
use crate::threads::marker_file::MarkerFile;

const NEEDS_TLS: &str = "authentication is enabled, so nobody can connect without TLS; \
    if authentication was disabled while the node was stopped, remove the file access-closed from \
    its data directory";

/// The marker file in the data directory that exists while authentication is enabled. After a
/// start, the node may not know that otherwise, because its snapshot may be older.
const AUTH_ENABLED_FILE: &str = "access-closed";

/// How often a node logs that it ignores the common name of a client.
const COMMON_NAME_LOG_INTERVAL: Duration = Duration::from_secs(600);

const MIGRATION_HAS_NO_EFFECT: &str =
    "the migration to TLS has no effect while authentication is enabled";

/// The security of a node's connections: its transport, its certificates, and whether TLS is
/// required.
pub struct NodeSecurity {
    pub transport: Arc<dyn Transport>,
    /// The node's TLS certificates. `None` without TLS.
    pub(super) certificates: Option<Arc<Certificates>>,
    /// Whether the settings allow connections without TLS.
    allows_plaintext: bool,
    /// The settings for the status, apart from the CAs, which can change.
    settings: SecuritySettings,
    pub client_certificates: ClientCertificates,
    /// When the node has last logged that it ignores a common name.
    common_name_logged_at: Mutex<Option<Instant>>,
    /// Whether authentication is enabled. If so, only health checks work without TLS.
    auth_enabled: watch::Sender<bool>,
    /// The newest membership that contains this node, once it knows one.
    members: watch::Sender<Option<Membership>>,
    /// Records on disk whether authentication is enabled. See [`AUTH_ENABLED_FILE`].
    auth_enabled_file: Arc<MarkerFile>,
    advisor: Advisor,
}

impl NodeSecurity {
    /// Loads the certificates, if the settings name any. `http_versions` names the versions of HTTP
    /// that the node offers with TLS.
    pub fn load(
        config: &NodeConfig,
        http_versions: &'static [&'static str],
    ) -> Result<Self, NodeConfigError> {
        if let Some(custom) = &config.transport {
            let tunnels = custom.tunnels();
            // Every tunnel is authenticated, so none has to be refused when authentication is
            // enabled.
            return Ok(Self {
                transport: tunnels.clone(),
                ..Self::new(tunnels, None, config, false)
            });
        }

        match &config.tls_dir {
            Some(dir) => Self::with_tls(dir, config, http_versions),
            None => Ok(Self::new(Arc::new(Plain), None, config, true)),
        }
    }

    fn new(
        transport: Arc<dyn Transport>,
        files: Option<Arc<dyn CertificateFiles>>,
        config: &NodeConfig,
        allows_plaintext: bool,
    ) -> Self {
        // Until the node has caught up, it uses the authentication state from its last stop.
        let auth_enabled_file = MarkerFile::open(&config.data_dir, AUTH_ENABLED_FILE);
        let auth_enabled = watch::Sender::new(auth_enabled_file.is_flag_set());

        let mut settings = SecuritySettings::default();
        settings.audit_log = config.has_audit_log;
        settings.audit_keys = config.has_audit_keys;
        settings.common_name_users = config.common_name_users;
        settings.tls_migrate = config.tls_migrate;

        Self {
            transport: Arc::new(OnlyTls::new(transport, auth_enabled.subscribe())),
            certificates: files.map(|files| Certificates::new(files, config.advisor)),
            allows_plaintext,
            settings,
            client_certificates: ClientCertificates::default(),
            common_name_logged_at: Mutex::default(),
            auth_enabled,
            members: watch::Sender::new(None),
            auth_enabled_file,
            advisor: config.advisor,
        }
    }

    #[cfg(feature = "tls")]
    fn with_tls(
        dir: &Path,
        config: &NodeConfig,
        http_versions: &'static [&'static str],
    ) -> Result<Self, NodeConfigError> {
        let tls =
            raft_net_tcp::tls::Tls::for_node(dir, config.id, config.tls_migrate, http_versions);
        let tls = Arc::new(tls.map_err(|error| {
            if error.is_permission_denied() {
                NodeConfigError::TlsPermission(error.to_string())
            } else {
                NodeConfigError::Tls(error.to_string())
            }
        })?);
        Ok(Self::new(
            tls.clone(),
            Some(tls),
            config,
            config.tls_migrate,
        ))
    }

    #[cfg(not(feature = "tls"))]
    fn with_tls(
        _: &Path,
        _: &NodeConfig,
        _: &'static [&'static str],
    ) -> Result<Self, NodeConfigError> {
        Err(NodeConfigError::Tls(
            raft_node_protocol::release::NO_TLS_MESSAGE.into(),
        ))
    }

    /// The settings that should be equal on all nodes.
    pub(crate) fn settings(&self) -> SecuritySettings {
        let mut settings = self.settings;
        if let Some(certificates) = &self.certificates {
            settings.trusted_cas = certificates.authorities_checksum();
        }
        settings
    }

    /// Whether the transport can authenticate the other side, by certificates or by tunnels.
    pub fn can_authenticate(&self) -> bool {
        self.certificates.is_some() || !self.transport.uses_tcp()
    }

    /// Whether authentication is enabled.
    pub fn is_auth_enabled(&self) -> bool {
        *self.auth_enabled.borrow()
    }

    /// Whether the settings allow connections without TLS. This never changes while the node runs.
    pub(crate) fn allows_plaintext(&self) -> bool {
        self.allows_plaintext
    }

    /// Whether the node currently accepts connections without TLS: the settings allow them, and
    /// authentication is disabled.
    pub fn accepts_plaintext(&self) -> bool {
        self.allows_plaintext && !self.is_auth_enabled()
    }

    /// Records whether authentication is enabled. Enabling it ends all connections without TLS.
    pub fn set_auth_enabled(&self, auth_enabled: bool, disk: &WatchedFiles) {
        self.auth_enabled_file.set_flag(auth_enabled, disk);

        // Return early if nothing has changed, because the node loop calls this after each round.
        if auth_enabled == self.is_auth_enabled() {
            return;
        }
        if auth_enabled && !self.can_authenticate() {
            error!("{NEEDS_TLS}");
        }
        self.auth_enabled.send_replace(auth_enabled);
    }

    /// Records the membership, if it contains `me`. The members' certificates are also valid for
    /// client connections.
    pub fn set_members(&self, me: MemberId, members: &Membership) {
        // Ignore the memberships from before this node was added, which a joining node replays.
        if !members.contains(me) {
            return;
        }

        self.members.send_if_modified(|current| {
            let changed = current.as_ref() != Some(members);
            if changed {
                *current = Some(members.clone());
            }
            changed
        });
    }

    /// The member that has this address in the membership.
    pub(crate) fn member_at(&self, address: &str) -> Option<NodeId> {
        let members = addresses(self.members.borrow().as_ref()?);
        let (node, _) = members.into_iter().find(|(_, at)| at == address)?;
        Some(node)
    }

    /// Removes the credentials that this node does not trust from a client's connection: the
    /// certificate of a non-member node, and a common name unless the settings allow it.
    pub fn trusted_client_security(&self, mut security: Security) -> Security {
        if is_non_member_node(&self.members.borrow(), &security) {
            security.certificate = None;
        }

        if !self.settings.common_name_users
            && let Some(certificate) = security.certificate.take()
        {
            self.log_ignored_common_name(&certificate);
            security.certificate = Some(certificate.with_common_name(None));
        }
        security
    }

    /// Whether a node that is not a member connects for a user, and only its certificate vouches
    /// for that user.
    pub(crate) fn is_non_member_acting_for_user(&self, link: &Link) -> bool {
        is_non_member_node(&self.members.borrow(), &link.security)
            && decode_hello(&link.hello.application).is_ok_and(|(_, token)| token.is_none())
    }

    fn log_ignored_common_name(&self, certificate: &Certificate) {
        let Some(name) = certificate.common_name() else {
            return;
        };
        if certificate.user().is_some() || certificate.is_any_node() {
            return;
        }

        let mut logged_at = self
            .common_name_logged_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if logged_at.is_none_or(|at| at.elapsed() >= COMMON_NAME_LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            let problem = ProblemKind::CommonNameIgnored.with_text(format!(
                "the certificate of a client names no user; its common name {name:?} is ignored"
            ));
            warn!("{}", self.advisor.advise(problem));
        }
    }

    /// Waits until the client's certificate belongs to a node that is no longer a member.
    pub async fn wait_for_node_removal(&self, client: &Security) {
        let mut members = self.members.subscribe();
        // Waiting cannot fail, because `self` owns the sender.
        let _ = members
            .wait_for(|membership| is_non_member_node(membership, client))
            .await;
    }

    /// Waits until the connection of a client should end: it may not be secure any more, or the
    /// client is a node that was removed.
    pub async fn wait_until_client_outdated(&self, client: &Security) {
        tokio::select! {
            () = self.transport.outdated(client) => {}
            () = self.wait_for_node_removal(client) => {}
        }
    }

    /// Waits until authentication changes to enabled. Keeps waiting if it is already enabled.
    pub async fn wait_for_auth_enabled(&self) {
        let mut auth_enabled = self.auth_enabled.subscribe();
        while auth_enabled.changed().await.is_ok() {
            if *auth_enabled.borrow_and_update() {
                return;
            }
        }
    }

    /// Whether the node has a certificate for a host name.
    pub fn has_certificate_for(&self, host: &str) -> bool {
        self.certificates
            .as_ref()
            .is_some_and(|certificates| certificates.files.is_valid_for_host(host))
    }

    /// Checks the certificates of the node and of its clients. Call it once a second, because the
    /// clock may change.
    pub fn check_certificates(&self) {
        self.client_certificates.update();
        if let Some(certificates) = &self.certificates {
            certificates.check();
        }
    }

    /// When the certificate of the node expires, as Unix time in seconds. None without TLS.
    pub fn certificate_expiry(&self) -> Option<u64> {
        self.certificates.as_ref()?.expiry()
    }

    /// By when the certificate should have been renewed, as Unix time in seconds. None without TLS.
    pub fn renewal_deadline(&self) -> Option<u64> {
        self.certificates.as_ref()?.renewal_deadline()
    }

    /// Why clients cannot connect, if they cannot. They may be able to use other nodes.
    ///
    /// If the clock is wrong, the node's own certificate seems invalid too. The node then rejects
    /// the certificates of clients.
    pub fn client_access_problem(&self) -> Option<Problem> {
        let (kind, reason) = match &self.certificates {
            Some(certificates) => (ProblemKind::Other, certificates.rejection_reason()?),
            None if self.is_auth_enabled() && !self.can_authenticate() => {
                (ProblemKind::NeedsTls, NEEDS_TLS.to_owned())
            }
            None => return None,
        };
        Some(kind.with_text(format!("clients cannot connect to this node: {reason}")))
    }

    /// Logs whether this node's connections are encrypted and authenticated.
    pub fn log_security_mode(&self, listen: SocketAddr) {
        if !self.transport.uses_tcp() {
            return info!("the application opens, accepts and secures all connections");
        }
        if self.is_auth_enabled() && !self.can_authenticate() {
            let problem = ProblemKind::NeedsTls.with_text(NEEDS_TLS);
            return error!("{}", self.advisor.advise(problem));
        }

        match (self.can_authenticate(), self.allows_plaintext) {
            (true, false) => info!(%listen, "every connection uses TLS"),
            (true, true) => {
                let problem =
                    ProblemKind::TlsMigration.with_text("connections without TLS are possible");
                warn!(%listen, "{}", self.advisor.advise(problem));
            }
            (false, _) => info!(
                %listen,
                "connections are neither encrypted nor authenticated: expose this port only to cluster nodes and clients"
            ),
        }
    }

    /// Loads new certificates, if there are any.
    ///
    /// # Errors
    /// If the files cannot be used.
    pub async fn reload_certificates(&self) -> std::io::Result<()> {
        let Some(certificates) = &self.certificates else {
            return Ok(());
        };

        certificates.clone().reload().await;
        match certificates.reload_problem() {
            Some(problem) => Err(std::io::Error::other(problem.to_string())),
            None => Ok(()),
        }
    }

    /// Whether new certificate files exist that could not be loaded.
    pub fn has_certificate_reload_failed(&self) -> bool {
        self.certificates
            .as_ref()
            .is_some_and(|certificates| certificates.reload_problem().is_some())
    }

    /// Returns the problems with TLS and certificates, for the status. `plaintext_connections` is
    /// the number of open connections without TLS.
    pub fn problems(&self, plaintext_connections: u64) -> impl Iterator<Item = Problem> {
        let mut problems = Vec::from_iter(self.client_access_problem());
        let is_usable = problems.is_empty();
        let Some(certificates) = &self.certificates else {
            return problems.into_iter();
        };
        problems.extend(certificates.reload_problem());

        if self.allows_plaintext {
            let text = if self.is_auth_enabled() {
                MIGRATION_HAS_NO_EFFECT.to_owned()
            } else {
                describe_tls_migration(
                    plaintext_connections,
                    certificates.files.last_plaintext_connection(),
                )
            };
            problems.push(ProblemKind::TlsMigration.with_text(text));
        }

        // If the certificate has already expired, `client_access_problem` reports that.
        if is_usable {
            problems.extend(certificates.expiry_warning());
        }
        problems.extend(self.client_certificates.problem());
        problems.into_iter()
    }
}

/// Whether authentication was enabled when the node with this data directory last stopped.
pub(crate) fn was_auth_enabled_at_stop(data_dir: &Path) -> bool {
    data_dir.join(AUTH_ENABLED_FILE).exists()
}

impl fmt::Debug for NodeSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeSecurity")
            .field("authenticates", &self.can_authenticate())
            .field("takes_plain", &self.accepts_plaintext())
            .finish_non_exhaustive()
    }
}

/// Describes the remaining connections without TLS during a migration. `open` counts the open
/// connections of nodes and clients. Other tools, and short-lived clients, show only in `last`.
fn describe_tls_migration(open: u64, last: Option<(Duration, IpAddr)>) -> String {
    let open = match open {
        0 => "no connection without TLS is open".to_owned(),
        1 => "1 connection uses no TLS".to_owned(),
        _ => format!("{open} connections use no TLS"),
    };

    let last = match last.map(|(ago, from)| (ago.as_secs(), from)) {
        None => "there was none since the start".to_owned(),
        Some((ago @ ..120, from)) => format!("the last one came {ago} s ago from {from}"),
        Some((ago @ ..7_200, from)) => {
            format!("the last one came {} min ago from {from}", ago / 60)
        }
        Some((ago, from)) => format!("the last one came {} h ago from {from}", ago / 3600),
    };

    format!("migration to TLS: {open}; {last}")
}

/// Whether the certificate is for a node that the membership does not contain.
fn is_non_member_node(members: &Option<Membership>, security: &Security) -> bool {
    let (Some(members), Some(certificate)) = (members, &security.certificate) else {
        return false;
    };
    let mut nodes = members.members().map(|(member, _)| member.node.0);
    certificate.is_any_node() && !nodes.any(|node| certificate.is_node(node))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use super::*;

    /// Counts how often the certificate is checked. The first reload fails.
    #[derive(Default)]
    struct FakeFiles {
        checks: AtomicU64,
        was_reloaded: AtomicBool,
    }

    impl CertificateFiles for FakeFiles {
        fn reload(&self) -> Result<bool, String> {
            if self.was_reloaded.swap(true, Ordering::Relaxed) {
                Ok(true)
            } else {
                Err("the key does not match".into())
            }
        }

        fn certificate_expiry(&self) -> Option<u64> {
            Some(self.checks.fetch_add(1, Ordering::Relaxed))
        }

        fn renewal_deadline(&self) -> Option<u64> {
            None
        }

        fn authorities_checksum(&self) -> u32 {
            0
        }

        fn rejection_reason(&self) -> Option<String> {
            let checks = self.checks.fetch_add(1, Ordering::Relaxed);
            Some(format!("{checks} checks"))
        }

        fn last_plaintext_connection(&self) -> Option<(Duration, IpAddr)> {
            None
        }

        fn is_valid_for_host(&self, _: &str) -> bool {
            false
        }
    }

    /// A certificate check is slow, so clients that poll the status could otherwise stall the node
    /// loop.
    #[test]
    fn status_report_uses_cached_certificate_check() {
        let config = NodeConfig::joining(1, "", "");
        let files = Arc::new(FakeFiles::default());
        let security = NodeSecurity::new(Arc::new(Plain), Some(files.clone()), &config, false);
        let report = || {
            let expiry = security.certificate_expiry();
            (
                expiry,
                security.client_access_problem(),
                security.problems(0).next(),
            )
        };
        let reason = |checks| {
            Some(Problem::other(format!(
                "clients cannot connect to this node: {checks} checks"
            )))
        };
        for _ in 0..3 {
            assert_eq!(report(), (Some(0), reason(1), reason(1)));
        }
        security.check_certificates();
        assert_eq!(report(), (Some(2), reason(3), reason(3)));
        assert_eq!(files.checks.load(Ordering::Relaxed), 4);
    }

    #[tokio::test]
    async fn certificate_reload_retries_after_transient_key_mismatch() {
        let advisor = NodeConfig::joining(1, "", "").advisor;
        let certificates = Certificates::new(Arc::new(FakeFiles::default()), advisor);

        certificates.clone().reload().await;

        assert_eq!(certificates.reload_problem(), None);
    }
}
