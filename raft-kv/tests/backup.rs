//! Backup files: corruption is detected, and a restore gives the saved state.

use std::io::Write;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use raft_core::{Incarnation, Index, LogId, MemberId, Membership, NodeId, Snapshot};
use raft_kv::backup::{RecoverError, RestoreError, RestoreOptions, recover, restore};
use raft_kv::client::{Client, LeaseError, WatchError};
use raft_kv::{Server, ServerConfig};
use raft_kv_api::{Command, Grant, KeyRange, KeyValue, Operation, Put, Reply, SessionReply};
use raft_kv_client::raw::write;
use raft_kv_state::backup::{Backup, BackupError, BackupState, BackupWriteError, BackupWriter};
use raft_kv_state::{Settings, Store, StoreSessions, with_sessions};
use raft_log::advanced::SnapshotEncoder;
use raft_node::StateMachine;
use raft_node_machine::Sessions;
use raft_node_machine::wire::{self, SnapshotHead};
use xtask_process::hermetic_command;
use xtask_testing::free_ports;
use xtask_testing::socket_path::socket_path;

use crate::binary_harness;
use crate::node_harness::{Nodes, client_of, stop, wait_for_some, with_timeout};

fn command(session: u64, sequence: u64, operation: Operation) -> Command {
    Command {
        session,
        sequence,
        first_outstanding: sequence,
        principal: Bytes::new(),
        operation: Some(operation),
    }
}

fn put(key: &'static str) -> Operation {
    Operation::Put(Put::new(key, "value"), vec![])
}

/// A store with session 1, which has put two keys.
fn sample_store() -> Sessions<Store> {
    let mut store = with_sessions(Settings::default());
    let commands = [
        Command::register_session(),
        command(1, 1, put("a")),
        command(1, 2, put("b")),
    ];
    for (index, command) in (1..).zip(&commands) {
        store.apply_command(LogId::new(index, 1), command).unwrap();
    }
    store
}

/// Returns the bytes of a backup of [`sample_store`].
fn backup_bytes() -> Vec<u8> {
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(0x11),
    };
    let initial_membership = Membership::of_voters([(member, "a:1".into())]).unwrap();
    let last = LogId::new(3, 1);
    let head = SnapshotHead {
        cluster: wire::cluster_id(&initial_membership),
        initial_membership: initial_membership.clone(),
        snapshot: Snapshot {
            last,
            membership: initial_membership,
            membership_at: LogId::new(1, 1),
        },
    };
    let mut encoder = SnapshotEncoder::new(3, 1, Vec::new()).unwrap();
    encoder
        .write_all(&wire::encode_snapshot_head(&head))
        .unwrap();
    sample_store().snapshot().write_to(&mut encoder).unwrap();
    encoder.finish().unwrap().1
}

fn options(backup: PathBuf, data_dir: PathBuf) -> RestoreOptions {
    RestoreOptions::new(backup, 1, data_dir, [(1, "127.0.0.1:7000")])
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn every_changed_or_missing_byte_of_a_backup_is_detected() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.snap");
    let whole = backup_bytes();
    std::fs::write(&file, &whole).unwrap();
    let summary = Backup::read(&file).unwrap().summary();
    assert_eq!((summary.revision, summary.keys), (Some(3), Some(2)));
    assert_eq!(summary.bytes, whole.len() as u64);
    assert_eq!(summary.state_hash, sample_store().state_hash());

    let data_dir = home.path().join("data");
    let rejected = |corrupt: &[u8], what: &str| {
        std::fs::write(&file, corrupt).unwrap();
        let error = Backup::read(&file).map(drop).expect_err(what);
        assert!(error.to_string().contains("backup.snap"), "{what}: {error}");
        let restored = restore(&options(file.clone(), data_dir.clone()));
        assert!(matches!(restored, Err(RestoreError::Backup(_))), "{what}");
        assert!(!data_dir.exists(), "{what}");
    };
    for at in 0..whole.len() {
        for bit in [1, 0x80] {
            let mut corrupt = whole.clone();
            corrupt[at] ^= bit;
            rejected(&corrupt, &format!("byte {at}"));
        }
        rejected(&whole[..at], &format!("cut at {at}"));
    }
    let longer = [&whole[..], &[0]].concat();
    rejected(&longer, "a byte more");
    rejected(b"{\"not\": \"a backup\"}", "another file");
}

#[test]
fn missing_newer_and_corrupt_backups_have_different_errors() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.snap");
    let missing = Backup::read(&file).map(drop);
    assert!(matches!(missing, Err(BackupError::Missing { .. })));
    // A snapshot with a newer version of the state's format. Its checksums are correct.
    let whole = backup_bytes();
    let last = Backup::read(&{
        std::fs::write(&file, &whole).unwrap();
        file.clone()
    });
    let head = last.unwrap().head;
    let mut state = Vec::new();
    sample_store().snapshot().write_to(&mut state).unwrap();
    let mut read_as_version = |version| {
        state[0] = version;
        let mut encoder = SnapshotEncoder::new(3, 1, Vec::new()).unwrap();
        encoder
            .write_all(&wire::encode_snapshot_head(&head))
            .unwrap();
        encoder.write_all(&state).unwrap();
        std::fs::write(&file, encoder.finish().unwrap().1).unwrap();
        Backup::read(&file).unwrap_err()
    };

    assert!(matches!(read_as_version(u8::MAX), BackupError::Newer(_)));
    assert!(matches!(read_as_version(0), BackupError::Content { .. }));
}

#[test]
fn a_backup_with_a_newer_header_is_rejected_before_its_state_is_read() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.snap");
    std::fs::write(&file, backup_bytes()).unwrap();
    let mut head = wire::encode_snapshot_head(&Backup::read(&file).unwrap().head).to_vec();
    head[0] += 1;
    let mut encoder = SnapshotEncoder::new(3, 1, Vec::new()).unwrap();
    encoder.write_all(&head).unwrap();
    std::fs::write(&file, encoder.finish().unwrap().1).unwrap();

    let newer = Backup::read(&file).map(drop);

    assert!(matches!(newer, Err(BackupError::Newer { .. })), "{newer:?}");
}

#[test]
fn a_backup_in_a_newer_file_format_is_saved_unverified() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.snap");
    // No file of this release ends right after its header.
    let mut header = backup_bytes()[..512].to_vec();
    header[8] += 1;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..12]), &header[16..]);
    header[12..16].copy_from_slice(&crc.to_le_bytes());

    let mut draft = BackupWriter::create(&file, false).unwrap();
    draft.write_all(&header).unwrap();
    let error = draft.finish::<BackupState>().unwrap_err();

    assert!(
        matches!(&error, BackupWriteError::SavedUnverified(saved) if saved.intact.is_none()),
        "{error}"
    );
    assert_eq!(std::fs::read(&file).unwrap(), header);
}

#[test]
fn a_compressed_or_encrypted_backup_is_not_reported_as_corrupt() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = |content: &[u8]| {
        std::fs::write(&file, content).unwrap();
        Backup::read(file.path()).map(drop).unwrap_err().to_string()
    };

    let tar = [&[0; 257][..], b"ustar"].concat();
    for (start, command) in [
        (&b"\x1f\x8b\x08"[..], "gzip -dc"),
        (b"\x28\xb5\x2f\xfd", "zstd -dc"),
        (b"age-encryption.org/v1\n", "age -d"),
        (b"\x8c\x0d\x04", "gpg -d"),
        (&tar, "tar -xOf"),
    ] {
        let error = error(&[start, &backup_bytes()].concat());
        assert!(
            error.contains(command) && !error.contains("corrupt"),
            "{error}"
        );
    }

    let mut corrupt = backup_bytes();
    corrupt[0] = 0x8c;
    assert!(error(&corrupt).contains("corrupt"));
}

/// The container image has no `/tmp`, and no other way to pass in a file.
#[test]
fn a_backup_is_restored_from_standard_input() {
    let home = tempfile::tempdir().unwrap();
    let restore = |path: &str, temporary: &Path, input: &[u8]| {
        let mut command = binary_harness::command();
        command.args([
            "restore",
            path,
            "--id",
            "1",
            "--cluster",
            "1=a:1",
            "--data-dir",
        ]);
        let data = tempfile::tempdir().unwrap();
        command.arg(data.path()).env("TMPDIR", temporary);
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        binary_harness::finish(child)
    };

    for (path, temporary) in [("-", home.path()), ("/dev/stdin", Path::new("/no/such"))] {
        let output = restore(path, temporary, &backup_bytes());
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);

    let nothing = binary_harness::error_of(&restore("-", home.path(), b""));
    assert!(nothing.contains("no backup has arrived"), "{nothing}");
    let cut = binary_harness::error_of(&restore("-", home.path(), &backup_bytes()[..600]));
    assert!(cut.contains("-: corrupt"), "{cut}");
}

#[test]
fn a_backup_file_appears_only_when_complete_and_overwrites_only_on_request() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.snap");
    let names = || std::fs::read_dir(home.path()).unwrap().count();
    let mut draft = BackupWriter::create(&file, false).unwrap();
    draft.write_all(&backup_bytes()[..100]).unwrap();
    drop(draft);
    assert_eq!(names(), 0);
    let mut draft = BackupWriter::create(&file, false).unwrap();
    draft.write_all(&backup_bytes()[..100]).unwrap();
    assert!(matches!(
        draft.finish::<BackupState>(),
        Err(BackupWriteError::Verify(_))
    ));
    assert_eq!(names(), 0);
    let mut draft = BackupWriter::create(&file, false).unwrap();
    draft.write_all(&backup_bytes()).unwrap();
    draft.finish::<BackupState>().unwrap();
    assert_eq!(names(), 1);
    let exists = BackupWriter::create(&file, false).map(drop);
    assert!(matches!(exists, Err(BackupWriteError::Exists(_))));
    let mut draft = BackupWriter::create(&file, true).unwrap();
    draft.write_all(&backup_bytes()).unwrap();
    draft.finish::<BackupState>().unwrap();
    assert_eq!(names(), 1);
}

/// Saves a backup at a path. Replaces an existing file if that is allowed.
fn save_to(path: &Path) -> Result<Backup, BackupWriteError> {
    let mut draft = BackupWriter::create(path, true)?;
    draft.write_all(&backup_bytes()).unwrap();
    draft.finish::<BackupState>()
}

/// Creates a special file. `kind` has the arguments of `mknod` that follow the name.
fn mknod(path: &std::path::Path, kind: &[&str]) {
    let mut mknod = hermetic_command("mknod");
    assert!(mknod.arg(path).args(kind).status().unwrap().success());
}

#[test]
fn a_backup_can_be_written_to_a_pipe() {
    let home = tempfile::tempdir().unwrap();
    let pipe = home.path().join("pipe");
    mknod(&pipe, &["p"]);
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || std::fs::read(pipe).unwrap()
    });

    save_to(&pipe).unwrap();

    assert_eq!(reader.join().unwrap(), backup_bytes());
    assert!(pipe.symlink_metadata().unwrap().file_type().is_fifo());
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 1);
}

#[test]
#[ignore = "needs devices"]
fn a_backup_can_be_written_to_a_device() {
    let home = tempfile::tempdir().unwrap();
    let null = home.path().join("null");
    // The device numbers of /dev/null.
    mknod(&null, &["c", "1", "3"]);

    save_to(&null).unwrap();

    let kind = null.symlink_metadata().unwrap().file_type();
    assert!(kind.is_char_device(), "{kind:?}");
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 1);
}

#[test]
fn a_backup_replaces_the_target_of_a_link_and_not_the_link() {
    let home = tempfile::tempdir().unwrap();
    let old = home.path().join("old.snap");
    let link = home.path().join("link");
    std::os::unix::fs::symlink("old.snap", &link).unwrap();
    // The target of the link does not exist yet.
    assert!(matches!(
        save_to(&link),
        Err(BackupWriteError::UnsupportedFileType { .. })
    ));
    std::fs::write(&old, "old").unwrap();
    let exists = BackupWriter::create(&link, false).map(drop);
    assert!(matches!(exists, Err(BackupWriteError::Exists(_))));
    save_to(&link).unwrap();
    assert!(link.is_symlink());
    assert_eq!(std::fs::read(&old).unwrap(), backup_bytes());
    let socket = socket_path(home.path());
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    assert!(matches!(
        save_to(&socket),
        Err(BackupWriteError::UnsupportedFileType { .. })
    ));
}

/// The old cluster may have applied the command after the backup, so the new one must not apply it
/// again.
#[test]
fn a_session_of_the_old_cluster_has_ended_after_a_restore() {
    let mut store = sample_store();
    let before = store.revision();
    store.start_new_cluster(Index(1003), 1000).unwrap();
    assert_eq!(store.revision(), before + 1000);
    for (index, sequence) in [(1004, 2), (1005, 3)] {
        let reply = store
            .apply_command(LogId::new(index, 1), &command(1, sequence, put("c")))
            .unwrap();
        assert_eq!(reply, Reply::Session(SessionReply::Expired));
    }
    assert_eq!(store.revision(), before + 1000);
    // The id of a session is its log index, and the new log starts after all indexes of the old
    // one.
    let register = Command::register_session();
    let registered = store.apply_command(LogId::new(1006, 1), &register).unwrap();
    assert_eq!(
        registered,
        Reply::Session(SessionReply::Registered { session: 1006 })
    );

    // The core would reject the messages of a cluster that starts at this index.
    let too_far = 1 << 62;
    for (at, jump) in [(1006, 1), (2000, u64::MAX), (2000, too_far), (too_far, 1)] {
        assert!(
            store.start_new_cluster(Index(at), jump).is_err(),
            "{at} {jump}"
        );
    }
}

async fn cluster_of_one(dir: &Path) -> (Server, Client) {
    let cluster = free_ports::addresses(1);
    let config = ServerConfig::new(1, dir, cluster.clone());
    let server = Server::start(config).await.unwrap();
    let client = client_of(&cluster[&1]);
    (server, client)
}

/// Checks that the verdict of `raft-kv recover` mentions an older copy of the directory, which
/// would look complete too.
fn assert_verdict_warns_of_older_copy(dir: &Path) {
    let mut binary_command = binary_harness::command();
    binary_command.arg("recover").arg(dir).args(["--out", "-"]);
    let text = String::from_utf8(binary_command.output().unwrap().stderr).unwrap();
    let verdict = text
        .lines()
        .find(|line| line.contains("no acknowledged write"));
    assert!(
        verdict.is_some_and(|line| line.contains("older copy")),
        "{text}"
    );
}

/// Corrupts the last put of "b" in a log segment, and returns the new content of the segment.
fn corrupt_last_put(segment: &Path) -> Vec<u8> {
    let mut content = std::fs::read(segment).unwrap();
    // The last entry is the put of "b". Its key and its value each follow their length.
    let last_put = content
        .windows(4)
        .rposition(|window| window == b"\x01b\x012");
    content[last_put.unwrap()] ^= 3;
    std::fs::write(segment, &content).unwrap();
    content
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_recovered_from_the_remaining_nodes_of_a_cluster() {
    let home = tempfile::tempdir().unwrap();
    let one = home.path().join("one");
    let two = home.path().join("two");
    for dir in [&one, &two] {
        let (server, client) = cluster_of_one(dir).await;
        client.put("a", "1").await.unwrap();
        client.put("b", "2").await.unwrap();
        let held = recover(
            std::slice::from_ref(dir),
            &home.path().join("x.snap"),
            false,
        );
        assert!(matches!(held, Err(RecoverError::Inspect(_))), "{held:?}");
        // A backup from the running node has the same state.
        let mut stream = client.backup().await.unwrap();
        let file = dir.with_extension("snap");
        let mut draft = BackupWriter::create(&file, false).unwrap();
        while let Some(bytes) = stream.next().await.unwrap() {
            draft.write_all(&bytes).unwrap();
        }
        assert_eq!(
            draft.finish::<BackupState>().unwrap().summary().keys,
            Some(2)
        );
        stop(&server).await;
    }
    let out = home.path().join("out.snap");
    let recovered = recover(std::slice::from_ref(&one), &out, false).unwrap();
    assert_eq!(
        (recovered.backup.keys, recovered.backup.revision),
        (Some(2), Some(3))
    );
    assert_eq!(
        Some(recovered.backup.last),
        recovered.report.used_directories[0].last
    );
    let known = recovered.report.commit.0 + recovered.report.uncertain;
    assert_eq!(known, recovered.backup.last.index.0);
    assert_eq!(
        Backup::read(&out).unwrap().head.cluster,
        Backup::read(&one.with_extension("snap"))
            .unwrap()
            .head
            .cluster
    );

    // In a cluster of one node, that node is a majority.
    assert!(recovered.is_complete() && recovered.report.missing().count() == 0);

    assert_verdict_warns_of_older_copy(&one);

    let twice = [one.clone(), home.path().join("one/../one")];
    let twice = recover(&twice, &home.path().join("x.snap"), false);
    assert!(matches!(twice, Err(RecoverError::Twice(_))), "{twice:?}");
    let within = recover(std::slice::from_ref(&one), &one.join("x.snap"), false);
    assert!(
        matches!(within, Err(RecoverError::Within { .. })),
        "{within:?}"
    );
    let both = recover(&[one.clone(), two], &home.path().join("x.snap"), false);
    assert!(
        matches!(both, Err(RecoverError::OtherCluster { .. })),
        "{both:?}"
    );
    // A corrupt log is not mistaken for a shorter one.
    let segment = one.join("00000000000000000001.seg");
    let content = corrupt_last_put(&segment);
    let rest = recover(&[one], &home.path().join("rest.snap"), false).unwrap();
    assert!(rest.backup.last < recovered.backup.last);
    assert_eq!(
        rest.report.used_directories[0].last,
        Some(recovered.backup.last)
    );
    assert!(rest.report.unapplied.is_some() && !rest.is_complete());
    assert!(std::fs::read(&segment).unwrap() == content);
}

/// Restores a backup for each node at another time, and starts the cluster.
async fn restored_cluster(backup: &Path, dir: &Path, size: u64) -> (Vec<Server>, Client) {
    let cluster = free_ports::addresses(size);
    let mut servers = Vec::new();
    for &id in cluster.keys() {
        let dir = dir.join(id.to_string());
        let restored = restore(&RestoreOptions::new(backup, id, &dir, cluster.clone()));
        assert!(restored.unwrap().is_from_clock);

        let config = ServerConfig::new(id, dir, cluster.clone());
        servers.push(Server::start(config).await.unwrap());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    (servers, client_of(&cluster[&1]))
}

/// Revisions must not decrease after a restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_never_reuses_a_fencing_token_or_lease_or_continues_a_watch() {
    let home = tempfile::tempdir().unwrap();
    let backup_of = |cluster: usize| home.path().join(format!("{cluster}.snap"));
    std::fs::write(backup_of(0), backup_bytes()).unwrap();
    let mut earlier = Vec::new();

    // Restore the first backup, then twice the backup of the restored cluster, then the first
    // again.
    for (cluster, (source, size)) in (1..).zip([(0, 1), (1, 1), (1, 1), (0, 3)]) {
        let dir = tempfile::tempdir().unwrap();
        let (servers, client) = restored_cluster(&backup_of(source), dir.path(), size).await;
        client.get("a").await.unwrap().kv.unwrap();
        servers[0].backup(backup_of(cluster)).await.unwrap();
        let lease = client.grant(Duration::from_secs(600)).await.unwrap();
        let token = client.put("lock", "").await.unwrap().revision;
        assert!(token < 10_u64.pow(14), "Lua would round {token}");

        for &(old_lease, old_token) in &earlier {
            assert!(token > old_token, "{token} after {old_token}");
            assert_eq!(client.keep_alive(old_lease).await, Err(LeaseError::Ended));
            let mut watch = client.watch("lock").from(old_token + 1).await.unwrap();
            let update = with_timeout(watch.next()).await;
            assert!(matches!(update, Err(WatchError::Compacted { .. })));
        }
        let of_all = async || {
            client
                .compare_states()
                .await
                .ok()
                .filter(|comparison| comparison.not_compared == 0)
        };
        assert!(wait_for_some(of_all).await.is_equal());

        earlier.push((lease.id(), token));
        for server in &servers {
            stop(server).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directories_that_were_restored_earlier_give_higher_fencing_tokens_if_they_start_later() {
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().join("backup.snap");
    std::fs::write(&backup, backup_bytes()).unwrap();
    let mut spare = Nodes::new(3);
    for id in 1..=3 {
        let node = spare.config(id).node;
        let options = RestoreOptions::new(&backup, id, node.data_dir, node.cluster);
        restore(&options).unwrap();
    }
    // Most nodes of the spare cluster are already running, and wait for the last one.
    spare.start_node(1).await;
    spare.start_node(2).await;

    let (production, client) = restored_cluster(&backup, home.path(), 1).await;
    let old_token = client.put("lock", "").await.unwrap().revision;
    stop(&production[0]).await;
    spare.start_node(3).await;

    let client = spare.client();
    let token = client.put("lock", "").await.unwrap().revision;
    assert!(token > old_token, "{token} after {old_token}");
    let of_all = async || {
        let comparison = client.compare_states().await.ok();
        comparison.filter(|comparison| comparison.not_compared == 0)
    };
    assert!(wait_for_some(of_all).await.is_equal());
    spare.stop_all().await;
}

/// Leases with their TTL in seconds, and their keys.
const LEASES: [(u64, u64, &[&str]); 6] = [
    (0xa1, 299, &["service/web", "short-lock/a1"]),
    (0xa2, 299, &[]),
    (0xb1, 300, &["cache/page", "cache/b2"]),
    (0xb2, 300, &[]),
    (0xc1, 3600, &["deploy/c1-7", "job/state"]),
    (0xc2, 3600, &["leader/c2", "reboot/limit=2/c2"]),
];

/// Writes a backup with [`LEASES`].
async fn save_backup_with_leases(home: &Path) -> PathBuf {
    let (server, client) = cluster_of_one(&home.join("old")).await;
    client.put("plain", "").await.unwrap();
    for (lease, seconds, keys) in LEASES {
        let ttl_ms = seconds * 1000;
        let grant = Operation::Grant(Grant { ttl_ms, lease });
        write(&client, grant).await.unwrap();
        for &key in keys {
            let put = Put {
                lease,
                ..Put::new(key, "")
            };
            write(&client, Operation::Put(put, vec![])).await.unwrap();
        }
    }

    let backup = home.join("backup.snap");
    server.backup(&backup).await.unwrap();
    stop(&server).await;
    backup
}

/// Restores a backup with `raft-kv restore`. Returns its output, and the keys and leases of the new
/// cluster.
async fn restore_and_list(backup: &Path, flags: &[&str]) -> (String, Vec<String>, Vec<u64>) {
    let mut nodes = Nodes::new(1);
    let node = nodes.config(1).node;
    let mut command = binary_harness::command();
    command.arg("restore").arg(backup).args(flags);
    command.args(["--id", "1", "--cluster", &format!("1={}", node.cluster[&1])]);
    let output = command
        .arg("--data-dir")
        .arg(node.data_dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    nodes.start_node(1).await;
    let client = nodes.client();
    let listed = client.range(KeyRange::prefix("")).await.unwrap();
    let name = |kv: &KeyValue| String::from_utf8(kv.key.to_vec()).unwrap();
    let keys = listed.kvs.iter().map(name).collect();
    let mut leases = Vec::new();
    for (lease, _, _) in LEASES {
        match client.keep_alive(lease).await {
            Ok(_) => leases.push(lease),
            Err(error) => assert_eq!(error, LeaseError::Ended),
        }
    }
    nodes.stop_all().await;
    (String::from_utf8(output.stdout).unwrap(), keys, leases)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_ends_short_leases_and_all_locks_unless_it_is_told_to_keep_them() {
    let home = tempfile::tempdir().unwrap();
    let backup = save_backup_with_leases(home.path()).await;

    let (report, keys, leases) = restore_and_list(&backup, &[]).await;
    assert_eq!(keys, ["cache/b2", "cache/page", "job/state", "plain"]);
    assert_eq!(leases, [0xb1, 0xb2, 0xc1]);
    let names: Vec<&str> = report
        .lines()
        .filter_map(|line| line.strip_prefix("ended the lock or election "))
        .collect();
    assert_eq!(names, ["deploy", "leader", "reboot", "short-lock"]);
    assert!(report.contains("3 leases and deleted 5 keys"), "{report}");
    assert!(report.contains("stop the holders"), "{report}");

    let (report, keys, leases) = restore_and_list(&backup, &["--keep-leases"]).await;
    assert_eq!((keys.len(), leases.len()), (9, LEASES.len()));
    assert!(!report.contains("stop the holders"), "{report}");
}

#[cfg(feature = "etcd")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_from_etcd_keeps_all_leases_and_locks() {
    let home = tempfile::tempdir().unwrap();
    let backup = save_backup_with_leases(home.path()).await;
    // A node stands in for etcd.
    let mut etcd = Nodes::new(1);
    let node = etcd.config(1).node;
    let address = node.cluster[&1].clone();
    let mut options = RestoreOptions::new(backup, 1, node.data_dir, node.cluster);
    options.keep_leases = true;
    restore(&options).unwrap();
    etcd.start_node(1).await;
    with_timeout(etcd.running[&1].ready()).await.unwrap();
    let migrated = home.path().join("etcd.snap");
    let mut command = binary_harness::command();
    command.args(["from-etcd", &address, "--without-users", "--out"]);
    let output = tokio::task::block_in_place(|| command.arg(&migrated).output().unwrap());
    assert!(output.status.success(), "{output:?}");
    etcd.stop_all().await;

    let (_, keys, leases) = restore_and_list(&migrated, &[]).await;

    assert_eq!((keys.len(), leases.len()), (9, LEASES.len()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_whose_revision_is_ahead_of_the_clock_needs_a_revision_jump() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name);
    std::fs::write(path("old"), backup_bytes()).unwrap();
    let cluster = free_ports::addresses(1);
    let mut far = RestoreOptions::new(path("old"), 1, path("first"), cluster.clone());
    far.revision_jump = Some(1 << 60);
    assert!(!restore(&far).unwrap().is_from_clock);
    let server = Server::start(ServerConfig::new(1, path("first"), cluster))
        .await
        .unwrap();
    server.ready().await.unwrap();
    server.backup(path("ahead")).await.unwrap();
    stop(&server).await;

    let mut options = options(path("ahead"), path("second"));
    assert!(matches!(restore(&options), Err(RestoreError::Clock { .. })));

    let mut command = binary_harness::command();
    command.arg("restore").arg(path("ahead"));
    command.args(["--id", "1", "--cluster", "1=a:1", "--data-dir"]);
    let rejected = binary_harness::finish(command.arg(path("second")).spawn().unwrap());
    let output_text = String::from_utf8(rejected.stderr).unwrap();
    let (_, hint) = output_text.split_once("hint: ").expect(&output_text);
    assert_eq!(rejected.status.code(), Some(2));
    assert!(hint.contains("--revision-jump"), "{hint}");
    // No fixed number is safe, because an earlier restore may have jumped further.
    assert!(!hint.contains(char::is_numeric), "{hint}");

    options.revision_jump = Some(1000);
    assert_eq!(restore(&options).unwrap().revision, Some((1 << 60) + 1003));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_tokens_keep_rising_in_a_store_with_long_revisions() {
    let home = tempfile::tempdir().unwrap();
    let backup_of = |cluster: usize| home.path().join(format!("{cluster}.snap"));
    std::fs::write(backup_of(0), backup_bytes()).unwrap();
    // A store that counts microseconds since 1970 was restored from the first backup a minute ago.
    let mut highest = (UNIX_EPOCH.elapsed().unwrap().as_secs() - 60) * 1_000_000;

    // The first backup needs the documented jump. A backup with long revisions needs none.
    let restores = [(0, Some(10_u64.pow(14))), (1, None), (1, None)];
    for (cluster, (source, jump)) in (1..).zip(restores) {
        let mut nodes = Nodes::new(1);
        let node = nodes.config(1).node;
        let mut options = RestoreOptions::new(backup_of(source), 1, node.data_dir, node.cluster);
        options.revision_jump = jump;
        assert!(restore(&options).unwrap().is_from_clock);
        nodes.start_node(1).await;
        with_timeout(nodes.running[&1].ready()).await.unwrap();
        nodes.running[&1].backup(backup_of(cluster)).await.unwrap();

        let token = nodes.client().put("lock", "").await.unwrap().revision;
        assert!(token > highest, "{token} after {highest}");
        highest = token;
        nodes.stop_all().await;
    }
}
