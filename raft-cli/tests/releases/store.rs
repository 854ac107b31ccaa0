//! Writes and checks the fixtures of the store, with a history, leases, users and large values.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use raft_kv::backup::{RestoreOptions, recover, restore};
use raft_kv::{Server, ServerConfig};
use raft_kv_api::Command;
use raft_kv_state::backup::Backup;
use raft_kv_state::{Settings, StoreSessions, with_sessions};
use raft_log::advanced::SnapshotEncoder;
use raft_node::{LogId, NodeConfig, StateMachine};
use raft_node_machine::wire::encode_snapshot_head;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::fixture::{DATA_DIR, Fixture};
use crate::common::{
    CliOutput, WAIT_TIMEOUT, cli_command, run_with_input, split_words, wait_until,
};

const CONTENT_FILE: &str = "content.jsonl";
const HISTORY_FILE: &str = "history.jsonl";
/// The file with the token of the user `early`.
const TOKEN_FILE: &str = "token";

/// Writes the fixture of a store whose snapshot contains all its data.
pub(super) async fn write_in_memory() -> Fixture {
    let fixture = Fixture::empty();
    fill_fixture(&fixture, fixture.compacting_config().into()).await;
    fixture
}

/// Writes the fixture of a store whose items are in data files, and whose older changes are only in
/// history files.
pub(super) async fn write_with_files(any_backup: &Path) -> Fixture {
    let fixture = Fixture::empty();
    let empty = tempfile::NamedTempFile::new().unwrap();
    fs::write(&empty, backup_with_short_history(any_backup)).unwrap();
    restore_into(&fixture.config(DATA_DIR), empty.path());

    // A restore creates a large segment. These entries fill it, so that a snapshot removes it.
    let node = Node::start(fixture.config(DATA_DIR).into()).await;
    let large = "x".repeat(
        fixture
            .wait_for_data_file("01.seg")
            .metadata()
            .unwrap()
            .len() as usize
            / 8,
    );
    for _ in 0..8 {
        run_with_input(&mut node.command("put absent - --if-rev 1"), &large).assert_exit_code(4);
    }
    node.stop().await;

    let mut config = ServerConfig::from(fixture.compacting_config());
    config.value_memory = 0;
    fill_fixture(&fixture, config).await;

    fixture.wait_for_data_file("data-");
    fixture.wait_for_data_file("history-");
    fixture
}

/// A backup of an empty store that keeps only a few revisions in memory, instead of 50,000.
fn backup_with_short_history(any_backup: &Path) -> Vec<u8> {
    let head = Backup::read(any_backup).unwrap().head;
    let LogId { index, term } = head.snapshot.last;

    let mut store = with_sessions(Settings {
        history_revisions_max: 4,
        ..Settings::default()
    });
    for index in 1..=index.0 {
        let at = LogId::new(index, term.0);
        store
            .apply_command(at, &Command::register_session())
            .unwrap();
    }

    let mut file = SnapshotEncoder::new(index.0, term.0, Vec::new()).unwrap();
    file.write_all(&encode_snapshot_head(&head)).unwrap();
    store.snapshot().write_to(&mut file).unwrap();
    file.finish().unwrap().1
}

/// Makes the same changes before the last snapshot and after it.
async fn fill_fixture(fixture: &Fixture, compacting: ServerConfig) {
    let node = Node::start(compacting).await;
    node.run_as_admin("put compacted 1");
    let oldest = node.run_as_admin("put compacted 2")[0]["revision"].take();
    run_each_kind_of_command(&node, "early");
    let token = node.run_as_admin("user token early")[0]["token"].take();
    fs::write(fixture.path(TOKEN_FILE), token.as_str().unwrap()).unwrap();
    node.run_as_admin("access close");
    node.run_with_token(fixture, "put early/own value")
        .assert_exit_code(0);

    let last = node.server.status().await.unwrap().last;
    while node.server.status().await.unwrap().first <= last {
        node.run_as_admin("delete absent");
    }
    node.stop().await;

    let node = Node::start(fixture.config(DATA_DIR).into()).await;
    run_each_kind_of_command(&node, "late");
    node.run_as_admin(&format!("compact {oldest}"));
    fixture.record_replies(CONTENT_FILE, &node.content());
    fixture.record_replies(HISTORY_FILE, &node.history());
    node.server.backup(fixture.backup_path()).await.unwrap();
    node.stop().await;
}

/// Uses each kind of command that raft-cli sends, and lets a lease expire, for
/// keys and users with this name.
fn run_each_kind_of_command(node: &Node, name: &str) {
    let large = "0123456789".repeat(60);
    for line in [
        format!("role add {name} --allow rw:{name}/*"),
        format!("user add {name} --role {name} --allow r:[a,c)"),
        format!("user limit {name} 60"),
        format!("user add {name}-removed"),
        format!("user remove {name}-removed"),
        format!("put {name}/large first-{large}"),
        format!("put {name}/large second-{large}"),
        format!("put {name}/leased value --ttl 300d"),
        format!("put {name}/deleted value --if-absent"),
        format!("delete {name}/deleted"),
    ] {
        node.run_as_admin(&line);
    }

    let lease = node.run_as_admin(&format!("put {name}/revoked value --ttl 1d"))[0]["lease"].take();
    node.run_as_admin(&format!("lease revoke {}", lease.as_str().unwrap()));

    node.run_as_admin(&format!("put {name}/expired value --ttl 1s"));
    wait_until("the lease has expired", || {
        node.run_as_admin(&format!("range --prefix {name}/expired"))[0]["kvs"] == json!([])
    });

    let transaction = json!({
        "if": [{"key": format!("{name}/large"), "version": 2}],
        "then": [
            {"put": format!("{name}/binary"), "value": {"base64": "AP8="}},
            {"txn": {"then": [{"put": format!("{name}/empty"), "value": ""}]}},
        ],
        "else": [{"delete": name, "prefix": true}],
    });
    run_with_input(&mut node.command("txn"), &transaction.to_string()).assert_exit_code(0);
}

pub(super) async fn check_fixture(fixture: &Fixture) {
    // Test recovery first, because starting a node changes the directory.
    let recovered = fixture.path("recovered-backup");
    recover_despite_corruption(fixture, &recovered);

    let node = Node::start(fixture.config(DATA_DIR).into()).await;
    fixture.assert_recorded(HISTORY_FILE, &node.history());
    assert_eq!(
        node.run_as_admin("check --files")[0]["members"][0]["damaged"],
        0
    );
    check_content(fixture, node).await;

    for (directory, backup) in [
        ("restored", fixture.backup_path()),
        ("recovered", recovered),
    ] {
        let config = fixture.config(directory);
        restore_into(&config, &backup);
        check_content(fixture, Node::start(config.into()).await).await;
    }
}

/// Recovers a backup from a copy with a corrupt snapshot. Only this case reads a snapshot's
/// trailer.
fn recover_despite_corruption(fixture: &Fixture, backup: &Path) {
    let corrupt = Fixture::copy_of(&fixture.path(""));
    let snapshot = File::options()
        .write(true)
        .open(corrupt.wait_for_data_file(".snap"));
    snapshot.unwrap().write_all_at(&[0xff; 4096], 4096).unwrap();

    let recovered = recover(&[corrupt.path(DATA_DIR)], backup, false).unwrap();
    assert_eq!(recovered.report.unapplied, None);
}

async fn check_content(fixture: &Fixture, node: Node) {
    fixture.assert_recorded(CONTENT_FILE, &node.content());

    node.run_with_token(fixture, "put early/new value")
        .assert_exit_code(0);
    node.run_with_token(fixture, "put late/new value")
        .assert_exit_code(9);
    node.stop().await;
}

fn restore_into(config: &NodeConfig, backup: &Path) {
    let cluster = config.cluster.clone();
    let mut options = RestoreOptions::new(backup, 1, &config.data_dir, cluster);
    // Otherwise, this clock would have to be after the one that wrote the fixture.
    options.revision_jump = Some(1);
    restore(&options).unwrap();
}

/// A running node. Its certificates are new, because those in a fixture would expire.
struct Node {
    server: Server,
    certificates: TempDir,
}

impl Node {
    async fn start(mut config: ServerConfig) -> Self {
        let certificates = tempfile::tempdir().unwrap();
        for line in ["certs ca", "certs node 1", "certs client admin"] {
            let mut create = cli_command();
            create
                .args(split_words(line))
                .arg("--dir")
                .arg(certificates.path());
            run_with_input(&mut create, "").assert_exit_code(0);
        }
        config.node.tls_dir = Some(certificates.path().join("node-1"));

        let server = Server::start(config).await.unwrap().timeout(WAIT_TIMEOUT);
        let ready = tokio::time::timeout(WAIT_TIMEOUT, server.ready()).await;
        ready.unwrap().unwrap();
        Self {
            server,
            certificates,
        }
    }

    async fn stop(self) {
        self.server.stop();
        self.server.ended().await;
    }

    fn command(&self, line: &str) -> std::process::Command {
        let mut command = cli_command();
        command.env("RAFT_ENDPOINTS", self.server.local_addr().to_string());
        command.env("RAFT_TLS_DIR", self.certificates.path().join("admin"));
        command.args(["-o", "json"]).args(split_words(line));
        command
    }

    #[track_caller]
    fn run_as_admin(&self, line: &str) -> Vec<Value> {
        run_with_input(&mut self.command(line), "")
            .assert_exit_code(0)
            .json_lines()
    }

    fn run_with_token(&self, fixture: &Fixture, line: &str) -> CliOutput {
        // raft-cli demands this mode, which git does not keep.
        let file = fixture.path(TOKEN_FILE);
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        run_with_input(self.command(line).env("RAFT_TOKEN_FILE", file), "")
    }

    /// The keys, leases, users and roles. A restore keeps these.
    fn content(&self) -> Vec<Value> {
        let mut content = self.run_as_admin("range")[0]["kvs"]
            .as_array()
            .unwrap()
            .clone();
        for line in ["lease list", "user list", "role list"] {
            content.extend(self.run_as_admin(line));
        }
        content
    }

    fn history(&self) -> Vec<Value> {
        self.run_as_admin("history --all --prev")
    }
}
