//! Access control (RBAC) on real nodes with certificates. `raft-kv/store/service/src/access_tests`
//! has every kind of request.

mod outdated_rules;
mod permissions;
mod revocation;
mod tokens;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv::client::{Client, ReadError};
use raft_kv_api::access::Token;
use raft_kv_api::wire::{self, UNSOLICITED_REQUEST_ID, kind};
use raft_kv_api::*;
use raft_net_tcp::tls::Tls;
use raft_net_tcp::{Dial, Link, Local, ProcessIdentity, Role};
use xtask_testing::certificates::Authority;

use crate::node_harness::{
    SHORT_TIMEOUT, long_timeout_options, network_with_long_timeouts, with_timeout,
};
use crate::tls::Nodes;

pub(crate) fn user_with_grants(grants: &[(Permissions, &str)]) -> User {
    let grant = |(permissions, prefix): &(Permissions, &str)| KeyGrant {
        permissions: *permissions,
        keys: KeyRange::Prefix((*prefix).to_owned().into()),
    };
    User {
        grants: grants.iter().map(grant).collect(),
        ..User::default()
    }
}

/// Adds a user who may read and write everything under `/`. Returns a token of the user.
async fn add_worker(admin: &Client) -> Token {
    let token = Token::generate("worker").unwrap();
    change_access(admin, |access| {
        let mut worker = user_with_grants(&[(Permissions::ReadWrite, "/")]);
        worker.tokens.push(stored_token(&token));
        access.users.insert("worker".into(), worker);
    })
    .await;
    token
}

/// Changes the access document.
pub(crate) async fn change_access(admin: &Client, change: impl FnOnce(&mut Access)) {
    let known = with_timeout(admin.access()).await.unwrap();
    let mut access = known.access().unwrap();
    change(&mut access);
    with_timeout(admin.set_access(known.version, &access))
        .await
        .unwrap();
}

pub(crate) fn stored_token(token: &Token) -> AccessToken {
    AccessToken {
        hash: token.hash(),
        created_seconds: 1,
        expires_seconds: None,
        password_salt: None,
    }
}

/// A client with a token, and a directory that has only the `ca.crt`.
fn client_with_token(endpoints: Vec<String>, home: &Path, ca: &Authority, token: &Token) -> Client {
    let dir = home.join("ca-only");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
    let mut options = long_timeout_options();
    options.tls_dir = Some(dir);
    options.token = Some(token.clone());
    Client::connect(endpoints, options).unwrap()
}

/// Whether no node lets a client connect, because its token is not valid.
async fn is_token_rejected(client: &Client) -> bool {
    let get = client.timeout(SHORT_TIMEOUT).get("/web/a");
    match with_timeout(get).await {
        Err(ReadError::Unavailable(why)) => format!("{why:?}").contains("the token is not valid"),
        // An open connection ends with this error.
        Err(ReadError::Rejected(RequestError::Unauthenticated)) => true,
        _ => false,
    }
}

/// A raw client connection, for requests that break the rules of the client library.
struct RawConnection(Link);

impl RawConnection {
    async fn connect(address: &str, certificates: &Path, hello: Bytes) -> Result<Self, String> {
        let claims = move || Local {
            application: hello.clone(),
            ..Local::new(
                raft_kv_api::wire::PROTOCOL_VERSIONS,
                ProcessIdentity::default(),
            )
        };
        let dial = Dial::new(network_with_long_timeouts(), Role::Client, claims)
            .transport(Arc::new(Tls::for_client(certificates).unwrap()));
        let link = with_timeout(dial.connect(address)).await;
        link.map(Self).map_err(|error| error.to_string())
    }

    /// Sends a request. Errors are ignored, because the node may have closed the connection
    /// already.
    async fn send(&self, number: u64, request: &Request) {
        let request = Bytes::from(wire::encode_request(request).concat());
        let _ = with_timeout(self.0.sender.send(kind::REQUEST, number, request)).await;
    }

    /// The next response, with the number of its request. None if the connection has ended.
    async fn next_response(&mut self) -> Option<(u64, Result<Reply, RequestError>)> {
        loop {
            let frame = with_timeout(self.0.receiver.recv()).await.ok()?;
            if frame.request_id != UNSOLICITED_REQUEST_ID {
                let response = wire::decode_response(frame.body).unwrap();
                return Some((frame.request_id, response.body));
            }
        }
    }
}

/// A stale read that waits until the node has applied this entry.
fn read(keys: KeyRange, min_applied: u64) -> Request {
    Request::App(KvRequest::Read {
        query: Query::new(keys),
        freshness: Freshness::Stale,
        min_applied,
    })
}

/// Returns a cluster in which only node 1 runs, and a token that was added while node 1 was down.
pub(crate) async fn lone_node_missing_a_token() -> (Nodes, Token) {
    let mut nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    for node in nodes.running.values() {
        with_timeout(node.ready()).await.unwrap();
    }

    nodes.stop(1).await;
    let token = add_worker(&admin).await;
    nodes.stop(2).await;
    nodes.stop(3).await;

    nodes.start_node_with(1, nodes.config(1)).await;
    (nodes, token)
}
