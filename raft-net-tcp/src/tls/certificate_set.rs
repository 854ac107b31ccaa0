//! Loads the files of a directory, and builds the settings of both sides from them.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::certificate::{CertificateInfo, with_issuers};
use super::errors::{TlsError, explain_certificate};
use super::short_chains::ShortChains;
use crate::system;

/// The name of this crate's protocol in ALPN.
pub(super) const OURS: &str = "raft-kv/1";

const AUTHORITIES: &str = "ca.crt";
pub(super) const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// Limit on the size of a file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The certificates of this side, and the CAs that it trusts.
pub(super) struct CertificateSet {
    pub(super) times: FileTimes,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) own: Option<Own>,
    /// The certificates that this side presents, and their CA. `ca.crt` may have other CAs too.
    pub(super) in_use: Vec<CertificateInfo>,
}

/// The certificate of this side.
pub(super) struct Own {
    pub(super) certificate: CertificateDer<'static>,
    /// The certificate, and those between it and the CA.
    chain: Vec<CertificateDer<'static>>,
    pub(super) server: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// Tells whether a file was replaced: its size, its modification time and its number. Follows
/// links, because Kubernetes replaces a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FileTimes([Option<FileTime>; 3]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileTime {
    bytes: u64,
    modified: Option<SystemTime>,
    number: u64,
}

impl FileTimes {
    pub(super) fn read(dir: &Path) -> FileTimes {
        FileTimes([AUTHORITIES, CERTIFICATE, KEY].map(|name| {
            let file = fs::metadata(dir.join(name)).ok()?;
            Some(FileTime {
                bytes: file.len(),
                modified: file.modified().ok(),
                number: system::file_number(&file),
            })
        }))
    }
}

impl CertificateSet {
    /// Loads all files. The key has to fit the certificate, and a CA in `ca.crt` must have signed
    /// it. `times` was read before, so that a change in between is noticed later.
    pub(super) fn load(
        dir: &Path,
        times: FileTimes,
        http: &[&str],
    ) -> Result<CertificateSet, TlsError> {
        let provider = Arc::new(provider());

        let path = dir.join(AUTHORITIES);
        let authorities = certificates(&path)?;
        let mut roots = RootCertStore::empty();
        for ca in &authorities {
            let added = roots.add(ca.clone());
            added.map_err(|error| TlsError::new(&path, error))?;
        }
        let roots = Arc::new(roots);

        let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| TlsError::new(&path, error))?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| TlsError::new(dir, error))?
            // rustls calls every custom verifier dangerous. This one wraps the standard verifier.
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ShortChains(verifier)));

        let (mut client, own) = match chain_and_key(dir)? {
            // Clients with a token need no certificate.
            None => (client.with_no_client_auth(), None),
            Some((chain, key)) => {
                let path = dir.join(CERTIFICATE);
                let own = Own::new(&path, provider, roots, &chain, &key, http)?;
                let client = client.with_client_auth_cert(chain, key);
                let client = client.map_err(|error| unusable(&path, error))?;
                (client, Some(own))
            }
        };

        // A resumed session would outlive a CA that was removed.
        client.resumption = Resumption::disabled();
        // Tells the node that frames follow, and not HTTP.
        client.alpn_protocols = vec![OURS.into()];

        let in_use = match &own {
            Some(own) => with_issuers(&own.chain, &authorities),
            None => Vec::new(),
        };
        Ok(CertificateSet {
            times,
            authorities,
            client: Arc::new(client),
            own,
            in_use,
        })
    }
}

impl Own {
    fn new(
        path: &Path,
        provider: Arc<CryptoProvider>,
        roots: Arc<RootCertStore>,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
        http: &[&str],
    ) -> Result<Own, TlsError> {
        // Users with tokens and health checks have no certificate.
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|error| TlsError::new(path, error))?;
        let verifier: Arc<dyn ClientCertVerifier> = Arc::new(ShortChains(verifier));

        let certificate = chain.first();
        let certificate =
            certificate.ok_or_else(|| TlsError::new(path, "there is no certificate in it"))?;
        // Verify this side's own certificate now, so that its operator sees the error.
        if let Some(why) = refusal(&*verifier, chain, UnixTime::now()) {
            return Err(TlsError::new(path, why));
        }

        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| TlsError::new(path, error))?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain.to_vec(), key.clone_key())
            .map_err(|error| unusable(path, error))?;
        // As for clients, no sessions are resumed.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        server.alpn_protocols = [OURS].iter().chain(http).map(|&name| name.into()).collect();

        Ok(Own {
            certificate: certificate.clone(),
            chain: chain.to_vec(),
            server: Arc::new(server),
            verifier,
        })
    }

    /// Why the other sides refuse this certificate at this time, if they do.
    pub(super) fn refusal(&self, now: UnixTime) -> Option<String> {
        refusal(&*self.verifier, &self.chain, now)
    }
}

/// Makes the same check as the other sides.
fn refusal(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Option<String> {
    let (certificate, between) = chain.split_first()?;
    let error = verifier
        .verify_client_cert(certificate, between, now)
        .err()?;
    Some(match error {
        rustls::Error::InvalidCertificate(error) => explain_certificate(&error, "the certificate"),
        other => other.to_string(),
    })
}

/// Why a certificate and its key cannot be used.
fn unusable(path: &Path, error: rustls::Error) -> TlsError {
    match error {
        rustls::Error::InconsistentKeys(_) => TlsError::new(
            path,
            "tls.key does not belong to this certificate; copy both from the same directory",
        ),
        other => TlsError::new(path, other),
    }
}

/// The cryptography of ring, with the key exchanges that it computes fast.
fn provider() -> CryptoProvider {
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
fn chain_and_key(dir: &Path) -> Result<Option<ChainAndKey>, TlsError> {
    let certificate = dir.join(CERTIFICATE);
    let key = dir.join(KEY);

    // If only one of them is missing, that is a mistake, and reading it reports an error.
    if !certificate.exists() && !key.exists() {
        return Ok(None);
    }

    let chain = certificates(&certificate)?;
    let found = fs::metadata(&key).map_err(|error| TlsError::io(&key, &error))?;
    if system::is_open_to_all(&found) {
        let why = "all users of this machine can use this key; run `chmod 600` on it";
        return Err(TlsError::new(&key, why));
    }

    let read = PrivateKeyDer::from_pem_slice(&read(&key)?);
    // Errors of the parser may quote the file.
    let read = read.map_err(|_| TlsError::new(&key, "this is not a private key in PEM"))?;
    Ok(Some((chain, read)))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(TlsError::new(path, "this is not a certificate in PEM")),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let failed = |error: io::Error| TlsError::io(path, &error);
    // Checked before reading, so that a wrong file does not fill the memory.
    if fs::metadata(path).map_err(failed)?.len() > FILE_BYTES_MAX {
        return Err(TlsError::new(path, "the file is too large"));
    }
    fs::read(path).map_err(failed)
}
