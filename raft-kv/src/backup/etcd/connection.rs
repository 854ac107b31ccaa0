//! A connection to an etcd member, for unary gRPC calls.

use std::time::Duration;

use bytes::{Buf, Bytes};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, TE};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use raft_kv_etcd::proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse,
};
use raft_kv_etcd::{GRPC_PREFIX_BYTES, encode_grpc_message};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::MoveError;
use super::endpoint::{Endpoint, EtcdLogin, EtcdOptions};
use crate::system;

/// The hint if no member responds. Its workaround helps whatever the cause is: a proxy, or a rare
/// kind of key or certificate.
const CONNECT_WORKAROUND_HINT: &str = "check the scheme, the port and the certificates. If etcdctl can connect with them, add \
    http://127.0.0.1:12379 to --listen-client-urls of a member, and run this command there with that URL";

/// The suffixes of etcd's error messages that mean an outdated token, so that a new login helps.
const OUTDATED_TOKEN_ERRORS: [&str; 2] = ["invalid auth token", "revision of auth store is old"];

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An HTTP/2 connection to an etcd member. Clones share the socket, and can make concurrent calls.
#[derive(Clone)]
pub(super) struct Connection {
    endpoint: Endpoint,
    request_sender: SendRequest<Full<Bytes>>,
    call_timeout: Duration,
    login: Option<EtcdLogin>,
    token: Option<String>,
}

impl Connection {
    /// Connects to the first member that can serve a read, and logs in.
    pub(super) async fn open(options: &EtcdOptions) -> Result<Self, MoveError> {
        let mut failures = Vec::new();
        let mut has_etcd_responded = false;
        for endpoint in options.parse_endpoints()? {
            let opened = Self::connect_to_member(endpoint.clone(), options);
            let error = match with_timeout(options.connect_timeout, opened).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            has_etcd_responded |= error.is::<Rejection>();
            failures.push(format!("{endpoint}: {}", format_with_causes(&*error)));
        }

        if !has_etcd_responded {
            failures.push(CONNECT_WORKAROUND_HINT.into());
        }
        Err(MoveError::Connect(failures.join("; ")))
    }

    async fn connect_to_member(
        endpoint: Endpoint,
        options: &EtcdOptions,
    ) -> Result<Self, BoxError> {
        let request_sender = if endpoint.is_unix {
            let stream = system::connect_unix(&endpoint.address).await?;
            start_tls_and_http2(stream, &endpoint, options).await?
        } else {
            let stream = TcpStream::connect(&endpoint.address).await?;
            stream.set_nodelay(true)?;
            start_tls_and_http2(stream, &endpoint, options).await?
        };

        let mut connection = Self {
            endpoint,
            request_sender,
            call_timeout: options.call_timeout,
            login: options.login.clone(),
            token: None,
        };
        connection.log_in().await?;

        // Probe with a read, because a learner or a member without a quorum accepts connections
        // too.
        let one_key = RangeRequest {
            key: Bytes::from_static(&[0]),
            ..RangeRequest::default()
        };
        let _: RangeResponse = connection.call_once("KV/Range", &one_key).await?;
        Ok(connection)
    }

    async fn log_in(&mut self) -> Result<(), BoxError> {
        self.token = None;
        self.token = match self.login.clone() {
            None => None,
            Some(EtcdLogin::Token(token)) => Some(token),
            Some(EtcdLogin::Password { name, password }) => {
                let login = AuthenticateRequest { name, password };
                match self.call_once("Auth/Authenticate", &login).await {
                    Ok(AuthenticateResponse { token, .. }) => Some(token),
                    Err(error)
                        if is_rejection_ending_with(&error, &["authentication is not enabled"]) =>
                    {
                        None
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        Ok(())
    }

    /// Calls a gRPC method, such as `KV/Range`, with a timeout. Logs in again if the token is
    /// outdated.
    pub(super) async fn call<A: Message + Default>(
        &mut self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<A, MoveError> {
        let limit = self.call_timeout;
        let response = async {
            match self.call_once(method, request).await {
                // A migration may outlast the token. The rejected request had no effect, so repeat
                // it.
                Err(error) if is_rejection_ending_with(&error, &OUTDATED_TOKEN_ERRORS) => {
                    self.log_in().await?;
                    self.call_once(method, request).await
                }
                response => response,
            }
        };

        with_timeout(limit, response)
            .await
            .map_err(|error| MoveError::Etcd {
                url: self.endpoint.to_string(),
                what: method,
                why: format_with_causes(&*error),
            })
    }

    async fn call_once<A: Message + Default>(
        &mut self,
        method: &str,
        message: &impl Message,
    ) -> Result<A, BoxError> {
        let mut request =
            Request::post(format!("{}/etcdserverpb.{method}", self.endpoint.origin()))
                .header(CONTENT_TYPE, "application/grpc")
                .header(TE, "trailers");
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let request = request.body(encode_grpc_message(message).into())?;

        let (head, body) = self
            .request_sender
            .send_request(request)
            .await?
            .into_parts();
        let body = body.collect().await?;

        // A gRPC error response without a body has its status in the headers, not in trailers.
        let status = body.trailers().unwrap_or(&head.headers);
        match (status.get("grpc-status"), status.get("grpc-message")) {
            (Some(code), _) if code == "0" => {}
            (_, Some(text)) => return Err(Rejection(text.to_str()?.into()).into()),
            _ => return Err(format!("the answer is {}, without gRPC", head.status).into()),
        }

        // Skip the gRPC length prefix. A unary call has one message, which is the rest of the body.
        let mut message = body.to_bytes();
        message.advance(GRPC_PREFIX_BYTES.min(message.len()));
        Ok(A::decode(message)?)
    }
}

/// The message of an error that etcd has returned.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

fn is_rejection_ending_with(error: &BoxError, suffixes: &[&str]) -> bool {
    let rejection = error.downcast_ref::<Rejection>();
    rejection.is_some_and(|Rejection(text)| suffixes.iter().any(|suffix| text.ends_with(suffix)))
}

/// Formats an error with its chain of causes, because hyper's errors say little without them.
fn format_with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", format_with_causes(cause)),
        None if error.to_string().ends_with("user name is empty") => {
            format!("{error}; set ETCDCTL_USER to NAME:PASSWORD")
        }
        None => error.to_string(),
    }
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    timeout(limit, work)
        .await
        .unwrap_or_else(|_| Err(format!("no answer within {limit:?}").into()))
}

/// Performs the TLS handshake if the endpoint uses TLS, and then the HTTP/2 handshake.
#[cfg_attr(
    not(feature = "tls"),
    expect(unused_variables, reason = "only TLS has options")
)]
async fn start_tls_and_http2(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    endpoint: &Endpoint,
    options: &EtcdOptions,
) -> Result<SendRequest<Full<Bytes>>, BoxError> {
    if !endpoint.uses_tls {
        return start_http2(stream).await;
    }

    #[cfg(feature = "tls")]
    return start_http2(super::tls::connect(stream, endpoint.host(), options).await?).await;
    #[cfg(not(feature = "tls"))]
    return Err(format!(
        "{}: {}",
        endpoint.host(),
        raft_kv_api::release::NO_TLS_MESSAGE
    )
    .into());
}

async fn start_http2(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, BoxError> {
    let (requests, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    // The connection task ends when `requests` is dropped.
    tokio::spawn(connection);
    Ok(requests)
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicU32, Ordering};

    use hyper::Response;
    use hyper::body::Incoming;
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use tokio::net::UnixListener;
    use xtask_testing::socket_path::socket_path;

    use super::*;

    /// Serves one connection as a fake etcd member whose tokens last for two requests.
    async fn serve_fake_member(listener: UnixListener) {
        let token_uses = AtomicU32::new(0);
        let service = service_fn(|request: Request<Incoming>| {
            let mut response = Response::builder();
            if request.uri().path().ends_with("Authenticate") {
                token_uses.store(0, Ordering::Relaxed);
                response = response.header("grpc-status", "0");
            } else if token_uses.fetch_add(1, Ordering::Relaxed) < 2 {
                response = response.header("grpc-status", "0");
            } else {
                response = response.header("grpc-message", "etcdserver: invalid auth token");
            }
            let response = response.body(Full::new(encode_grpc_message(&()))).unwrap();
            std::future::ready(Ok::<_, Infallible>(response))
        });

        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = http2::Builder::new(TokioExecutor::new());
        let _ = server.serve_connection(stream, service).await;
    }

    #[tokio::test]
    async fn etcd_client_on_a_unix_socket_logs_in_again_when_its_token_expires() {
        let dir = tempfile::tempdir().unwrap();
        let socket = socket_path(dir.path());
        tokio::spawn(serve_fake_member(UnixListener::bind(&socket).unwrap()));

        let mut options = EtcdOptions::new(vec![format!("unix://{}", socket.display())]);
        options.login = Some(EtcdLogin::Password {
            name: "root".into(),
            password: "secret".into(),
        });
        let mut etcd = Connection::open(&options).await.unwrap();
        for _ in 0..5 {
            etcd.call::<()>("KV/Range", &()).await.unwrap();
        }
    }
}
