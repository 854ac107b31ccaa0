//! Tokens stay secret, and a restore names those that it makes valid.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use raft_kv::client::{Cause, Client, ConnectError, Options, ReadError};
use raft_kv_api::access::Token;
use xtask_process::Signal;
use xtask_testing::certificates::Authority;
use xtask_testing::free_ports;

use super::{add_worker, client_with_token};
use crate::binary_harness;
use crate::node_harness::{WAIT_TIMEOUT, long_timeout_options, with_timeout};
use crate::tls::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_restore_names_the_users_and_tokens_that_it_makes_valid() {
    let nodes = Nodes::start(|config| config).await;
    let token = add_worker(&nodes.client(Some(nodes.ca.user("admin")))).await;
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().join("backup.snap");
    nodes.running[&1].backup(&backup).await.unwrap();

    let mut restore = binary_harness::command();
    restore.arg("restore").arg(backup);
    restore.args(["--id", "1", "--cluster", "1=127.0.0.1:1", "--data-dir"]);
    let output = restore.arg(home.path().join("node")).output().unwrap();

    let report = String::from_utf8(output.stdout).unwrap();
    let line = format!("user worker is valid, with 1 token: {}", token.hash().id());
    assert!(report.contains(&line), "{report}");
}

#[tokio::test]
async fn a_client_does_not_send_its_token_without_tls() {
    let mut options = Options::default();
    options.token = Some(Token::generate("web").unwrap());
    let rejected = Client::connect(["127.0.0.1:1"], options).unwrap_err();
    assert_eq!(rejected, ConnectError::TokenWithoutTls);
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
async fn a_token_never_appears_in_files_backups_logs_or_errors() {
    let home = tempfile::tempdir().unwrap();
    let ca = Authority::new(home.path());
    let data = home.path().join("data");
    let log = home.path().join("log");
    let port = free_ports::port();
    let mut command = binary_harness::command();
    command
        .args(binary_harness::single_node_arguments(&data, port))
        .args(["--tls-dir", ca.node(1).to_str().unwrap()])
        .env("RUST_LOG", "trace")
        .stderr(File::create(&log).unwrap());
    let mut node = xtask_process::Process::start(&mut command).unwrap();
    let endpoint = format!("127.0.0.1:{port}");
    let mut options = long_timeout_options();
    options.tls_dir = Some(ca.user("admin"));
    let admin = Client::connect([endpoint.clone()], options).unwrap();
    let token = add_worker(&admin).await;
    let worker = client_with_token(vec![endpoint], home.path(), &ca, &token);
    with_timeout(worker.put("/a", "1")).await.unwrap();
    let mut backup = with_timeout(admin.backup()).await.unwrap();
    let mut saved = Vec::new();
    while let Some(chunk) = with_timeout(backup.next()).await.unwrap() {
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
    let failure = with_timeout(worker.timeout(Duration::from_millis(300)).get("/a"))
        .await
        .unwrap_err();
    assert!(!format!("{failure} {failure:?}").contains(secret));
    assert!(matches!(&failure, ReadError::Unavailable(why) if why.cause == Cause::Deadline));
}
