//! Routes HTTP requests: checks the rules that apply to all paths, and serves the content of each
//! path.

use std::net::IpAddr;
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
use raft_node_runtime::monitoring::{Liveness, MonitorRequest, NodeState, SendMonitorRequest};
use raft_node_runtime::{
    Cached, DiskUse, FailedLogin, HandshakePolicy, HttpPort, NodeConfig, NodeSecurity, Service,
};
use serde::Serialize;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::allowed_hosts::AllowedHosts;
use super::cluster_report::{AppSettings, MemberPoller};
use super::commit_check::{discount_awaited_voters, is_idle, wait_for_voters};
use super::forwarding_check::CachedForwardingCheck;
use super::handler::Handler;
use super::health::{self, CheckResult, Probe};
use super::metrics::{self, MetricInputs, ProcessStats};
use super::status_page;
use super::web_ui_tabs::{self, Tab, Tabs, Visitor, is_refresh};
use crate::EVICTABLE_CONNECTIONS_MIN;

/// How long to wait for a reply from the node loop, which usually takes a few milliseconds.
const NODE_LOOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reply from the node loop is cached. So a flood of requests costs the loop as little
/// as a few of them.
const STATE_CACHE_TTL: Duration = Duration::from_millis(100);
/// How long the metrics, the status page and the result of a test write are cached, which cost more.
const PAGE_CACHE_TTL: Duration = Duration::from_secs(1);
pub(super) const NO_RESPONSE_MESSAGE: &str = "the node is stopping, or too busy to answer";

pub(super) const CONTENT_TYPE_TEXT: &str = "text/plain; charset=utf-8";
pub(super) const CONTENT_TYPE_JSON: &str = "application/json";
pub(super) const CONTENT_TYPE_HTML: &str = "text/html; charset=utf-8";
const CONTENT_TYPE_CSS: &str = "text/css; charset=utf-8";
const CONTENT_TYPE_JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// The `Content-Security-Policy` header, which limits the resources that a page may load.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; base-uri 'none'; \
    form-action 'self'; frame-ancestors 'none'";

/// The header that keeps browsers from loading a response into the page of another site, such as by
/// an `img` tag.
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
/// The header that denies another site a handle to the window in which it opens one of our pages.
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");

/// The paths of the static files that the pages load. These files reveal nothing about the cluster.
const STATIC_FILE_PATHS: [&str; 4] = ["/page.css", "/page.js", "/tabs.css", "/favicon.ico"];

const AUTHENTICATION_FAILED_MESSAGE: &str =
    "authentication failed: send a valid token, or a valid certificate and no token";

/// The error for a request whose host is not among the [`AllowedHosts`].
pub const UNKNOWN_HOST_MESSAGE: &str = "unknown host name: use the IP address, localhost, the host name of a member, or a name in \
    the certificate of this node; or add the name to the setting `http_hosts`";

/// An HTTP response whose whole body is in memory.
pub type HttpResponse = Response<Full<Bytes>>;

/// State shared by all HTTP connections of a node.
pub struct Site {
    /// The maximum number of connections that await their first request, and separately of
    /// unauthenticated ones. Beyond it, the oldest is closed. At least
    /// [`EVICTABLE_CONNECTIONS_MIN`].
    pub(crate) evictable_connections_max: usize,
    /// Each connection of the handler holds a clone, so the reference count counts them.
    pub(crate) handler_connections: Arc<()>,
    node_id: u64,
    pub(super) send_request: SendMonitorRequest,
    pub(super) liveness: Arc<Liveness>,
    handshake: Arc<HandshakePolicy>,
    pub(super) node_security: Arc<NodeSecurity>,
    hosts: AllowedHosts,
    disk_use: DiskUse,
    pub(super) member_poller: MemberPoller,
    pub(super) app_settings: AppSettings,
    /// The runtime that queries the node loop for health checks, also while other requests keep the
    /// HTTP thread busy.
    pub(super) health_runtime: Handle,
    cached_node_state: Cached<Option<Arc<NodeState>>>,
    linearizable_read: Cached<CheckResult>,
    stale_read: Cached<CheckResult>,
    pub(super) test_write: Cached<CheckResult>,
    /// Whether the leader reports that its entries reach no quorum.
    pub(super) leader_stall: Cached<bool>,
    /// The check of the connection to the leader. `None` without a running node.
    forwarding: Option<CachedForwardingCheck>,
    metrics: Cached<Option<Bytes>>,
    status_page: Cached<Option<StatusPage>>,
    pub(super) handler: Option<Arc<dyn Handler>>,
    tabs: Option<Arc<dyn Tabs>>,
    /// The prefix of the paths that this build does not serve, and the reason.
    unsupported_prefix: Option<(&'static str, &'static str)>,
}

/// The rendered status page: the whole document, and its `<main>` element alone.
#[derive(Clone, Debug)]
struct StatusPage {
    whole: Bytes,
    main: Bytes,
}

/// The content of `/status.json`.
#[derive(Serialize)]
struct StatusJson<'a> {
    #[serde(flatten)]
    row: MemberRow<'a>,
    election_timeout_ms: u64,
    election_in_ms: Option<u64>,
    /// Whether a node with the role `candidate` only asks for pre-votes.
    pre_candidate: bool,
    recent: Vec<(u64, u64)>,
    /// The ids of the voters, according to this node's log.
    voters: Vec<u64>,
}

impl Site {
    /// Creates the site of a running node.
    pub fn for_port<S: Service>(port: &HttpPort<S>) -> Self {
        let clients = port.clients.clone();
        let connect = move |endpoints, options| clients.connect(endpoints, options).ok();
        let site = Self::new(
            &port.config,
            MemberPoller::new(port.local_addr, port.config.cluster.clone(), connect),
            port.handshake.clone(),
            port.liveness.clone(),
            port.security.clone(),
            port.runtime.clone(),
            port.send_request.clone(),
        );
        Self {
            evictable_connections_max: EVICTABLE_CONNECTIONS_MIN
                .max(port.connection_limit.operators_max()),
            forwarding: Some(CachedForwardingCheck::new(port.forwarding.clone())),
            ..site
        }
    }

    /// Sets the name of the environment variable for endpoints, which the status page shows in an
    /// `export` command.
    #[must_use]
    pub fn with_endpoints_variable(mut self, name: &'static str) -> Self {
        self.app_settings.endpoints_variable = Some(name);
        self
    }

    /// Creates a site from its parts, which need no running node.
    pub fn new(
        config: &NodeConfig,
        member_poller: MemberPoller,
        handshake: Arc<HandshakePolicy>,
        liveness: Arc<Liveness>,
        node_security: Arc<NodeSecurity>,
        health_runtime: Handle,
        send_request: SendMonitorRequest,
    ) -> Self {
        Self {
            evictable_connections_max: EVICTABLE_CONNECTIONS_MIN,
            handler_connections: Arc::default(),
            node_id: config.id,
            hosts: AllowedHosts {
                handshake: handshake.clone(),
                security: node_security.clone(),
                configured_names: config.http_hosts.clone(),
            },
            send_request,
            liveness,
            handshake,
            node_security,
            disk_use: DiskUse::new(config.data_dir.clone()),
            member_poller,
            app_settings: AppSettings {
                advisor: config.advisor,
                endpoints_variable: None,
            },
            health_runtime,
            cached_node_state: Cached::new(STATE_CACHE_TTL),
            linearizable_read: Cached::new(STATE_CACHE_TTL),
            stale_read: Cached::new(STATE_CACHE_TTL),
            test_write: Cached::new(PAGE_CACHE_TTL),
            leader_stall: Cached::new(PAGE_CACHE_TTL),
            forwarding: None,
            metrics: Cached::new(PAGE_CACHE_TTL),
            status_page: Cached::new(PAGE_CACHE_TTL),
            handler: None,
            tabs: None,
            unsupported_prefix: None,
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
    pub fn with_unsupported_prefix(self, prefix: &'static str, reason: &'static str) -> Self {
        Self {
            unsupported_prefix: Some((prefix, reason)),
            ..self
        }
    }

    /// Returns the function that sends monitoring requests to the node loop.
    pub fn send_request(&self) -> &SendMonitorRequest {
        &self.send_request
    }

    /// Returns the node's certificates, and whether authentication is enabled.
    pub fn security(&self) -> &Arc<NodeSecurity> {
        &self.node_security
    }

    /// Returns the host names under which the node serves requests.
    pub fn hosts(&self) -> &AllowedHosts {
        &self.hosts
    }

    /// Responds to a request. If `has_slot` is false, too many connections are open, and only
    /// health checks are served.
    pub async fn respond(
        self: &Arc<Self>,
        request: &Request<Incoming>,
        security: &Security,
        remote: Option<IpAddr>,
        has_slot: bool,
    ) -> HttpResponse {
        let mut response = match self.find_rejection_reason(request, security, remote, has_slot) {
            Some((status, reason)) => text_response(status, reason),
            None => match self.route(request, security).await {
                // An unknown path gets its 404 even with a body, because that error lists the valid
                // paths.
                page if request.body().is_end_stream()
                    || page.status() == StatusCode::NOT_FOUND =>
                {
                    page
                }
                _ => text_response(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "requests must not have a body",
                ),
            },
        };

        let headers = response.headers_mut();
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

        match response.status() {
            StatusCode::METHOD_NOT_ALLOWED => {
                let allowed = HeaderValue::from_static("GET, HEAD");
                response.headers_mut().insert(header::ALLOW, allowed);
            }
            StatusCode::SEE_OTHER => {
                if let Some(tab) = self.tab_list().first() {
                    let path = HeaderValue::from_static(tab.path);
                    response.headers_mut().insert(header::LOCATION, path);
                }
            }
            // `Basic` makes browsers prompt for a user name and a password. A refresh must not wait
            // for that prompt, because the page shows its old data meanwhile.
            StatusCode::UNAUTHORIZED => {
                let challenge = HeaderValue::from_static(if is_refresh(request.uri()) {
                    "Bearer realm=\"raft-kv\""
                } else {
                    "Basic realm=\"raft-kv\""
                });
                response
                    .headers_mut()
                    .insert(header::WWW_AUTHENTICATE, challenge);
            }
            // The body is not read, so the connection cannot be used again.
            StatusCode::PAYLOAD_TOO_LARGE => {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(header::CONNECTION, close);
            }
            _ => {}
        }
        response
    }

    /// Checks the rules for all paths, and returns the error if the request breaks one.
    fn find_rejection_reason(
        &self,
        request: &Request<Incoming>,
        security: &Security,
        remote: Option<IpAddr>,
        has_slot: bool,
    ) -> Option<(StatusCode, &'static str)> {
        if let Some((prefix, reason)) = self.unsupported_prefix
            && request.uri().path().starts_with(prefix)
        {
            return Some((StatusCode::NOT_FOUND, reason));
        }
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let reason = "only GET and HEAD are allowed";
            return Some((StatusCode::METHOD_NOT_ALLOWED, reason));
        }

        // Health checks skip authentication, because the probes of load balancers and Kubernetes
        // have no certificate.
        if is_health_check_path(request.uri().path()) {
            return None;
        }

        let is_auth_enabled = self.node_security.is_auth_enabled();
        if security.tls {
            let Some(visitor) = self.authenticate(request, security) else {
                self.log_failed_login(request, security, remote);
                return Some((StatusCode::UNAUTHORIZED, AUTHENTICATION_FAILED_MESSAGE));
            };
            if !self.may_view_cluster_status(&visitor)
                && !self.is_path_open_to_all_users(request.uri().path())
            {
                let reason =
                    "authentication is enabled: only the users admin and monitor may see this";
                // Redirect a user who has just logged in to a tab that the user may see.
                let is_home_page = request.uri().path() == "/" && request.uri().query().is_none();
                if is_home_page && !self.tab_list().is_empty() {
                    return Some((StatusCode::SEE_OTHER, reason));
                }
                return Some((StatusCode::UNAUTHORIZED, reason));
            }
        }
        if !security.tls && is_auth_enabled {
            let reason = "authentication is enabled: use https, with a certificate or a token";
            return Some((StatusCode::FORBIDDEN, reason));
        }

        if !has_slot {
            let reason = "too many HTTP connections are open";
            return Some((StatusCode::SERVICE_UNAVAILABLE, reason));
        }

        // Reject unknown host names, as protection against DNS rebinding.
        if !self.hosts.allows(request.uri(), request.headers()) {
            return Some((StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST_MESSAGE));
        }
        None
    }

    /// Authenticates the sender of a request. With TLS, any `Authorization` header takes precedence
    /// over the certificate. Returns `None` if that credential is not valid.
    fn authenticate(&self, request: &Request<Incoming>, security: &Security) -> Option<Visitor> {
        if !security.tls {
            return Some(Visitor::default());
        }
        let Some(authorization) = request.headers().get(header::AUTHORIZATION) else {
            let user = self.certificate_user(security)?;
            return Some(Visitor { user, token: None });
        };

        let token = parse_authorization_header(authorization.to_str().ok()?)?;
        self.handshake.is_valid_token(&token).then(|| Visitor {
            user: token.user().to_owned(),
            token: Some(token),
        })
    }

    /// Logs a request whose credential is not valid. A browser first asks without any.
    fn log_failed_login(
        &self,
        request: &Request<Incoming>,
        security: &Security,
        remote: Option<IpAddr>,
    ) {
        let token;
        let (user, reason) = if let Some(text) = request.headers().get(header::AUTHORIZATION) {
            token = text.to_str().ok().and_then(parse_authorization_header);
            let user = token.as_ref().map(Token::user);
            (user, "the token or password is not valid")
        } else if let Some(certificate) = &security.certificate {
            let user = Caller::from_certificate(certificate).map(|(user, _)| user);
            (
                user,
                "the user of the certificate is unknown, or was removed",
            )
        } else {
            return;
        };

        self.handshake.log_failed_login(FailedLogin {
            user,
            remote,
            reason,
        });
    }

    /// Whether a visitor may see the state of the cluster, and the metrics.
    fn may_view_cluster_status(&self, visitor: &Visitor) -> bool {
        !self.node_security.is_auth_enabled() || may_monitor(visitor.user.as_bytes())
    }

    /// Whether every authenticated user may request `path`. Tabs show only the data that their user
    /// may read.
    fn is_path_open_to_all_users(&self, path: &str) -> bool {
        STATIC_FILE_PATHS.contains(&path) || self.tab_list().iter().any(|tab| tab.path == path)
    }

    fn tab_list(&self) -> &'static [Tab] {
        self.tabs.as_ref().map_or(&[], |tabs| tabs.list())
    }

    /// Returns the user that the client certificate names, unless that user was removed.
    fn certificate_user(&self, security: &Security) -> Option<String> {
        let certificate = security.certificate.as_ref()?;
        let (user, caller) = match Caller::from_certificate(certificate) {
            Some(certified) => certified,
            // A node's certificate names no user, so use the built-in user for nodes.
            None if certificate.is_any_node() => {
                let caller = Caller {
                    user: NODE.into(),
                    ..Caller::default()
                };
                (NODE, caller)
            }
            None => return None,
        };
        self.handshake
            .is_authenticated(&caller)
            .then(|| user.to_owned())
    }

    /// Whether a client needs a certificate, and has no valid one. Such a client may still send a
    /// token.
    pub(super) fn lacks_required_certificate(&self, security: &Security) -> bool {
        if security.tls {
            self.certificate_user(security).is_none()
        } else {
            self.node_security.is_auth_enabled()
        }
    }

    async fn route(
        self: &Arc<Self>,
        request: &Request<Incoming>,
        security: &Security,
    ) -> HttpResponse {
        let uri = request.uri();
        if let Some(probe) = Probe::from_path(uri.path()) {
            return probe.respond(self, uri).await;
        }

        if let Some(tabs) = &self.tabs
            && let Some(&tab) = tabs.list().iter().find(|tab| tab.path == uri.path())
        {
            let Some(visitor) = self.authenticate(request, security) else {
                return text_response(StatusCode::UNAUTHORIZED, AUTHENTICATION_FAILED_MESSAGE);
            };
            let may_monitor = self.may_view_cluster_status(&visitor);
            return web_ui_tabs::respond(tabs, tab, self.node_id, request, visitor, may_monitor)
                .await;
        }

        match uri.path() {
            "/status.json" => self.status_json_response().await,
            "/metrics" => {
                let site = self.clone();
                let metrics = self
                    .metrics
                    .get(Handle::current(), || site.render_metrics());
                match metrics.await {
                    Some(Some(text)) => build_response(StatusCode::OK, metrics::CONTENT_TYPE, text),
                    _ => text_response(StatusCode::SERVICE_UNAVAILABLE, NO_RESPONSE_MESSAGE),
                }
            }
            "/" => {
                let site = self.clone();
                let page = self
                    .status_page
                    .get(Handle::current(), || site.render_status_page());
                match page.await.flatten() {
                    Some(page) if is_refresh(uri) => {
                        build_response(StatusCode::OK, CONTENT_TYPE_HTML, page.main)
                    }
                    Some(page) => build_response(StatusCode::OK, CONTENT_TYPE_HTML, page.whole),
                    None => text_response(StatusCode::SERVICE_UNAVAILABLE, NO_RESPONSE_MESSAGE),
                }
            }
            "/page.css" => {
                build_response(StatusCode::OK, CONTENT_TYPE_CSS, include_str!("page.css"))
            }
            "/page.js" => build_response(
                StatusCode::OK,
                CONTENT_TYPE_JAVASCRIPT,
                include_str!("page.js"),
            ),
            "/tabs.css" => {
                let style = self.tabs.as_ref().map_or("", |tabs| tabs.style_sheet());
                build_response(StatusCode::OK, CONTENT_TYPE_CSS, style)
            }
            // Some browsers request a favicon, and would log a 404 in their console.
            "/favicon.ico" => build_response(StatusCode::NO_CONTENT, CONTENT_TYPE_TEXT, ""),
            _ => {
                let pages = "there is no such page; there are /, /status.json, /metrics, /livez, /readyz and /health";
                text_response(StatusCode::NOT_FOUND, pages)
            }
        }
    }

    async fn render_status_page(self: Arc<Self>) -> Option<StatusPage> {
        let disk_bytes = self.disk_use.used_bytes().await;

        // Without a leader, a write would only time out.
        let before = self.node_state().await?;
        let mut write = None;
        let mut awaited_index = 0;
        if let Some(leader) = &before.node.leader {
            let start = Instant::now();
            write = Some(self.check_commit(&before).await);
            let leader_status = || self.member_poller.fetch_status(&leader.address);
            awaited_index = wait_for_voters(start, leader_status).await;
        }

        let mut state = self.ask_node_loop(MonitorRequest::State).await?;
        state.node.disk_bytes = disk_bytes;

        let mut report = self
            .member_poller
            .build_report(state, write, self.app_settings)
            .await;
        for member in &mut report.overview.members {
            if let Ok(status) = &mut member.status {
                discount_awaited_voters(status, awaited_index);
            }
        }

        let main = status_page::render_main(&report);
        Some(StatusPage {
            whole: status_page::render_page(&main, &report, self.tab_list()).into(),
            main: main.into(),
        })
    }

    /// Serves `/status.json`: this node's row of `raft-cli -o json status`, with additional fields
    /// for scripts.
    async fn status_json_response(self: &Arc<Self>) -> HttpResponse {
        let disk_bytes = self.disk_use.used_bytes().await;
        let Some(state) = self.node_state().await else {
            return text_response(StatusCode::SERVICE_UNAVAILABLE, NO_RESPONSE_MESSAGE);
        };

        let NodeState {
            mut node,
            election_in,
            is_pre_candidate,
            recent_terms,
            ..
        } = NodeState::clone(&state);
        node.disk_bytes = disk_bytes;
        let election_timeout_ms = node.election_timeout_ms;
        let voters = node.members.iter().filter(|member| member.voter);
        let voters = voters.map(|voter| voter.id).collect();

        let own_member = node
            .members
            .iter()
            .find(|member| member.id == node.id)
            .cloned();
        let address = own_member
            .as_ref()
            .map(|own_member| own_member.address.clone());
        let error = Some(node.problems_text()).filter(|error| !error.is_empty());
        let member: Member = Member::new(
            address.unwrap_or_else(|| self.member_poller.local_addr.to_string()),
            Some(node.id),
            own_member,
            Ok(node),
        );

        // Wrap this node in an overview, so that its row has the same form as in `raft-cli status`.
        let overview = Overview::from_iter([member.clone()]);
        let status = json!(StatusJson {
            row: member_row(&overview, &member, error),
            election_timeout_ms,
            election_in_ms: election_in
                .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            pre_candidate: is_pre_candidate,
            recent: recent_terms,
            voters,
        });
        build_response(StatusCode::OK, CONTENT_TYPE_JSON, status.to_string())
    }

    async fn render_metrics(self: Arc<Self>) -> Option<Bytes> {
        let disk = self.disk_use.space().await;

        // Only a write shows an idle leader which voters count for its failure tolerance.
        let start = Instant::now();
        let state = self.node_state().await?;
        if is_idle(&state) && state.node.spare_voters.is_some_and(|spare| spare > 0) {
            let _ = self.check_commit(&state).await;
        }
        let own_status = || async { Some(self.ask_node_loop(MonitorRequest::State).await?.node) };
        let awaited_index = wait_for_voters(start, own_status).await;

        let mut node = self.ask_node_loop(MonitorRequest::Metrics).await?;
        discount_awaited_voters(&mut node.node, awaited_index);
        let [(_, clients), ..] = &mut node.connections;
        *clients += Arc::strong_count(&self.handler_connections) as u64 - 1;

        // Render on a blocking thread, because reading `/proc` would stall other connections.
        let text = spawn_blocking(move || {
            let process = ProcessStats::read();
            metrics::render(&MetricInputs {
                node,
                disk,
                process,
            })
        });
        Some(text.await.ok()?.into())
    }

    /// Tries a read for a health check. Concurrent checks share one read, so they cannot overload
    /// the cluster.
    pub(super) async fn try_coalesced_read(self: &Arc<Self>, freshness: Freshness) -> CheckResult {
        let shared = match freshness {
            Freshness::Stale => &self.stale_read,
            Freshness::Linearizable
            | Freshness::LinearizableUnlessLagging
            | Freshness::LinearizableHere => &self.linearizable_read,
        };
        let site = self.clone();
        let read = || async move { health::try_local_read(&site.send_request, freshness).await };
        let result = shared.get(self.health_runtime.clone(), read).await;
        result.unwrap_or_else(|| Err(health::STOPPING_REASON.into()))
    }

    /// Checks that this node can forward requests to its leader. Passes without a leader, because
    /// other checks fail then.
    pub(super) async fn check_forwarding(&self, state: &NodeState) -> CheckResult {
        match (&self.forwarding, &state.node.leader) {
            (Some(check), Some(leader)) => {
                check
                    .check_leader_connection(leader, self.health_runtime.clone())
                    .await
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn node_state(self: &Arc<Self>) -> Option<Arc<NodeState>> {
        let site = self.clone();
        let ask = || async move {
            site.ask_node_loop(MonitorRequest::State)
                .await
                .map(Arc::new)
        };
        self.cached_node_state
            .get(self.health_runtime.clone(), ask)
            .await
            .flatten()
    }

    /// Sends a request to the node loop. Returns `None` if the node has stopped, or the loop does
    /// not reply in time.
    async fn ask_node_loop<T>(
        &self,
        request: fn(oneshot::Sender<T>) -> MonitorRequest,
    ) -> Option<T> {
        let (sender, response) = oneshot::channel();
        (self.send_request)(request(sender));
        timeout(NODE_LOOP_TIMEOUT, response).await.ok()?.ok()
    }
}

/// Parses the token in an `Authorization` header: alone, after `Bearer`, or as the password of
/// Basic authentication.
fn parse_authorization_header(value: &str) -> Option<Token> {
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
pub fn is_health_check_path(path: &str) -> bool {
    Probe::from_path(path).is_some()
}

/// Whether a connection begins with a health check. `first_bytes` may end anywhere.
pub(super) fn starts_with_health_check(first_bytes: &[u8]) -> bool {
    let mut words = first_bytes.split(|&byte| matches!(byte, b' ' | b'?' | b'\r' | b'\n'));
    let method = words.next();
    let path = words.next().and_then(|path| std::str::from_utf8(path).ok());
    matches!(method, Some(b"GET" | b"HEAD")) && path.is_some_and(is_health_check_path)
}

/// Creates a plain-text response with one line.
pub fn text_response(status: StatusCode, line: &str) -> HttpResponse {
    build_response(status, CONTENT_TYPE_TEXT, format!("{line}\n"))
}

pub(super) fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    response
}
