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
use raft_kv_etcd::{HEAD_BYTES, frame};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::MoveError;
use super::endpoint::{Endpoint, EtcdLogin, EtcdOptions};
use crate::system;

/// The hint if no member responds. Its workaround helps whatever the cause is: a proxy, or a rare
/// kind of key or certificate.
const WAY_AROUND: &str = "check the scheme, the port and the certificates. If etcdctl can connect with them, add \
    http://127.0.0.1:12379 to --listen-client-urls of a member, and run this command there with that URL";

/// The suffixes of etcd's error messages that mean an outdated token, so that a new login helps.
const TOKEN_ENDED: [&str; 2] = ["invalid auth token", "revision of auth store is old"];

pub(super) type Failed = Box<dyn std::error::Error + Send + Sync>;

/// An HTTP/2 connection to an etcd member. Clones share the socket, and can make concurrent calls.
#[derive(Clone)]
pub(super) struct Connection {
    endpoint: Endpoint,
    requests: SendRequest<Full<Bytes>>,
    call_timeout: Duration,
    login: Option<EtcdLogin>,
    token: Option<String>,
}

impl Connection {
    /// Connects to the first member that can serve a read, and logs in.
    pub(super) async fn open(options: &EtcdOptions) -> Result<Self, MoveError> {
        let mut failures = Vec::new();
        let mut has_answer = false;
        for endpoint in options.parse_endpoints()? {
            let opened = Self::open_member(endpoint.clone(), options);
            let why = match within(options.connect_timeout, opened).await {
                Ok(connection) => return Ok(connection),
                Err(why) => why,
            };
            has_answer |= why.is::<Refused>();
            failures.push(format!("{endpoint}: {}", explain(&*why)));
        }

        if !has_answer {
            failures.push(WAY_AROUND.into());
        }
        Err(MoveError::Connect(failures.join("; ")))
    }

    async fn open_member(endpoint: Endpoint, options: &EtcdOptions) -> Result<Self, Failed> {
        let requests = if endpoint.is_unix {
            let stream = system::connect_unix(&endpoint.address).await?;
            start(stream, &endpoint, options).await?
        } else {
            let stream = TcpStream::connect(&endpoint.address).await?;
            stream.set_nodelay(true)?;
            start(stream, &endpoint, options).await?
        };

        let mut connection = Self {
            endpoint,
            requests,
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
        let _: RangeResponse = connection.exchange("KV/Range", &one_key).await?;
        Ok(connection)
    }

    async fn log_in(&mut self) -> Result<(), Failed> {
        self.token = None;
        self.token = match self.login.clone() {
            None => None,
            Some(EtcdLogin::Token(token)) => Some(token),
            Some(EtcdLogin::Password { name, password }) => {
                let login = AuthenticateRequest { name, password };
                match self.exchange("Auth/Authenticate", &login).await {
                    Ok(AuthenticateResponse { token, .. }) => Some(token),
                    Err(why) if is_refusal(&why, &["authentication is not enabled"]) => None,
                    Err(why) => return Err(why),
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
        let answer = async {
            match self.exchange(method, request).await {
                // A migration may outlast the token. The rejected request had no effect, so repeat
                // it.
                Err(why) if is_refusal(&why, &TOKEN_ENDED) => {
                    self.log_in().await?;
                    self.exchange(method, request).await
                }
                answer => answer,
            }
        };

        within(limit, answer).await.map_err(|why| MoveError::Etcd {
            url: self.endpoint.to_string(),
            what: method,
            why: explain(&*why),
        })
    }

    async fn exchange<A: Message + Default>(
        &mut self,
        method: &str,
        message: &impl Message,
    ) -> Result<A, Failed> {
        let mut request =
            Request::post(format!("{}/etcdserverpb.{method}", self.endpoint.origin()))
                .header(CONTENT_TYPE, "application/grpc")
                .header(TE, "trailers");
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let request = request.body(frame(message).into())?;

        let (head, body) = self.requests.send_request(request).await?.into_parts();
        let body = body.collect().await?;

        // A gRPC error response without a body has its status in the headers, not in trailers.
        let status = body.trailers().unwrap_or(&head.headers);
        match (status.get("grpc-status"), status.get("grpc-message")) {
            (Some(code), _) if code == "0" => {}
            (_, Some(text)) => return Err(Refused(text.to_str()?.into()).into()),
            _ => return Err(format!("the answer is {}, without gRPC", head.status).into()),
        }

        // Skip the gRPC length prefix. A unary call has one message, which is the rest of the body.
        let mut message = body.to_bytes();
        message.advance(HEAD_BYTES.min(message.len()));
        Ok(A::decode(message)?)
    }
}

/// The message of an error that etcd has returned.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(String);

fn is_refusal(why: &Failed, ends: &[&str]) -> bool {
    let refused = why.downcast_ref::<Refused>();
    refused.is_some_and(|Refused(text)| ends.iter().any(|end| text.ends_with(end)))
}

/// Formats an error with its chain of causes, because hyper's errors say little without them.
fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", explain(cause)),
        None if error.to_string().ends_with("user name is empty") => {
            format!("{error}; set ETCDCTL_USER to NAME:PASSWORD")
        }
        None => error.to_string(),
    }
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Failed>>,
) -> Result<T, Failed> {
    timeout(limit, work)
        .await
        .unwrap_or_else(|_| Err(format!("no answer within {limit:?}").into()))
}

/// Performs the TLS handshake if the endpoint uses TLS, and then the HTTP/2 handshake.
#[cfg_attr(
    not(feature = "tls"),
    expect(unused_variables, reason = "only TLS has options")
)]
async fn start(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    endpoint: &Endpoint,
    options: &EtcdOptions,
) -> Result<SendRequest<Full<Bytes>>, Failed> {
    if !endpoint.uses_tls {
        return start_http(stream).await;
    }

    #[cfg(feature = "tls")]
    return start_http(super::tls::connect(stream, endpoint.host(), options).await?).await;
    #[cfg(not(feature = "tls"))]
    return Err(format!("{}: {}", endpoint.host(), raft_kv_api::release::NO_TLS).into());
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, Failed> {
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
    use xtask_fixtures::socket_path::socket_path;

    use super::*;

    /// Serves one connection as a fake etcd member whose tokens last for two requests.
    async fn serve(listener: UnixListener) {
        let uses = AtomicU32::new(0);
        let answer = service_fn(|request: Request<Incoming>| {
            let mut answer = Response::builder();
            if request.uri().path().ends_with("Authenticate") {
                uses.store(0, Ordering::Relaxed);
                answer = answer.header("grpc-status", "0");
            } else if uses.fetch_add(1, Ordering::Relaxed) < 2 {
                answer = answer.header("grpc-status", "0");
            } else {
                answer = answer.header("grpc-message", "etcdserver: invalid auth token");
            }
            let answer = answer.body(Full::new(frame(&()))).unwrap();
            std::future::ready(Ok::<_, Infallible>(answer))
        });

        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = http2::Builder::new(TokioExecutor::new());
        let _ = server.serve_connection(stream, answer).await;
    }

    #[tokio::test]
    async fn a_client_of_a_unix_socket_logs_in_again_when_its_token_ends() {
        let home = tempfile::tempdir().unwrap();
        let socket = socket_path(home.path());
        tokio::spawn(serve(UnixListener::bind(&socket).unwrap()));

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
