//! Reloads a node's TLS certificates, and reports expiry and reload failures.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_node_protocol::{Advisor, Problem, ProblemKind, days_until, expires_in};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

/// How often a node looks for new certificates.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before a failed reload is retried and reported. A key and its certificate do not match
/// while only one of the two files has been copied.
const RELOAD_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a node logs that it cannot use the new certificates.
const RELOAD_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a node warns that its certificate should have been renewed.
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// A node's TLS certificate files and the transport that uses them. Tests replace it with a fake.
pub(super) trait CertificateFiles: Send + Sync {
    /// Loads new certificates, if there are any. Returns whether there were.
    fn reload(&self) -> Result<bool, String>;

    /// When the certificate expires, as Unix time in seconds.
    fn certificate_expiry(&self) -> Option<u64>;

    /// By when the certificate should have been renewed, as Unix time in seconds.
    fn renewal_deadline(&self) -> Option<u64>;

    /// A checksum of the trusted CAs.
    fn authorities_checksum(&self) -> u32;

    /// Why peers would reject the certificate, assuming that the local clock is right. `None` if it
    /// is valid.
    fn rejection_reason(&self) -> Option<String>;

    /// How long ago the last connection without TLS was accepted, and from where.
    fn last_plaintext_connection(&self) -> Option<(Duration, IpAddr)>;

    /// Whether the certificate is valid for a host name.
    fn is_valid_for_host(&self, host: &str) -> bool;
}

#[cfg(feature = "tls")]
impl CertificateFiles for raft_net_tcp::tls::Tls {
    fn reload(&self) -> Result<bool, String> {
        self.reload().map_err(|error| error.to_string())
    }

    fn certificate_expiry(&self) -> Option<u64> {
        self.certificate_expiry()
    }

    fn renewal_deadline(&self) -> Option<u64> {
        self.renewal_deadline()
    }

    fn authorities_checksum(&self) -> u32 {
        self.authorities_checksum()
    }

    fn rejection_reason(&self) -> Option<String> {
        self.rejection_reason(std::time::SystemTime::now())
    }

    fn last_plaintext_connection(&self) -> Option<(Duration, IpAddr)> {
        self.last_plain()
    }

    fn is_valid_for_host(&self, host: &str) -> bool {
        self.own_certificate()
            .is_some_and(|certificate| certificate.is_for(host))
    }
}

/// The certificates in use, with the results of their last check and their last reload.
pub(super) struct Certificates {
    pub(super) files: Arc<dyn CertificateFiles>,
    last_check: Mutex<CertificateCheck>,
    reload_failure: Mutex<Option<ReloadFailure>>,
    advisor: Advisor,
}

/// The result of the last check of the node's own certificate. A check verifies signatures, which
/// takes too long for each request of a client.
#[derive(Clone, Debug, Default)]
struct CertificateCheck {
    /// When the certificate expires, as Unix time in seconds.
    expiry: Option<u64>,
    /// By when the certificate should have been renewed, as Unix time in seconds.
    renewal_deadline: Option<u64>,
    /// Why peers would reject the certificate. `None` if it is valid.
    rejection_reason: Option<String>,
    authorities_checksum: u32,
}

/// A failed certificate reload: its error, and when the error was last logged.
struct ReloadFailure {
    reason: String,
    logged_at: Instant,
}

impl Certificates {
    pub(super) fn new(files: Arc<dyn CertificateFiles>, advisor: Advisor) -> Arc<Self> {
        let certificates = Self {
            files,
            last_check: Mutex::default(),
            reload_failure: Mutex::default(),
            advisor,
        };
        certificates.check();
        Arc::new(certificates)
    }

    /// Checks the node's own certificate.
    pub(super) fn check(&self) {
        let check = CertificateCheck {
            expiry: self.files.certificate_expiry(),
            renewal_deadline: self.files.renewal_deadline(),
            rejection_reason: self.files.rejection_reason(),
            authorities_checksum: self.files.authorities_checksum(),
        };
        *self.last_check() = check;
    }

    /// When the node's certificate expires, as Unix time in seconds.
    pub(super) fn expiry(&self) -> Option<u64> {
        self.last_check().expiry
    }

    /// By when the node's certificate should have been renewed, as Unix time in seconds.
    pub(super) fn renewal_deadline(&self) -> Option<u64> {
        self.last_check().renewal_deadline
    }

    /// Why peers would reject the node's certificate. `None` if it is valid.
    pub(super) fn rejection_reason(&self) -> Option<String> {
        self.last_check().rejection_reason.clone()
    }

    /// A checksum of the CAs that the node trusts.
    pub(super) fn authorities_checksum(&self) -> u32 {
        self.last_check().authorities_checksum
    }

    /// Returns a warning if the certificate has reached its renewal deadline.
    pub(super) fn expiry_warning(&self) -> Option<Problem> {
        if days_until(self.renewal_deadline()?) > 0 {
            return None;
        }

        let when = expires_in(days_until(self.expiry()?));
        Some(ProblemKind::CertificateExpires.with_text(format!("the certificate {when}")))
    }

    /// Why the new certificates are not used, if there are any.
    pub(super) fn reload_problem(&self) -> Option<Problem> {
        Some(reload_failure_problem(
            &self.reload_failure().as_ref()?.reason,
        ))
    }

    /// Looks for new certificates from time to time, and warns before the one in use expires.
    pub(super) async fn watch_files(self: Arc<Self>) {
        let mut warned_at: Option<Instant> = None;
        loop {
            if warned_at.is_none_or(|at| at.elapsed() >= EXPIRY_WARNING_INTERVAL)
                && let Some(warning) = self.expiry_warning()
            {
                warn!("{}", self.advisor.advise(warning));
                warned_at = Some(Instant::now());
            }

            sleep(RELOAD_INTERVAL).await;
            self.clone().reload().await;
        }
    }

    /// Loads new certificates, if there are any.
    pub(super) async fn reload(self: Arc<Self>) {
        // Read the files on another thread, because the disk may hang.
        let _ = spawn_blocking(move || self.reload_blocking()).await;
    }

    fn reload_blocking(&self) {
        let mut result = self.files.reload();
        if result.is_err() {
            std::thread::sleep(RELOAD_RETRY_DELAY);
            result = self.files.reload();
        }
        self.check();

        let mut failure = self.reload_failure();
        match (result, &mut *failure) {
            (Ok(changed), _) => {
                if changed {
                    info!("new connections use the new certificates");
                }
                *failure = None;
            }
            // The reload is retried periodically, so its error is not logged each time.
            (Err(reason), Some(previous))
                if previous.logged_at.elapsed() < RELOAD_ERROR_LOG_INTERVAL =>
            {
                previous.reason = reason;
            }
            (Err(reason), _) => {
                error!("{}", reload_failure_problem(&reason));
                let logged_at = Instant::now();
                *failure = Some(ReloadFailure { reason, logged_at });
            }
        }
    }

    /// Locks the result of the last check. The lock is never poisoned, because no holder panics.
    fn last_check(&self) -> MutexGuard<'_, CertificateCheck> {
        self.last_check
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn reload_failure(&self) -> MutexGuard<'_, Option<ReloadFailure>> {
        self.reload_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

fn reload_failure_problem(reason: &str) -> Problem {
    ProblemKind::CertificateReloadFailed
        .with_text(format!("the new certificates are not used: {reason}"))
}
