//! Authentication, users and roles in the etcd API, over TLS.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use raft_kv::ServerConfig;
use raft_kv_api::access::Token;
use raft_kv_api::{KvStatus, Permissions};
use raft_kv_client::raw;
use serde_json::{Value, json};
use tokio::task::block_in_place;
use xtask_process::{Process, hermetic_command};

use super::json_client::{Etcd, b64};
use crate::access_control::{
    change_access, lone_node_missing_a_token, stored_token, user_with_grants,
};
use crate::node_harness::with_timeout;
use crate::tls::{Nodes, with_short_election_timeout, with_tls_migration, without_tls};

/// Sends requests to a node with curl, which negotiates HTTP/2 over TLS as gRPC clients do.
struct Curl {
    url: String,
    arguments: Vec<String>,
}

impl Curl {
    fn new(nodes: &Nodes, node: u64) -> Self {
        let (_, port) = nodes.cluster[&node].rsplit_once(':').unwrap();
        Self {
            url: format!("https://localhost:{port}/v3"),
            arguments: Vec::new(),
        }
    }

    /// Returns a client that uses the certificate in `dir`.
    fn with_certificate(&self, dir: &Path) -> Self {
        let file = |name| dir.join(name).display().to_string();
        let arguments = [
            ["--cacert".to_owned(), file("ca.crt")],
            ["--cert".to_owned(), file("tls.crt")],
            ["--key".to_owned(), file("tls.key")],
        ];
        Self {
            url: self.url.clone(),
            arguments: arguments.concat(),
        }
    }

    /// Returns a client without a certificate, which sends `token` if there is one.
    fn with_token(&self, ca: &Path, token: Option<&str>) -> Self {
        let mut arguments = vec!["--cacert".to_owned(), ca.display().to_string()];
        if let Some(token) = token {
            arguments.extend(["--header".into(), format!("Authorization: {token}")]);
        }
        Self {
            url: self.url.clone(),
            arguments,
        }
    }

    /// Returns the first document of the response.
    fn post(&self, path: &str, body: &Value) -> Value {
        // Limit the time, because the response to a watch does not end.
        let output = hermetic_command("curl")
            .args(["--silent", "--show-error", "--max-time", "10"])
            .args(&self.arguments)
            .args(["--data", &body.to_string()])
            .arg(format!("{}/{path}", self.url))
            .output()
            .unwrap();
        let response = String::from_utf8_lossy(&output.stdout);
        let first = response.lines().next().unwrap_or_default();
        serde_json::from_str(first).unwrap_or_else(|_| panic!("{path}: {output:?}"))
    }

    /// Logs in with a password. None if that is rejected.
    fn login(&self, ca: &Path, name: &str, password: &str) -> Option<Self> {
        let nobody = self.with_token(ca, None);
        let body = with_password(name, password);
        let response = block_in_place(|| nobody.post("auth/authenticate", &body));
        Some(self.with_token(ca, Some(response["token"].as_str()?)))
    }

    /// The HTTP status of a request for the metrics, with `NAME:PASSWORD`.
    fn metrics_status(&self, user: &str) -> String {
        let mut curl = hermetic_command("curl");
        curl.args(["--silent", "--max-time", "30", "--output", "/dev/null"]);
        curl.args(["--write-out", "%{http_code}", "--user", user]);
        curl.args(&self.arguments);
        curl.arg(self.url.replace("/v3", "/metrics"));
        String::from_utf8(block_in_place(|| curl.output()).unwrap().stdout).unwrap()
    }

    /// Sends a request, and returns the gRPC code of its error, or null.
    fn error_code(&self, path: &str, body: &Value) -> Value {
        self.post(path, body)["code"].clone()
    }
}

/// Three calls that need no key permissions, and one that does.
const CALLS: [&str; 4] = [
    "cluster/member/list",
    "maintenance/alarm",
    "maintenance/status",
    "kv/range",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn users_may_do_only_what_is_granted() {
    let nodes = Nodes::start(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let token = Token::generate("worker").unwrap();
    change_access(&admin, |access| {
        let mut worker = user_with_grants(&[(Permissions::Read, "/web/")]);
        worker.tokens.push(stored_token(&token));
        access.users.insert("worker".into(), worker);
        let web = user_with_grants(&[(Permissions::ReadWrite, "/web/")]);
        access.users.insert("web".into(), web);
        access.removed.insert("removed".into());
        access.auth_enabled = true;
    })
    .await;
    let home = tempfile::tempdir().unwrap();
    let ca = home.path().join("ca.crt");
    fs::write(&ca, nodes.ca.pem()).unwrap();
    let nobody = curl.with_token(&ca, None);
    let worker = curl.with_token(&ca, Some(token.secret()));
    let unknown_token = Token::generate("worker").unwrap();
    let made_up = unknown_token.secret();
    let with_unknown_token = curl.with_token(&ca, Some(made_up));
    let web = curl.with_certificate(&nodes.ca.user("web"));
    let [unknown, removed] =
        ["unknown", "removed"].map(|name| curl.with_certificate(&nodes.ca.user(name)));
    let key = json!({ "key": b64("/web/a") });
    let nothing = json!({});

    block_in_place(|| {
        let login = |password: &str| {
            let body = json!({ "name": "worker", "password": password });
            nobody.post("auth/authenticate", &body)
        };
        // This node may learn of the new document a moment later.
        while login(token.secret())["token"] != token.secret() {}
        assert_eq!(login(made_up)["code"], 3);
        assert_eq!(web.post("auth/status", &nothing)["enabled"], true);

        assert_eq!(web.error_code("kv/put", &key), Value::Null);
        assert_eq!(worker.error_code("kv/range", &key), Value::Null);
        assert_eq!(worker.error_code("kv/put", &key), 7);
        let secret = json!({ "key": b64("/secret") });
        assert_eq!(web.error_code("kv/range", &secret), 7);
        let watch = json!({ "create_request": secret });
        let rejected = worker.post("watch", &watch);
        assert_eq!(rejected["result"]["canceled"], true, "{rejected}");
        let reason = rejected["result"]["cancel_reason"].as_str().unwrap();
        assert!(reason.ends_with("permission denied"), "{reason}");

        // Unauthenticated clients learn nothing, not even the addresses of the members. A node does
        // not parse their messages, so it does not notice that this one is malformed.
        let wrong = json!("wrong");
        assert_eq!(web.error_code("kv/range", &wrong), 3);
        for path in CALLS {
            assert_eq!(nobody.error_code(path, &wrong), 3, "{path}");
            assert_eq!(with_unknown_token.error_code(path, &wrong), 16, "{path}");
            assert_eq!(unknown.error_code(path, &wrong), 7, "{path}");
            assert_eq!(removed.error_code(path, &wrong), 7, "{path}");
        }
    });

    // A watch ends with its token.
    let watching = std::thread::spawn(move || {
        let mut watch = json!({ "create_request": key });
        watch["create_request"]["start_revision"] = json!(1_000_000);
        let output = hermetic_command("curl")
            .args(["--silent", "--max-time", "60"])
            .args(&worker.arguments)
            .args(["--data", &watch.to_string()])
            .arg(format!("{}/watch", worker.url))
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    });
    // Any node may serve the watch.
    let mut addresses = nodes.cluster.values().cycle();
    let has_watch = async |address: &String| {
        let status = with_timeout(raw::status(&admin, address)).await;
        status.is_ok_and(|status| status.watches() > 0)
    };
    while !has_watch(addresses.next().unwrap()).await {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    change_access(&admin, |access| {
        access.users.get_mut("worker").unwrap().tokens.clear();
    })
    .await;
    let ended = block_in_place(|| watching.join().unwrap());
    assert!(ended.contains("invalid auth token"), "{ended}");
}

/// Sends a request, and returns the text of its error, or "ok".
fn send(sender: &Curl, path: &str, body: Value) -> String {
    let response = block_in_place(|| sender.post(path, &body));
    let error = response["error"].as_str().unwrap_or("ok");
    error.trim_start_matches("etcdserver: ").to_owned()
}

fn with_password(name: &str, password: &str) -> Value {
    json!({ "name": name, "password": password })
}

fn with_role(user: &str, role: &str) -> Value {
    json!({ "user": user, "name": user, "role": role })
}

fn assert_is_no_admin(web: &Curl) {
    let range = json!({ "compare": [{ "key": b64("/web/"), "range_end": b64("/x") }] });
    for (path, body) in [
        ("kv/txn", range),
        ("auth/user/grant", with_role("web", "root")),
        ("maintenance/hashkv", json!({})),
        ("maintenance/snapshot", json!({})),
        (
            "maintenance/alarm",
            json!({ "action": "ACTIVATE", "alarm": "NOSPACE" }),
        ),
        ("cluster/member/remove", json!({ "ID": 2 })),
    ] {
        assert_eq!(send(web, path, body), "permission denied", "{path}");
    }
}

/// Adds the user `root` with the password `r`, and enables authentication.
fn enable_authentication(admin: &Curl, web: &Curl) {
    assert_eq!(
        send(web, "auth/user/add", with_password("web", "1")),
        "permission denied"
    );
    assert_eq!(
        send(admin, "auth/user/add", with_password("root", "r")),
        "ok"
    );
    assert_eq!(
        send(admin, "auth/enable", json!({})),
        "root user does not have root role"
    );
    assert_eq!(
        send(admin, "auth/user/grant", with_role("root", "root")),
        "ok"
    );
    assert_eq!(send(admin, "auth/enable", json!({})), "ok");
}

/// Follows the steps of etcd's authentication guide, and covers past bugs of etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn users_and_roles_are_managed_as_in_etcd() {
    let nodes = Nodes::start_open(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    with_timeout(nodes.client(Some(nodes.ca.user("admin"))).confirm_quorum())
        .await
        .unwrap();
    let [admin, certified] =
        ["admin", "web"].map(|user| curl.with_certificate(&nodes.ca.user(user)));
    let ca = nodes.ca.user("admin").join("ca.crt");
    let login = |name: &str, password: &str| curl.login(&ca, name, password);
    enable_authentication(&admin, &certified);

    assert!(login("root", "wrong").is_none() && login("nobody", "r").is_none());
    let root = login("root", "r").unwrap();
    let keys = json!({ "permType": "READWRITE", "key": b64("/web/"), "range_end": b64("/web0") });
    for (path, body, expected) in [
        ("user/add", with_password("web", "1"), "ok"),
        (
            "user/add",
            with_password("web", "2"),
            "user name already exists",
        ),
        ("user/grant", with_role("web", "app"), "role name not found"),
        ("role/add", json!({ "name": "app" }), "ok"),
        ("role/grant", json!({ "name": "app", "perm": keys }), "ok"),
        ("user/grant", with_role("web", "app"), "ok"),
        (
            "user/revoke",
            with_role("root", "root"),
            "invalid auth management",
        ),
    ] {
        assert_eq!(
            send(&root, &format!("auth/{path}"), body),
            expected,
            "{path}"
        );
    }
    let found = block_in_place(|| root.post("auth/role/get", &json!({ "role": "app" })));
    assert_eq!(found["perm"], json!([keys]));
    let (web, key) = (login("web", "1").unwrap(), json!({ "key": b64("/web/a") }));
    let put = |sender: &Curl| send(sender, "kv/put", key.clone());
    assert_eq!([put(&web), put(&certified)], ["ok", "ok"]);
    assert_is_no_admin(&web);

    // Another password ends the logins with the old one.
    assert_eq!(
        send(&root, "auth/user/changepw", with_password("web", "2")),
        "ok"
    );
    assert_eq!(put(&web), "invalid auth token");
    assert!(login("web", "1").is_none());
    // A new user with the same name inherits neither the password nor the certificate.
    assert_eq!(
        send(&root, "auth/user/delete", json!({ "name": "web" })),
        "ok"
    );
    assert_eq!(
        send(&root, "auth/user/add", with_password("web", "3")),
        "ok"
    );
    assert_eq!(
        send(&root, "auth/user/grant", with_role("web", "app")),
        "ok"
    );
    assert!(login("web", "2").is_none());
    let web = login("web", "3").unwrap();
    assert_eq!([put(&web), put(&certified)], ["ok", "permission denied"]);
    assert_eq!(
        send(&root, "auth/role/delete", json!({ "role": "app" })),
        "ok"
    );
    assert_eq!(put(&web), "permission denied");
}

/// Many clients log in at once when a deployment restarts its pods.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn three_hundred_clients_log_in_together() {
    const CLIENTS: usize = 300;
    let nodes = Nodes::start_open(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let client = nodes.client(Some(nodes.ca.user("admin")));
    client.confirm_quorum().await.unwrap();
    let [admin, web] = ["admin", "web"].map(|user| curl.with_certificate(&nodes.ca.user(user)));
    enable_authentication(&admin, &web);

    // With HTTP/1.1, each request has its own connection.
    let nobody = curl.with_token(&nodes.ca.user("admin").join("ca.crt"), None);
    let mut logins = hermetic_command("curl");
    logins.args(["--silent", "--show-error", "--max-time", "60", "--http1.1"]);
    logins.args([
        "--parallel",
        "--parallel-immediate",
        "--parallel-max",
        "300",
    ]);
    logins.args(&nobody.arguments);
    logins.args(["--data", &with_password("root", "r").to_string()]);
    logins.args(vec![format!("{}/auth/authenticate", nobody.url); CLIENTS]);

    let output = block_in_place(|| logins.output()).unwrap();
    let tokens = String::from_utf8_lossy(&output.stdout)
        .matches("\"token\"")
        .count();
    assert_eq!(
        tokens,
        CLIENTS,
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Provisioning tools change roles concurrently. Each attempt logs the whole access document.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn concurrent_changes_of_roles_take_one_log_entry_each() {
    const ROLES: u64 = 16;
    let nodes = Nodes::start(|config| config).await;
    let client = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(client.confirm_quorum()).await.unwrap();
    let admin = Curl::new(&nodes, 1).with_certificate(&nodes.ca.user("admin"));
    let add_role = |number: u64| {
        let response = admin.post("auth/role/add", &json!({ "name": format!("role{number}") }));
        assert_eq!(response.get("error"), None, "{response}");
    };
    let applied = async || client.get("k").await.unwrap().header.applied;

    // The first change also opens a session.
    block_in_place(|| add_role(ROLES));
    let before = applied().await;
    block_in_place(|| {
        std::thread::scope(|scope| {
            for number in 0..ROLES {
                scope.spawn(move || add_role(number));
            }
        });
    });

    // The leader may write an entry of its own meanwhile.
    let entries = applied().await - before;
    assert!(entries <= ROLES + 2, "{entries} entries");
}

/// The watch must wait, because Go's client would give it up after an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn with_authentication_enabled_a_new_watch_waits_for_a_quorum() {
    let mut nodes = Nodes::start_open(with_short_election_timeout).await;
    let curl = Curl::new(&nodes, 1);
    let client = nodes.client(Some(nodes.ca.user("admin")));
    client.confirm_quorum().await.unwrap();
    let [admin, web] = ["admin", "web"].map(|user| curl.with_certificate(&nodes.ca.user(user)));
    enable_authentication(&admin, &web);
    nodes.stop(2).await;
    nodes.stop(3).await;

    let request = json!({ "create_request": { "key": b64("key") } });
    let mut watch = hermetic_command("curl");
    watch.args(["--silent", "--no-buffer", "--max-time", "90"]);
    watch.args(&admin.arguments);
    watch.args(["--data", &request.to_string()]);
    watch.arg(format!("{}/watch", admin.url));
    let mut watch = Process::start(watch.stdout(Stdio::piped())).unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();

    // These requests take as long as the watch would have waited.
    let backup = block_in_place(|| admin.post("maintenance/snapshot", &json!({})));
    assert!(backup.to_string().contains("`raft-kv recover`"), "{backup}");
    let nobody = curl.with_token(&nodes.ca.user("admin").join("ca.crt"), None);
    assert_eq!(
        send(&nobody, "auth/authenticate", with_password("root", "r")),
        "no leader has confirmed the login; try again soon"
    );

    nodes
        .start_node_with(2, with_short_election_timeout(nodes.config(2)))
        .await;
    let created = block_in_place(|| lines.next()).unwrap().unwrap();
    assert!(
        created.contains("created") && !created.contains("cancel"),
        "{created}"
    );
    client.put("key", "new").await.unwrap();
    let changed = block_in_place(|| lines.next()).unwrap().unwrap();
    assert!(changed.contains(&b64("new")), "{changed}");
}

/// Sends requests about users and roles that must succeed.
fn send_all(sender: &Curl, requests: &[(&str, Value)]) {
    for (path, body) in requests {
        let result = send(sender, &format!("auth/{path}"), body.clone());
        assert_eq!(result, "ok", "{path} {body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn a_setup_script_for_etcd_works_and_can_be_repeated() {
    let nodes = Nodes::start(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let client = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(client.confirm_quorum()).await.unwrap();
    let admin = curl.with_certificate(&nodes.ca.user("admin"));
    let ca = nodes.ca.user("admin").join("ca.crt");
    let name = "winnerDev_1@example.com";
    let role = "app:read_only";
    let read = |key| json!({ "name": role, "perm": { "permType": "READ", "key": b64(key) } });

    let once = [
        ("user/add", with_password("root", "")),
        ("user/add", with_password(name, "1")),
        ("role/add", json!({ "name": role })),
    ];
    let repeatable = [
        ("user/grant", with_role("root", "root")),
        ("role/grant", read("a")),
        ("role/grant", read("b")),
        ("user/grant", with_role(name, role)),
        ("user/changepw", with_password(name, "1")),
        ("enable", json!({})),
    ];
    send_all(&admin, &once);
    send_all(&admin, &repeatable);
    let user = curl.login(&ca, name, "1").unwrap();

    // Scripts ask for the authentication status before they log in.
    let status = block_in_place(|| curl.with_token(&ca, None).post("auth/status", &json!({})));
    assert_eq!(status["enabled"], true);
    assert_eq!(status["header"]["revision"], Value::Null);

    let version = client.access().await.unwrap().version;
    send_all(&admin, &repeatable);
    assert_eq!(client.access().await.unwrap().version, version);
    assert_eq!(send(&user, "kv/range", json!({ "key": b64("a") })), "ok");

    // A user can read about itself, and about nobody else.
    let found = |sender: &Curl, path, body| block_in_place(|| sender.post(path, &body));
    let own = found(&user, "auth/user/get", json!({ "name": name }));
    assert_eq!(own["roles"], json!([role]));
    let own = found(&user, "auth/role/get", json!({ "role": role }));
    assert_eq!(own["perm"][1]["key"], b64("b"));
    for other in ["root", "nobody"] {
        for path in ["auth/user/get", "auth/role/get", "auth/user/list"] {
            let body = json!({ "name": other, "role": other });
            assert_eq!(send(&user, path, body), "permission denied", "{path}");
        }
    }
    let roles = found(&admin, "auth/role/list", json!({}));
    assert_eq!(roles["roles"], json!([role]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn adding_the_user_backup_with_a_role_does_not_end_its_backups() {
    let nodes = Nodes::start(|config| config).await;
    let backup = nodes.client(Some(nodes.ca.user("backup")));
    with_timeout(backup.confirm_quorum()).await.unwrap();
    let admin = Curl::new(&nodes, 1).with_certificate(&nodes.ca.user("admin"));

    let refusal = send(&admin, "auth/user/add", with_password("backup", "b"));
    assert!(refusal.contains("already exists"), "{refusal}");
    let without_password = json!({ "name": "backup", "options": { "no_password": true } });
    send_all(
        &admin,
        &[
            ("user/add", without_password),
            ("role/add", json!({ "name": "jobs" })),
            ("user/grant", with_role("backup", "jobs")),
        ],
    );

    let _backup = with_timeout(backup.backup()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn monitor_can_have_a_password_but_admin_cannot() {
    let mut nodes = Nodes::start(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let client = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(client.confirm_quorum()).await.unwrap();
    let admin = curl.with_certificate(&nodes.ca.user("admin"));
    let ca = nodes.ca.user("admin").join("ca.crt");

    // etcd's steps succeed, although the new cluster has already enabled authentication.
    send_all(
        &admin,
        &[
            ("user/add", with_password("root", "r")),
            ("user/grant", with_role("root", "root")),
            ("enable", json!({})),
        ],
    );
    // In etcd, a user with this name has no permissions.
    for path in ["auth/user/add", "auth/user/changepw"] {
        let rejected = send(&admin, path, with_password("admin", "a"));
        assert!(
            rejected.contains("choose another name"),
            "{path}: {rejected}"
        );
    }
    assert!(curl.login(&ca, "admin", "a").is_none());
    send_all(&admin, &[("user/add", with_password("monitor", "m:m"))]);

    // Metrics matter most while there is no leader.
    nodes.stop(2).await;
    nodes.stop(3).await;
    let nobody = curl.with_token(&ca, None);
    assert_eq!(nobody.metrics_status("monitor:m:m"), "200");
    for rejected in ["monitor:a", "root:r"] {
        assert_eq!(nobody.metrics_status(rejected), "401", "{rejected}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn a_node_that_has_not_caught_up_is_unavailable_for_a_new_token() {
    let (nodes, token) = lone_node_missing_a_token().await;
    let curl = Curl::new(&nodes, 1);
    let ca = nodes.ca.user("admin").join("ca.crt");
    let worker = curl.with_token(&ca, Some(token.secret()));

    let key = json!({ "key": b64("/a") });
    let login = with_password("worker", token.secret());
    for (path, body) in [("kv/range", key.clone()), ("auth/authenticate", login)] {
        assert_eq!(
            block_in_place(|| worker.error_code(path, &body)),
            14,
            "{path}"
        );
    }
    let why = send(&worker, "kv/put", key);
    assert_eq!(why, "there is no connection available");
}

/// The other nodes may have enabled authentication meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn a_node_without_a_quorum_does_not_report_authentication_as_disabled() {
    let mut nodes = Nodes::start_open(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let client = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(client.confirm_quorum()).await.unwrap();
    let mut nobody = curl.with_token(&nodes.ca.user("admin").join("ca.crt"), None);
    assert_eq!(send(&nobody, "auth/status", json!({})), "ok");

    nodes.stop(2).await;
    nodes.stop(3).await;
    let briefly = ["--header", "grpc-timeout: 200m"];
    nobody.arguments.extend(briefly.map(str::to_owned));
    let response = send(&nobody, "auth/status", json!({}));
    assert!(response.contains("deadline exceeded"), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn from_etcd_authenticates_over_tls() {
    let nodes = Nodes::start_open(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let client = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(client.put("a", "1")).await.unwrap();
    let [admin, web] = ["admin", "web"].map(|user| nodes.ca.user(user));
    enable_authentication(&curl.with_certificate(&admin), &curl.with_certificate(&web));
    let backup = json!({ "name": "backup", "options": { "no_password": true } });
    assert_eq!(
        send(&curl.with_certificate(&admin), "auth/user/add", backup),
        "ok"
    );

    let copy = |variables: &[(&str, &std::ffi::OsStr)]| {
        let mut command = crate::binary_harness::command();
        command.args(["from-etcd", curl.url.trim_end_matches("/v3"), "--force"]);
        command.arg("--out").arg(admin.join("moved"));
        command.env("ETCDCTL_CACERT", admin.join("ca.crt"));
        let output = block_in_place(|| command.envs(variables.iter().copied()).output().unwrap());
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let certificate = admin.join("tls.crt");
    let key = admin.join("tls.key");
    let certified = [
        ("ETCDCTL_CERT", certificate.as_ref()),
        ("ETCDCTL_KEY", key.as_ref()),
    ];
    let ca = admin.join("ca.crt");
    let no_ca = ("ETCDCTL_CACERT", "".as_ref());
    let root = ("ETCDCTL_USER", "root".as_ref());
    let password = ("ETCDCTL_PASSWORD", "r".as_ref());
    let system = ("SSL_CERT_FILE", ca.as_ref());
    let skip = |value: &'static str| ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", value.as_ref());
    for (variables, expected) in [
        (&certified[..], "copied 1 key"),
        (&certified[..], "authentication is enabled"),
        (&certified[..], "who need one: root"),
        (&certified[..], "the user backup: here, this name"),
        (&[], "set ETCDCTL_USER"),
        (&[root], "set ETCDCTL_PASSWORD"),
        (&[root, password, no_ca, system], "copied 1 key"),
        (&[root, password, no_ca, skip("true")], "copied 1 key"),
        (&[root, password, no_ca, skip("false")], "UnknownIssuer"),
        (&[("ETCDCTL_USER", "root:r".as_ref())], "copied 1 key"),
        (
            &[("ETCDCTL_USER", "root:wrong".as_ref())],
            "authentication failed",
        ),
    ] {
        let printed = copy(variables);
        assert!(printed.contains(expected), "{printed}");
    }
}

/// The nodes still accept connections without TLS. etcd's clients could act for the node there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn requests_without_tls_fail_once_authentication_is_enabled() {
    let nodes = Nodes::start(with_tls_migration).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    with_timeout(admin.confirm_quorum()).await.unwrap();
    let address = nodes.cluster[&1].clone();
    let etcd = Etcd { address };
    let key = json!({ "key": b64("a") });
    let mut watch = block_in_place(|| {
        etcd.post_ok("kv/put", key.clone());
        let mut watch = etcd.watch(key.clone());
        watch.next();
        watch
    });
    change_access(&admin, |access| access.auth_enabled = true).await;
    block_in_place(|| {
        // The watch ends, and this node knows the new document then.
        watch.wait_for_end();
        for path in ["kv/range", "kv/put", "cluster/member/list"] {
            let (status, response) = etcd.post(path, &key.to_string());
            assert_eq!((status, &response["code"]), (400, &json!(3)), "{path}");
        }
        // Logging in does not help either, because eavesdroppers could read the token.
        let login = json!({ "name": "admin", "password": "x" });
        assert_eq!(etcd.post("auth/authenticate", &login.to_string()).0, 400);
    });
}

/// A node without TLS does not know any user, but nobody needs one yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn certificates_work_while_the_leader_has_no_tls_yet() {
    let mut nodes = Nodes::start(without_tls).await;
    let client = nodes.client(None);
    with_timeout(client.confirm_quorum()).await.unwrap();
    let leader = client.leader().await.unwrap().node;
    let follower = leader % 3 + 1;
    nodes
        .start_node_with(follower, with_tls_migration(nodes.config(follower)))
        .await;
    let curl = Curl::new(&nodes, follower);
    let web = curl.with_certificate(&nodes.ca.user("web"));
    with_timeout(client.confirm_quorum()).await.unwrap();
    let written = block_in_place(|| web.post("kv/put", &json!({ "key": b64("a") })));
    assert_eq!(written["header"]["revision"], "2", "{written}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn only_the_user_who_exceeds_the_storage_quota_gets_nospace() {
    let nodes = Nodes::start_open(|mut config: ServerConfig| {
        config.state_max = 100_000;
        config
    })
    .await;
    with_timeout(nodes.running[&1].ready()).await.unwrap();
    let curl = Curl::new(&nodes, 1);
    let [eve, web] = ["eve", "web"].map(|user| curl.with_certificate(&nodes.ca.user(user)));
    block_in_place(|| {
        let put = |key: &str| json!({ "key": b64(key), "value": b64(&"0".repeat(40_000)) });
        assert_eq!(eve.error_code("kv/put", &put("a")), Value::Null);
        assert_eq!(eve.error_code("kv/put", &put("b")), Value::Null);
        let rejected = eve.post("kv/put", &put("c"));
        assert_eq!(rejected["code"], 8, "{rejected}");
        let text = rejected["message"].as_str().unwrap();
        assert!(text.contains("user eve has used up its share"), "{text}");
        assert_eq!(
            web.post("maintenance/alarm", &json!({})).get("alarms"),
            None
        );
        assert_eq!(
            web.error_code("kv/put", &json!({ "key": b64("d") })),
            Value::Null
        );
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn only_admins_may_defragment() {
    let nodes = Nodes::start(|config| config).await;
    let curl = Curl::new(&nodes, 1);
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    change_access(&admin, |access| {
        access.users.insert("web".into(), user_with_grants(&[]));
        access.auth_enabled = true;
    })
    .await;

    for (name, code) in [("web", json!(7)), ("admin", Value::Null)] {
        let curl = curl.with_certificate(&nodes.ca.user(name));
        let response = block_in_place(|| curl.post("maintenance/defragment", &json!({})));
        assert_eq!(response["code"], code, "{name}: {response}");
    }
}
