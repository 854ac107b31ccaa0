//! Removed users and nodes lose their access at once, and so do clients without TLS when
//! authentication is enabled.

use std::time::Duration;

use raft_kv::client::{Client, raw};
use raft_kv_api::access::encode_hello;
use raft_kv_api::*;
use raft_net_tcp::{Dial, ProcessIdentity, Role};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use xtask_testing::http::Http;

use super::{RawConnection, add_worker, change_access, read};
use crate::http;
use crate::node_harness::{
    SHORT_TIMEOUT, long_timeout_options, network_with_long_timeouts, wait_for_some, wait_until,
    with_timeout,
};
use crate::serve_cluster::peer_hello;
use crate::tls::{self, Nodes};

/// An attacker may control the machine of a removed node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn the_certificate_of_a_removed_node_is_rejected() {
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
    with_timeout(raw::admin(&admin, remove)).await.unwrap();
    assert_eq!(pages(leader).await, 401);
    // The other member may learn of the removal a moment later.
    with_timeout(async { while pages(other).await != 401 {} }).await;
    // The removed node itself still accepts its certificate, so ask only the members.
    let mut options = long_timeout_options();
    options.tls_dir = Some(certificate);
    let members = [leader, other].map(|id| nodes.cluster[&id].clone());
    let new = Client::connect(members, options)
        .unwrap()
        .timeout(SHORT_TIMEOUT);
    wait_until(async || {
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
async fn requests_through_a_removed_node_fail_as_unavailable_and_not_as_forbidden() {
    let nodes = Nodes::start(|config| config).await;
    let certificates = nodes.ca.user("admin");
    let admin = nodes.client(Some(certificates.clone()));
    let leader = wait_for_some(async || admin.leader().await).await;
    let removed = 1 + leader.node % 3;
    let remove = Admin::RemoveMember {
        id: removed,
        force: false,
    };
    with_timeout(raw::admin(&admin, remove)).await.unwrap();

    // This is how the removed node forwards the connection of a native client.
    let of_node = nodes.certificates(&format!("node-{removed}"));
    let mut forwarded =
        RawConnection::connect(&leader.address, &of_node, encode_hello("admin", None))
            .await
            .unwrap();
    forwarded.send(1, &read(KeyRange::Key("a".into()), 0)).await;
    assert_eq!(forwarded.next_response().await, None);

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
async fn queued_requests_are_not_executed_after_their_permission_is_revoked() {
    let nodes = Nodes::start_open(tls::with_short_election_timeout).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let token = add_worker(&admin).await;
    with_timeout(admin.put("/a", "1")).await.unwrap();
    let leader = with_timeout(admin.leader()).await.unwrap();
    // The leader rejects admin requests until it has caught up after its start.
    with_timeout(raw::admin(&admin, Admin::HashState))
        .await
        .unwrap();
    let certificates = nodes.ca.user("worker");
    let by_token = encode_hello("worker", Some(&token));
    let mut thief = RawConnection::connect(&leader.address, &certificates, by_token)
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
    let mut worker = RawConnection::connect(&leader.address, &certificates, hello)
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
    change_access(&admin, |access| {
        access.users.get_mut("worker").unwrap().tokens.clear();
        access.auth_enabled = true;
    })
    .await;
    while let Some((number, response)) = thief.next_response().await {
        // The node may reject the last request before it closes the connection.
        assert!(number < 9999 || response.is_err(), "{response:?}");
    }
    let rejected = loop {
        match worker
            .next_response()
            .await
            .expect("an answer to each request")
        {
            (99, response) => break response,
            (_, response) => assert!(response.is_err(), "{response:?}"),
        }
    };
    assert!(
        matches!(rejected, Err(RequestError::App(KvError::Forbidden(_)))),
        "{rejected:?}"
    );
}

/// Nodes that migrate to TLS trust all plaintext connections, including those that claim to be
/// nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn enabling_authentication_closes_connections_without_tls() {
    let nodes = Nodes::start(tls::with_tls_migration).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let plain = nodes.client(None);
    let written = with_timeout(plain.put("/secret", "1")).await.unwrap();
    let address = &nodes.cluster[&1];
    // The id of a connected member would be rejected in any case.
    let identity = ProcessIdentity {
        cluster: written.header.cluster,
        node: 9,
        ..ProcessIdentity::default()
    };
    let claims = move || peer_hello(identity);
    let dial = Dial::new(network_with_long_timeouts(), Role::Peer, claims);
    let mut peer = with_timeout(dial.connect(address)).await.unwrap();
    let status = |address: String, path: &'static str| async move {
        let asked = tokio::task::spawn_blocking(move || http::get(&address, path).status);
        with_timeout(asked).await.unwrap()
    };
    assert_eq!(status(address.clone(), "/metrics").await, 200);

    change_access(&admin, |access| access.auth_enabled = true).await;
    with_timeout(async { while peer.receiver.recv().await.is_ok() {} }).await;
    let error = with_timeout(dial.connect(address))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("TLS only"), "{error}");
    let short = plain.timeout(Duration::from_secs(2));
    with_timeout(short.get("/secret")).await.unwrap_err();
    let node = Http::plain(address);
    let range = spawn_blocking(move || node.post("/v3/kv/range", r#"{"key":"AA=="}"#));
    assert_ne!(with_timeout(range).await.unwrap().unwrap().status, 200);
    for (path, expected) in [
        ("/", 403),
        ("/metrics", 403),
        ("/status.json", 403),
        ("/livez", 200),
    ] {
        assert_eq!(status(address.clone(), path).await, expected, "{path}");
    }
    // The nodes themselves go on with TLS.
    with_timeout(admin.put("/secret", "2")).await.unwrap();
}

/// An attacker may have the certificate of a removed user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_removed_user_does_not_see_the_status_pages() {
    let nodes = Nodes::start_open(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(admin.put("/a", "1")).await.unwrap();
    let status = async |user: &str| {
        let certificate = nodes.ca.user(user);
        let address = nodes.cluster[&1].clone();
        let asked = spawn_blocking(move || tls::metrics_status(&certificate, &address));
        with_timeout(asked).await.unwrap()
    };
    assert_eq!(status("web").await, 200);
    change_access(&admin, |access| {
        access.removed.insert("web".into());
    })
    .await;
    // The node may learn of the removal a moment after the response to the change.
    with_timeout(async { while status("web").await != 401 {} }).await;
    assert_eq!(status("worker").await, 200);
}
