//! Tests recovery from hand-picked kinds of corruption.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use crate::data::DataConfig;
use bytes::Bytes;
use raft_core::{LogId, Payload};
use raft_kv_api::{Compact, Condition, Delete, Expire, Grant, Operation, Put, Revoke};
use raft_log::advanced;
use raft_log::advanced::peek_identity_with;
use raft_log::{Batch, Log, Record};
use raft_log_sim::{SimDisk, records};
use raft_node_disk::recover::{Directories, rebuild};
use raft_node_machine::{ApplyError, StateMachine, StateSnapshot};
use raft_node_protocol::StateKind;
use raft_node_protocol::wire::Encoded;

use super::super::{Obstacle, RecoverError};
use super::model_cluster::{
    CHECKPOINTS, Cluster, FULL_SNAPSHOTS, StartOutcome, log_options, node_dir,
};

const KEY_COUNT: usize = 200;

fn key(number: usize) -> String {
    format!("key{number:03}")
}

fn put(number: usize, value: &str) -> Put {
    Put::new(key(number), format!("<{number}>{}", value.repeat(200)))
}

fn delete(number: usize) -> Operation {
    let delete = Delete {
        keys: key(number).into(),
        want_previous: false,
    };
    Operation::Delete(delete, vec![])
}

/// A cluster with a snapshot, and without the entries before it. Its history has a deleted and an
/// overwritten value. Unless `history_names_keys` is set, the history has nothing else.
fn cluster_with_snapshot(size: usize, data: DataConfig, history_names_keys: bool) -> Cluster {
    let mut cluster = Cluster::new(size, data);
    cluster.execute(Operation::Grant(Grant {
        ttl_ms: 10_000,
        lease: 3,
    }));
    for number in 0..KEY_COUNT {
        let lease = if number == KEY_COUNT - 1 { 3 } else { 0 };
        let put = Put {
            lease,
            ..put(number, "a")
        };
        cluster.execute(Operation::Put(put, vec![]));
    }
    if !history_names_keys {
        let revision = cluster.states[&cluster.last()].revision();
        cluster.execute(Operation::Compact(Compact { revision }));
    }
    cluster.execute(delete(7));
    cluster.execute(Operation::Put(put(8, "b"), vec![]));

    cluster.replicate(0..size, true);
    (0..size).for_each(|node| cluster.snapshot_and_compact(node, 0));
    cluster
}

fn execute_and_stop(
    mut cluster: Cluster,
    operations: impl IntoIterator<Item = Operation>,
) -> Cluster {
    operations
        .into_iter()
        .for_each(|operation| cluster.execute(operation));
    cluster.replicate(0..cluster.nodes.len(), true);
    cluster.stop_all();
    cluster
}

fn files_matching(disk: &SimDisk, kind: &str) -> Vec<PathBuf> {
    let mut files = disk.files();
    files.retain(|file| file.to_string_lossy().contains(kind));
    files
}

/// A copy of the disk, with zeros in this part of all snapshots.
fn disk_with_zeroed_snapshots(cluster: &Cluster, parts: &[Range<usize>]) -> SimDisk {
    let disk = cluster.disk.fork();
    for file in files_matching(&disk, ".snap") {
        for part in parts {
            let zero = |bytes: &mut Vec<u8>| {
                let part = bytes.iter_mut().take(part.end).skip(part.start);
                part.for_each(|byte| *byte = 0);
            };
            disk.rot(&file, zero);
        }
    }
    disk
}

fn snapshot_block_range(number: usize) -> Range<usize> {
    512 + number * 4096..512 + number * 4096 + 100
}

/// Flips two bits of a value in all data files.
fn corrupt_value(disk: &SimDisk, number: usize) {
    let marker = format!("<{number}>").into_bytes();
    for file in files_matching(disk, "data-") {
        disk.rot(&file, |bytes| {
            if let Some(at) = bytes
                .windows(marker.len())
                .position(|window| window == marker)
            {
                bytes[at] ^= 3;
            }
        });
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn single_node_recovers_completely_from_one_flipped_bit_in_any_file() {
    for data in [FULL_SNAPSHOTS, CHECKPOINTS] {
        let is_absent = vec![Condition::absent(key(3))];
        let later = [delete(1), Operation::Put(put(2, "c"), is_absent)];
        let cluster = execute_and_stop(cluster_with_snapshot(1, data, false), later);

        for file in cluster.disk.files() {
            let content = cluster.disk.content(&file).unwrap();
            let end = content.iter().rposition(|&byte| byte != 0).unwrap_or(0);
            for at in [20, 520, end / 2, end.saturating_sub(30), end] {
                let disk = cluster.disk.fork();
                disk.rot(&file, |bytes| bytes[at] ^= 1);
                let (recovered, _) = cluster.recover_and_check(&disk).unwrap();
                assert!(recovered.is_complete(), "{file:?} {at}: {recovered:?}");
            }
        }
    }
}

#[test]
fn recovery_is_complete_if_all_nodes_lose_the_same_snapshot_page() {
    for data in [FULL_SNAPSHOTS, CHECKPOINTS] {
        let cluster = execute_and_stop(cluster_with_snapshot(3, data, false), []);
        for page in 0..3 {
            let page = page * 4096..(page + 1) * 4096;
            let (recovered, _) = cluster
                .recover_and_check(&disk_with_zeroed_snapshots(&cluster, &[page]))
                .unwrap();
            assert!(recovered.is_complete(), "{recovered:?}");
        }
    }
}

#[test]
fn only_the_keys_in_the_holes_of_a_snapshot_are_lost() {
    for history_names_keys in [false, true] {
        let cluster = execute_and_stop(
            cluster_with_snapshot(1, FULL_SNAPSHOTS, history_names_keys),
            [],
        );
        let disk = disk_with_zeroed_snapshots(
            &cluster,
            &[snapshot_block_range(3), snapshot_block_range(7)],
        );
        let (recovered, saved) = cluster.recover_and_check(&disk).unwrap();

        let count = KEY_COUNT - 1 - saved.key_count();
        assert!((2 * 16..=2 * 18).contains(&count), "{recovered:?}");
        let named = if history_names_keys { count } else { 0 };
        assert_eq!(recovered.lost.named.len(), named);
        assert_eq!(recovered.lost.unnamed as usize, count - named);
    }
}

#[test]
fn lost_snapshot_start_enables_authentication_and_blocks_log_replay() {
    let cluster = execute_and_stop(
        cluster_with_snapshot(1, FULL_SNAPSHOTS, false),
        [delete(100)],
    );
    let disk = disk_with_zeroed_snapshots(
        &cluster,
        &[snapshot_block_range(0), snapshot_block_range(2)],
    );
    let (recovered, saved) = cluster.recover_and_check(&disk).unwrap();

    assert!(recovered.lost.lacks_users && saved.key_count() > KEY_COUNT - 36);
    assert_eq!(saved.lease_key_count(3), 1);
    assert_eq!(
        recovered.report.unapplied.unwrap().obstacle,
        Obstacle::NeedsLostData
    );
}

#[test]
fn data_files_are_not_recovered_without_their_checkpoint() {
    let cluster = execute_and_stop(cluster_with_snapshot(1, CHECKPOINTS, false), []);
    let disk = disk_with_zeroed_snapshots(
        &cluster,
        &[snapshot_block_range(0), snapshot_block_range(2)],
    );
    // Spare segments still have the start of the log.
    let (recovered, _) = cluster.recover_and_check(&disk).unwrap();
    assert!(recovered.report.snapshot.is_none() && recovered.report.unapplied.is_some());
    assert_eq!(
        recovered.report.unused[0].path,
        files_matching(&disk, ".snap")[0]
    );

    files_matching(&disk, ".seg")
        .iter()
        .for_each(|file| disk.lose(file));
    let result = cluster.recover_and_check(&disk);
    assert!(matches!(result, Err(RecoverError::NothingLeft(_))));
}

#[test]
fn the_log_is_applied_until_a_command_depends_on_a_lost_key() {
    let has_value = |number| vec![Condition::value(key(number), put(number, "a").value)];
    for (history_names_keys, unapplied) in [(true, 1), (false, 2)] {
        let later = [
            Operation::Put(put(50, "c"), vec![]),
            Operation::Put(put(60, "c"), has_value(60)),
            // Only a lost key with a name is known to exist.
            delete(100),
            Operation::Put(put(61, "c"), has_value(150)),
        ];
        let cluster = execute_and_stop(
            cluster_with_snapshot(1, CHECKPOINTS, history_names_keys),
            later,
        );
        for number in [50, 100, 150] {
            corrupt_value(&cluster.disk, number);
        }

        let (recovered, saved) = cluster.recover_and_check(&cluster.disk).unwrap();
        let entries = recovered.report.unapplied.unwrap();
        assert_eq!(entries.obstacle, Obstacle::NeedsLostData);
        assert_eq!(entries.readable, unapplied);
        assert_eq!(recovered.lost.renumbered, [key(50)]);
        assert_eq!(
            recovered.lost.named.contains(&key(150).into()),
            history_names_keys
        );
        assert!(saved.key_count() >= KEY_COUNT - 7);
    }
}

/// `Cluster::recover_and_check` compares the revision and all keys with the uncorrupted model.
#[test]
fn the_log_is_applied_past_the_end_of_a_lease_if_the_revision_is_certain() {
    const LEASED: usize = KEY_COUNT - 1;
    let write = |number, lease| {
        Operation::Put(
            Put {
                lease,
                ..put(number, "c")
            },
            vec![],
        )
    };
    let revoke = || Operation::Revoke(Revoke { lease: 3 });
    let expire = Operation::Expire(Expire {
        leases: vec![3],
        granted_until_index: 3,
    });

    // Each case has the lost key, the commands, and how many of them cannot be applied.
    let cases = [
        // The lease has a readable key, or certainly none.
        (50, vec![revoke(), write(1, 0)], 0),
        (50, vec![expire, write(1, 0)], 0),
        (50, vec![delete(LEASED), revoke(), write(1, 0)], 0),
        // It has only a lost key, or a readable one too.
        (LEASED, vec![revoke(), revoke(), write(1, 0)], 0),
        (LEASED, vec![write(2, 3), revoke(), write(1, 0)], 0),
        // The overwritten key may have been its only one.
        (LEASED, vec![write(LEASED, 0), revoke(), write(1, 0)], 2),
        // The deleted key may have ended with the lease.
        (LEASED, vec![revoke(), delete(LEASED)], 1),
    ];
    for (lost, later, unapplied) in cases {
        for history_names_keys in [false, true] {
            let cluster = execute_and_stop(
                cluster_with_snapshot(1, CHECKPOINTS, history_names_keys),
                later.clone(),
            );
            corrupt_value(&cluster.disk, 100);
            corrupt_value(&cluster.disk, lost);

            let (recovered, _) = cluster.recover_and_check(&cluster.disk).unwrap();

            let names = [&recovered.lost.named[..], &recovered.lost.maybe_ended].concat();
            assert_eq!(names.contains(&key(100).into()), history_names_keys);
            let left = recovered
                .report
                .unapplied
                .map_or(0, |entries| entries.readable);
            assert_eq!(left, unapplied, "{later:?}: {recovered:?}");
        }
    }
}

#[test]
fn a_history_file_in_a_directory_without_a_log_supplies_lost_keys() {
    let mut cluster = cluster_with_snapshot(3, CHECKPOINTS, true);
    cluster.save_history(0);
    let cluster = execute_and_stop(cluster, []);
    corrupt_value(&cluster.disk, 50);
    for file in files_matching(&cluster.disk, "/0/") {
        if !file.to_string_lossy().contains("history") {
            cluster.disk.lose(&file);
        }
    }

    let (recovered, _) = cluster.recover_and_check(&cluster.disk).unwrap();
    assert!(recovered.is_complete(), "{recovered:?}");
    assert_eq!(recovered.report.unused[0].path, node_dir(0));
}

#[test]
fn backup_completed_from_a_history_file_is_readable() {
    let mut cluster = cluster_with_snapshot(1, FULL_SNAPSHOTS, true);
    let snapshot = cluster.last();
    cluster.save_history(0);
    // This change refers to the last change of the snapshot, which a corrupt history lacks.
    let cluster = execute_and_stop(cluster, [delete(8)]);
    let disk = disk_with_zeroed_snapshots(
        &cluster,
        &[snapshot_block_range(3), snapshot_block_range(7)],
    );

    // This also reads the backup.
    let (recovered, _) = cluster.recover_and_check(&disk).unwrap();
    assert_eq!(recovered.report.snapshot, Some(snapshot));
    assert!(recovered.is_complete(), "{recovered:?}");

    for file in files_matching(&disk, "history") {
        disk.lose(&file);
    }
    let (recovered, _) = cluster.recover_and_check(&disk).unwrap();
    assert!(!recovered.lost.is_empty(), "no other file was needed");
}

/// Takes the snapshot of a store for its own, and reads whatever it gets, up to a limit.
struct RawBytesMachine {
    bytes: Vec<u8>,
    bytes_max: u64,
}

impl RawBytesMachine {
    fn new(bytes_max: u64) -> Self {
        Self {
            bytes: Vec::new(),
            bytes_max,
        }
    }
}

impl StateMachine for RawBytesMachine {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<Encoded, ApplyError> {
        Ok(Bytes::new().into())
    }

    fn snapshot(&self) -> StateSnapshot {
        let bytes = self.bytes.clone();
        StateSnapshot::new(move |out| out.write_all(&bytes))
    }

    fn empty(&self) -> Self {
        Self::new(self.bytes_max)
    }

    fn restore(&mut self, _: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        io::copy(&mut io::Read::take(from, self.bytes_max), &mut self.bytes).map(drop)
    }
}

#[test]
fn a_state_machine_must_read_its_whole_snapshot() {
    let cluster = execute_and_stop(cluster_with_snapshot(3, FULL_SNAPSHOTS, false), []);
    let directories =
        Directories::lock_and_scan(&cluster.disk, &[node_dir(0)], StateKind::Store).unwrap();

    let error = rebuild(&mut RawBytesMachine::new(1), &directories)
        .err()
        .unwrap();
    assert!(error.to_string().contains("whole snapshot"), "{error}");
}

#[test]
fn generic_state_machine_restores_only_a_complete_snapshot() {
    let cluster = execute_and_stop(cluster_with_snapshot(3, FULL_SNAPSHOTS, false), []);
    let state_on = |disk: &SimDisk| {
        let directories =
            Directories::lock_and_scan(disk, &[0, 1, 2].map(node_dir), StateKind::Store).unwrap();
        let mut machine = RawBytesMachine::new(u64::MAX);
        let rebuilt = rebuild(&mut machine, &directories).unwrap();
        (rebuilt.report.snapshot, machine.bytes)
    };
    let intact = state_on(&cluster.disk);
    assert_eq!(intact.0, Some(cluster.last()));

    let disk = cluster.disk.fork();
    for (node, file) in files_matching(&disk, ".snap").iter().enumerate() {
        disk.rot(file, |bytes| {
            bytes[snapshot_block_range(node).start..snapshot_block_range(node + 2).start].fill(0);
        });
    }
    assert!(state_on(&disk) == intact);

    // The truncated file looks like a shorter snapshot with a corrupt footer.
    for file in files_matching(&disk, ".snap") {
        disk.rot(&file, |bytes| {
            bytes.truncate(snapshot_block_range(6).start + 20);
        });
    }
    assert_eq!(state_on(&disk).0, None);
}

#[test]
fn entries_of_a_deposed_leader_do_not_stand_in_for_corrupt_entries() {
    let mut cluster = Cluster::new(3, FULL_SNAPSHOTS);
    let fork = cluster.last();
    let command = cluster.command(Operation::Put(put(1, "dead"), vec![]));
    let dead = cluster.entry_after(fork, command);
    cluster.write_entries(0, &[dead], fork.index);
    cluster.stop(0);

    cluster.term += 1;
    cluster.append(Payload::Noop);
    let cluster = execute_and_stop(
        cluster,
        [2, 3].map(|number| Operation::Put(put(number, "a"), vec![])),
    );
    for file in files_matching(&cluster.disk, ".seg") {
        cluster.disk.rot(&file, |bytes| {
            let mut records = records(bytes).into_iter();
            if let Some(first) = records.find(|record| record.entry.is_some_and(|id| id.term == 2))
            {
                bytes[first.bytes].fill(0xff);
            }
        });
    }

    let (recovered, _) = cluster.recover_and_check(&cluster.disk).unwrap();
    assert_eq!(recovered.backup.last, fork);
    let entries = recovered.report.unapplied.unwrap();
    assert_eq!(
        (entries.obstacle, entries.readable),
        (Obstacle::Unreadable, 2)
    );
}

/// Changes a byte in all copies of an entry.
fn corrupt_entry(disk: &SimDisk, entry: LogId, mask: u8) {
    for file in files_matching(disk, ".seg") {
        disk.rot(&file, |bytes| {
            for record in records(bytes) {
                if record.entry.map(|id| LogId::new(id.index, id.term)) == Some(entry) {
                    bytes[record.bytes.start] ^= mask;
                }
            }
        });
    }
}

#[test]
fn absent_voters_do_not_confirm_the_entries_of_a_deposed_leader() {
    let mut cluster = Cluster::new(3, FULL_SNAPSHOTS);
    let fork = cluster.last();
    let command = cluster.command(Operation::Put(put(1, "dead"), vec![]));
    let dead = cluster.entry_after(fork, command);
    cluster.write_entries(0, &[dead], fork.index);

    cluster.term += 1;
    cluster.append(Payload::Noop);
    let later = [2, 3, 4].map(|number| Operation::Put(put(number, "a"), vec![]));
    let cluster = execute_and_stop(cluster, later);

    let disk = &cluster.disk;
    for index in [3, 4] {
        corrupt_entry(disk, LogId::new(index, 2), 0xff);
    }
    for file in [files_matching(disk, "/1/"), files_matching(disk, "/2/")].concat() {
        disk.lose(&file);
    }

    let (recovered, _) = cluster.recover_and_check(disk).unwrap();
    assert_eq!(recovered.backup.last, fork);
    assert_eq!(
        recovered.report.unapplied.unwrap().obstacle,
        Obstacle::Unproven
    );
}

/// A later leader can replace an entry that a majority has stored (paper, figure 8).
#[test]
fn uncommitted_log_branch_supplies_no_items_to_a_checkpoint() {
    let mut cluster = cluster_with_snapshot(3, CHECKPOINTS, true);
    let fork = cluster.last();
    let command = cluster.command(Operation::Put(put(KEY_COUNT, "b"), vec![]));
    let dead = cluster.entry_after(fork, command);
    for node in [0, 1] {
        cluster.write_entries(node, std::slice::from_ref(&dead), fork.index);
    }
    cluster.stop(0);

    cluster.term += 1;
    cluster.append(Payload::Noop);
    let noop = cluster.last();
    cluster.execute(Operation::Put(put(KEY_COUNT, "c"), vec![]));
    let last = cluster.last();
    cluster.replicate(1..3, true);
    (1..3).for_each(|node| cluster.snapshot_and_compact(node, 2));
    cluster.stop_all();

    let disk = &cluster.disk;
    corrupt_value(disk, KEY_COUNT);
    corrupt_entry(disk, noop, 0xff);
    corrupt_entry(disk, last, 0xff);

    // The replaced entry now seems to lead to the checkpoint. Its item has the id of the lost one.
    let directories =
        Directories::lock_and_scan(&disk.fork(), &[0, 1, 2].map(node_dir), StateKind::Store)
            .unwrap();
    let log = raft_node_disk::recover::MergedLog::new(&directories).unwrap();
    assert_eq!(log.trusted_term_ends_after(fork), [dead.id]);
    let item_after = |entry| {
        cluster.states[&entry]
            .item(key(KEY_COUNT).as_bytes())
            .unwrap()
    };
    assert_eq!(item_after(dead.id).id(), item_after(last).id());

    let (recovered, _) = cluster.recover_and_check(disk).unwrap();
    assert_eq!(recovered.backup.last, last);
    assert_eq!(recovered.lost.named, [key(KEY_COUNT)]);
}

#[test]
fn corrupt_last_write_before_a_crash_is_reported() {
    let mut cluster = Cluster::new(1, FULL_SNAPSHOTS);
    cluster.execute(Operation::Put(put(1, "a"), vec![]));
    cluster.replicate([0], true);

    let crashed = cluster.disk.fork();
    crashed.kill();
    assert!(cluster.recover_and_check(&crashed).unwrap().0.is_complete());

    // No later write proves that this entry was complete.
    let file = &files_matching(&crashed, ".seg")[0];
    crashed.rot(file, |bytes| {
        let last = records(bytes)
            .into_iter()
            .rfind(|record| record.entry.is_some());
        let end = last.unwrap().bytes.end;
        bytes[end - 50] ^= 3;
        bytes[end..].fill(0);
    });

    let (recovered, _) = cluster.recover_and_check(&crashed).unwrap();
    assert!(recovered.backup.last < cluster.last());
    assert!(recovered.report.used_directories[0].has_incomplete_write && !recovered.is_complete());
}

#[test]
fn write_whose_rejection_or_reply_depends_on_a_lost_key_is_not_applied() {
    let with_lease = Put {
        lease: 3,
        ..put(1, "c")
    };
    let with_previous = Put {
        want_previous: true,
        ..put(KEY_COUNT - 1, "c")
    };

    // Only a user needs permissions for the keys of a lease without an owner.
    for (user, put, obstacle) in [
        ("", with_lease.clone(), None),
        ("eve", with_lease, Some(Obstacle::NeedsLostData)),
        ("", with_previous, Some(Obstacle::NeedsLostData)),
    ] {
        let mut cluster = cluster_with_snapshot(1, CHECKPOINTS, true);
        let command = cluster.command_of(user, Operation::Put(put, vec![]));
        cluster.append(command);
        let cluster = execute_and_stop(cluster, []);
        corrupt_value(&cluster.disk, KEY_COUNT - 1);

        let (recovered, _) = cluster.recover_and_check(&cluster.disk).unwrap();
        assert_eq!(
            recovered.report.unapplied.map(|entries| entries.obstacle),
            obstacle
        );
    }
}

#[test]
fn report_names_a_complete_older_state_and_the_snapshots_to_remove() {
    let mut cluster = cluster_with_snapshot(3, FULL_SNAPSHOTS, false);
    let older = cluster.last();
    cluster.stop(0);

    cluster.execute(delete(1));
    let gap = cluster.last();
    cluster.replicate(0..3, true);
    (1..3).for_each(|node| cluster.snapshot_and_compact(node, 0));
    let cluster = execute_and_stop(cluster, []);

    let disk = disk_with_zeroed_snapshots(
        &cluster,
        &[snapshot_block_range(3), snapshot_block_range(7)],
    );
    corrupt_entry(&disk, gap, 0xff);
    for file in files_matching(&disk, ".snap")
        .iter()
        .filter(|file| file.starts_with(node_dir(0)))
    {
        disk.rot(file, |bytes| *bytes = cluster.disk.content(file).unwrap());
    }

    let (recovered, _) = cluster.recover_and_check(&disk).unwrap();
    assert!(!recovered.lost.is_empty());
    let state = recovered.older.unwrap();
    assert_eq!((state.last, state.keys), (older, KEY_COUNT as u64 - 1));

    state
        .later_snapshots
        .iter()
        .for_each(|file| disk.lose(file));
    let (recovered, _) = cluster.recover_and_check(&disk).unwrap();
    assert_eq!(recovered.backup.last, older);
    assert!(recovered.lost.is_empty() && recovered.older.is_none());
}

#[test]
fn rejected_node_start_keeps_compacted_segments() {
    let cluster = execute_and_stop(cluster_with_snapshot(1, CHECKPOINTS, false), []);
    let disk = &cluster.disk;
    let segments = files_matching(disk, ".seg");
    let [reusable, corrupt, active, next] = &segments[..] else {
        panic!("expected two compacted segments: {segments:?}");
    };

    corrupt_value(disk, 5);
    disk.rot(corrupt, |bytes| bytes[20] ^= 3);
    let before = disk.fork();
    let is_unchanged = |file: &PathBuf| disk.content(file) == before.content(file);

    let mut starts = 0;
    let mut assert_start_is_rejected = || {
        starts += 1;
        assert!(starts < 1000, "no start begins a segment");

        assert_eq!(
            Cluster::start(disk, 0),
            StartOutcome::Rejected,
            "start {starts}"
        );
        assert!(is_unchanged(reusable), "start {starts} reuses a segment");
        assert!(is_unchanged(corrupt), "start {starts} removes a segment");
        assert!(disk.files().contains(active), "start {starts} reuses it");
    };

    // Each start writes the record of its boot, until one of these begins the next segment.
    while is_unchanged(next) {
        assert_start_is_rejected();
    }
    let begun = disk.content(next).unwrap();
    assert!(!records(&begun).is_empty(), "no start has begun a segment");

    // Now no file is prepared for the next segment, so the start that begins it must create one.
    while files_matching(disk, ".seg").last() == Some(next) {
        assert_start_is_rejected();
    }
    assert!(cluster.recover_and_check(disk).unwrap().0.is_complete());

    disk.lose(reusable);
    let (recovered, _) = cluster.recover_and_check(disk).unwrap();
    assert!(!recovered.lost.is_empty(), "the segment was not needed");
}

#[test]
fn a_start_reuses_a_compacted_segment_if_the_disk_has_no_space_for_another() {
    let cluster = execute_and_stop(cluster_with_snapshot(1, CHECKPOINTS, false), []);
    let disk = &cluster.disk;
    let next = files_matching(disk, ".seg").pop().unwrap();
    disk.lose(&next);
    disk.set_capacity(Some(0));

    let mut options = log_options();
    options.identity = peek_identity_with(disk, &node_dir(0)).unwrap().unwrap();
    options.advanced.defers_cleanup = true;
    for _ in 0..100 {
        let _ = Log::open_with(disk.clone(), &node_dir(0), options.clone()).unwrap();
    }

    assert!(disk.files().contains(&next), "no start has begun a segment");
}

/// A corrupt large value does not prevent a node from starting.
#[test]
fn node_start_keeps_the_segment_with_the_last_copy_of_a_value() {
    let mut cluster = Cluster::new(1, CHECKPOINTS);
    for number in 0..24 {
        cluster.execute(Operation::Put(put(number, "large"), vec![]));
    }
    cluster.replicate([0], true);
    cluster.snapshot_and_compact(0, 0);
    cluster.stop_all();

    let mut saved = 0;
    for number in 0..24 {
        let disk = &cluster.disk.fork();
        // The start needs a file for the next segment. It could reuse one, and has no use for
        // another.
        let segments = files_matching(disk, ".seg");
        disk.lose(segments.last().unwrap());
        disk.rot(&segments[0], |bytes| bytes[20] ^= 3);
        corrupt_value(disk, number);
        let (before, _) = cluster.recover_and_check(disk).unwrap();

        assert_eq!(Cluster::start(disk, 0), StartOutcome::Ordinary);

        let (after, _) = cluster.recover_and_check(disk).unwrap();
        assert_eq!(after.lost.named, before.lost.named, "value {number}");
        saved += u32::from(after.lost.is_empty());
    }
    assert!(saved > 0, "no compacted segment had a value");
}

#[test]
fn compacted_segments_outlast_a_start_unless_the_disk_is_almost_full() {
    let disk = SimDisk::new();
    let open = || {
        Log::open_with(disk.clone(), &node_dir(0), log_options())
            .unwrap()
            .0
    };
    let append = |log: &mut Log<SimDisk>| {
        for _ in 0..20 {
            let record = Record {
                index: log.last_index() + 1,
                term: 1,
                kind: 0,
                payload: &[1; 3000],
            };
            log.commit(Batch::new().append(record)).unwrap();
        }
    };

    let mut log = open();
    for _ in 0..2 {
        append(&mut log);
        log.compact(log.last_index()).unwrap();
    }
    log.close().unwrap();

    let mut log = open();
    let count = files_matching(&disk, ".seg").len() as u64;
    // One file is in use, one is ready, and two are always kept.
    let surplus = (count - 4) * log_options().segment_bytes;
    for (free_bytes, left) in [(surplus, count), (surplus - 1, 4), (0, 4)] {
        advanced::return_space(&mut log, free_bytes).unwrap();
        assert_eq!(files_matching(&disk, ".seg").len() as u64, left);
    }
    append(&mut log);
}

#[test]
fn directories_with_two_histories_are_rejected() {
    for other_term in [1, 2] {
        let mut cluster = Cluster::new(3, FULL_SNAPSHOTS);
        let common = cluster.last();
        cluster.execute(Operation::Put(put(1, "a"), vec![]));
        cluster.replicate(0..2, true);

        cluster.term = other_term;
        let command = cluster.command(delete(1));
        let entry = cluster.entry_after(common, command);
        let index = entry.id.index;
        cluster.write_entries(2, &[entry], index);
        cluster.stop_all();

        let error = cluster.recover_and_check(&cluster.disk).err();
        assert!(
            matches!(error, Some(RecoverError::Forked(at)) if at == index),
            "{error:?}"
        );
    }
}
