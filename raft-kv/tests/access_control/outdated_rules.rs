//! A node that may have missed a change of the permissions does not trust its own copy.

use std::fs;
use std::time::Duration;

use raft_kv::ServerConfig;
use raft_kv::client::{Client, Options, ReadError, WatchError, raw};
use raft_kv_api::access::{Token, encode_hello};
use raft_kv_api::*;
use raft_net_tcp::{Dial, Local, ProcessIdentity, Role};
use tokio::time::sleep;
use xtask_process::hermetic_command;

use super::{RawConnection, change_access, lone_node_missing_a_token};
use crate::node_harness::{
    WAIT_TIMEOUT, network_with_long_timeouts, wait_for_some, wait_until, with_timeout,
};
use crate::tls::{self, Nodes};

async fn assert_refuses_plaintext_peer(address: &str) {
    let claims = || {
        Local::new(
            raft_kv_api::wire::PROTOCOL_VERSIONS,
            ProcessIdentity::default(),
        )
    };
    let peer = Dial::new(network_with_long_timeouts(), Role::Peer, claims);
    let error = with_timeout(peer.connect(address))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("TLS only"), "{error}");
}

/// The newest snapshot of a node may predate the enabling of authentication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_that_restarts_without_a_leader_does_not_trust_its_old_permissions() {
    let early = |mut config: ServerConfig| {
        config.node.snapshot_every = 40;
        config.node.snapshot_tail = 0;
        config
    };
    let mut nodes = Nodes::start_open(early).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(admin.put("/secret", "1")).await.unwrap();
    for number in 0..45 {
        let put = admin.put("/other", number.to_string());
        with_timeout(put).await.unwrap();
    }
    // Use a follower, because a leader transfers leadership when it stops. The entry for that would
    // show that the enabling of authentication is committed.
    let leader = wait_for_some(async || admin.leader().await).await.node;
    let alone = 1 + leader % 3;
    let other_follower = 1 + alone % 3;
    let address = nodes.cluster[&alone].clone();
    let status = || async { with_timeout(raw::status(&admin, &address)).await.unwrap() };
    while status().await.first == 1 {
        sleep(Duration::from_millis(20)).await;
    }
    // The commit must wait for this node. Otherwise, it may write the entry together with a commit
    // index that covers it.
    nodes.stop(other_follower).await;
    change_access(&admin, |access| {
        access.users.insert("web".into(), User::default());
        access.auth_enabled = true;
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
    copy.arg("-a").args([&dir, &crashed]);
    assert!(copy.status().unwrap().success());
    for id in [alone, leader] {
        nodes.stop(id).await;
    }
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&crashed, &dir).unwrap();

    // An operator has forgotten to turn the TLS migration off.
    let config =
        tls::with_short_election_timeout(tls::with_tls_migration(early(nodes.config(alone))));
    nodes.start_node_with(alone, config).await;
    assert_refuses_plaintext_peer(&address).await;
    // The node has the keys, and does not know that authentication is enabled.
    let started = status().await;
    assert_eq!(started.keys(), Some(2));
    assert_eq!(started.access, Some(AccessMode::AuthDisabled));
    let at_node = |user| {
        let mut options = Options::default();
        options.timeout = Duration::from_secs(2);
        options.tls_dir = Some(nodes.ca.user(user));
        Client::connect([address.clone()], options).unwrap()
    };
    for user in ["web", "stranger"] {
        let client = at_node(user);
        let read = with_timeout(client.get("/secret").stale()).await;
        assert!(matches!(read, Err(ReadError::Unavailable(_))), "{read:?}");
        let told = with_timeout(client.watch("/secret").from(1)).await;
        assert!(matches!(told, Err(WatchError::Unavailable(_))), "{told:?}");
    }
    // The owner of the data can see it as soon as there is a leader.
    let admin = at_node("admin").timeout(WAIT_TIMEOUT);
    let web = at_node("web").timeout(WAIT_TIMEOUT);
    for id in [leader, other_follower] {
        nodes.start_node_with(id, early(nodes.config(id))).await;
    }
    let found = with_timeout(admin.get("/secret").stale());
    assert_eq!(found.await.unwrap().kv.unwrap().value, "1");
    let rejected = with_timeout(web.get("/secret").stale()).await.unwrap_err();
    assert_eq!(rejected.to_string(), r#"user web may not read "/secret""#);
    change_access(&admin, |access| access.auth_enabled = false).await;
    while note.exists() {
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_that_has_not_caught_up_rejects_unknown_tokens_only_temporarily() {
    let (mut nodes, token) = lone_node_missing_a_token().await;
    let address = nodes.cluster[&1].clone();
    let hello = || encode_hello("worker", Some(&token));

    // With a certificate, the response to the first request reports the temporary error.
    let certificates = nodes.ca.user("worker");
    let mut raw = RawConnection::connect(&address, &certificates, hello())
        .await
        .unwrap();
    raw.send(1, &Request::Status).await;
    let response = raw.next_response().await;
    let is_temporary = matches!(response, Some((1, Err(RequestError::NotNow(_)))));
    assert!(is_temporary, "{response:?}");
    assert_eq!(raw.next_response().await, None);

    // Without a certificate, the handshake reports it.
    fs::remove_file(certificates.join("tls.crt")).unwrap();
    fs::remove_file(certificates.join("tls.key")).unwrap();
    let rejection = async |hello| {
        RawConnection::connect(&address, &certificates, hello)
            .await
            .err()
    };
    let why = rejection(hello()).await.unwrap();
    assert!(why.contains("not caught up"), "{why}");

    nodes.start_node_with(2, nodes.config(2)).await;
    wait_until(async || rejection(hello()).await.is_none()).await;
    let made_up = Token::generate("worker").unwrap();
    wait_until(async || {
        let why = rejection(encode_hello("worker", Some(&made_up))).await;
        why.unwrap().contains("the token is not valid")
    })
    .await;
}
