//! Follows the certificates of connected clients, to report those that are due for renewal.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use raft_net_tcp::{Certificate, Security};
use raft_node_protocol::Problem;
use raft_node_protocol::access::Caller;
use tokio::time::sleep;

use super::expiring_certificates::{ClientId, ExpiringCertificates};

/// How often an open connection reports a certificate that is due.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);
/// The longest wait for a renewal deadline, because the clock may be set meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

/// The certificates of a node's clients, in all protocols.
#[derive(Default)]
pub struct ClientCertificates(Mutex<ExpiringCertificates>);

impl ClientCertificates {
    /// Records the certificate of a new connection. The returned future keeps it on record, so poll
    /// it while the connection is open.
    pub fn follow(
        &self,
        client: &Security,
        remote: Option<IpAddr>,
    ) -> impl Future<Output = Infallible> {
        let certificate = client.certificate.as_ref();
        let mut wait = certificate.and_then(|certificate| self.record_login(certificate, remote));
        async move {
            while let Some((duration, certificate)) = wait.zip(certificate) {
                sleep(duration).await;
                wait = self.record_if_due(certificate, remote);
            }
            std::future::pending().await
        }
    }

    /// Like [`record_if_due`](Self::record_if_due), but also notices a renewal.
    fn record_login(&self, certificate: &Certificate, remote: Option<IpAddr>) -> Option<Duration> {
        let has_records = !self.expiring().is_empty();
        if has_records && let Some(client) = client_id(certificate, remote) {
            self.expiring().record_renewal(&client);
        }
        self.record_if_due(certificate, remote)
    }

    /// Records a certificate if it is due for renewal. Returns when to look at it again, if ever.
    fn record_if_due(&self, certificate: &Certificate, remote: Option<IpAddr>) -> Option<Duration> {
        let period = certificate.renewal_period()?;
        let now = unix_now_seconds();
        if now < period.start {
            return Some(Duration::from_secs(period.start - now).min(WAIT_MAX));
        }
        // A connection may outlive its certificate, while its client has long had a new one.
        if now >= period.end {
            return None;
        }

        let client = client_id(certificate, remote)?;
        self.expiring().record_use(client, period.end, now);
        Some(REPORT_INTERVAL)
    }

    /// Brings [`problem`](Self::problem) up to date. Call it once a second.
    pub(crate) fn update(&self) {
        self.expiring().update(unix_now_seconds());
    }

    /// Names the clients whose certificates are due for renewal.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.expiring().problem()
    }

    /// Locks the records. The lock is never poisoned, because no holder panics.
    fn expiring(&self) -> MutexGuard<'_, ExpiringCertificates> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `None` for the certificate of a node, which reports its own expiry.
fn client_id(certificate: &Certificate, remote: Option<IpAddr>) -> Option<ClientId> {
    let (user, _) = Caller::from_certificate(certificate)?;
    let user = user.to_owned();
    Some(ClientId { user, remote })
}

fn unix_now_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::*;

    fn client_with(renewal_period: Range<u64>) -> Security {
        const NAME: &str = "web.user.raft-kv.internal";
        let certificate = Certificate::new([NAME.into()], |name| name == NAME, watch::channel(0).1);
        Security {
            tls: true,
            certificate: Some(certificate.with_renewal_period(Some(renewal_period))),
        }
    }

    #[tokio::test]
    #[ignore = "slow; use cargo xtask test"]
    async fn a_certificate_that_becomes_due_on_an_open_connection_is_reported() {
        let certificates = ClientCertificates::default();
        let now = unix_now_seconds();
        let client = client_with(now + 2..now + 3600);
        let reported = async {
            while certificates.expiring().is_empty() {
                sleep(Duration::from_millis(10)).await;
            }
        };

        tokio::select! {
            _ = certificates.follow(&client, None) => {}
            result = timeout(Duration::from_secs(60), reported) => result.unwrap(),
        }

        certificates.update();
        let expected = "the certificate of user web expires within a day";
        assert_eq!(certificates.problem().unwrap().text, expected);
    }
}
