//! The target `backups`: every input that becomes the state of a node. An accepted state must be
//! usable.
//!
//! The target starts no node from a restored backup. It checks that the restored data directory can
//! be loaded, but only for the key-value store.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use raft_core::{Incarnation, Index, LogId, MemberId, Membership, NodeId, Snapshot};
use raft_kv_api::wire::{decode_command, encode_command};
use raft_kv_api::{Command, KeyValue, TTL_MS_MAX};
use raft_kv_etcd::proto::etcdserverpb as etcd;
use raft_kv_state::backup::{Backup, BackupState};
use raft_kv_state::{Store, StoreImport, StoreSnapshotError};
use raft_log_sim::SimDisk;
use raft_node_database::{Image, offline_backup};
use raft_node_disk::{NotRestored, RestoreParams, restore_data_dir};
use raft_node_machine::backup_file::BackupContent;
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_machine::{
    Machine, SessionSettings, SessionTable, Sessions, StateMachine, StateSnapshot,
};
use raft_node_protocol::StateKind;
use tempfile::{NamedTempFile, tempdir};

use crate::decoders::state::{self, Journal};
use crate::decoders::wire::store as samples;
use crate::parser::Parser;
use crate::{input, scripted_node, session_hash, store};

pub(crate) const PARSERS: &[Parser] = &[
    Parser {
        name: "backup",
        check: forge_backup,
        seeds: payloads,
        fixed_bytes: 32 << 20,
    },
    Parser {
        name: "entries",
        check: apply_entries,
        seeds: entries,
        fixed_bytes: 4 << 20,
    },
    Parser {
        name: "from-etcd",
        check: import_page,
        seeds: pages,
        fixed_bytes: 4 << 20,
    },
];

/// Restores the input as the payload of a backup of any kind of state.
fn forge_backup(input: &[u8]) -> Option<()> {
    let mut payload = session_hash::repair_hash(input).unwrap_or_else(|| input.to_vec());
    let mut state = &payload[..];
    let last = wire::read_snapshot_head(&mut state).ok()?.snapshot.last;
    if let Some(hash) = correct_hash(last, state) {
        *payload.last_chunk_mut()? = hash.to_le_bytes();
    }

    let file = backup_file(last, &payload)?;
    let backup = Backup::read(file.path()).ok()?;
    restore(file.path()).and(check_state(last, backup.state))
}

fn backup_file(last: LogId, payload: &[u8]) -> Option<NamedTempFile> {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(&input::snapshot_file(last, payload)?)
        .unwrap();
    Some(file)
}

/// Checks that a valid backup becomes a data directory, and that a node loads the directory of a
/// store. Returns none if its numbers are too high for a new cluster.
fn restore(file: &Path) -> Option<()> {
    let backup = Backup::read(file).unwrap();
    let is_store = backup.state.store().is_some();

    let disk = SimDisk::new();
    let members = [(NodeId(1), "node:1".to_owned())].into();
    let params = RestoreParams {
        node_id: 1,
        incarnation: Incarnation(1),
        log_options: scripted_node::log_options(),
        initial_members: &members,
        predecessors: None,
        jump: 1,
    };
    match restore_data_dir(&disk, scripted_node::dir(), backup, params) {
        Err(NotRestored::Jump(_)) => return None,
        restored => restored.unwrap(),
    };

    if is_store {
        scripted_node::load_store(&disk).unwrap();
    }
    Some(())
}

fn check_state(last: LogId, state: BackupState) -> Option<()> {
    match state {
        BackupState::Store(store) => store::check_backup(store)?,
        BackupState::Other(state) if state.kind() == StateKind::Database => {
            unpack(&mut state.reader().unwrap())?;
        }
        BackupState::Other(state) => {
            let mut machine = Machine::<Journal>::default();
            machine.restore(last, &mut state.reader().unwrap()).ok()?;
            state::check_snapshot(&machine);
        }
    }
    Some(())
}

/// The hash with which a store should end, if it has another one.
fn correct_hash(last: LogId, mut state: &[u8]) -> Option<u64> {
    SessionTable::read_before_state(last.index, StateKind::Store, u8::MAX, &mut state).ok()?;
    match Store::read_from(&mut state) {
        Err(StoreSnapshotError::HashMismatch { read, .. }) => Some(read),
        _ => None,
    }
}

fn unpack(state: &mut dyn io::Read) -> Option<()> {
    let home = tempdir().unwrap();
    let dir = home.path().join("database");
    fs::create_dir(&dir).unwrap();

    let unpacked = offline_backup::unpack(state, &dir);
    assert_eq!(
        fs::read_dir(&home).unwrap().count(),
        1,
        "a file is outside of the directory"
    );
    unpacked.ok()
}

fn payloads() -> Vec<Vec<u8>> {
    let mut payloads = vec![state_payload(), database_payload()];
    for command in sample_commands() {
        let mut store = store::empty();
        store::apply(&mut store, store::commands());
        if store.apply(store::next_entry(&store), &command).is_ok() {
            let mut payload = payload(store.applied(), store.snapshot());
            // So the seed is accepted only as long as the repair of the hash works.
            *payload.last_chunk_mut().unwrap() = [0; 8];
            assert_eq!(session_hash::repair_hash(&payload).as_ref(), Some(&payload));
            payloads.push(payload);
        }
    }
    payloads
}

fn state_payload() -> Vec<u8> {
    let mut machine = Machine::<Journal>::default();
    for command in state::commands() {
        machine.apply(LogId::new(1, 1), &command).unwrap();
    }

    let mut state = Sessions::with_erased_type(machine, SessionSettings::default());
    state.restart_at(Index(1));
    payload(Index(1), state.backup_snapshot())
}

fn database_payload() -> Vec<u8> {
    let file: Arc<File> = Arc::new(tempfile::tempfile().unwrap());
    file.set_len(3).unwrap();

    let image = Image::new()
        .with_file("first", file.clone(), 3)
        .with_file("second", file, 1);
    payload(
        Index(1),
        offline_backup::pack(image, Index(1)).unwrap().state,
    )
}

fn payload(applied: Index, state: StateSnapshot) -> Vec<u8> {
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let membership = Membership::of_voters([(member, "a:1".into())]).unwrap();
    let head = SnapshotHead {
        cluster: wire::cluster_id(&membership),
        initial_membership: membership.clone(),
        snapshot: Snapshot {
            last: LogId::new(applied.0, 1),
            membership,
            membership_at: LogId::new(1, 1),
        },
    };

    let mut payload = wire::encode_snapshot_head(&head).to_vec();
    state.write_to(&mut payload).unwrap();
    payload
}

/// Applies the input as commands of the store. A command that no leader admits may cause an error,
/// at once or at the next snapshot.
fn apply_entries(input: &[u8]) -> Option<()> {
    let mut store = store::empty();
    store::apply(&mut store, store::commands());

    let mut are_admitted = true;
    for entry in input::split(input).into_iter().map(Bytes::copy_from_slice) {
        if let Some(command) = decode_command(entry.clone()).ok().filter(is_admitted) {
            store::apply(&mut store, [command]);
        } else {
            are_admitted = false;
            store.apply(store::next_entry(&store), &entry).ok()?;
        }
    }

    if are_admitted {
        store::check_usable(store);
    } else {
        store::read_and_write(&mut store);
    }
    Some(())
}

fn is_admitted(command: &Command) -> bool {
    raft_kv_api::validate_command(command).is_ok()
}

fn entries() -> Vec<Vec<u8>> {
    sample_commands().windows(2).map(input::join).collect()
}

/// The samples, in the session that [`store::commands`] opens.
fn sample_commands() -> Vec<Bytes> {
    let mut commands = Vec::new();
    for (sequence, (_, value, _)) in (1..).zip(samples::samples()) {
        if let samples::Value::Command(command) = value {
            commands.push(encode_command(&Command {
                session: 1,
                sequence,
                first_outstanding: 1,
                principal: Bytes::new(),
                ..command
            }));
        }
    }
    commands
}

/// Imports the input as a page of keys from etcd. If they are accepted, their backup must be valid.
fn import_page(input: &[u8]) -> Option<()> {
    let page = etcd::RangeResponse::decode(input).ok()?;
    let mut import = StoreImport::new(page.header?.revision.cast_unsigned()).ok()?;
    import.add_lease(1, TTL_MS_MAX, 1000).unwrap();

    for kv in page.kvs {
        let kv = KeyValue {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision.cast_unsigned(),
            mod_revision: kv.mod_revision.cast_unsigned(),
            version: kv.version.cast_unsigned(),
            lease: kv.lease.cast_unsigned(),
        };
        import.add_key(&kv).ok()?;
    }

    let last = LogId::new(StoreImport::INDEX.0, 1);
    let file = backup_file(
        last,
        &payload(last.index, import.finish().backup_snapshot()),
    )
    .unwrap();
    restore(file.path())?;
    check_state(last, Backup::read(file.path()).unwrap().state)
}

fn pages() -> Vec<Vec<u8>> {
    let key_value = |key: &'static str| etcd::KeyValue {
        key: key.into(),
        value: "v".into(),
        create_revision: 2,
        mod_revision: 5,
        version: 2,
        lease: 1,
    };
    let page = etcd::RangeResponse {
        header: Some(etcd::ResponseHeader {
            revision: 9,
            ..Default::default()
        }),
        kvs: vec![key_value("a"), key_value("b")],
        ..Default::default()
    };
    vec![page.encode_to_vec()]
}
