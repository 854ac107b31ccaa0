//! What each user may do and see.

use std::fs;

use raft_kv::ServerConfig;
use raft_kv::client::{LockError, WatchError, WriteError, WriteRejection, raw};
use raft_kv_api::access::{Token, encode_hello};
use raft_kv_api::*;
use tokio::task::{block_in_place, spawn_blocking};
use xtask_testing::http::Http;

use super::{
    RawConnection, add_worker, change_access, client_with_token, is_token_rejected, stored_token,
    user_with_grants,
};
use crate::node_harness::{wait_until, with_timeout};
use crate::tls::{self, Nodes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn test_writes_of_health_checks_need_no_permission() {
    let nodes = Nodes::start_open(|config| config).await;
    let certificates = nodes.ca.user("admin");
    let admin = nodes.client(Some(certificates.clone()));
    let worker = nodes.client(Some(nodes.ca.user("worker")));
    add_worker(&admin).await;

    // Each node writes in turn, when the cluster has become idle.
    let let_nodes_write = async || {
        for address in nodes.cluster.values() {
            let http = Http::mutual_tls(address, &certificates).unwrap();
            let before = with_timeout(worker.confirm_commit()).await.unwrap();
            wait_until(async || {
                let health = block_in_place(|| http.get("/health").unwrap());
                let status = admin.status(address).await;
                health.status == 200 && status.is_ok_and(|status| status.applied > before)
            })
            .await;
        }
    };

    // A denial would be counted here, and would keep the operator from enabling authentication.
    let_nodes_write().await;
    assert_eq!(with_timeout(admin.access()).await.unwrap().would_reject, []);

    change_access(&admin, |access| access.auth_enabled = true).await;
    let_nodes_write().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn users_may_do_only_what_is_granted() {
    let nodes = Nodes::start_open(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let web = nodes.client(Some(nodes.ca.user("web")));
    // While authentication is disabled, every client with a certificate has full access, but may
    // not change the access document.
    with_timeout(web.put("/secret/a", "1")).await.unwrap();
    let document = Access::default();
    assert!(matches!(
        with_timeout(web.set_access(0, &document)).await,
        Err(WriteError::Rejected(WriteRejection::Request(
            RequestError::App(KvError::Forbidden(_))
        )))
    ));
    let token = Token::generate("worker").unwrap();
    change_access(&admin, |access| {
        let all = user_with_grants(&[(Permissions::ReadWrite, "/web/")]);
        access.users.insert("web".into(), all);
        let mut worker = user_with_grants(&[(Permissions::Read, "/web/")]);
        worker.tokens.push(stored_token(&token));
        access.users.insert("worker".into(), worker);
        access.auth_enabled = true;
    })
    .await;
    with_timeout(web.put("/web/a", "1")).await.unwrap();
    let rejected = with_timeout(web.put("/secret/a", "2")).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        r#"user web may not write "/secret/a""#
    );
    let rejected = with_timeout(web.get("/secret/a")).await.unwrap_err();
    assert_eq!(rejected.to_string(), r#"user web may not read "/secret/a""#);

    // A grant on keys also covers locks with such names.
    let lock = with_timeout(web.lock("/web/lock").acquire()).await.unwrap();
    with_timeout(lock.release()).await.unwrap();
    let rejected = with_timeout(web.lock("/lock").acquire()).await;
    assert!(
        matches!(rejected, Err(LockError::Rejected(_))),
        "{rejected:?}"
    );

    // The token works at every node, though followers learn of it a moment later.
    let endpoints: Vec<String> = nodes.cluster.values().cloned().collect();
    let home = tempfile::tempdir().unwrap();
    let worker = client_with_token(endpoints.clone(), home.path(), &nodes.ca, &token);
    let found = with_timeout(worker.get("/web/a").stale()).await.unwrap();
    assert_eq!(found.kv.unwrap().value, "1");
    // A token that nobody has created, and a certificate that the document does not name.
    let other = Token::generate("worker").unwrap();
    let with_unknown_token = client_with_token(endpoints, home.path(), &nodes.ca, &other);
    assert!(is_token_rejected(&with_unknown_token).await);
    let unknown_user = nodes.client(Some(nodes.ca.user("stranger")));
    let rejected = with_timeout(unknown_user.put("/web/a", "2"))
        .await
        .unwrap_err();
    assert_eq!(rejected.to_string(), "unknown user stranger");

    // A permission is revoked while a watch runs and writes continue.
    let mut watch = web.watch(KeyRange::Prefix("/web/".into())).await.unwrap();
    with_timeout(admin.put("/web/b", "before")).await.unwrap();
    with_timeout(watch.next()).await.unwrap();
    change_access(&admin, |access| {
        access.users.insert("web".into(), User::default());
        access.users.get_mut("worker").unwrap().tokens.clear();
    })
    .await;
    with_timeout(admin.put("/web/b", "after")).await.unwrap();
    let end = with_timeout(watch.next()).await;
    assert!(
        matches!(
            &end,
            Err(WatchError::Rejected(RequestError::App(KvError::Forbidden(
                _
            ))))
        ),
        "{end:?}"
    );
    assert!(is_token_rejected(&worker).await);
}

/// Only the state that serves a request can judge its user, because a follower may not know a new
/// user yet.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_rejects_the_confirm_request_of_an_unknown_user() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(admin.confirm_commit()).await.unwrap();
    let leader = with_timeout(admin.leader()).await.unwrap();
    let follower = &nodes.cluster[&(1 + leader.node % 3)];
    let request = Request::Confirm {
        stale: true,
        min_applied: admin.status(&leader.address).await.unwrap().applied,
    };
    let response_for = async |user: &str| {
        let certificates = nodes.ca.user(user);
        let mut connection =
            RawConnection::connect(follower, &certificates, encode_hello(user, None))
                .await
                .unwrap();
        connection.send(1, &request).await;
        connection.next_response().await.unwrap().1
    };

    // After this, the follower knows that authentication is enabled.
    wait_until(async || response_for("admin").await == Ok(Reply::Confirmed)).await;

    let rejected = response_for("stranger").await.unwrap_err();
    assert_eq!(rejected.to_string(), "unknown user stranger");
}

/// If the connection stayed open, clients without permissions could keep the leader busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_unknown_user_gets_one_error_and_is_disconnected() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(admin.confirm_commit()).await.unwrap();
    let leader = with_timeout(admin.leader()).await.unwrap().address;
    let tls_dir = nodes.ca.user("stranger");
    let connect = |hello| RawConnection::connect(&leader, &tls_dir, hello);
    let mut silent = connect(encode_hello("stranger", None)).await.unwrap();
    let mut eager = connect(encode_hello("stranger", None)).await.unwrap();
    for number in 1..=1000 {
        eager.send(number, &Request::Status).await;
    }
    let first = eager.next_response().await;
    assert!(matches!(
        first,
        Some((1, Err(RequestError::App(KvError::Forbidden(_)))))
    ));
    assert_eq!(eager.next_response().await, None);
    // Idle connections of unknown users are closed too, because they would take the slots of
    // others.
    assert_eq!(silent.next_response().await, None);

    // Without a certificate, there is no connection at all.
    fs::remove_file(tls_dir.join("tls.crt")).unwrap();
    fs::remove_file(tls_dir.join("tls.key")).unwrap();
    let token = Token::generate("admin").unwrap();
    for (hello, reason) in [
        (
            encode_hello("admin", None),
            "log in with a certificate or a token",
        ),
        (encode_hello("admin", Some(&token)), "token is not valid"),
    ] {
        let rejected = connect(hello).await.err().unwrap();
        assert!(rejected.contains(reason), "{rejected}");
    }
}

/// Other users could learn the length of each new value from the size of the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn only_monitors_and_admins_see_the_data_size() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    change_access(&admin, |access| {
        for name in ["web", "monitor"] {
            access.users.insert(name.into(), user_with_grants(&[]));
        }
        access.auth_enabled = true;
    })
    .await;
    with_timeout(admin.put("/secret", "value")).await.unwrap();
    let address = &nodes.cluster[&1];
    // The node may apply the changes a moment later, and measures its directory in the background.
    wait_until(async || {
        let status = raw::status(&admin, address).await;
        status.is_ok_and(|status| status.state_bytes > 0 && status.disk_bytes > 0)
    })
    .await;

    let sees = async |name: &str| {
        let certificate = nodes.ca.user(name);
        let client = nodes.client(Some(certificate.clone()));
        let status = with_timeout(raw::status(&client, address)).await.unwrap();
        assert_eq!(status.disk_bytes > 0, status.state_bytes > 0);
        let address = address.clone();
        let pages = spawn_blocking(move || tls::metrics_status(&certificate, &address));
        (status.disk_bytes > 0, with_timeout(pages).await.unwrap())
    };
    // The node may learn of the new document a moment after the response to the change.
    with_timeout(async { while sees("web").await != (false, 401) {} }).await;
    assert_eq!(sees("monitor").await, (true, 200));
    assert_eq!(sees("admin").await, (true, 200));
}

/// Without quotas, one user could fill `--state-max`, and no other user could write or lock.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_user_who_exhausts_the_storage_quota_does_not_block_other_users() {
    let nodes = Nodes::start_open(|mut config: ServerConfig| {
        config.state_max = 1 << 20;
        config
    })
    .await;
    let [admin, eve, web] =
        ["admin", "eve", "web"].map(|user| nodes.client(Some(nodes.ca.user(user))));
    let value = vec![0; 50_000];
    let mut count = 0;
    let rejected = loop {
        match with_timeout(eve.put(format!("eve/{count}"), value.clone())).await {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
    };
    let rejected = rejected.to_string();
    assert!(
        rejected.contains("user eve has used up its share"),
        "{rejected}"
    );
    assert!((9..=12).contains(&count), "{count}");
    with_timeout(web.put("web/a", value.clone())).await.unwrap();
    let lock = with_timeout(web.lock("web/lock").acquire()).await.unwrap();
    with_timeout(lock.release()).await.unwrap();

    let data = with_timeout(admin.access()).await.unwrap().data_bytes;
    let users: Vec<&str> = data.iter().map(|(user, _)| user.as_str()).collect();
    assert_eq!(users, ["eve", "web"]);
    change_access(&admin, |access| {
        let more = User {
            data_percent: Some(80),
            ..User::default()
        };
        access.users.insert("eve".into(), more);
    })
    .await;
    with_timeout(eve.put("eve/more", value)).await.unwrap();
    let keys = KeyRange::Prefix("eve/".into());
    assert_eq!(
        with_timeout(admin.delete(keys)).await.unwrap().count,
        count + 1
    );
}
