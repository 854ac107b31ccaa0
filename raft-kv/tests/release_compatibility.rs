//! Compatibility with the clients, nodes and files of a simulated next release.

use std::path::Path;

use bytes::Bytes;
use raft_kv::backup::{RecoverError, recover};
use raft_kv::{Exit, NodeConfig, Server, ServerConfig};
use raft_kv_api::wire::{self, kind};
use raft_kv_api::{
    CLUSTER_VERSION_MAX, Command, NodeStatus, Operation, Put, Reply, Request, RequestError,
};
use raft_kv_service::{KvService, StoreConfig};
use raft_kv_state::backup::{Backup, BackupError, BackupState};
use raft_kv_state::{Settings, Store};
use raft_net_tcp::{Dial, Link, Local, ProcessIdentity, Role, Versions};
use raft_node_machine::{SessionSettings, Sessions};
use raft_node_replica::Backend;
use raft_node_runtime::Handle;

use crate::binary_harness;
use crate::node_harness::{client_of, configs, network_with_long_timeouts, stop, wait_until};
use crate::serve_clients::{response, send};

const NEXT_CLUSTER_VERSION: u16 = CLUSTER_VERSION_MAX + 1;

const NEXT_VERSIONS: Versions = Versions {
    max: wire::PROTOCOL_VERSIONS.max + 1,
    ..wire::PROTOCOL_VERSIONS
};

/// Connects as a client of the next release.
async fn connect(config: &NodeConfig) -> Link {
    let local = || Local::new(NEXT_VERSIONS, ProcessIdentity::default());
    let dial = Dial::new(network_with_long_timeouts(), Role::Client, local);
    dial.connect(&config.listen).await.unwrap()
}

async fn status(link: &mut Link) -> Box<NodeStatus> {
    send(link, 1, &Request::Status);
    match response(link, 1).await.body {
        Ok(Reply::Status(status)) => status,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_client_of_the_next_release_gets_the_status() {
    let home = tempfile::tempdir().unwrap();
    let config = configs(home.path(), 1).remove(0);
    let server = Server::start(ServerConfig::from(config.clone()))
        .await
        .unwrap();

    let mut link = connect(&config).await;
    assert_eq!(link.version, wire::PROTOCOL_VERSIONS.max);
    assert_eq!(status(&mut link).await.id, 1);
    stop(&server).await;
}

#[tokio::test]
async fn the_error_for_an_unknown_command_names_its_cluster_version() {
    let home = tempfile::tempdir().unwrap();
    let config = configs(home.path(), 1).remove(0);
    let server = Server::start(ServerConfig::from(config.clone()))
        .await
        .unwrap();
    let mut link = connect(&config).await;

    let mut rejection = async |command: Bytes| {
        let request = vec![Bytes::from_static(&[wire::VERSION, 0, 1]), command];
        link.sender.try_send(kind::REQUEST, 1, request).unwrap();
        match response(&mut link, 1).await.body {
            Err(RequestError::Invalid(why)) => why,
            other => panic!("{other:?}"),
        }
    };

    let unknown_operation = Bytes::from_static(&[127]);
    let why = rejection(wire::encode_leader_command(
        NEXT_CLUSTER_VERSION,
        &unknown_operation,
    ))
    .await;
    assert!(
        why.starts_with(&format!(
            "the command needs cluster version {NEXT_CLUSTER_VERSION}"
        )),
        "{why}"
    );

    // A client must not get a command past older members by naming a lower version.
    let put = Command::without_session(Operation::Put(Put::new("a", "b"), vec![]));
    let mut understated = wire::encode_command(&put).to_vec();
    understated[1] -= 1;
    let why = rejection(understated.into()).await;
    assert!(why.contains("than its header says"), "{why}");
    stop(&server).await;
}

/// Starts the only node of a cluster as the next release, which keeps its values in data files.
async fn start_successor(config: &NodeConfig) -> Handle<KvService> {
    let store_config = StoreConfig {
        value_memory: 0,
        ..StoreConfig::default()
    };
    let store = Store::with_version_max(Settings::default(), NEXT_CLUSTER_VERSION);
    let mut application = KvService::application(&store_config, None);
    application
        .backend
        .install(Sessions::new(store, SessionSettings::default()));

    let node = Handle::start(config.clone(), application).await.unwrap();
    wait_until(async || node.control().watch_cluster().borrow().version == NEXT_CLUSTER_VERSION)
        .await;
    node
}

async fn stop_successor(node: Handle<KvService>) {
    node.control().stop();
    assert_eq!(node.control().ended().await, Exit::Stopped);
}

#[tokio::test]
async fn a_newer_backup_is_kept_and_its_checksums_are_verified() {
    let home = tempfile::tempdir().unwrap();
    let config = configs(home.path(), 1).remove(0);
    let node = start_successor(&config).await;
    client_of(&config.listen)
        .put("a", vec![7; 1 << 20])
        .await
        .unwrap();

    let file = home.path().join("backup");
    let unverified = node.backup_as::<BackupState>(&file).await.unwrap_err();
    assert!(unverified.to_string().contains("was saved"), "{unverified}");
    stop_successor(node).await;

    let error = Backup::read(&file).unwrap_err();
    assert!(
        matches!(&error, BackupError::Newer(newer) if newer.intact.is_some()),
        "{error}"
    );

    // The flipped byte is long after the version field, at which a reader stops.
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[1_000_000] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let error = Backup::read(&file).unwrap_err();
    assert!(matches!(error, BackupError::Corrupt { .. }), "{error}");
}

/// Replaces a prefix in the names of files, and returns how many had it.
fn rename_all(dir: &Path, from: &str, to: &str) -> usize {
    let mut count = 0;
    for file in std::fs::read_dir(dir).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if let Some(rest) = name.strip_prefix(from) {
            std::fs::rename(dir.join(&name), dir.join(format!("{to}{rest}"))).unwrap();
            count += 1;
        }
    }
    count
}

#[tokio::test]
async fn a_newer_data_directory_is_neither_called_corrupt_nor_repaired() {
    let home = tempfile::tempdir().unwrap();
    let mut config = configs(home.path(), 1).remove(0);
    config.snapshot_every = 10;
    config.snapshot_tail = 0;
    let dir = &config.data_dir;

    let node = start_successor(&config).await;
    let client = client_of(&config.listen);
    wait_until(async || {
        client.put("a", vec![7; 10_000]).await.unwrap();
        node.control().status().await.unwrap().first > 20
    })
    .await;
    stop_successor(node).await;

    // Data files of a new format have new names.
    assert!(rename_all(dir, "data-", "data2-") > 0);
    let cause = format!("the cluster is at version {NEXT_CLUSTER_VERSION}");

    let started = Server::start(ServerConfig::from(config.clone())).await;
    let why = started.map(drop).unwrap_err().to_string();
    assert!(why.contains(&cause) && !why.contains("replace"), "{why}");

    let verified = binary_harness::run(&["log", "verify", dir.to_str().unwrap()]);
    let why = binary_harness::error_of(&verified);
    assert!(why.contains(&cause) && why.contains("intact"), "{why}");

    let error = recover(std::slice::from_ref(dir), &home.path().join("out"), false).unwrap_err();
    assert!(matches!(error, RecoverError::Content { .. }), "{error}");
    assert!(error.to_string().contains(&cause), "{error}");

    rename_all(dir, "data2-", "data-");
    let node = start_successor(&config).await;
    assert!(client.get("a").await.unwrap().kv.is_some());
    stop_successor(node).await;
}
