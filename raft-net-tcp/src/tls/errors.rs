//! [`TlsError`], and readable messages for the errors of rustls.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::chain_length_limit::INTERMEDIATES_MAX;
use crate::error::CloseReason;
use crate::transport::Certificate;

/// Why the certificates in a directory cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct TlsError {
    path: PathBuf,
    reason: String,
    is_permission_denied: bool,
}

impl TlsError {
    pub(super) fn new(path: &Path, reason: impl Display) -> TlsError {
        TlsError {
            path: path.to_owned(),
            reason: reason.to_string(),
            is_permission_denied: false,
        }
    }

    pub(super) fn io(path: &Path, error: &io::Error) -> TlsError {
        TlsError {
            is_permission_denied: error.kind() == io::ErrorKind::PermissionDenied,
            ..TlsError::new(path, error)
        }
    }

    /// Whether this process lacks the permission to read a certificate or key file.
    #[must_use]
    pub fn is_permission_denied(&self) -> bool {
        self.is_permission_denied
    }
}

/// Describes why TLS failed. Returns `None` if the error comes from the socket.
pub(super) fn explain_tls_error(error: &io::Error) -> Option<String> {
    Some(match rustls_error(error)? {
        Error::InvalidCertificate(error) => {
            explain_certificate(error, "the certificate of the other side")
        }
        Error::AlertReceived(alert) => explain_alert(*alert),
        // This is how rustls reports a response that is not TLS.
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other side has no TLS".into()
        }
        other => other.to_string(),
    })
}

fn rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes why a certificate is invalid. `certificate` is the phrase that names it in the
/// message.
pub(super) fn explain_certificate(error: &CertificateError, certificate: &str) -> String {
    match error {
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            // rustls formats each presented name like `DnsName("localhost")`.
            let names: Vec<&str> = presented
                .iter()
                .filter_map(|name| name.split('"').nth(1))
                .collect();
            let names = if names.is_empty() {
                "no name".into()
            } else {
                names.join(", ")
            };
            let expected = expected.to_str();
            format!("{certificate} is for {names}, not for {expected}")
        }
        CertificateError::UnknownIssuer => {
            format!("no CA in ca.crt has signed {certificate}")
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            format!("{certificate} has expired; create a new one, or check the clocks")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            format!("{certificate} is not valid yet; check the clocks")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            format!(
                "{certificate} lacks an extended key usage; a user needs clientAuth, and a node also serverAuth"
            )
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!(
                "{certificate} or its CA is signed with an unsupported algorithm; use RSA with SHA-2, Ed25519, or P-256 or P-384 with SHA-256 or SHA-384"
            )
        }
        CertificateError::ApplicationVerificationFailure => {
            format!(
                "there are more than {INTERMEDIATES_MAX} certificates between {certificate} and its CA"
            )
        }
        other => format!("{certificate} is invalid: {other}"),
    }
}

fn explain_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::UnknownCA => {
            "the other side refuses the certificate of this side: no CA in its ca.crt has signed it"
                .into()
        }
        AlertDescription::AccessDenied
        | AlertDescription::BadCertificate
        | AlertDescription::CertificateExpired
        | AlertDescription::CertificateUnknown
        | AlertDescription::DecryptError
        | AlertDescription::UnsupportedCertificate => {
            format!("the other side refuses the certificate of this side: {alert:?}")
        }
        other => format!("the other side has ended the connection: {other:?}"),
    }
}

/// Replaces an error of rustls with a readable [`CloseReason::Tls`]. Other errors are unchanged.
pub(super) fn to_transport_error(error: io::Error) -> io::Error {
    match explain_tls_error(&error) {
        Some(reason) => io::Error::other(CloseReason::Tls(reason)),
        None => error,
    }
}

/// Like [`to_transport_error`], for the acceptor. If the dialer asked for a `requested_name` that
/// this side's certificate lacks, the message gives the requested and the actual names.
pub(super) fn to_acceptor_error(
    error: io::Error,
    requested_name: Option<String>,
    own: &Certificate,
) -> io::Error {
    // rustls sends this alert if the name is wrong, but for other reasons too.
    let is_certificate_rejected = matches!(
        rustls_error(&error),
        Some(Error::AlertReceived(AlertDescription::BadCertificate))
    );

    match requested_name {
        Some(requested_name) if is_certificate_rejected && !own.is_for(&requested_name) => {
            let reason = format!(
                "the other side wants {requested_name}, and the certificate here is for {own}"
            );
            io::Error::other(CloseReason::Tls(reason))
        }
        _ => to_transport_error(error),
    }
}

/// Whether the other side's response was not TLS, as from a node without certificates.
pub(super) fn is_non_tls_response(error: &io::Error) -> bool {
    let not_tls_error = Error::InvalidMessage(InvalidMessage::InvalidContentType);
    rustls_error(error) == Some(&not_tls_error)
}
