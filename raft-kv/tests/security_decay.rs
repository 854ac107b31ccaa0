//! The status and the metrics report expiring clients and differing security settings, and the log
//! has failed logins.

use std::time::{Duration, UNIX_EPOCH};

use raft_kv::ServerConfig;
use raft_kv::client::{Client, raw};
use raft_kv_api::access::Token;
use raft_kv_api::{AccessToken, Advisor, Permissions};
use tokio::task::block_in_place;
use xtask_testing::certificates::{Authority, replace};
use xtask_testing::free_ports;
use xtask_testing::http::Http;

use crate::access_control::{change_access, stored_token, user_with_grants};
use crate::binary_harness::{self, single_node_arguments};
use crate::node_harness::{SHORT_TIMEOUT, long_timeout_options, wait_until, with_timeout};
use crate::tls::Nodes;

const DAY: Duration = Duration::from_secs(86_400);

async fn warnings(client: &Client) -> String {
    let overview = with_timeout(raw::overview(client)).await;
    overview.warnings(Advisor::default()).join("\n")
}

/// Waits until the metrics of node 1 have this line.
async fn wait_for_metric(nodes: &Nodes, line: &str) {
    let node = Http::mutual_tls(&nodes.cluster[&1], &nodes.certificates("admin")).unwrap();
    wait_until(async || {
        let metrics = block_in_place(|| node.get("/metrics")).unwrap().text();
        metrics.lines().any(|metric| metric == line)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn expiring_client_certificates_of_all_protocols_are_reported_until_they_are_renewed() {
    let mut nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    change_access(&admin, |access| {
        for name in ["native", "etcd"] {
            let user = user_with_grants(&[(Permissions::ReadWrite, "")]);
            access.users.insert(name.into(), user);
        }
    })
    .await;
    let address = nodes.cluster[&1].clone();
    let connect_all = async |nodes: &Nodes| {
        let mut options = long_timeout_options();
        options.tls_dir = Some(nodes.ca.user("native"));
        let native = Client::connect([&address], options).unwrap();
        wait_until(async || native.status(&address).await.is_ok()).await;

        let http = |user| Http::mutual_tls(&address, &nodes.ca.user(user)).unwrap();
        block_in_place(|| {
            http("monitor").get("/metrics").unwrap();
            let range = http("etcd").post("/v3/kv/range", r#"{"key": "YQ=="}"#);
            range.unwrap();
        });
    };

    nodes.ca.lifetime = Some(2 * DAY);
    connect_all(&nodes).await;

    wait_until(async || {
        let text = warnings(&admin).await;
        ["native", "etcd", "monitor"]
            .iter()
            .all(|user| text.contains(&format!("user {user} at 127.0.0.1 expires in 2 days")))
    })
    .await;
    wait_for_metric(
        &nodes,
        r#"raft_kv_clients_expiring{credential="certificate"} 1"#,
    )
    .await;
    let ordinary = nodes.client(Some(nodes.certificates("etcd")));
    let status = with_timeout(raw::status(&ordinary, &address))
        .await
        .unwrap();
    assert!(!status.problems_text().contains("user"), "{status:?}");
    assert_eq!(status.security, None);
    drop(ordinary);

    nodes.ca.lifetime = None;
    connect_all(&nodes).await;

    wait_for_metric(
        &nodes,
        r#"raft_kv_clients_expiring{credential="certificate"} 0"#,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_expiring_token_is_reported_until_it_is_revoked() {
    let nodes = Nodes::start(|config| config).await;
    let [admin, backup] = ["admin", "backup"].map(|user| nodes.client(Some(nodes.ca.user(user))));
    let now = UNIX_EPOCH.elapsed().unwrap();
    let token = AccessToken {
        created_seconds: (now - 88 * DAY).as_secs(),
        expires_seconds: Some((now + 2 * DAY).as_secs()),
        ..stored_token(&Token::generate("monitor").unwrap())
    };

    change_access(&admin, |access| {
        access.users.get_mut("monitor").unwrap().tokens.push(token);
    })
    .await;

    let id = token.hash.id();
    let expected = format!("nodes 1, 2, 3: token {id} of user monitor expires in 2 days");
    wait_until(async || warnings(&admin).await.contains(&expected)).await;
    wait_for_metric(&nodes, r#"raft_kv_clients_expiring{credential="token"} 1"#).await;
    assert!(!warnings(&backup).await.contains("token"));

    change_access(&admin, |access| {
        access.users.get_mut("monitor").unwrap().tokens.clear();
    })
    .await;

    wait_for_metric(&nodes, r#"raft_kv_clients_expiring{credential="token"} 0"#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_setting_or_a_ca_that_only_one_node_has_is_reported() {
    let nodes = Nodes::start(|mut config: ServerConfig| {
        config.node.common_name_users = config.node.id == 1;
        config
    })
    .await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let home = tempfile::tempdir().unwrap();
    let [ours, company] = [nodes.ca.pem(), Authority::new(home.path()).pem()];
    let trust = async |id: u64, authorities: [&str; 2]| {
        let file = nodes.certificates(&format!("node-{id}")).join("ca.crt");
        replace(&file, &authorities.concat());
        nodes.running[&id].reload_certificates().await.unwrap();
    };

    let expected = "common_name_users differs: it is off at nodes 2, 3, and it is on at node 1";
    wait_until(async || warnings(&admin).await.contains(expected)).await;
    wait_for_metric(
        &nodes,
        r#"raft_kv_security_setting{setting="common_name_users"} 1"#,
    )
    .await;

    trust(1, [&ours, &company]).await;
    wait_until(async || warnings(&admin).await.contains("ca.crt differs")).await;

    trust(2, [&company, &ours]).await;
    trust(3, [&company, &ours]).await;
    assert!(!warnings(&admin).await.contains("ca.crt"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn failed_logins_of_all_protocols_are_logged_without_their_secrets() {
    let home = tempfile::tempdir().unwrap();
    let ca = Authority::new(&home.path().join("certs"));
    let port = free_ports::port();
    let address = format!("127.0.0.1:{port}");
    let mut arguments = single_node_arguments(&home.path().join("data"), port);
    arguments.push(format!("--tls-dir={}", ca.node(1).display()));
    let audit_log = home.path().join("audit.jsonl");
    arguments.push(format!("--audit-log={}", audit_log.display()));
    let node = binary_harness::start(&arguments);
    let connect = |user| {
        let mut options = long_timeout_options();
        options.tls_dir = Some(ca.user(user));
        Client::connect([&address], options).unwrap()
    };
    let admin = connect("admin");
    with_timeout(admin.put("a", "1")).await.unwrap();
    let status = with_timeout(raw::status(&admin, &address)).await.unwrap();
    assert!(status.security.unwrap().audit_log);
    let next_failure = || block_in_place(|| node.wait_for_log_line("a login has failed"));

    let stranger = connect("native").timeout(SHORT_TIMEOUT);
    with_timeout(stranger.get("a")).await.unwrap_err();
    let line = next_failure();
    assert!(line.contains(r#"user="native" remote=127.0.0.1"#), "{line}");

    let anonymous = block_in_place(|| Http::tls(&address, &ca.user("admin"))).unwrap();
    for (user, method, path) in [
        ("etcd", "POST", "/v3/kv/range"),
        ("page", "GET", "/metrics"),
    ] {
        let token = Token::generate(user).unwrap();
        let client = anonymous.with_header("Authorization", &format!("Bearer {}", token.secret()));
        for _ in 0..3 {
            let response = block_in_place(|| client.send(method, path, b"")).unwrap();
            assert_eq!(response.status, 401);
        }
        let line = next_failure();
        assert!(line.contains(&format!("user=\"{user}\"")), "{line}");
        assert!(!line.contains(token.secret()), "{line}");
    }

    let login = r#"{"name": "hunter2", "password": "hunter2"}"#;
    block_in_place(|| anonymous.post("/v3/auth/authenticate", login)).unwrap();
    let line = next_failure();
    assert!(line.contains("password is wrong"), "{line}");
    assert!(!line.contains("hunter2"), "{line}");
}
