//! Access control (RBAC) on real nodes with certificates. `raft-kv/service/src/access_tests` has
//! every kind of request.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_kv::ServerConfig;
use raft_kv::client::{
    Cause, Client, ConnectError, LockError, Options, ReadError, WatchError, WriteError,
    WriteRefusal, raw,
};
use raft_kv_api::access::{Token, encode_hello};
use raft_kv_api::wire::{self, NOT_ASKED, kind};
use raft_kv_api::*;
use raft_net_tcp::tls::Tls;
use raft_net_tcp::{Dial, Link, Local, ProcessIdentity, Role};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use xtask_fixtures::certificates::Authority;
use xtask_fixtures::free_ports;
use xtask_http::Http;
use xtask_process::{Signal, hermetic_command};

use crate::nodes::{SHORT_TIMEOUT, WAIT_TIMEOUT, found, patient, patient_network, soon, until};
use crate::tls::{self, Nodes};
use crate::{binary, http};

pub(crate) fn user(grants: &[(Rights, &str)]) -> User {
    let grant = |(rights, prefix): &(Rights, &str)| KeyGrant {
        rights: *rights,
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
    change(admin, |access| {
        let mut worker = user(&[(Rights::ReadWrite, "/")]);
        worker.tokens.push(known(&token));
        access.users.insert("worker".into(), worker);
    })
    .await;
    token
}

/// Changes the access document.
pub(crate) async fn change(admin: &Client, change: impl FnOnce(&mut Access)) {
    let known = soon(admin.access()).await.unwrap();
    let mut access = known.access().unwrap();
    change(&mut access);
    soon(admin.set_access(known.version, &access))
        .await
        .unwrap();
}

pub(crate) fn known(token: &Token) -> AccessToken {
    AccessToken {
        hash: token.hash(),
        created_seconds: 1,
        expires_seconds: None,
        password_salt: None,
    }
}

/// A client with a token, and a directory that has only the `ca.crt`.
fn by_token(endpoints: Vec<String>, home: &Path, ca: &Authority, token: &Token) -> Client {
    let dir = home.join("ca-only");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
    let mut options = patient();
    options.tls_dir = Some(dir);
    options.token = Some(token.clone());
    Client::connect(endpoints, options).unwrap()
}

/// Whether no node lets a client connect, because its token is not valid.
async fn is_kept_out(client: &Client) -> bool {
    let get = client.timeout(SHORT_TIMEOUT).get("/web/a");
    match soon(get).await {
        Err(ReadError::Unavailable(why)) => format!("{why:?}").contains("the token is not valid"),
        // An open connection ends with this error.
        Err(ReadError::Refused(RequestError::Unauthenticated)) => true,
        _ => false,
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn users_may_do_only_what_is_granted() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let web = nodes.client(Some(nodes.ca.user("web")));
    // While authentication is disabled, every client with a certificate has full access, but may
    // not change the access document.
    soon(web.put("/secret/a", "1")).await.unwrap();
    let document = Access::default();
    assert!(matches!(
        soon(web.set_access(0, &document)).await,
        Err(WriteError::Refused(WriteRefusal::Request(
            RequestError::App(KvError::Forbidden(_))
        )))
    ));
    let token = Token::generate("worker").unwrap();
    change(&admin, |access| {
        let all = user(&[(Rights::ReadWrite, "/web/")]);
        access.users.insert("web".into(), all);
        let mut worker = user(&[(Rights::Read, "/web/")]);
        worker.tokens.push(known(&token));
        access.users.insert("worker".into(), worker);
        access.closed = true;
    })
    .await;
    soon(web.put("/web/a", "1")).await.unwrap();
    let refused = soon(web.put("/secret/a", "2")).await.unwrap_err();
    assert_eq!(refused.to_string(), r#"user web may not write "/secret/a""#);
    let refused = soon(web.get("/secret/a")).await.unwrap_err();
    assert_eq!(refused.to_string(), r#"user web may not read "/secret/a""#);

    // A grant on keys also covers locks with such names.
    let lock = soon(web.lock("/web/lock").acquire()).await.unwrap();
    soon(lock.release()).await.unwrap();
    let refused = soon(web.lock("/lock").acquire()).await;
    assert!(matches!(refused, Err(LockError::Refused(_))), "{refused:?}");

    // The token works at every node, though followers learn of it a moment later.
    let endpoints: Vec<String> = nodes.cluster.values().cloned().collect();
    let home = tempfile::tempdir().unwrap();
    let worker = by_token(endpoints.clone(), home.path(), &nodes.ca, &token);
    let found = soon(worker.get("/web/a").stale()).await.unwrap();
    assert_eq!(found.kv.unwrap().value, "1");
    // A token that nobody has created, and a certificate that the document does not name.
    let other = Token::generate("worker").unwrap();
    let stranger = by_token(endpoints, home.path(), &nodes.ca, &other);
    assert!(is_kept_out(&stranger).await);
    let stranger = nodes.client(Some(nodes.ca.user("stranger")));
    let refused = soon(stranger.put("/web/a", "2")).await.unwrap_err();
    assert_eq!(refused.to_string(), "unknown user stranger");

    // A permission is revoked while a watch runs and writes continue.
    let mut watch = web.watch(KeyRange::Prefix("/web/".into())).await.unwrap();
    soon(admin.put("/web/b", "before")).await.unwrap();
    soon(watch.next()).await.unwrap();
    change(&admin, |access| {
        access.users.insert("web".into(), User::default());
        access.users.get_mut("worker").unwrap().tokens.clear();
    })
    .await;
    soon(admin.put("/web/b", "after")).await.unwrap();
    let end = soon(watch.next()).await;
    assert!(
        matches!(
            &end,
            Err(WatchError::Refused(RequestError::App(KvError::Forbidden(
                _
            ))))
        ),
        "{end:?}"
    );
    assert!(is_kept_out(&worker).await);
}

/// A raw client connection, for requests that break the rules of the client library.
struct Raw(Link);

impl Raw {
    async fn connect(address: &str, certificates: &Path, hello: Bytes) -> Result<Self, String> {
        let claims = move || Local {
            application: hello.clone(),
            ..Local::new(raft_kv_api::wire::PROTOCOL, ProcessIdentity::default())
        };
        let dial = Dial::new(patient_network(), Role::Client, claims)
            .transport(Arc::new(Tls::for_client(certificates).unwrap()));
        let link = soon(dial.connect(address)).await;
        link.map(Self).map_err(|error| error.to_string())
    }

    /// Sends a request. Errors are ignored, because the node may have closed the connection
    /// already.
    async fn send(&self, number: u64, request: &Request) {
        let request =
            Bytes::from(wire::encode_request(request, wire::ProtocolVersion::NEWEST).concat());
        let _ = soon(self.0.sender.send(kind::REQUEST, number, request)).await;
    }

    /// The next response, with the number of its request. None if the connection has ended.
    async fn answer(&mut self) -> Option<(u64, Result<Reply, RequestError>)> {
        loop {
            let frame = soon(self.0.receiver.recv()).await.ok()?;
            if frame.request_id != NOT_ASKED {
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

/// The newest snapshot of a node may predate the enabling of authentication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_that_starts_alone_does_not_trust_its_old_rights() {
    let early = |mut config: ServerConfig| {
        config.node.snapshot_every = 40;
        config.node.snapshot_tail = 0;
        config
    };
    let mut nodes = Nodes::start(early).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    soon(admin.put("/secret", "1")).await.unwrap();
    for number in 0..45 {
        let put = admin.put("/other", number.to_string());
        soon(put).await.unwrap();
    }
    // Use a follower, because a leader transfers leadership when it stops. The entry for that would
    // show that the enabling of authentication is committed.
    let alone = 1 + found(async || admin.leader().await).await.node % 3;
    let address = nodes.cluster[&alone].clone();
    let status = || async { soon(raw::status(&admin, &address)).await.unwrap() };
    while status().await.first == 1 {
        sleep(Duration::from_millis(20)).await;
    }
    change(&admin, |access| {
        access.users.insert("web".into(), User::default());
        access.closed = true;
    })
    .await;
    let note = nodes.config(alone).node.data_dir.join("access-closed");
    while !note.exists() {
        sleep(Duration::from_millis(20)).await;
    }

    // A clean stop stores the commit index, so keep the files as a crash would leave them.
    let dir = nodes.config(alone).node.data_dir;
    let crashed = dir.with_extension("crashed");
    let mut copy = hermetic_command("cp");
    assert!(
        copy.arg("-a")
            .args([&dir, &crashed])
            .status()
            .unwrap()
            .success()
    );
    let others = [1 + alone % 3, 1 + (alone + 1) % 3];
    for id in [alone, others[0], others[1]] {
        nodes.stop(id).await;
    }
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&crashed, &dir).unwrap();

    // An operator has forgotten to turn the TLS migration off.
    let config = tls::hasty(tls::migrating(early(nodes.config(alone))));
    nodes.again(alone, config).await;
    let claims = || Local::new(raft_kv_api::wire::PROTOCOL, ProcessIdentity::default());
    let peer = Dial::new(patient_network(), Role::Peer, claims);
    let error = soon(peer.connect(&address)).await.unwrap_err().to_string();
    assert!(error.contains("TLS only"), "{error}");
    // The node has the keys, and does not know that authentication is enabled.
    let started = status().await;
    assert_eq!((started.keys(), started.access), (Some(2), None));
    let at_node = |user| {
        let mut options = Options::default();
        options.timeout = Duration::from_secs(2);
        options.tls_dir = Some(nodes.ca.user(user));
        Client::connect([address.clone()], options).unwrap()
    };
    for user in ["web", "stranger"] {
        let client = at_node(user);
        let read = soon(client.get("/secret").stale()).await;
        assert!(matches!(read, Err(ReadError::Unavailable(_))), "{read:?}");
        let told = soon(client.watch("/secret").from(1)).await;
        assert!(matches!(told, Err(WatchError::Unavailable(_))), "{told:?}");
    }
    // The owner of the data can see it as soon as there is a leader.
    let admin = at_node("admin").timeout(WAIT_TIMEOUT);
    let web = at_node("web").timeout(WAIT_TIMEOUT);
    for id in others {
        nodes.again(id, early(nodes.config(id))).await;
    }
    let found = soon(admin.get("/secret").stale());
    assert_eq!(found.await.unwrap().kv.unwrap().value, "1");
    let refused = soon(web.get("/secret").stale()).await.unwrap_err();
    assert_eq!(refused.to_string(), r#"user web may not read "/secret""#);
    change(&admin, |access| access.closed = false).await;
    while note.exists() {
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_that_has_not_caught_up_denies_no_token_for_good() {
    let (mut nodes, token) = alone_without_token().await;
    let address = nodes.cluster[&1].clone();
    let hello = || encode_hello("worker", Some(&token));

    // With a certificate, the response to the first request reports the temporary error.
    let certificates = nodes.ca.user("worker");
    let mut raw = Raw::connect(&address, &certificates, hello())
        .await
        .unwrap();
    raw.send(1, &Request::Status).await;
    let answer = raw.answer().await;
    let is_temporary = matches!(answer, Some((1, Err(RequestError::NotNow(_)))));
    assert!(is_temporary, "{answer:?}");
    assert_eq!(raw.answer().await, None);

    // Without a certificate, the handshake reports it.
    fs::remove_file(certificates.join("tls.crt")).unwrap();
    fs::remove_file(certificates.join("tls.key")).unwrap();
    let refusal = async |hello| Raw::connect(&address, &certificates, hello).await.err();
    let why = refusal(hello()).await.unwrap();
    assert!(why.contains("not caught up"), "{why}");

    nodes.again(2, nodes.config(2)).await;
    until(async || refusal(hello()).await.is_none()).await;
    let made_up = Token::generate("worker").unwrap();
    until(async || {
        let why = refusal(encode_hello("worker", Some(&made_up))).await;
        why.unwrap().contains("the token is not valid")
    })
    .await;
}

/// Returns a cluster in which only node 1 runs, and a token that was added while node 1 was down.
pub(crate) async fn alone_without_token() -> (Nodes, Token) {
    let mut nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    for node in nodes.running.values() {
        soon(node.ready()).await.unwrap();
    }

    nodes.stop(1).await;
    let token = add_worker(&admin).await;
    nodes.stop(2).await;
    nodes.stop(3).await;

    nodes.again(1, nodes.config(1)).await;
    (nodes, token)
}

/// An attacker may control the machine of a removed node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn the_certificate_of_a_removed_node_is_refused() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    admin.put("a", "1").await.unwrap();
    let leader = admin.leader().await.unwrap().node;
    let removed = 1 + leader % 3;
    let other = 1 + (leader + 1) % 3;
    let certificate = nodes.certificates(&format!("node-{removed}"));
    let stolen = nodes.client(Some(certificate.clone()));
    assert_eq!(stolen.get("a").await.unwrap().kv.unwrap().value, "1");
    let pages = async |id: u64| {
        let certificate = certificate.clone();
        let address = nodes.cluster[&id].clone();
        let asked = spawn_blocking(move || tls::metrics_status(&certificate, &address));
        asked.await.unwrap()
    };
    assert_eq!(pages(leader).await, 200);
    let remove = Admin::RemoveMember {
        id: removed,
        force: false,
    };
    soon(raw::admin(&admin, remove)).await.unwrap();
    assert_eq!(pages(leader).await, 401);
    // The other member may learn of the removal a moment later.
    soon(async { while pages(other).await != 401 {} }).await;
    // The removed node itself still accepts its certificate, so ask only the members.
    let mut options = patient();
    options.tls_dir = Some(certificate);
    let members = [leader, other].map(|id| nodes.cluster[&id].clone());
    let new = Client::connect(members, options)
        .unwrap()
        .timeout(SHORT_TIMEOUT);
    until(async || {
        let error = new.get("a").await.unwrap_err().to_string();
        error.contains("a node that is not a member")
    })
    .await;
    let before = admin.access().await.unwrap();
    let access = before.access().unwrap();
    let set = new.set_access(before.version, &access).await;
    set.unwrap_err();
    assert_eq!(admin.access().await.unwrap().version, before.version);
    // The connection that was open has ended.
    let open = stolen.timeout(Duration::from_secs(1));
    open.put("a", "2").await.unwrap_err();
    assert_eq!(admin.get("a").await.unwrap().kv.unwrap().value, "1");
}

/// A node learns of its removal later than the leader, and passes requests on until then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn valid_users_of_a_removed_node_get_no_denial() {
    let nodes = Nodes::start(|config| config).await;
    let certificates = nodes.ca.user("admin");
    let admin = nodes.client(Some(certificates.clone()));
    let leader = found(async || admin.leader().await).await;
    let removed = 1 + leader.node % 3;
    let remove = Admin::RemoveMember {
        id: removed,
        force: false,
    };
    soon(raw::admin(&admin, remove)).await.unwrap();

    // This is how the removed node forwards the connection of a native client.
    let of_node = nodes.certificates(&format!("node-{removed}"));
    let mut forwarded = Raw::connect(&leader.address, &of_node, encode_hello("admin", None))
        .await
        .unwrap();
    forwarded.send(1, &read(KeyRange::Key("a".into()), 0)).await;
    assert_eq!(forwarded.answer().await, None);

    let address = nodes.cluster[&removed].clone();
    let etcd_put = spawn_blocking(move || {
        let node = Http::mutual_tls(&address, &certificates).unwrap();
        node.post("/v3/kv/put", r#"{"key": "YQ=="}"#).unwrap()
    });
    let response = etcd_put.await.unwrap();
    assert_eq!(response.status, 503, "{}", response.text());
}

/// Requests that the node has received before may wait for a long time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn no_request_is_carried_out_after_the_right_to_it_has_ended() {
    let nodes = Nodes::start(tls::hasty).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let token = add_worker(&admin).await;
    soon(admin.put("/a", "1")).await.unwrap();
    let leader = soon(admin.leader()).await.unwrap();
    // The leader rejects admin requests until it has caught up after its start.
    soon(raw::admin(&admin, Admin::HashState)).await.unwrap();
    let certificates = nodes.ca.user("worker");
    let by_token = encode_hello("worker", Some(&token));
    let mut thief = Raw::connect(&leader.address, &certificates, by_token)
        .await
        .unwrap();
    // The connection reaches its limit on requests, so that the last request waits for the others.
    let all = || KeyRange::Prefix("/".into());
    for number in 1..=1024 {
        thief.send(number, &read(all(), 1 << 60)).await;
    }
    thief.send(9999, &read(all(), 0)).await;

    // Operators' commands wait for each other. This one tries to reach a silent address.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hello = encode_hello("worker", None);
    let mut worker = Raw::connect(&leader.address, &certificates, hello)
        .await
        .unwrap();
    for (number, id) in [(1, 1), (2, 2), (3, 3), (4, 1)] {
        let address = silent.local_addr().unwrap().to_string();
        let voter = true;
        let add = Admin::AddMember {
            id,
            address,
            voter,
            standby: false,
            force: false,
        };
        worker.send(number, &Request::Admin(add)).await;
    }
    sleep(Duration::from_millis(100)).await;
    let id = 1 + leader.node % 3;
    let remove = Admin::RemoveMember { id, force: true };
    worker.send(99, &Request::Admin(remove)).await;
    change(&admin, |access| {
        access.users.get_mut("worker").unwrap().tokens.clear();
        access.closed = true;
    })
    .await;
    while let Some((number, answer)) = thief.answer().await {
        // The node may reject the last request before it closes the connection.
        assert!(number < 9999 || answer.is_err(), "{answer:?}");
    }
    let refused = loop {
        match worker.answer().await.expect("an answer to each request") {
            (99, answer) => break answer,
            (_, answer) => assert!(answer.is_err(), "{answer:?}"),
        }
    };
    assert!(
        matches!(refused, Err(RequestError::App(KvError::Forbidden(_)))),
        "{refused:?}"
    );
}

/// Only the state that serves a request can judge its user, because a follower may not know a new
/// user yet.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_confirms_nothing_for_a_stranger() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    change(&admin, |access| access.closed = true).await;
    let leader = soon(admin.leader()).await.unwrap();
    let follower = &nodes.cluster[&(1 + leader.node % 3)];
    let request = Request::Confirm {
        stale: true,
        min_applied: admin.status(&leader.address).await.unwrap().applied,
    };
    let answer_for = async |user: &str| {
        let certificates = nodes.ca.user(user);
        let mut connection = Raw::connect(follower, &certificates, encode_hello(user, None))
            .await
            .unwrap();
        connection.send(1, &request).await;
        connection.answer().await.unwrap().1
    };

    // After this, the follower knows that authentication is enabled.
    until(async || answer_for("admin").await == Ok(Reply::Confirmed)).await;

    let refused = answer_for("stranger").await.unwrap_err();
    assert_eq!(refused.to_string(), "unknown user stranger");
}

/// If the connection stayed open, clients without permissions could keep the leader busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_stranger_gets_one_answer() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    change(&admin, |access| access.closed = true).await;
    let leader = soon(admin.leader()).await.unwrap().address;
    let stranger = nodes.ca.user("stranger");
    let connect = |hello| Raw::connect(&leader, &stranger, hello);
    let mut silent = connect(encode_hello("stranger", None)).await.unwrap();
    let mut eager = connect(encode_hello("stranger", None)).await.unwrap();
    for number in 1..=1000 {
        eager.send(number, &Request::Status).await;
    }
    let first = eager.answer().await;
    assert!(matches!(
        first,
        Some((1, Err(RequestError::App(KvError::Forbidden(_)))))
    ));
    assert_eq!(eager.answer().await, None);
    // Idle connections of unknown users are closed too, because they would take the slots of
    // others.
    assert_eq!(silent.answer().await, None);

    // Without a certificate, there is no connection at all.
    fs::remove_file(stranger.join("tls.crt")).unwrap();
    fs::remove_file(stranger.join("tls.key")).unwrap();
    let token = Token::generate("admin").unwrap();
    for (hello, reason) in [
        (
            encode_hello("admin", None),
            "log in with a certificate or a token",
        ),
        (encode_hello("admin", Some(&token)), "token is not valid"),
    ] {
        let refused = connect(hello).await.err().unwrap();
        assert!(refused.contains(reason), "{refused}");
    }
}

/// Nodes that migrate to TLS trust all plaintext connections, including those that claim to be
/// nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn closing_ends_connections_without_tls() {
    let nodes = Nodes::start(tls::migrating).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let plain = nodes.client(None);
    let written = soon(plain.put("/secret", "1")).await.unwrap();
    let address = &nodes.cluster[&1];
    // The id of a connected member would be rejected in any case.
    let identity = ProcessIdentity {
        cluster: written.header.cluster,
        node: 9,
        ..ProcessIdentity::default()
    };
    let claims = move || Local::new(raft_kv_api::wire::PROTOCOL, identity);
    let dial = Dial::new(patient_network(), Role::Peer, claims);
    let mut peer = soon(dial.connect(address)).await.unwrap();
    let status = |address: String, path: &'static str| async move {
        let asked = tokio::task::spawn_blocking(move || http::get(&address, path).status);
        soon(asked).await.unwrap()
    };
    assert_eq!(status(address.clone(), "/metrics").await, 200);

    change(&admin, |access| access.closed = true).await;
    soon(async { while peer.receiver.recv().await.is_ok() {} }).await;
    let error = soon(dial.connect(address)).await.unwrap_err().to_string();
    assert!(error.contains("TLS only"), "{error}");
    let short = plain.timeout(Duration::from_secs(2));
    soon(short.get("/secret")).await.unwrap_err();
    let node = Http::plain(address);
    let range = spawn_blocking(move || node.post("/v3/kv/range", r#"{"key":"AA=="}"#));
    assert_ne!(soon(range).await.unwrap().unwrap().status, 200);
    for (path, expected) in [
        ("/", 403),
        ("/metrics", 403),
        ("/status.json", 403),
        ("/livez", 200),
    ] {
        assert_eq!(status(address.clone(), path).await, expected, "{path}");
    }
    // The nodes themselves go on with TLS.
    soon(admin.put("/secret", "2")).await.unwrap();
}

/// An attacker may have the certificate of a removed user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_removed_user_does_not_see_the_status_pages() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    soon(admin.put("/a", "1")).await.unwrap();
    let status = async |user: &str| {
        let certificate = nodes.ca.user(user);
        let address = nodes.cluster[&1].clone();
        let asked = spawn_blocking(move || tls::metrics_status(&certificate, &address));
        soon(asked).await.unwrap()
    };
    assert_eq!(status("web").await, 200);
    change(&admin, |access| {
        access.removed.insert("web".into());
    })
    .await;
    // The node may learn of the removal a moment after the response to the change.
    soon(async { while status("web").await != 401 {} }).await;
    assert_eq!(status("worker").await, 200);
}

/// Other users could learn the length of each new value from the size of the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn only_monitors_see_how_much_data_there_is() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    change(&admin, |access| {
        for name in ["web", "monitor"] {
            access.users.insert(name.into(), user(&[]));
        }
        access.closed = true;
    })
    .await;
    soon(admin.put("/secret", "value")).await.unwrap();
    let address = &nodes.cluster[&1];
    // The node may apply the changes a moment later, and measures its directory in the background.
    until(async || {
        let status = raw::status(&admin, address).await;
        status.is_ok_and(|status| status.state_bytes > 0 && status.disk_bytes > 0)
    })
    .await;

    let sees = async |name: &str| {
        let certificate = nodes.ca.user(name);
        let client = nodes.client(Some(certificate.clone()));
        let status = soon(raw::status(&client, address)).await.unwrap();
        assert_eq!(status.disk_bytes > 0, status.state_bytes > 0);
        let address = address.clone();
        let pages = spawn_blocking(move || tls::metrics_status(&certificate, &address));
        (status.disk_bytes > 0, soon(pages).await.unwrap())
    };
    // The node may learn of the new document a moment after the response to the change.
    soon(async { while sees("web").await != (false, 401) {} }).await;
    assert_eq!(sees("monitor").await, (true, 200));
    assert_eq!(sees("admin").await, (true, 200));
}

#[tokio::test]
async fn a_client_does_not_send_its_token_without_tls() {
    let mut options = Options::default();
    options.token = Some(Token::generate("web").unwrap());
    let refused = Client::connect(["127.0.0.1:1"], options).unwrap_err();
    assert_eq!(refused, ConnectError::TokenWithoutTls);
}

/// Whether any file in a directory contains a text.
fn has_text(dir: &Path, text: &str) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            has_text(&path, text)
        } else {
            contains(&fs::read(path).unwrap(), text)
        }
    })
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

/// etcd CVE-2021-28235, GHSA-528j-9r78-wffx: secrets in logs. GHSA-vjg6-93fv-qv64: logs named the
/// wrong user.
#[tokio::test]
async fn a_token_is_never_written_down() {
    let home = tempfile::tempdir().unwrap();
    let ca = Authority::new(home.path());
    let data = home.path().join("data");
    let log = home.path().join("log");
    let port = free_ports::port();
    let mut command = binary::command();
    command
        .args(binary::alone(&data, port))
        .args(["--tls-dir", ca.node(1).to_str().unwrap()])
        .env("RUST_LOG", "trace")
        .stderr(File::create(&log).unwrap());
    let mut node = xtask_process::Process::start(&mut command).unwrap();
    let endpoint = format!("127.0.0.1:{port}");
    let mut options = patient();
    options.tls_dir = Some(ca.user("admin"));
    let admin = Client::connect([endpoint.clone()], options).unwrap();
    let token = add_worker(&admin).await;
    let worker = by_token(vec![endpoint], home.path(), &ca, &token);
    soon(worker.put("/a", "1")).await.unwrap();
    let mut backup = soon(admin.backup()).await.unwrap();
    let mut saved = Vec::new();
    while let Some(chunk) = soon(backup.next()).await.unwrap() {
        saved.extend_from_slice(&chunk);
    }

    // A clean stop writes the rest of the log.
    node.signal(Signal::TERM).unwrap();
    node.wait(WAIT_TIMEOUT).unwrap();

    let secret = token.secret().rsplit_once('_').unwrap().1;
    assert!(contains(&saved, "worker") && !contains(&saved, secret));
    assert!(has_text(&data, "worker") && !has_text(&data, secret));
    let log = fs::read_to_string(log).unwrap();
    assert!(!log.contains(secret));
    let proof = format!("token {}", token.hash().id());
    let accepted = log
        .lines()
        .filter(|line| line.contains("a user has connected"));
    let accepted: Vec<&str> = accepted.collect();
    let names = |user: &str, proof: &str| {
        let has = |line: &&&str| line.contains(user) && line.contains(proof);
        accepted.iter().any(|line| has(&line))
    };
    assert!(names("worker", &proof), "{accepted:?}");
    assert!(names("admin", "certificate"), "{accepted:?}");
    // The token in an error message would be a leak, too.
    let failure = soon(worker.timeout(Duration::from_millis(300)).get("/a"))
        .await
        .unwrap_err();
    assert!(!format!("{failure} {failure:?}").contains(secret));
    assert!(matches!(&failure, ReadError::Unavailable(why) if why.cause == Cause::Deadline));
}

/// Without quotas, one user could fill `--state-max`, and no other user could write or lock.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_user_who_writes_without_end_leaves_room_for_others() {
    let nodes = Nodes::start(|mut config: ServerConfig| {
        config.state_max = 1 << 20;
        config
    })
    .await;
    let [admin, eve, web] =
        ["admin", "eve", "web"].map(|user| nodes.client(Some(nodes.ca.user(user))));
    let value = vec![0; 50_000];
    let mut count = 0;
    let refused = loop {
        match soon(eve.put(format!("eve/{count}"), value.clone())).await {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
    };
    let refused = refused.to_string();
    assert!(
        refused.contains("user eve has used up its share"),
        "{refused}"
    );
    assert!((9..=12).contains(&count), "{count}");
    soon(web.put("web/a", value.clone())).await.unwrap();
    let lock = soon(web.lock("web/lock").acquire()).await.unwrap();
    soon(lock.release()).await.unwrap();

    let data = soon(admin.access()).await.unwrap().data_bytes;
    let users: Vec<&str> = data.iter().map(|(user, _)| user.as_str()).collect();
    assert_eq!(users, ["eve", "web"]);
    change(&admin, |access| {
        let more = User {
            data_percent: Some(80),
            ..User::default()
        };
        access.users.insert("eve".into(), more);
    })
    .await;
    soon(eve.put("eve/more", value)).await.unwrap();
    let keys = KeyRange::Prefix("eve/".into());
    assert_eq!(soon(admin.delete(keys)).await.unwrap().count, count + 1);
}
