//! Reloads a node's TLS certificates, and reports expiry and reload failures.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_node_protocol::{Advisor, Problem, ProblemKind, days_until, expires_in};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

/// How often a node looks for new certificates.
const RELOAD_EVERY: Duration = Duration::from_secs(10);
/// The delay before a failed reload is retried and reported. A key and its certificate do not match
/// while only one of the two files has been copied.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How often a node logs that it cannot use the new certificates.
const LOG_EVERY: Duration = Duration::from_secs(3600);
/// How often a node warns that its certificate should have been renewed.
const WARN_EVERY: Duration = Duration::from_secs(24 * 3600);

/// A node's TLS certificate files and the transport that uses them. Tests replace it with a fake.
pub(super) trait Files: Send + Sync {
    /// Loads new certificates, if there are any. Returns whether there were.
    fn reload(&self) -> Result<bool, String>;

    /// When the certificate expires, as Unix time in seconds.
    fn certificate_expiry(&self) -> Option<u64>;

    /// By when the certificate should have been renewed, as Unix time in seconds.
    fn renewal_deadline(&self) -> Option<u64>;

    /// Why peers would reject the certificate, assuming that the local clock is right. `None` if it
    /// is valid.
    fn refusal(&self) -> Option<String>;

    /// How long ago the last connection without TLS was accepted, and from where.
    fn last_plain(&self) -> Option<(Duration, IpAddr)>;

    /// Whether the certificate is valid for a host name.
    fn is_named(&self, host: &str) -> bool;
}

#[cfg(feature = "tls")]
impl Files for raft_net_tcp::tls::Tls {
    fn reload(&self) -> Result<bool, String> {
        self.reload().map_err(|error| error.to_string())
    }

    fn certificate_expiry(&self) -> Option<u64> {
        self.certificate_expiry()
    }

    fn renewal_deadline(&self) -> Option<u64> {
        self.renewal_deadline()
    }

    fn refusal(&self) -> Option<String> {
        self.refusal(std::time::SystemTime::now())
    }

    fn last_plain(&self) -> Option<(Duration, IpAddr)> {
        self.last_plain()
    }

    fn is_named(&self, host: &str) -> bool {
        self.own_certificate()
            .is_some_and(|certificate| certificate.is_for(host))
    }
}

/// The certificates in use, with the results of their last check and their last reload.
pub(super) struct Certificates {
    pub(super) files: Arc<dyn Files>,
    last_check: Mutex<CertificateCheck>,
    failure: Mutex<Option<Failure>>,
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
    refusal: Option<String>,
}

/// A failed certificate reload: its error, and when the error was last logged.
struct Failure {
    why: String,
    logged: Instant,
}

impl Certificates {
    pub(super) fn new(files: Arc<dyn Files>, advisor: Advisor) -> Arc<Self> {
        let certificates = Self {
            files,
            last_check: Mutex::default(),
            failure: Mutex::default(),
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
            refusal: self.files.refusal(),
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
    pub(super) fn refusal(&self) -> Option<String> {
        self.last_check().refusal.clone()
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
        Some(certificates_unused(&self.failure().as_ref()?.why))
    }

    /// Looks for new certificates from time to time, and warns before the one in use expires.
    pub(super) async fn watch_files(self: Arc<Self>) {
        let mut warned: Option<Instant> = None;
        loop {
            if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY)
                && let Some(warning) = self.expiry_warning()
            {
                warn!("{}", self.advisor.advise(warning));
                warned = Some(Instant::now());
            }

            sleep(RELOAD_EVERY).await;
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
            std::thread::sleep(RETRY_AFTER);
            result = self.files.reload();
        }
        self.check();

        let mut failure = self.failure();
        match (result, &mut *failure) {
            (Ok(changed), _) => {
                if changed {
                    info!("new connections use the new certificates");
                }
                *failure = None;
            }
            // The reload is retried periodically, so its error is not logged each time.
            (Err(why), Some(known)) if known.logged.elapsed() < LOG_EVERY => known.why = why,
            (Err(why), _) => {
                error!("{}", certificates_unused(&why));
                let logged = Instant::now();
                *failure = Some(Failure { why, logged });
            }
        }
    }

    /// Locks the result of the last check. The lock is never poisoned, because no holder panics.
    fn last_check(&self) -> MutexGuard<'_, CertificateCheck> {
        self.last_check
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn failure(&self) -> MutexGuard<'_, Option<Failure>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn certificates_unused(why: &str) -> Problem {
    ProblemKind::CertificatesUnused.with_text(format!("the new certificates are not used: {why}"))
}
