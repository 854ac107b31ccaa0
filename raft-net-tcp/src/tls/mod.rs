//! [`Tls`]: the transport with mutual TLS, for both frames and HTTP on one port.
//!
//! rustls makes all checks, with its ordinary verifiers. Certificates identify the other side by
//! their DNS names, so the addresses of machines do not matter.

mod certificate;
mod certificate_set;
mod chain_length_limit;
mod errors;
pub mod pem_file;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use async_trait::async_trait;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{Acceptor, ParsedCertificate};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use crate::error::CloseReason;
use crate::handshake::{OtherProtocol, PREAMBLE};
use crate::lock_and_waker::lock;
use crate::refusal::Refusal;
use crate::socket::Socket;
use crate::tls_mismatch::{refuse_with_close_frame, refuse_with_http_error};
use crate::transport::{
    ANY_NODE, Certificate, Plain, Secured, Security, Stream, TLS_HANDSHAKE_RECORD, Transport,
    node_name,
};
use certificate_set::{ALPN_PROTOCOL, CertificateSet, FileFingerprints};

pub use certificate::CertificateInfo;
pub use errors::TlsError;

/// Secures connections with mutual TLS, using the certificates in a directory.
///
/// The directory has the files `ca.crt`, `tls.crt` and `tls.key`. A client that authenticates in
/// another way needs only `ca.crt`.
#[doc(alias = "mTLS")]
pub struct Tls {
    dir: PathBuf,
    role: TlsRole,
    certificate_set: Mutex<Arc<CertificateSet>>,
    /// The number of reloads that removed a CA.
    ca_removals: watch::Sender<u64>,
    /// When the last plaintext connection was accepted, and from which address.
    last_plain: Mutex<Option<(Instant, IpAddr)>>,
}

enum TlsRole {
    Client,
    Node {
        id: u64,
        /// Whether plaintext connections are allowed too, for a migration to TLS.
        migrates: bool,
        /// The ALPN names of the HTTP versions that the node serves.
        http: &'static [&'static str],
    },
}

impl Tls {
    /// Loads the TLS transport of a client. It checks its files before each connection, and reloads
    /// them if they have changed.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub fn for_client(dir: impl Into<PathBuf>) -> Result<Tls, TlsError> {
        Tls::load(dir.into(), TlsRole::Client)
    }

    /// Loads the TLS transport of a node, which should call [`reload`](Tls::reload) periodically.
    /// `http` lists the ALPN names of the HTTP versions that the node serves, the preferred one
    /// first.
    ///
    /// With `migrates`, the node also accepts plaintext connections, and opens them to nodes that
    /// report that they have no TLS.
    ///
    /// # Errors
    /// A file is missing or invalid, or the certificate is not for node `id`.
    pub fn for_node(
        dir: impl Into<PathBuf>,
        id: u64,
        migrates: bool,
        http: &'static [&'static str],
    ) -> Result<Tls, TlsError> {
        Tls::load(dir.into(), TlsRole::Node { id, migrates, http })
    }

    fn load(dir: PathBuf, role: TlsRole) -> Result<Tls, TlsError> {
        // Make the path absolute, because the working directory may change before the files are
        // reloaded.
        let dir = std::path::absolute(&dir).map_err(|error| TlsError::io(&dir, &error))?;
        let set = role.load_certificates(&dir, FileFingerprints::read_from_dir(&dir))?;
        Ok(Tls {
            dir,
            role,
            certificate_set: Mutex::new(Arc::new(set)),
            ca_removals: watch::Sender::new(0),
            last_plain: Mutex::default(),
        })
    }

    /// The absolute path of the certificate directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether plaintext connections are allowed too, for a migration to TLS.
    pub fn migrates(&self) -> bool {
        matches!(self.role, TlsRole::Node { migrates: true, .. })
    }

    /// How long ago the last connection without TLS was accepted, of any protocol, and from where.
    pub fn last_plain(&self) -> Option<(Duration, IpAddr)> {
        let (at, from) = (*lock(&self.last_plain))?;
        Some((at.elapsed(), from))
    }

    /// Reloads the certificate files if they have changed, and returns whether it did. New
    /// connections then use the new certificates, and open ones continue.
    ///
    /// # Errors
    /// A file is missing or invalid. The previous certificates stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        // Read the metadata first, so that the next call notices a change during the loading.
        let fingerprints = FileFingerprints::read_from_dir(&self.dir);
        let previous = self.certificate_set();
        if fingerprints == previous.fingerprints {
            return Ok(false);
        }

        let set = self.role.load_certificates(&self.dir, fingerprints)?;
        // It is not known which connections depend on a removed CA, so all of them are replaced.
        let removed = |ca| !set.authorities.contains(ca);
        let ca_removed = previous.authorities.iter().any(removed);

        *lock(&self.certificate_set) = Arc::new(set);
        // Notify after the swap, so that every connection that uses the old CAs is notified.
        if ca_removed {
            self.ca_removals.send_modify(|count| *count += 1);
        }
        Ok(true)
    }

    /// The certificate of this side, if it has one.
    pub fn own_certificate(&self) -> Option<Certificate> {
        let set = self.certificate_set();
        let own = set.own.as_ref()?;
        Some(certificate_from_der(
            &own.certificate,
            self.ca_removals.subscribe(),
        ))
    }

    /// When the certificate of this side expires, or its CA if that is earlier, as Unix time in
    /// seconds.
    pub fn certificate_expiry(&self) -> Option<u64> {
        self.certificate_set()
            .chain_in_use
            .iter()
            .map(|info| info.expiry)
            .min()
    }

    /// The earliest [`renewal_deadline`](CertificateInfo::renewal_deadline) of the certificate of
    /// this side and of its CA.
    pub fn renewal_deadline(&self) -> Option<u64> {
        let set = self.certificate_set();
        set.chain_in_use
            .iter()
            .map(CertificateInfo::renewal_deadline)
            .min()
    }

    /// A checksum of the CAs that this side trusts. Their order and repetitions do not count.
    pub fn authorities_checksum(&self) -> u32 {
        let set = self.certificate_set();
        let authorities: BTreeSet<&[u8]> = set.authorities.iter().map(AsRef::as_ref).collect();
        authorities.into_iter().fold(0, crc32c::crc32c_append)
    }

    /// Why peers would reject the certificate of this side, if their clocks show `now`. None if
    /// they accept it.
    pub fn rejection_reason(&self, now: SystemTime) -> Option<String> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let set = self.certificate_set();
        set.own
            .as_ref()?
            .rejection_reason(UnixTime::since_unix_epoch(now))
    }

    fn certificate_set(&self) -> Arc<CertificateSet> {
        lock(&self.certificate_set).clone()
    }

    async fn accept_tls(&self, socket: Socket) -> io::Result<Secured> {
        // Subscribe before reading the certificates, so that no CA removal is missed.
        let ca_removals = self.ca_removals.subscribe();
        let set = self.certificate_set();
        // Only clients can be without a certificate, and they accept no connections.
        let own = set.own.as_ref().ok_or(io::ErrorKind::Unsupported)?;

        // Accept in two steps, to learn the server name (SNI) that the dialer expects. If the
        // dialer rejects the certificate, the error can then say why.
        let start = LazyConfigAcceptor::new(Acceptor::default(), socket)
            .await
            .map_err(errors::to_transport_error)?;
        let requested_name = start.client_hello().server_name().map(str::to_owned);

        let stream = start
            .into_stream(own.server_config.clone())
            .await
            .map_err(|error| {
                let certificate = certificate_from_der(&own.certificate, ca_removals.clone());
                errors::to_acceptor_error(error, requested_name, &certificate)
            })?;
        Ok(secured_tls_stream(stream.into(), ca_removals))
    }
}

/// Builds a [`Certificate`] from DER. Subscribe to `ca_removals` before reading this side's
/// certificates, so that no CA removal is missed.
fn certificate_from_der(
    der: &CertificateDer<'_>,
    ca_removals: watch::Receiver<u64>,
) -> Certificate {
    let der = der.clone().into_owned();
    let info = CertificateInfo::from_der(&der);
    let common_name = info
        .as_ref()
        .and_then(|info| info.common_name.as_deref())
        .map(Arc::from);
    let renewal_period = info
        .as_ref()
        .map(|info| info.renewal_deadline()..info.expiry);
    let names = info.map(|info| info.names).unwrap_or_default();

    let is_for = move |name: &str| {
        let Ok(name) = ServerName::try_from(name) else {
            return false;
        };
        // The DER is parsed on each call, because the parsed certificate borrows its bytes.
        let parsed = ParsedCertificate::try_from(&der);
        parsed.is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok())
    };
    Certificate::new(names, is_for, ca_removals)
        .with_common_name(common_name)
        .with_renewal_period(renewal_period)
}

fn secured_tls_stream(stream: TlsStream<Socket>, ca_removals: watch::Receiver<u64>) -> Secured {
    let (_, connection) = stream.get_ref();
    let first = connection.peer_certificates().and_then(<[_]>::first);
    let certificate = first.map(|der| certificate_from_der(der, ca_removals));

    Secured {
        // HTTP clients may offer no ALPN protocol, so everything but ours counts as HTTP.
        http: connection.alpn_protocol() != Some(ALPN_PROTOCOL.as_bytes()),
        security: Security {
            tls: true,
            certificate,
        },
        stream: Box::new(stream),
    }
}

impl TlsRole {
    /// Loads the files, and checks that a node has its own certificate.
    fn load_certificates(
        &self,
        dir: &Path,
        fingerprints: FileFingerprints,
    ) -> Result<CertificateSet, TlsError> {
        let TlsRole::Node { id, http, .. } = self else {
            return CertificateSet::load(dir, fingerprints, &[]);
        };

        let set = CertificateSet::load(dir, fingerprints, http)?;
        let certificate_error =
            |reason: String| TlsError::new(&dir.join(certificate_set::CERTIFICATE_FILE), reason);
        let Some(own) = &set.own else {
            let reason = "the file is missing; a node needs a certificate";
            return Err(certificate_error(reason.into()));
        };

        // This `Certificate` is only for the check below, so it needs no CA removals.
        let own = certificate_from_der(&own.certificate, watch::channel(0).1);
        // A dialer that does not know the id asks for `ANY_NODE`, so both names are required.
        if !(own.is_node(*id) && own.is_any_node()) {
            let reason = format!("this certificate is for {own}, not for node {id}");
            return Err(certificate_error(reason));
        }

        match set.rejection_reason_as_server() {
            Some(reason) => Err(certificate_error(reason)),
            None => Ok(set),
        }
    }
}

#[async_trait]
impl Transport for Tls {
    async fn accept(&self, mut socket: Socket) -> io::Result<Secured> {
        const PREAMBLE_FIRST_BYTE: u8 = PREAMBLE[0];
        match socket.first_byte().await? {
            Some(TLS_HANDSHAKE_RECORD) => self.accept_tls(socket).await,
            Some(_) if self.migrates() => {
                let remote = socket.tcp()?.peer_addr()?;
                // Record the connection, so that operators see who still connects without TLS.
                *lock(&self.last_plain) = Some((Instant::now(), remote.ip()));
                Plain.accept(socket).await
            }
            Some(PREAMBLE_FIRST_BYTE) => {
                Err(refuse_with_close_frame(socket, Refusal::TlsOnly).await)
            }
            Some(b'A'..=b'Z') => Err(refuse_with_http_error(socket, Refusal::TlsOnly).await),
            Some(_) => {
                let unknown = CloseReason::WrongProtocol(OtherProtocol::Unknown);
                Err(io::Error::other(unknown))
            }
            None => Err(io::Error::other(CloseReason::Ended)),
        }
    }

    async fn connect(&self, mut socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        if matches!(self.role, TlsRole::Client)
            && let Err(error) = self.reload()
        {
            // A reload may fail during a renewal, which replaces the files one by one.
            tracing::debug!(%error, "cannot reload the certificates");
        }

        // Read the address now, because the TLS handshake consumes the socket.
        let remote = socket.tcp()?.peer_addr()?;
        // Subscribe before reading the certificates, so that no CA removal is missed.
        let ca_removals = self.ca_removals.subscribe();

        let name = node.map_or_else(|| ANY_NODE.to_owned(), node_name);
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.certificate_set().client_config.clone());
        match connector.connect(name, socket).await {
            Ok(stream) => Ok(secured_tls_stream(stream.into(), ca_removals)),
            // Fall back to plaintext only if the other side has no TLS, never for a bad
            // certificate.
            Err(error) if self.migrates() && errors::is_non_tls_response(&error) => {
                // The first connection is useless, because TLS was already sent on it.
                let tcp = TcpStream::connect(remote).await?;
                tcp.set_nodelay(true)?;
                Plain.connect(tcp.into(), node).await
            }
            Err(error) => Err(errors::to_transport_error(error)),
        }
    }
}

impl Stream for TlsStream<Socket> {
    fn socket(&mut self) -> &mut Socket {
        self.get_mut().0
    }

    fn explain(&self, error: &io::Error) -> Option<String> {
        errors::explain_tls_error(error)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}
