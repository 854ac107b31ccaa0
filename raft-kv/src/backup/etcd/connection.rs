//! A connection to a member of etcd, for gRPC calls that have one request and one answer.

use std::path::PathBuf;
use std::time::Duration;

use bytes::{Buf, Bytes};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, TE};
use hyper::{Request, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::MoveError;
use crate::api::host_of;
use crate::etcd::proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use crate::etcd::{HEAD_BYTES, frame};

/// The time limit for connecting.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// The time limit of each call.
const CALL_MAX: Duration = Duration::from_secs(120);

/// How to reach a member of etcd.
#[derive(Clone, Default)]
pub struct EtcdEndpoint {
    /// Its client URL: `http://HOST:PORT` or `https://HOST:PORT`.
    pub url: String,
    /// The PEM file with the CA of its certificate. Needed for `https`.
    pub ca: Option<PathBuf>,
    /// The PEM files with the certificate and the key of this client, if etcd asks for one.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name and the password of a user, if authentication is enabled.
    pub login: Option<(String, String)>,
}

impl std::fmt::Debug for EtcdEndpoint {
    /// Leaves out the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("EtcdEndpoint");
        fields.field("url", &self.url).finish_non_exhaustive()
    }
}

pub(super) struct Connection {
    url: String,
    requests: SendRequest<Full<Bytes>>,
    token: Option<String>,
}

type Failed = Box<dyn std::error::Error + Send + Sync>;

impl Connection {
    /// Connects, and logs in.
    pub(super) async fn open(endpoint: &EtcdEndpoint) -> Result<Self, MoveError> {
        let url = endpoint.url.trim_end_matches('/').to_owned();
        // An invalid URL becomes one without a scheme, so it gets the same error as an incomplete
        // one.
        let parsed: Uri = url.parse().unwrap_or_default();
        let (Some(scheme @ ("http" | "https")), Some(host), Some(port)) =
            (parsed.scheme_str(), parsed.host(), parsed.port_u16())
        else {
            return Err(MoveError::Usage(format!(
                "{url:?} is not a client URL of etcd; use one such as https://10.0.0.1:2379"
            )));
        };
        // A URL has an IPv6 address in brackets, which neither the resolver nor TLS accepts.
        let host = host_of(host);
        let connect = async {
            let stream = TcpStream::connect((host, port)).await?;
            stream.set_nodelay(true)?;
            match scheme {
                "https" => over_tls(endpoint, host, stream).await,
                _ => start(stream).await,
            }
        };
        let connected = timeout(CONNECT_MAX, connect).await;
        let requests = connected.unwrap_or_else(|_| Err("no answer".into()));
        let mut connection = Self {
            requests: requests.map_err(|why| MoveError::failed(&url, "connect", why))?,
            url,
            token: None,
        };
        if let Some((name, password)) = endpoint.login.clone() {
            let login = AuthenticateRequest { name, password };
            let answer: AuthenticateResponse = connection.call("Auth/Authenticate", &login).await?;
            connection.token = Some(answer.token);
        }
        Ok(connection)
    }

    /// Calls a method, such as `KV/Range`.
    pub(super) async fn call<A: Message + Default>(
        &mut self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<A, MoveError> {
        let answer = timeout(CALL_MAX, self.exchange(method, frame(request))).await;
        let answer = answer.unwrap_or_else(|_| Err("no answer".into()));
        let answer = answer.and_then(|answer| Ok(A::decode(answer)?));
        answer.map_err(|why| MoveError::failed(&self.url, method, why))
    }

    async fn exchange(&mut self, method: &str, message: Bytes) -> Result<Bytes, Failed> {
        let mut request = Request::post(format!("{}/etcdserverpb.{method}", self.url))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers");
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let answer = self.requests.send_request(request.body(message.into())?);
        let hint = "check the scheme and the port of the URL, and the certificates";
        let answer = answer.await.map_err(|error| format!("{error}; {hint}"))?;
        let (head, body) = answer.into_parts();
        let body = body.collect().await?;
        // An error without a message has its status in the headers.
        let status = body.trailers().unwrap_or(&head.headers);
        match (status.get("grpc-status"), status.get("grpc-message")) {
            (Some(code), _) if code == "0" => {}
            (_, Some(text)) => return Err(text.to_str()?.into()),
            _ => return Err(format!("the answer is {}, without gRPC; {hint}", head.status).into()),
        }
        let mut message = body.to_bytes();
        // Skip the head of the gRPC frame. The call has one message, so the rest of the body is
        // that.
        message.advance(HEAD_BYTES.min(message.len()));
        Ok(message)
    }
}

async fn start(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, Failed> {
    let (requests, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    // It ends when `requests` is dropped.
    tokio::spawn(connection);
    Ok(requests)
}

#[cfg(feature = "tls")]
async fn over_tls(
    endpoint: &EtcdEndpoint,
    host: &str,
    stream: TcpStream,
) -> Result<SendRequest<Full<Bytes>>, Failed> {
    use std::sync::Arc;

    use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};
    use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

    let unreadable = |file: &PathBuf, error: Error| format!("{}: {error}", file.display());
    let certificates = |file: &PathBuf| {
        let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
        all.map_err(|error| unreadable(file, error))
    };
    // The system's root certificates are not loaded, so the CA must be given.
    let ca = endpoint.ca.as_ref().ok_or("https needs --cacert")?;
    let authorities: Vec<_> = certificates(ca)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    #[expect(
        deprecated,
        reason = "it has no post-quantum key exchange; the alternative is a large C build"
    )]
    let provider = Arc::new(crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match &endpoint.certificate {
        Some((certificate, file)) => {
            let key = PrivateKeyDer::from_pem_file(file).map_err(|error| unreadable(file, error));
            config.with_client_auth_cert(certificates(certificate)?, key?)?
        }
        None => config.with_no_client_auth(),
    };
    // gRPC needs HTTP/2, which a TLS client has to request in the handshake.
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let name = host.to_owned().try_into()?;
    start(connector.connect(name, stream).await?).await
}

#[cfg(not(feature = "tls"))]
async fn over_tls(
    _: &EtcdEndpoint,
    _: &str,
    _: TcpStream,
) -> Result<SendRequest<Full<Bytes>>, Failed> {
    Err(crate::release::NO_TLS.into())
}
