//! Routes HTTP requests: checks the rules that apply to all paths, and serves the content of each
//! path.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use raft_net_tcp::Security;
use raft_node_client::{Member, MemberRow, Overview, member_row};
use raft_node_protocol::access::{Caller, NODE, Token, may_monitor};
use raft_node_replica::Freshness;
use raft_node_runtime::monitoring::{Liveness, MonitorRequest, NodeState, SendRequest};
use raft_node_runtime::{
    Cached, DiskUse, HandshakePolicy, HttpPort, NodeConfig, NodeSecurity, Service,
};
use serde::Serialize;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::cluster::{Members, Program};
use super::forwarding::Forwarding;
use super::handler::Handler;
use super::health::{self, Probe, Verdict};
use super::host::KnownHosts;
use super::metrics::{self, All, Process};
use super::page;
use super::tabs::{self, Tab, Tabs, Visitor};
use crate::REPLACEABLE_MIN;

/// How long to wait for a reply from the node loop, which usually takes a few milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reply from the node loop is cached. So a flood of requests costs the loop as little
/// as a few of them.
const STATE_FRESH: Duration = Duration::from_millis(100);
/// How long the metrics and the status page are cached, which are slower to build.
const PAGE_FRESH: Duration = Duration::from_secs(1);
pub(super) const NO_RESPONSE: &str = "the node is stopping, or too busy to answer";

pub(super) const TEXT: &str = "text/plain; charset=utf-8";
pub(super) const JSON: &str = "application/json";
pub(super) const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// The `Content-Security-Policy` header, which limits the resources that a page may load.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; base-uri 'none'; \
    form-action 'self'; frame-ancestors 'none'";

/// The header that keeps browsers from loading a response into the page of another site, such as by
/// an `img` tag.
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
/// The header that denies another site a handle to the window in which it opens one of our pages.
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");

/// The paths of the static files that the pages load. These files reveal nothing about the cluster.
const FILES: [&str; 4] = ["/page.css", "/page.js", "/tabs.css", "/favicon.ico"];

const NO_USER: &str =
    "authentication failed: send a valid token, or a valid certificate and no token";

/// The error for a request whose host is not among the [`KnownHosts`].
pub const UNKNOWN_HOST: &str = "unknown host name: use the IP address, localhost, the host name of a member, or a name in \
    the certificate of this node; or add the name to the setting `http_hosts`";

/// An HTTP response whose whole body is in memory.
pub type HttpResponse = Response<Full<Bytes>>;

/// State shared by all HTTP connections of a node.
pub struct Site {
    /// The limit on evictable connections. See [`EVICTABLE_CONNECTIONS_MIN`].
    pub(crate) replaceable_max: usize,
    node: u64,
    pub(super) send: SendRequest,
    pub(super) liveness: Arc<Liveness>,
    handshake: Arc<HandshakePolicy>,
    pub(super) node_security: Arc<NodeSecurity>,
    hosts: KnownHosts,
    disk_use: DiskUse,
    members: Members,
    pub(super) program: Program,
    /// The runtime that queries the node loop for health checks, also while other requests keep the
    /// HTTP thread busy.
    health_runtime: Handle,
    state: Cached<Option<Arc<NodeState>>>,
    linearizable_read: Cached<Verdict>,
    stale_read: Cached<Verdict>,
    /// The check of the connection to the leader. `None` without a running node.
    forwarding: Option<Forwarding>,
    metrics: Cached<Option<Bytes>>,
    status_page: Cached<Option<StatusPage>>,
    pub(super) handler: Option<Arc<dyn Handler>>,
    tabs: Option<Arc<dyn Tabs>>,
    /// The prefix of the paths that this build does not serve, and the reason.
    absent: Option<(&'static str, &'static str)>,
}

/// The rendered status page: the whole document, and its `<main>` element alone.
#[derive(Clone, Debug)]
struct StatusPage {
    whole: Bytes,
    main: Bytes,
}

/// The content of `/status.json`.
#[derive(Serialize)]
struct Status<'a> {
    #[serde(flatten)]
    row: MemberRow<'a>,
    election_timeout_ms: u64,
    election_in_ms: Option<u64>,
    recent: Vec<(u64, u64)>,
}

impl Site {
    /// Creates the site of a running node.
    pub fn of<S: Service>(port: &HttpPort<S>) -> Self {
        let clients = port.clients.clone();
        let connect = move |endpoints, options| clients.connect(endpoints, options).ok();
        let site = Self::new(
            &port.config,
            Members::new(port.local_addr, port.config.cluster.clone(), connect),
            port.handshake.clone(),
            port.liveness.clone(),
            port.security.clone(),
            port.runtime.clone(),
            port.send.clone(),
        );
        Self {
            replaceable_max: REPLACEABLE_MIN.max(port.client_connections_max / 8),
            forwarding: Some(Forwarding::new(port.forwarding.clone())),
            ..site
        }
    }

    /// Sets the name of the environment variable for endpoints, which the status page shows in an
    /// `export` command.
    #[must_use]
    pub fn with_endpoints_variable(mut self, name: &'static str) -> Self {
        self.program.endpoints_variable = Some(name);
        self
    }

    /// Creates a site from its parts, which need no running node.
    pub fn new(
        config: &NodeConfig,
        members: Members,
        handshake: Arc<HandshakePolicy>,
        liveness: Arc<Liveness>,
        node_security: Arc<NodeSecurity>,
        health_runtime: Handle,
        send: SendRequest,
    ) -> Self {
        Self {
            replaceable_max: REPLACEABLE_MIN,
            node: config.id,
            hosts: KnownHosts {
                handshake: handshake.clone(),
                security: node_security.clone(),
                added: config.http_hosts.clone(),
            },
            send,
            liveness,
            handshake,
            node_security,
            disk_use: DiskUse::new(config.data_dir.clone()),
            members,
            program: Program {
                advisor: config.advisor,
                endpoints_variable: None,
            },
            health_runtime,
            state: Cached::new(STATE_FRESH),
            linearizable_read: Cached::new(STATE_FRESH),
            stale_read: Cached::new(STATE_FRESH),
            forwarding: None,
            metrics: Cached::new(PAGE_FRESH),
            status_page: Cached::new(PAGE_FRESH),
            handler: None,
            tabs: None,
            absent: None,
        }
    }

    /// Adds a handler for the requests that the site does not serve itself.
    #[must_use]
    pub fn with_handler(self, handler: Arc<dyn Handler>) -> Self {
        Self {
            handler: Some(handler),
            ..self
        }
    }

    /// Adds tabs to the status page.
    #[must_use]
    pub fn with_tabs(self, tabs: Arc<dyn Tabs>) -> Self {
        Self {
            tabs: Some(tabs),
            ..self
        }
    }

    /// Makes the site respond with 404 and the given reason to all paths that start with `prefix`,
    /// whatever the method.
    #[must_use]
    pub fn with_absent(self, prefix: &'static str, why: &'static str) -> Self {
        Self {
            absent: Some((prefix, why)),
            ..self
        }
    }

    /// Returns the function that sends monitoring requests to the node loop.
    pub fn send(&self) -> &SendRequest {
        &self.send
    }

    /// Returns the node's certificates, and whether authentication is enabled.
    pub fn security(&self) -> &Arc<NodeSecurity> {
        &self.node_security
    }

    /// Returns the host names under which the node serves requests.
    pub fn hosts(&self) -> &KnownHosts {
        &self.hosts
    }

    /// Responds to a request. If `has_slot` is false, too many connections are open, and only
    /// health checks are served.
    pub async fn answer(
        self: &Arc<Self>,
        request: &Request<Incoming>,
        security: &Security,
        has_slot: bool,
    ) -> HttpResponse {
        let mut answer = match self.refusal(request, security, has_slot) {
            Some((status, why)) => text(status, why),
            None => match self.page(request, security).await {
                // An unknown path gets its 404 even with a body, because that error lists the valid
                // paths.
                page if request.body().is_end_stream()
                    || page.status() == StatusCode::NOT_FOUND =>
                {
                    page
                }
                _ => text(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "requests must not have a body",
                ),
            },
        };

        let headers = answer.headers_mut();
        for (name, value) in [
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (RESOURCE_POLICY, "same-origin"),
            (OPENER_POLICY, "same-origin"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }

        match answer.status() {
            StatusCode::METHOD_NOT_ALLOWED => {
                let allowed = HeaderValue::from_static("GET, HEAD");
                answer.headers_mut().insert(header::ALLOW, allowed);
            }
            StatusCode::SEE_OTHER => {
                if let Some(tab) = self.tab_list().first() {
                    let path = HeaderValue::from_static(tab.path);
                    answer.headers_mut().insert(header::LOCATION, path);
                }
            }
            // This header makes browsers prompt for a user name and a password.
            StatusCode::UNAUTHORIZED => {
                let basic = HeaderValue::from_static("Basic realm=\"raft-kv\"");
                answer.headers_mut().insert(header::WWW_AUTHENTICATE, basic);
            }
            // The body is not read, so the connection cannot be used again.
            StatusCode::PAYLOAD_TOO_LARGE => {
                let close = HeaderValue::from_static("close");
                answer.headers_mut().insert(header::CONNECTION, close);
            }
            _ => {}
        }
        answer
    }

    /// Checks the rules for all paths, and returns the error if the request breaks one.
    fn refusal(
        &self,
        request: &Request<Incoming>,
        security: &Security,
        has_slot: bool,
    ) -> Option<(StatusCode, &'static str)> {
        if let Some((prefix, why)) = self.absent
            && request.uri().path().starts_with(prefix)
        {
            return Some((StatusCode::NOT_FOUND, why));
        }
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let why = "only GET and HEAD are allowed";
            return Some((StatusCode::METHOD_NOT_ALLOWED, why));
        }

        // Health checks skip authentication, because the probes of load balancers and Kubernetes
        // have no certificate.
        if is_about_health(request.uri().path()) {
            return None;
        }

        let is_closed = self.node_security.is_closed();
        if security.tls {
            let Some(visitor) = self.visitor(request, security) else {
                return Some((StatusCode::UNAUTHORIZED, NO_USER));
            };
            if !self.may_monitor(&visitor) && !self.is_for_all_users(request.uri().path()) {
                let why =
                    "authentication is enabled: only the users admin and monitor may see this";
                // Redirect a user who has just logged in to a tab that the user may see.
                let is_start = request.uri().path() == "/" && request.uri().query().is_none();
                if is_start && !self.tab_list().is_empty() {
                    return Some((StatusCode::SEE_OTHER, why));
                }
                return Some((StatusCode::UNAUTHORIZED, why));
            }
        }
        if !security.tls && is_closed {
            let why = "authentication is enabled: use https, with a certificate or a token";
            return Some((StatusCode::FORBIDDEN, why));
        }

        if !has_slot {
            let why = "too many HTTP connections are open";
            return Some((StatusCode::SERVICE_UNAVAILABLE, why));
        }

        // Protects against DNS rebinding, see `KnownHosts`.
        if !self.hosts.knows(request.uri(), request.headers()) {
            return Some((StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST));
        }
        None
    }

    /// Authenticates the sender of a request. With TLS, any `Authorization` header takes precedence
    /// over the certificate. Returns `None` if that credential is not valid.
    fn visitor(&self, request: &Request<Incoming>, security: &Security) -> Option<Visitor> {
        if !security.tls {
            return Some(Visitor::default());
        }
        let Some(authorization) = request.headers().get(header::AUTHORIZATION) else {
            let user = self.certified_user(security)?;
            return Some(Visitor { user, token: None });
        };

        let token = token_in(authorization.to_str().ok()?)?;
        self.handshake.has_token(&token).then(|| Visitor {
            user: token.user().to_owned(),
            token: Some(token),
        })
    }

    /// Whether a visitor may see the state of the cluster, and the metrics.
    fn may_monitor(&self, visitor: &Visitor) -> bool {
        !self.node_security.is_closed() || may_monitor(visitor.user.as_bytes())
    }

    /// Whether every authenticated user may request `path`. Tabs show only the data that their user
    /// may read.
    fn is_for_all_users(&self, path: &str) -> bool {
        FILES.contains(&path) || self.tab_list().iter().any(|tab| tab.path == path)
    }

    fn tab_list(&self) -> &'static [Tab] {
        self.tabs.as_ref().map_or(&[], |tabs| tabs.list())
    }

    /// Returns the user that the client certificate names, unless that user was removed.
    fn certified_user(&self, security: &Security) -> Option<String> {
        let certificate = security.certificate.as_ref()?;
        let (user, caller) = match Caller::of_certificate(certificate) {
            Some(certified) => certified,
            // The certificate of a node has no user.
            None if certificate.is_any_node() => {
                let caller = Caller {
                    user: NODE.into(),
                    ..Caller::default()
                };
                (NODE, caller)
            }
            None => return None,
        };
        self.handshake.admits(&caller).then(|| user.to_owned())
    }

    /// Whether a client needs a certificate, and has no valid one. Such a client may still send a
    /// token.
    pub(super) fn is_stranger(&self, security: &Security) -> bool {
        if security.tls {
            self.certified_user(security).is_none()
        } else {
            self.node_security.is_closed()
        }
    }

    async fn page(
        self: &Arc<Self>,
        request: &Request<Incoming>,
        security: &Security,
    ) -> HttpResponse {
        let uri = request.uri();
        if let Some(probe) = Probe::of(uri.path()) {
            return probe.answer(self, uri).await;
        }

        if let Some(tabs) = &self.tabs
            && let Some(&tab) = tabs.list().iter().find(|tab| tab.path == uri.path())
        {
            let Some(visitor) = self.visitor(request, security) else {
                return text(StatusCode::UNAUTHORIZED, NO_USER);
            };
            let may_monitor = self.may_monitor(&visitor);
            return tabs::respond(tabs, tab, self.node, request, visitor, may_monitor).await;
        }

        match uri.path() {
            "/status.json" => self.status().await,
            "/metrics" => {
                let site = self.clone();
                let metrics = self.metrics.get(Handle::current(), || site.read_metrics());
                match metrics.await {
                    Some(Some(text)) => build_response(StatusCode::OK, metrics::TYPE, text),
                    _ => text(StatusCode::SERVICE_UNAVAILABLE, NO_RESPONSE),
                }
            }
            "/" => {
                let site = self.clone();
                let page = self
                    .status_page
                    .get(Handle::current(), || site.draw_status_page());
                match page.await.flatten() {
                    // The script of the page fetches only the part that changes.
                    Some(page) if uri.query() == Some("part=main") => {
                        build_response(StatusCode::OK, HTML, page.main)
                    }
                    Some(page) => build_response(StatusCode::OK, HTML, page.whole),
                    None => text(StatusCode::SERVICE_UNAVAILABLE, NO_RESPONSE),
                }
            }
            "/page.css" => build_response(StatusCode::OK, CSS, include_str!("page.css")),
            "/page.js" => build_response(StatusCode::OK, JAVASCRIPT, include_str!("page.js")),
            "/tabs.css" => {
                let style = self.tabs.as_ref().map_or("", |tabs| tabs.style());
                build_response(StatusCode::OK, CSS, style)
            }
            // Some browsers request a favicon, and would log a 404 in their console.
            "/favicon.ico" => build_response(StatusCode::NO_CONTENT, TEXT, ""),
            _ => {
                let pages = "there is no such page; there are /, /status.json, /metrics, /livez, /readyz and /health";
                text(StatusCode::NOT_FOUND, pages)
            }
        }
    }

    async fn draw_status_page(self: Arc<Self>) -> Option<StatusPage> {
        let disk_bytes = self.disk_use.bytes().await;
        let mut state = NodeState::clone(&*self.node_state().await?);
        state.node.disk_bytes = disk_bytes;

        let report = self.members.report(state, self.program, &self.send).await;
        let main = page::main(&report);
        Some(StatusPage {
            whole: page::whole(&main, &report, self.tab_list()).into(),
            main: main.into(),
        })
    }

    /// Serves `/status.json`: this node's row of `raft-cli -o json status`, with additional fields
    /// for scripts.
    async fn status(self: &Arc<Self>) -> HttpResponse {
        let disk_bytes = self.disk_use.bytes().await;
        let Some(state) = self.node_state().await else {
            return text(StatusCode::SERVICE_UNAVAILABLE, NO_RESPONSE);
        };

        let NodeState {
            mut node,
            election_in,
            recent,
            ..
        } = NodeState::clone(&state);
        node.disk_bytes = disk_bytes;
        let election_timeout_ms = node.election_timeout_ms;

        let seen = node
            .members
            .iter()
            .find(|member| member.id == node.id)
            .cloned();
        let address = seen.as_ref().map(|seen| seen.address.clone());
        let error = Some(node.problems_text()).filter(|error| !error.is_empty());
        let member: Member = Member::new(
            address.unwrap_or_else(|| self.members.local_addr.to_string()),
            Some(node.id),
            seen,
            Ok(node),
        );

        // An overview of this one node, so that the row has the same form as that of raft-cli.
        let overview = Overview::from_iter([member.clone()]);
        let status = json!(Status {
            row: member_row(&overview, &member, error),
            election_timeout_ms,
            election_in_ms: election_in
                .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            recent,
        });
        build_response(StatusCode::OK, JSON, status.to_string())
    }

    async fn read_metrics(self: Arc<Self>) -> Option<Bytes> {
        let disk = self.disk_use.space().await;
        let node = self.ask(MonitorRequest::Metrics).await?;

        // Reading `/proc` blocks, and this thread serves other connections too.
        let text = spawn_blocking(move || {
            let process = Process::read();
            metrics::render(&All {
                node,
                disk,
                process,
            })
        });
        Some(text.await.ok()?.into())
    }

    /// Tries a read for a health check. Concurrent checks share one read, so they cannot overload
    /// the cluster.
    pub(super) async fn shared_read(self: &Arc<Self>, freshness: Freshness) -> Verdict {
        let shared = match freshness {
            Freshness::Stale => &self.stale_read,
            Freshness::Linearizable
            | Freshness::LinearizableUnlessLagging
            | Freshness::LinearizableHere => &self.linearizable_read,
        };
        let site = self.clone();
        let read = || async move { health::read(&site.send, freshness).await };
        let verdict = shared.get(self.health_runtime.clone(), read).await;
        verdict.unwrap_or_else(|| Err(health::STOPPING.into()))
    }

    /// Checks that this node can forward requests to its leader. Passes without a leader, because
    /// other checks fail then.
    pub(super) async fn reaches_leader(&self, state: &NodeState) -> Verdict {
        match (&self.forwarding, &state.node.leader) {
            (Some(check), Some(leader)) => check.verdict(leader, self.health_runtime.clone()).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn node_state(self: &Arc<Self>) -> Option<Arc<NodeState>> {
        let site = self.clone();
        let ask = || async move { site.ask(MonitorRequest::State).await.map(Arc::new) };
        self.state
            .get(self.health_runtime.clone(), ask)
            .await
            .flatten()
    }

    /// Sends a request to the node loop. Returns `None` if the node has stopped, or the loop does
    /// not reply in time.
    async fn ask<T>(&self, request: fn(oneshot::Sender<T>) -> MonitorRequest) -> Option<T> {
        let (sender, answer) = oneshot::channel();
        (self.send)(request(sender));
        timeout(RESPONSE_TIMEOUT, answer).await.ok()?.ok()
    }
}

/// Parses the token in an `Authorization` header: alone, after `Bearer`, or as the password of
/// Basic authentication.
fn token_in(value: &str) -> Option<Token> {
    let Some(encoded) = value.strip_prefix("Basic ") else {
        return Token::parse(value.strip_prefix("Bearer ").unwrap_or(value));
    };
    let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Token::parse(password).filter(|token| token.user() == user)
}

/// Whether `path` is the path of a health check. Health checks are exempt from some rules: probes
/// use any host name, have no certificate, and need a response even when too many connections are
/// open.
pub fn is_about_health(path: &str) -> bool {
    Probe::of(path).is_some()
}

/// Whether a connection begins with a health check. `start` has the first bytes that arrived, and
/// may end anywhere.
pub(super) fn is_health_check(start: &[u8]) -> bool {
    let mut words = start.split(|&byte| matches!(byte, b' ' | b'?' | b'\r' | b'\n'));
    let method = words.next();
    let path = words.next().and_then(|path| std::str::from_utf8(path).ok());
    matches!(method, Some(b"GET" | b"HEAD")) && path.is_some_and(is_about_health)
}

/// Creates a plain-text response with one line.
pub fn text(status: StatusCode, line: &str) -> HttpResponse {
    build_response(status, TEXT, format!("{line}\n"))
}

pub(super) fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    answer
}
