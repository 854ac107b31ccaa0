//! Authenticates the sender of a request, against the users and tokens of the store.
//!
//! The front end has a library client for each identity. The nodes treat its requests like those of
//! the user's own client, so the nodes enforce the permissions.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use hyper::Uri;
use hyper::header::HeaderMap;
use raft_kv_api::Header;
use raft_kv_api::access::{ADMIN, Caller, Token, encode_hello};
use raft_kv_client::Client;
use raft_net_tcp::Security;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::{
    AUTH_FAILED, AUTH_NOT_ENABLED, CATCHING_UP, INVALID_TOKEN, LOGIN_UNCONFIRMED, NO_LEADER,
    PERMISSION_DENIED, Status, TIMED_OUT, USER_NAME_EMPTY,
};
use crate::maintenance::wait_for_status;
use crate::proto::etcdserverpb::{
    AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse,
    ResponseHeader,
};
use crate::{Call, ClientConnection, DEFAULT_TIMEOUT, grpc_metadata, lock, password};

/// How long an identity keeps its library client at least while no connection uses it. Some senders
/// open a connection for each request, and a proxy may send the requests of many identities in turn.
const IDLE_IDENTITY_LIFETIME: Duration = Duration::from_mins(5);
/// How many identities may be added within that time, before the idle ones are dropped early. More
/// would not have a session anyway.
const NEW_IDENTITIES_MAX: usize = 10_000;
/// How many identities may have a second library client for their streams.
const STREAM_CLIENTS_MAX: usize = 256;
/// How often a stream checks whether its token is still valid.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The identity on whose behalf a library client acts.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Identity {
    /// This node, which has no permissions of its own. That is enough while authentication is
    /// disabled.
    Node,
    /// The user of a client certificate.
    User(String),
    /// The user in the common name of a client certificate, who cannot be an administrator.
    CommonName(String),
    /// The user of a token. The nodes validate the token too.
    Token(Token),
}

impl Identity {
    /// The name of the user. None for the node.
    pub(crate) fn user(&self) -> Option<&str> {
        match self {
            Self::Node => None,
            Self::User(user) | Self::CommonName(user) => Some(user),
            Self::Token(token) => Some(token.user()),
        }
    }
}

/// A callback that returns the salt of a user's password, as far as this node knows it.
pub type PasswordSaltLookup = dyn Fn(&str) -> Option<u128> + Send + Sync;

/// A callback that creates a library client for an identity. None if that is not possible.
type ClientFactory = dyn Fn(&Identity) -> Option<Client> + Send + Sync;

/// A callback that checks the host name of a request. The error says which host names are known.
type HostCheck = dyn Fn(&Uri, &HeaderMap) -> Result<(), &'static str> + Send + Sync;

/// A callback that logs a failed login with its user, its address and the reason.
type FailedLoginLog = dyn Fn(Option<&str>, Option<IpAddr>, &str) + Send + Sync;

/// The callbacks through which the front end asks its node about users, tokens and TLS.
pub struct AuthCallbacks {
    /// Checks that a request is for a host name that belongs to the node.
    pub check_host: Box<HostCheck>,
    /// Whether `admits_user` and `is_token_valid` may deny a valid user, because the node has not
    /// caught up. Call this before them.
    pub may_lack_users: Box<dyn Fn() -> bool + Send + Sync>,
    /// Whether the user of a certificate may send requests now.
    pub admits_user: Box<dyn Fn(&Caller) -> bool + Send + Sync>,
    /// Whether a token is valid now.
    pub is_token_valid: Box<dyn Fn(&Token) -> bool + Send + Sync>,
    /// Logs a failed login, at a bounded rate.
    pub log_failed_login: Box<FailedLoginLog>,
    /// Finds the salt of a user's password.
    pub password_salt: Arc<PasswordSaltLookup>,
    /// Whether authentication is enabled, so that users have only the permissions granted to them.
    pub is_auth_enabled: Box<dyn Fn() -> bool + Send + Sync>,
    /// Whether the node accepts connections without TLS.
    pub accepts_plaintext: Box<dyn Fn() -> bool + Send + Sync>,
    /// Creates a library client for an identity.
    pub connect: Box<ClientFactory>,
}

impl AuthCallbacks {
    /// Identifies the sender of a request by its token or its client certificate.
    pub(crate) fn identify_sender(
        &self,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<Identity, Status> {
        let token =
            grpc_metadata(headers, "token").or_else(|| grpc_metadata(headers, "authorization"));
        if !connection.security.tls {
            // Without TLS, anyone could read the token, and anyone could send the request.
            if !(self.accepts_plaintext)() {
                return Err(USER_NAME_EMPTY);
            }
            // etcd rejects tokens while authentication is disabled. Clients then continue without
            // one.
            if token.is_some() {
                return Err(INVALID_TOKEN);
            }
            return Ok(Identity::Node);
        }

        let may_lack_users = (self.may_lack_users)();
        let denied = |user, reason, error| {
            (self.log_failed_login)(user, connection.remote_ip, reason);
            if may_lack_users { CATCHING_UP } else { error }
        };
        let Some(token) = token else {
            let (user, caller) = connection.certificate_user().ok_or(USER_NAME_EMPTY)?;
            if !(self.admits_user)(caller) {
                let reason = "the user of the certificate is unknown, or was removed";
                return Err(denied(Some(user.as_str()), reason, PERMISSION_DENIED));
            }
            return Ok(if caller.by_common_name {
                Identity::CommonName(user.clone())
            } else {
                Identity::User(user.clone())
            });
        };

        let text = token.to_str().unwrap_or_default();
        let token = Token::parse(text.strip_prefix("Bearer ").unwrap_or(text));
        // An invalid token is rejected, even if the certificate is valid.
        let Some(token) = token else {
            (self.log_failed_login)(None, connection.remote_ip, "the token is malformed");
            return Err(INVALID_TOKEN);
        };
        if !(self.is_token_valid)(&token) {
            return Err(denied(
                Some(token.user()),
                "the token is not valid",
                INVALID_TOKEN,
            ));
        }
        Ok(Identity::Token(token))
    }
}

/// Returns the name and the identity of the user in a client certificate.
pub(crate) fn user_of_certificate(security: &Security) -> Option<(String, Caller)> {
    let certificate = security.certificate.as_ref()?;
    let user = match Caller::from_certificate(certificate) {
        Some((user, _)) => user,
        // A node's certificate counts as `admin`, because nodes can write to the log anyway.
        None if certificate.is_any_node() => ADMIN,
        None => return None,
    };
    let caller = Caller::identify(&encode_hello(user, None), security)?;
    Some((user.to_owned(), caller))
}

/// The library clients and limits that all requests of one identity share.
pub(crate) struct UserContext {
    pub(crate) identity: Identity,
    /// The name of the user. Empty for the node.
    pub(crate) name: Bytes,
    pub(crate) client: Client,
    /// A separate client for watches and lease renewals, so that they and other requests do not
    /// delay each other. It is created for the first stream, unless too many identities have one.
    stream_client: OnceLock<Option<(Client, OwnedSemaphorePermit)>>,
    /// Held while a large request of the user is decoded, so each user occupies at most one thread.
    pub(crate) decoding_permit: Arc<Semaphore>,
}

impl UserContext {
    /// Creates the context of an identity. None if no library client can be created.
    fn connect(login: &AuthCallbacks, identity: &Identity) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            identity: identity.clone(),
            name: identity.user().unwrap_or_default().to_owned().into(),
            client: (login.connect)(identity)?,
            stream_client: OnceLock::new(),
            decoding_permit: Arc::new(Semaphore::new(1)),
        }))
    }
}

/// The library clients of the identities that have connections, or have had one recently.
pub(crate) struct ClientCache {
    /// The context that acts for the node itself.
    pub(crate) node: Arc<UserContext>,
    auth_callbacks: AuthCallbacks,
    users: Mutex<Users>,
    stream_client_slots: Arc<Semaphore>,
}

#[derive(Default)]
struct Users {
    /// The contexts, each with whether it was used since the last sweep.
    by_identity: HashMap<Identity, (Arc<UserContext>, bool)>,
    /// When the next sweep is due. None before the first.
    sweep_at: Option<Instant>,
    added_since_sweep: usize,
}

impl Users {
    /// Drops the contexts that nothing holds, and that were not used since the last sweep.
    fn sweep_if_due(&mut self) {
        let now = Instant::now();
        if self.sweep_at.is_some_and(|at| now < at) && self.added_since_sweep < NEW_IDENTITIES_MAX {
            return;
        }

        self.by_identity.retain(|_, (context, was_used)| {
            std::mem::take(was_used) || Arc::strong_count(context) > 1
        });
        self.sweep_at = Some(now + IDLE_IDENTITY_LIFETIME);
        self.added_since_sweep = 0;
    }
}

impl ClientCache {
    /// Creates an empty cache. None if no library client can be created for the node.
    pub(crate) fn new(auth_callbacks: AuthCallbacks) -> Option<Self> {
        Some(Self {
            node: UserContext::connect(&auth_callbacks, &Identity::Node)?,
            auth_callbacks,
            users: Mutex::default(),
            stream_client_slots: Arc::new(Semaphore::new(STREAM_CLIENTS_MAX)),
        })
    }

    pub(crate) fn auth_callbacks(&self) -> &AuthCallbacks {
        &self.auth_callbacks
    }

    /// Returns the cached or new context for a sender, who must already be authenticated.
    pub(crate) fn for_identity(&self, sender: &Identity) -> Result<Arc<UserContext>, Status> {
        // Act as the node while it accepts plaintext. During a migration to TLS, authentication is
        // disabled, and the nodes without TLS cannot identify any user.
        if *sender == Identity::Node || (self.auth_callbacks.accepts_plaintext)() {
            return Ok(self.node.clone());
        }

        let mut users = lock(&self.users);
        users.sweep_if_due();
        if let Some((context, was_used)) = users.by_identity.get_mut(sender) {
            *was_used = true;
            return Ok(context.clone());
        }

        let context = UserContext::connect(&self.auth_callbacks, sender).ok_or(NO_LEADER)?;
        users
            .by_identity
            .insert(sender.clone(), (context.clone(), true));
        users.added_since_sweep += 1;
        Ok(context)
    }

    /// Like [`for_identity`](Self::for_identity), but the context stays until `connection` ends or
    /// changes its identity.
    pub(crate) fn for_connection(
        &self,
        sender: &Identity,
        connection: &ClientConnection,
    ) -> Result<Arc<UserContext>, Status> {
        let context = self.for_identity(sender)?;
        // A login, which acts as the node, does not change the identity of the other requests.
        if *sender != Identity::Node {
            *lock(&connection.user) = Some(context.clone());
        }
        Ok(context)
    }
}

impl Call {
    /// Returns a client with the permissions of `admin`. The caller must not reveal to the sender
    /// more than the sender may read.
    pub(crate) fn admin_client(&self) -> Result<Client, Status> {
        let admin = self
            .front_end
            .clients
            .for_identity(&Identity::User(ADMIN.into()))?;
        Ok(admin.client.until(self.effective_deadline))
    }

    /// Switches this call to the client that the sender uses for streams.
    pub(crate) fn with_stream_client(self) -> Self {
        let clients = &self.front_end.clients;
        let connect = || {
            let slot = clients
                .stream_client_slots
                .clone()
                .try_acquire_owned()
                .ok()?;
            Some(((clients.auth_callbacks.connect)(&self.user.identity)?, slot))
        };
        let client = match self.user.stream_client.get_or_init(connect) {
            Some((client, _)) => client.clone(),
            None => self.user.client.clone(),
        };
        Self { client, ..self }
    }

    /// Waits until this node has applied all changes of users from before the call. Unauthenticated
    /// clients can trigger this, so all waiting calls share one linearizable read.
    pub(crate) async fn sync_users(&self) -> Result<(), Status> {
        let called_at = Instant::now();
        let mut synced_at = timeout_at(
            self.effective_deadline,
            self.front_end.users_synced_at.lock(),
        )
        .await
        .map_err(|_| NO_LEADER)?;
        if synced_at.is_some_and(|synced_at| synced_at > called_at) {
            return Ok(());
        }

        // Read as `admin`: the sender may have no permissions, and learns nothing of the result.
        let admin = Self {
            client: self.admin_client()?,
            ..self.clone()
        };
        let asked_at = Instant::now();
        admin.catch_up_with_leader().await?;
        *synced_at = Some(asked_at);
        Ok(())
    }

    /// Like [`linearizable_header`](Self::linearizable_header), but also waits until this node has
    /// applied the log up to that state.
    async fn catch_up_with_leader(&self) -> Result<Header, Status> {
        let header = self.linearizable_header().await?;

        let node = &self.front_end.clients.node.client;
        let applied = wait_for_status(node, |status| status.applied >= header.applied);
        let applied = timeout_at(self.effective_deadline, applied).await;
        applied.map_err(|_| TIMED_OUT)??;
        Ok(header)
    }

    /// Waits until the sender's token has expired or is revoked. Never returns without a token.
    pub(crate) async fn wait_until_token_invalid(&self) {
        let Identity::Token(token) = &self.user.identity else {
            return std::future::pending().await;
        };
        while (self.front_end.clients.auth_callbacks.is_token_valid)(token) {
            sleep(TOKEN_CHECK_INTERVAL).await;
        }
    }
}

/// Serves `Authenticate`: checks a password, which may itself be a token, and returns the token.
/// The call has the identity of the node.
pub(crate) async fn authenticate(
    call: Call,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Status> {
    let needs_leader = call.requires_leader;
    match log_in(call, request).await {
        // Replace the error "no leader", after which etcd's Go client would give up its watches.
        // That client logs in for each new stream.
        Err(error) if error == NO_LEADER && !needs_leader => Err(LOGIN_UNCONFIRMED),
        result => result,
    }
}

async fn log_in(
    call: Call,
    AuthenticateRequest { name, password }: AuthenticateRequest,
) -> Result<AuthenticateResponse, Status> {
    let clients = &call.front_end.clients;
    let login = clients.auth_callbacks();
    let may_lack_users = (login.may_lack_users)();
    let token = match Token::parse(&password) {
        // Issue no token without TLS, because an eavesdropper could read it in the response.
        _ if !call.connection.security.tls => None,
        Some(token) if token.user() == name && (login.is_token_valid)(&token) => Some(token),
        Some(_) if may_lack_users => return Err(CATCHING_UP),
        Some(_) => None,
        None => password::verify_password(&call, name.clone(), password).await?,
    };

    let Some(token) = token else {
        // Tell the client if authentication is disabled, so that it continues without a token.
        if !(login.is_auth_enabled)() {
            return Err(AUTH_NOT_ENABLED);
        }
        // Name only a user that has a password, because people type passwords in place of names.
        let user = (login.password_salt)(&name).map(|_| name.as_str());
        let reason = "the user name or the password is wrong";
        (login.log_failed_login)(user, call.connection.remote_ip, reason);
        return Err(AUTH_FAILED);
    };

    // Restart the default timeout, because the password check may have used it up.
    let deadline = call
        .caller_deadline
        .unwrap_or(Instant::now() + DEFAULT_TIMEOUT);
    let text = token.secret().to_owned();
    let call = Call {
        client: clients
            .for_identity(&Identity::Token(token))?
            .client
            .until(deadline),
        ..call.clone()
    };
    let header = call.linearizable_header().await?;
    Ok(AuthenticateResponse {
        header: call.response_header(&header, header.revision),
        token: text,
    })
}

pub(crate) async fn auth_status(
    call: Call,
    _: AuthStatusRequest,
) -> Result<AuthStatusResponse, Status> {
    let login = call.front_end.clients.auth_callbacks();
    let needs_login = call.connection.security.tls || !(login.accepts_plaintext)();
    let header = if needs_login && call.user.identity == Identity::Node {
        // Give a client that has not logged in an empty header, so that it learns only the status.
        // Contact other nodes for it only while authentication is disabled.
        if !(login.is_auth_enabled)() {
            call.sync_users().await?;
        }
        Some(ResponseHeader::default())
    } else {
        let now = call.catch_up_with_leader().await?;
        call.response_header(&now, now.revision)
    };

    Ok(AuthStatusResponse {
        header,
        enabled: (login.is_auth_enabled)(),
        auth_revision: 1,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use hyper::header::{HeaderName, HeaderValue};
    use raft_net_tcp::Security;
    use tokio::sync::watch;

    use super::super::ConnectionSlot;
    use super::*;
    use raft_kv_client::Options;

    /// Returns callbacks that accept one token, and count the clients that they create.
    fn auth_callbacks(
        valid_token: &Token,
        accepts_plaintext: &Arc<AtomicBool>,
        clients_created: &Arc<AtomicUsize>,
    ) -> AuthCallbacks {
        let valid_token = valid_token.clone();
        let accepts_plaintext = accepts_plaintext.clone();
        let clients_created = clients_created.clone();
        AuthCallbacks {
            check_host: Box::new(|_, _| Ok(())),
            may_lack_users: Box::new(|| false),
            admits_user: Box::new(|_| true),
            is_token_valid: Box::new(move |token| *token == valid_token),
            log_failed_login: Box::new(|_, _, _| {}),
            password_salt: Arc::new(|_| None),
            is_auth_enabled: Box::new(|| true),
            accepts_plaintext: Box::new(move || accepts_plaintext.load(Ordering::Relaxed)),
            connect: Box::new(move |_| {
                clients_created.fetch_add(1, Ordering::Relaxed);
                Client::connect(["127.0.0.1:1"], Options::default()).ok()
            }),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_authenticated_users_get_cached_clients() {
        let token = Token::generate("web").unwrap();
        let accepts_plaintext = Arc::default();
        let clients_created = Arc::default();
        let clients =
            ClientCache::new(auth_callbacks(&token, &accepts_plaintext, &clients_created)).unwrap();
        let connection = |tls| {
            let security = Security {
                tls,
                certificate: None,
            };
            let shutdown = watch::channel(()).1;
            let group = ConnectionSlot::default();
            let budgets = crate::EtcdBudgets::new(&raft_node_protocol::budget::Budgets::default());
            ClientConnection::new(security, shutdown, Arc::default(), group, &budgets)
        };
        let identify_by = |name, tls, token: &str| {
            let token = HeaderValue::from_str(token).unwrap();
            let headers = HeaderMap::from_iter([(HeaderName::from_static(name), token)]);
            clients
                .auth_callbacks()
                .identify_sender(&headers, &connection(tls))
        };
        let identify = |tls, token: &str| identify_by("authorization", tls, token);
        let secret = token.secret();
        let unknown_token = Token::generate("web").unwrap();
        assert_eq!(identify(true, unknown_token.secret()), Err(INVALID_TOKEN));
        assert_eq!(identify(true, "x"), Err(INVALID_TOKEN));
        // Without TLS, an eavesdropper could have read the token.
        assert_eq!(identify(false, secret), Err(USER_NAME_EMPTY));
        let anonymous = clients
            .auth_callbacks()
            .identify_sender(&HeaderMap::new(), &connection(true));
        assert_eq!(anonymous, Err(USER_NAME_EMPTY));
        assert_eq!(clients_created.load(Ordering::Relaxed), 1);

        let web = identify(true, secret).unwrap();
        for name in [
            "token",
            "authorization",
            "grpc-metadata-token",
            "grpc-metadata-authorization",
        ] {
            for text in [secret.to_owned(), format!("Bearer {secret}")] {
                assert_eq!(identify_by(name, true, &text), Ok(web.clone()), "{name}");
            }
            assert_eq!(identify_by(name, true, "x"), Err(INVALID_TOKEN), "{name}");
        }
        // Other nodes may have no TLS, so this node does not forward the token.
        accepts_plaintext.store(true, Ordering::Relaxed);
        assert!(clients.for_identity(&web).is_ok());
        assert_eq!(clients_created.load(Ordering::Relaxed), 1);
        accepts_plaintext.store(false, Ordering::Relaxed);
        for _ in 0..2 {
            assert!(clients.for_identity(&web).is_ok());
            assert_eq!(clients_created.load(Ordering::Relaxed), 2);
        }

        // An identity keeps its client while it has a connection, however many others come and go.
        let user = |number: usize| Identity::User(number.to_string());
        let connections: Vec<_> = (0..1000).map(|_| connection(true)).collect();
        for _ in 0..2 {
            for (number, connection) in connections.iter().enumerate() {
                clients.for_connection(&user(number), connection).unwrap();
            }
            assert_eq!(clients_created.load(Ordering::Relaxed), 1002);
        }

        // Identities that share one connection keep their clients too, until they are idle.
        for number in (1000..1300).cycle().take(900) {
            clients
                .for_connection(&user(number), &connections[0])
                .unwrap();
        }
        assert_eq!(clients_created.load(Ordering::Relaxed), 1302);

        drop(connections);
        for _ in 0..2 {
            tokio::time::advance(IDLE_IDENTITY_LIFETIME).await;
            clients.for_identity(&web).unwrap();
        }
        assert_eq!(clients.users.lock().unwrap().by_identity.len(), 1);
    }
}
