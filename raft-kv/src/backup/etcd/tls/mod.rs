//! The TLS client for migrations from and to etcd. It accepts more than our own nodes and clients
//! do: TLS 1.2, a certificate that is its own CA, and client certificates of X.509 version 1.
//!
//! Unlike `etcdctl`, it cannot make or verify signatures on the curve P-521, which ring lacks.

#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;

use raft_net_tcp::tls::pem_file;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, OtherError,
    RootCertStore, SignatureScheme,
};

use super::connection::BoxError;
use super::endpoint::EtcdOptions;

/// The object identifier of the curve P-521, in DER.
const P521_OID: &[u8] = &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23];

/// The error for a member whose own key is on P-521.
#[derive(Debug, thiserror::Error)]
#[error(
    "etcd's certificate has a key on the curve P-521, as with --auto-tls, and cannot be verified; \
     restart a member with --cert-file and --key-file for an RSA or P-256 key, or accept any \
     certificate with --insecure-skip-tls-verify"
)]
struct P521Certificate;

/// Performs the TLS handshake with an etcd member, whose certificate must be valid for `host`.
pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
    options: &EtcdOptions,
) -> Result<TlsStream<S>, BoxError> {
    let connector = TlsConnector::from(Arc::new(client_config(options)?));
    let name = host.to_owned().try_into()?;
    connector
        .connect(name, stream)
        .await
        .map_err(with_certificate_hint)
}

fn with_certificate_hint(error: io::Error) -> BoxError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::Other(OtherError(cause))) if cause.is::<P521Certificate>() => {
            P521Certificate.into()
        }
        Some(Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => "a CA has signed etcd's certificate with an algorithm that is not supported, such as \
               ECDSA on the curve P-521; give the member's own certificate with --cacert"
            .into(),
        Some(Error::InvalidCertificate(_)) => format!(
            "{error}; use an address that it names, and give its CA or the certificate itself with --cacert; \
             or accept any with --insecure-skip-tls-verify"
        )
        .into(),
        _ => error.into(),
    }
}

fn client_config(options: &EtcdOptions) -> Result<ClientConfig, BoxError> {
    #[expect(
        deprecated,
        reason = "it has no post-quantum key exchange; the alternative is a large C build"
    )]
    let provider = Arc::new(crypto::ring::default_provider());
    let trusted = match &options.ca {
        _ if options.skip_verify => None,
        Some(file) => Some(read_pem_certificates(file)?),
        None => Some(system_certificates()?),
    };
    let verifier = EtcdCertVerifier {
        trusted,
        algorithms: provider.signature_verification_algorithms,
    };

    let config = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &options.certificate {
        Some((certificate, key)) => {
            let certified_key = load_client_certificate(certificate, key, &provider)?;
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)))
        }
        None => config.with_no_client_auth(),
    };

    // gRPC needs HTTP/2, which a TLS client has to request in the handshake.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// The CAs of the system. If `SSL_CERT_FILE` or `SSL_CERT_DIR` is set, only those that they name.
fn system_certificates() -> Result<Vec<CertificateDer<'static>>, BoxError> {
    let loaded = rustls_native_certs::load_native_certs();
    // Fail only if no certificate was loaded, so that one unreadable file does not block the
    // others.
    if loaded.certs.is_empty()
        && let Some(error) = loaded.errors.first()
    {
        return Err(format!("cannot load the CAs of the system: {error}").into());
    }
    Ok(loaded.certs)
}

/// Loads the client certificate and its key. Only etcd validates the certificate, because rustls
/// would reject X.509 version 1.
fn load_client_certificate(
    certificate: &Path,
    key_file: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, BoxError> {
    let key_path = key_file.display();
    let key =
        pem_file::read_private_key(key_file).map_err(|error| format!("{key_path}: {error}"))?;
    let key = PrivateKeyDer::try_from(key)?;
    if names_p521(key.secret_der()) {
        return Err(format!(
            "{key_path} is a key on the curve P-521, which is not supported; give a client \
             certificate with an RSA or P-256 key with --cert and --key"
        )
        .into());
    }
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| format!("{key_path}: {error}"))?;

    let certified_key = CertifiedKey::new(read_pem_certificates(certificate)?, key);
    if certified_key.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(format!("{key_path} is not the key of {}", certificate.display()).into());
    }
    Ok(certified_key)
}

/// Whether a private or public key in DER names the curve P-521.
fn names_p521(key: &[u8]) -> bool {
    key.windows(P521_OID.len()).any(|bytes| bytes == P521_OID)
}

fn read_pem_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates = pem_file::read_certificates(file)
        .map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(certificates.into_iter().map(CertificateDer::from).collect())
}

/// Verifies the server certificate of an etcd member.
#[derive(Debug)]
struct EtcdCertVerifier {
    /// The trusted CAs and member certificates. None accepts every certificate. A handshake
    /// signature then proves nothing, and is not checked either.
    trusted: Option<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for EtcdCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else {
            return Ok(ServerCertVerified::assertion());
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());

        let parsed = ParsedCertificate::try_from(certificate)?;
        if names_p521(&parsed.subject_public_key_info()) {
            return Err(OtherError(Arc::new(P521Certificate)).into());
        }

        let algorithms = self.algorithms.all;
        let chain = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &roots,
            intermediates,
            now,
            algorithms,
        );
        match chain {
            // A directly trusted certificate needs no CA, and may be a CA itself. rustls checks the
            // validity period first, so no other error hides that the certificate has expired.
            Err(error) if trusted.contains(certificate) && !is_validity_period_error(&error) => {}
            chain => chain?,
        }

        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.trusted.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.trusted.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        // Offer P-521 too, or a member with such a key would end the handshake with an alert that
        // names no cause. It comes last, so that members with other keys do not choose it.
        let mut schemes = self.algorithms.supported_schemes();
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}

fn is_validity_period_error(error: &Error) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(
        error,
        Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
        )
    )
}
