//! Loads `ca.crt`, `tls.crt` and `tls.key`, and builds the rustls client and server configurations.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::certificate::{CertificateInfo, chain_with_issuers};
use super::chain_length_limit::ChainLengthLimit;
use super::errors::{TlsError, explain_certificate};
use super::pem_file;
use crate::platform;
use crate::transport::ANY_NODE;

/// The name of this crate's protocol in ALPN.
pub(super) const ALPN_PROTOCOL: &str = "raft-kv/1";

const CA_FILE: &str = "ca.crt";
pub(super) const CERTIFICATE_FILE: &str = "tls.crt";
const KEY_FILE: &str = "tls.key";

/// The certificates of this side, and the CAs that it trusts.
pub(super) struct CertificateSet {
    pub(super) fingerprints: FileFingerprints,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) client_config: Arc<ClientConfig>,
    server_verifier: Arc<dyn ServerCertVerifier>,
    pub(super) own: Option<OwnCertificate>,
    /// The certificates that this side presents, and their CA. `ca.crt` may have other CAs too.
    pub(super) chain_in_use: Vec<CertificateInfo>,
}

/// The certificate of this side, and the rustls server configuration that presents it.
pub(super) struct OwnCertificate {
    pub(super) certificate: CertificateDer<'static>,
    /// The certificate, followed by its intermediate certificates.
    chain: Vec<CertificateDer<'static>>,
    pub(super) server_config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// The size, modification time and id of each certificate file, to detect that one was replaced.
/// Symbolic links are followed, because Kubernetes replaces a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FileFingerprints([Option<FileFingerprint>; 3]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileFingerprint {
    bytes: u64,
    modified: Option<SystemTime>,
    file_id: u64,
}

impl FileFingerprints {
    pub(super) fn read_from_dir(dir: &Path) -> FileFingerprints {
        FileFingerprints([CA_FILE, CERTIFICATE_FILE, KEY_FILE].map(|name| {
            let file = fs::metadata(dir.join(name)).ok()?;
            Some(FileFingerprint {
                bytes: file.len(),
                modified: file.modified().ok(),
                file_id: platform::file_id(&file),
            })
        }))
    }
}

impl CertificateSet {
    /// Loads the certificate files in `dir`. The key must match the certificate, and a CA in
    /// `ca.crt` must have signed it. Read `fingerprints` first, so that a change during the loading
    /// is noticed later.
    pub(super) fn load(
        dir: &Path,
        fingerprints: FileFingerprints,
        http: &[&str],
    ) -> Result<CertificateSet, TlsError> {
        let provider = Arc::new(crypto_provider());

        let path = dir.join(CA_FILE);
        let authorities = read_certificates(&path)?;
        let mut roots = RootCertStore::empty();
        for ca in &authorities {
            roots
                .add(ca.clone())
                .map_err(|error| TlsError::new(&path, error))?;
        }
        let roots = Arc::new(roots);

        let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| TlsError::new(&path, error))?;
        let server_verifier = Arc::new(ChainLengthLimit(verifier));
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| TlsError::new(dir, error))?
            // rustls calls every custom verifier dangerous. This one wraps the standard verifier.
            .dangerous()
            .with_custom_certificate_verifier(server_verifier.clone());

        let (mut client, own) = match read_chain_and_key(dir)? {
            // Without certificate files, connect without client authentication, as a client with a
            // token does.
            None => (client.with_no_client_auth(), None),
            Some((chain, key)) => {
                let path = dir.join(CERTIFICATE_FILE);
                let own = OwnCertificate::new(&path, provider, roots, &chain, &key, http)?;
                let client = client
                    .with_client_auth_cert(chain, key)
                    .map_err(|error| certificate_or_key_error(&path, error))?;
                (client, Some(own))
            }
        };

        // Disable session resumption, because a resumed session would outlive a removed CA.
        client.resumption = Resumption::disabled();
        // Tells the node that frames follow, and not HTTP.
        client.alpn_protocols = vec![ALPN_PROTOCOL.into()];

        let chain_in_use = match &own {
            Some(own) => chain_with_issuers(&own.chain, &authorities),
            None => Vec::new(),
        };
        Ok(CertificateSet {
            fingerprints,
            authorities,
            client_config: Arc::new(client),
            server_verifier,
            own,
            chain_in_use,
        })
    }

    /// Why dialers would reject this side's certificate as that of a node, if they would.
    pub(super) fn rejection_reason_as_server(&self) -> Option<String> {
        let (certificate, intermediates) = self.own.as_ref()?.chain.split_first()?;
        let name = ServerName::try_from(ANY_NODE).ok()?;
        let verifier = &self.server_verifier;
        let verified =
            verifier.verify_server_cert(certificate, intermediates, &name, &[], UnixTime::now());
        verified.err().map(explain_rejection)
    }
}

impl OwnCertificate {
    fn new(
        path: &Path,
        provider: Arc<CryptoProvider>,
        roots: Arc<RootCertStore>,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
        http: &[&str],
    ) -> Result<OwnCertificate, TlsError> {
        // Make client certificates optional, because users with tokens and health checks have none.
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|error| TlsError::new(path, error))?;
        let verifier: Arc<dyn ClientCertVerifier> = Arc::new(ChainLengthLimit(verifier));

        let certificate = chain
            .first()
            .ok_or_else(|| TlsError::new(path, "there is no certificate in it"))?;
        // Verify this side's own certificate now, so that its operator sees the error.
        if let Some(reason) = rejection_reason(&*verifier, chain, UnixTime::now()) {
            return Err(TlsError::new(path, reason));
        }

        // Many HTTP clients and load balancers lack TLS 1.3. For TLS 1.2, rustls has only suites with
        // forward secrecy and authenticated encryption.
        let versions = if http.is_empty() {
            &[&TLS13][..]
        } else {
            &[&TLS13, &TLS12]
        };
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(|error| TlsError::new(path, error))?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain.to_vec(), key.clone_key())
            .map_err(|error| certificate_or_key_error(path, error))?;
        // Disable session resumption, because a resumed session would outlive a removed CA.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        server.alpn_protocols = [ALPN_PROTOCOL]
            .iter()
            .chain(http)
            .map(|&name| name.into())
            .collect();

        Ok(OwnCertificate {
            certificate: certificate.clone(),
            chain: chain.to_vec(),
            server_config: Arc::new(server),
            verifier,
        })
    }

    /// Why peers would reject this certificate at the time `now`, or `None` if they accept it.
    pub(super) fn rejection_reason(&self, now: UnixTime) -> Option<String> {
        rejection_reason(&*self.verifier, &self.chain, now)
    }
}

/// Verifies a certificate chain as peers do. Returns why they would reject it, if they would.
fn rejection_reason(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Option<String> {
    let (certificate, intermediates) = chain.split_first()?;
    let verified = verifier.verify_client_cert(certificate, intermediates, now);
    verified.err().map(explain_rejection)
}

fn explain_rejection(error: rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(error) => explain_certificate(&error, "the certificate"),
        other => other.to_string(),
    }
}

/// Builds the error for a certificate and key that rustls cannot use.
fn certificate_or_key_error(path: &Path, error: rustls::Error) -> TlsError {
    match error {
        rustls::Error::InconsistentKeys(_) => TlsError::new(
            path,
            "tls.key does not belong to this certificate; copy both from the same directory",
        ),
        other => TlsError::new(path, other),
    }
}

/// The crypto provider of ring, restricted to the key exchanges that it computes fast.
fn crypto_provider() -> CryptoProvider {
    #[expect(
        deprecated,
        reason = "it has no post-quantum key exchange; the alternative is a large C build"
    )]
    let provider = ring::default_provider();
    CryptoProvider {
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1],
        ..provider
    }
}

type ChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Reads the certificate of this side and its key. None if neither file exists.
fn read_chain_and_key(dir: &Path) -> Result<Option<ChainAndKey>, TlsError> {
    let certificate = dir.join(CERTIFICATE_FILE);
    let key = dir.join(KEY_FILE);

    // If only one of the two files is missing, that is a mistake, and reading it reports an error.
    if !certificate.exists() && !key.exists() {
        return Ok(None);
    }

    let chain = read_certificates(&certificate)?;
    let key_metadata = fs::metadata(&key).map_err(|error| TlsError::io(&key, &error))?;
    if platform::is_world_accessible(&key_metadata) {
        let reason = "all users of this machine can use this key; run `chmod 600` on it";
        return Err(TlsError::new(&key, reason));
    }

    let der = pem_file::read_private_key(&key).map_err(|error| TlsError::io(&key, &error))?;
    let private_key = PrivateKeyDer::try_from(der).map_err(|error| TlsError::new(&key, error))?;
    Ok(Some((chain, private_key)))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates =
        pem_file::read_certificates(path).map_err(|error| TlsError::io(path, &error))?;
    Ok(certificates.into_iter().map(CertificateDer::from).collect())
}
