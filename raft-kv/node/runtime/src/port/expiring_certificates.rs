//! Remembers the clients whose certificates are due for renewal.
//!
//! A node sees a client's certificate only when the client connects. So it reports a certificate
//! while its connection is open, and for a day afterwards, which covers daily jobs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use raft_node_protocol::{Problem, ProblemKind, list_expiries};

/// How long a certificate is reported after its last use, in seconds.
const REPORTED_SECONDS: u64 = 25 * 3600;
/// The maximum number of clients that are remembered.
const CLIENTS_MAX: usize = 10_000;

/// A user at one address. Each machine of a user may have its own certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClientId {
    pub(super) user: String,
    pub(super) remote: Option<IpAddr>,
}

/// The last use of a certificate, in Unix times.
struct CertificateUse {
    expiry: u64,
    used_at: u64,
}

#[derive(Default)]
pub(super) struct ExpiringCertificates {
    by_client: BTreeMap<ClientId, CertificateUse>,
    /// The result of the last [`update`](Self::update), because a status must be cheap.
    problem: Option<Problem>,
}

impl ExpiringCertificates {
    pub(super) fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    /// Records that a client uses a certificate that is due for renewal.
    pub(super) fn record_use(&mut self, client: ClientId, expiry: u64, now: u64) {
        if self.by_client.len() < CLIENTS_MAX || self.by_client.contains_key(&client) {
            let used_at = now;
            self.by_client
                .insert(client, CertificateUse { expiry, used_at });
        }
    }

    /// Records that a client has connected with a certificate that is not due.
    pub(super) fn record_renewal(&mut self, client: &ClientId) {
        self.by_client.remove(client);
    }

    /// Forgets the certificates that are no longer in use, and describes the others.
    pub(super) fn update(&mut self, now: u64) {
        self.by_client
            .retain(|_, last| now < last.used_at + REPORTED_SECONDS);

        let expiries = self
            .by_client
            .iter()
            .map(|(client, last)| (last.expiry, client));
        let describe = |client: &ClientId| match client.remote {
            Some(remote) => format!("the certificate of user {} at {remote}", client.user),
            None => format!("the certificate of user {}", client.user),
        };
        self.problem = list_expiries(expiries, now, describe)
            .map(|text| ProblemKind::ClientCertificatesExpire.with_text(text));
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        self.problem.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    fn client(user: &str, host: u8) -> ClientId {
        ClientId {
            user: user.to_owned(),
            remote: Some([10, 0, 0, host].into()),
        }
    }

    fn text_at(certificates: &mut ExpiringCertificates, now: u64) -> Option<String> {
        certificates.update(now);
        certificates.problem().map(|problem| problem.text)
    }

    #[test]
    fn a_certificate_is_reported_until_its_own_machine_has_a_new_one() {
        let mut certificates = ExpiringCertificates::default();
        certificates.record_use(client("web", 1), 2 * DAY, 0);

        certificates.record_renewal(&client("web", 2));
        let expected = "the certificate of user web at 10.0.0.1 expires in 2 days";
        assert_eq!(text_at(&mut certificates, 0).unwrap(), expected);

        certificates.record_renewal(&client("web", 1));
        assert_eq!(text_at(&mut certificates, 0), None);
    }

    #[test]
    fn a_certificate_is_reported_between_daily_uses_and_then_forgotten() {
        let mut certificates = ExpiringCertificates::default();
        certificates.record_use(client("backup", 1), 9 * DAY, 0);
        assert_ne!(text_at(&mut certificates, DAY), None);
        assert_eq!(text_at(&mut certificates, 2 * DAY), None);
    }

    #[test]
    fn a_crowd_of_expiring_certificates_takes_bounded_memory_and_text() {
        let mut certificates = ExpiringCertificates::default();
        for number in 0..2 * CLIENTS_MAX {
            certificates.record_use(client(&format!("u{number}"), 1), 9 * DAY, 0);
        }
        certificates.record_use(client("u77", 1), DAY, 0);

        let text = text_at(&mut certificates, 0).unwrap();
        assert!(text.starts_with("the certificate of user u77 "), "{text}");
        assert!(text.ends_with(", and 9995 more expire soon"), "{text}");
    }
}
