//! Reads and writes lists of certificates in PEM format.

use std::path::Path;

use pem::{EncodeConfig, LineEnding, Pem};
use raft_net_tcp::tls::pem_file;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::show;
use crate::failure::{Exit, Failure};

const TAG: &str = "CERTIFICATE";

/// A valid X.509 certificate in DER.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Certificate(Vec<u8>);

impl Certificate {
    /// Returns `None` if `der` is malformed.
    pub(super) fn new(der: Vec<u8>) -> Option<Certificate> {
        X509Certificate::from_der(&der).ok()?;
        Some(Certificate(der))
    }

    pub(super) fn parsed(&self) -> X509Certificate<'_> {
        let parsed = X509Certificate::from_der(&self.0);
        parsed.expect("`new` has parsed these bytes").1
    }

    pub(super) fn has_signed(&self, other: &Certificate) -> bool {
        let (own, other) = (self.parsed(), other.parsed());
        other.issuer().as_raw() == own.subject().as_raw()
            && other.verify_signature(Some(own.public_key())).is_ok()
    }
}

/// Reads the certificates in a file, which has at least one. Skips anything else, so that a private
/// key in a bundle is never passed on.
pub(super) fn read(file: &Path) -> Result<Vec<Certificate>, Failure> {
    read_with(file, Certificate::new)
}

/// Like [`read`], but converts each certificate with `parse`, which gets its DER.
pub(super) fn read_with<T>(
    file: &Path,
    parse: impl FnMut(Vec<u8>) -> Option<T>,
) -> Result<Vec<T>, Failure> {
    let all =
        pem_file::read_certificates(file).map_err(|error| show::read_failure(file, &error))?;
    let certificates: Option<Vec<T>> = all.into_iter().map(parse).collect();
    certificates.ok_or_else(|| {
        let message = format!("{} has a corrupt certificate", file.display());
        Failure::new(Exit::Other, message)
    })
}

/// Like [`read`], but a missing file counts as empty.
pub(super) fn read_if_exists(file: &Path) -> Result<Vec<Certificate>, Failure> {
    if file.exists() {
        read(file)
    } else {
        Ok(Vec::new())
    }
}

/// Formats the content of a file that has each of the certificates once.
pub(super) fn format<'a>(certificates: impl IntoIterator<Item = &'a Certificate>) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let mut text = String::new();
    for certificate in certificates {
        let block = pem::encode_config(&Pem::new(TAG, certificate.0.clone()), config);
        if !text.contains(&block) {
            text.push_str(&block);
        }
    }
    text
}
