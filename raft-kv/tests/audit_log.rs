//! The audit log of `raft-kv serve --audit-log`, which records each change with its user.

use std::fs;
use std::path::Path;
use std::time::Instant;

use raft_kv::api::{KeyRange, Permissions};
use raft_kv::client::{Client, raw};
use raft_kv_api::Admin;
use serde_json::Value;
use xtask_testing::certificates::Authority;
use xtask_testing::free_ports::port;

use crate::access_control::{change_access, user_with_grants};
use crate::binary_harness::{Node, WAIT_TIMEOUT, assert_fails_with, single_node_arguments};
use crate::node_harness::{long_timeout_options, wait_until};

/// The records in a file, without their times. Waits until the last one contains `end`.
fn records(file: &Path, end: &str) -> Vec<Value> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let text = fs::read_to_string(file).unwrap_or_default();
        if text.ends_with('\n') && text.lines().last().is_some_and(|line| line.contains(end)) {
            let records = text.lines().map(|line| serde_json::from_str(line).unwrap());
            return records
                .map(|mut record: Value| {
                    let time = record.as_object_mut().unwrap().remove("timestamp");
                    assert!(time.unwrap().as_str().unwrap().ends_with('Z'));
                    record
                })
                .collect();
        }
        assert!(Instant::now() < deadline, "there is no {end:?}:\n{text}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

#[tokio::test]
async fn the_audit_log_records_each_change_with_its_user() {
    let home = tempfile::tempdir().unwrap();
    let ca = Authority::new(&home.path().join("certs"));
    let certificate = ca.node(1);
    let port = port();
    let file = home.path().join("audit.jsonl");
    let mut arguments = single_node_arguments(&home.path().join("data"), port);
    arguments.extend(["--tls-dir".into(), certificate.to_str().unwrap().into()]);
    arguments.extend(["--audit-log".into(), file.to_str().unwrap().into()]);
    arguments.push("--audit-keys".into());
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let node = Node::start(&arguments);
    node.wait_for_log_line("role=\"leader\"");
    let connect = |name: &str| {
        let mut options = long_timeout_options();
        options.tls_dir = Some(ca.user(name));
        Client::connect([format!("127.0.0.1:{port}")], options).unwrap()
    };
    let admin = connect("admin");
    let web = connect("web");

    change_access(&admin, |access| {
        let app = user_with_grants(&[(Permissions::ReadWrite, "app/")]);
        access.users.insert("web".into(), app);
    })
    .await;
    web.put("app/a", "secret").await.unwrap();
    web.put("other", "secret").await.unwrap_err();
    let both = web.transaction().then_put("app/b", "secret");
    let both = both.then_delete(KeyRange::Key("app/a".into()));
    assert!(both.await.unwrap().succeeded);
    let all = records(&file, "\"action\":\"delete\"");
    let text = serde_json::to_string(&all).unwrap();
    assert!(!text.contains("secret"), "{text}");
    let summarize = |record: &Value| {
        let field = |name: &str| record[name].as_str().unwrap_or_default().to_owned();
        let what = field("name") + &field("key");
        [field("user"), field("action"), what, field("rights")].join("|")
    };
    assert_eq!(
        all.iter().map(summarize).collect::<Vec<_>>(),
        [
            "|become leader||",
            "admin|close access||",
            "admin|set user|backup|r:(backup)",
            "admin|set user|monitor|",
            "admin|set user|web|rw:app/*",
            "web|put|app/a|",
            "web|put|app/b|",
            "web|delete|app/a|",
        ]
    );
    assert_eq!(all[7]["revision"], all[6]["revision"]);

    let _backup = admin.backup().await.unwrap();
    let all = records(&file, "backup");
    assert_eq!(summarize(all.last().unwrap()), "admin|save backup||");

    // `logrotate` renames the file, and needs no signal.
    fs::rename(&file, home.path().join("audit.jsonl.1")).unwrap();
    let moved = Admin::UpdateMember {
        id: 1,
        address: "127.0.0.1:1".into(),
        force: true,
    };
    raw::admin(&admin, moved).await.unwrap();
    let all = records(&file, "member");
    let expected = r#"{"user":"admin","action":"update member","node":1,"address":"127.0.0.1:1"}"#;
    assert_eq!(all, [serde_json::from_str::<Value>(expected).unwrap()]);
}

#[tokio::test]
async fn the_status_says_that_audit_records_were_lost() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("audit.jsonl");
    let port = port();
    let mut arguments = single_node_arguments(&home.path().join("data"), port);
    arguments.extend(["--audit-log".into(), file.to_str().unwrap().into()]);
    arguments.push("--audit-keys".into());
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let _node = Node::start(&arguments);
    // Otherwise, this record could create the file again before the directory takes its place.
    records(&file, "become leader");

    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    let client = Client::connect([format!("127.0.0.1:{port}")], long_timeout_options()).unwrap();
    client.put("key", "value").await.unwrap();

    let is_loss = |fault: String| fault.contains("audit records were lost");
    wait_until(async || raw::overview(&client).await.disk_faults().any(is_loss)).await;
}

#[test]
fn a_node_does_not_start_if_it_cannot_open_its_audit_log() {
    let home = tempfile::tempdir().unwrap();
    let mut arguments = single_node_arguments(&home.path().join("data"), port());
    arguments.extend(["--audit-log".into(), "/no/such/folder/file".into()]);
    assert_fails_with(&arguments, 2, &["--audit-log", "/no/such/folder/file"]);
}
