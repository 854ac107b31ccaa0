//! Every fault of the simulated disk has the documented effect.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs)]

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use raft_log::{FileHandle, Files};
use raft_log_sim::{Change, Fate, Fault, Keep, Operation, SimDisk, SimFile, Tear};

fn dir() -> &'static Path {
    Path::new("/d")
}

fn path() -> &'static Path {
    Path::new("/d/f")
}

/// A durable file with this number of ones.
fn durable_file_of_ones(bytes: usize) -> (SimDisk, SimFile) {
    let disk = SimDisk::new();
    disk.create_dir(dir()).unwrap();
    let file = disk.create(path()).unwrap();
    file.write_all_at(&vec![1; bytes], 0).unwrap();
    file.sync_all().unwrap();
    disk.sync_dir(dir()).unwrap();
    assert_eq!(disk.pending(), 0);
    (disk, file)
}

/// The content of the file after a power failure now.
fn content_after_power_loss(disk: &SimDisk, keep: Keep) -> Vec<u8> {
    let disk = disk.fork();
    disk.restart(keep);
    disk.content(path()).unwrap()
}

fn visible_content(disk: &SimDisk) -> Vec<u8> {
    disk.content(path()).unwrap()
}

#[test]
fn power_loss_keeps_synced_data_and_may_drop_unsynced_data() {
    let (disk, file) = durable_file_of_ones(4);
    file.write_all_at(&[2], 0).unwrap();
    file.sync_data().unwrap();
    file.write_all_at(&[3], 1).unwrap();
    assert_eq!(visible_content(&disk), [2, 3, 1, 1], "a reader sees both");
    assert_eq!(content_after_power_loss(&disk, Keep::Nothing), [2, 1, 1, 1]);
    assert_eq!(content_after_power_loss(&disk, Keep::All), [2, 3, 1, 1]);
}

#[test]
fn any_subset_of_the_pending_writes_can_survive() {
    let (disk, file) = durable_file_of_ones(3);
    for at in 0..3 {
        file.write_all_at(&[2], at).unwrap();
    }
    // Of two writes to the same offset, the later one may survive alone.
    file.write_all_at(&[3], 0).unwrap();
    for subset in 0..16_u8 {
        let disk = disk.fork();
        let kept = |nth: usize| subset >> nth & 1 == 1;
        disk.restart_with(|nth, _| if kept(nth) { Fate::Kept } else { Fate::Lost });
        let first = if kept(3) { 3 } else { 1 + u8::from(kept(0)) };
        let expected = [first, 1 + u8::from(kept(1)), 1 + u8::from(kept(2))];
        assert_eq!(visible_content(&disk), expected, "{subset:04b}");
    }
    assert_eq!(content_after_power_loss(&disk, Keep::First(2)), [2, 2, 1]);
    assert_eq!(content_after_power_loss(&disk, Keep::Without(1)), [3, 1, 2]);
    assert_eq!(content_after_power_loss(&disk, Keep::Zeroed(1)), [3, 0, 2]);
    let (disk, file) = durable_file_of_ones(1);
    file.write_all_at(&[1], 0).unwrap();
    let same = content_after_power_loss(&disk, Keep::Zeroed(0));
    assert_eq!(
        same,
        [1],
        "what a write does not change is no prey of zeros"
    );
}

#[test]
fn a_write_is_torn_at_sectors_and_at_bytes() {
    let (disk, file) = durable_file_of_ones(2048);
    // Half of sector 0, sectors 1 and 2, and one byte of sector 3.
    file.write_all_at(&[2; 1281], 256).unwrap();
    let torn = |tear, zeroed| {
        let keep = if zeroed {
            Keep::TornZeroed(0, tear)
        } else {
            Keep::Torn(0, tear)
        };
        let bytes = content_after_power_loss(&disk, keep);
        assert!(
            bytes[..256]
                .iter()
                .chain(&bytes[1537..])
                .all(|&byte| byte == 1)
        );
        // The offsets where the content changes, with the new byte.
        let mut runs: Vec<(usize, u8)> = Vec::new();
        for (at, &byte) in bytes.iter().enumerate() {
            if runs.last().is_none_or(|run| run.1 != byte) {
                runs.push((at, byte));
            }
        }
        runs
    };
    assert_eq!(torn(Tear::Front, false), [(0, 1), (256, 2), (1024, 1)]);
    assert_eq!(torn(Tear::Back, false), [(0, 1), (1024, 2), (1537, 1)]);
    let alternate = [(0, 1), (512, 2), (1024, 1), (1536, 2), (1537, 1)];
    assert_eq!(torn(Tear::Alternate, false), alternate);
    assert_eq!(torn(Tear::Sectors(1), false), [(0, 1), (256, 2), (512, 1)]);
    assert_eq!(torn(Tear::Bytes(700), false), [(0, 1), (256, 2), (956, 1)]);
    let zeroed = [(0, 1), (256, 2), (956, 0), (1537, 1)];
    assert_eq!(
        torn(Tear::Bytes(700), true),
        zeroed,
        "zeros in its own bytes only"
    );
    let zeroed = [(0, 1), (256, 0), (1024, 2), (1537, 1)];
    assert_eq!(torn(Tear::Back, true), zeroed);
    let coins: Vec<_> = (0..32)
        .map(|seed| torn(Tear::Random(seed), false))
        .collect();
    assert_eq!(
        torn(Tear::Random(3), false),
        coins[3],
        "the same for the same seed"
    );
    assert!((0..4).all(|sector| {
        let at = [256, 512, 1024, 1536][sector];
        let arrives =
            |runs: &Vec<(usize, u8)>| runs.iter().rfind(|run| run.0 <= at).unwrap().1 == 2;
        coins.iter().any(arrives) && !coins.iter().all(arrives)
    }));
}

/// The list contains the documented variants, and the seeds change it.
#[test]
fn power_losses_lists_the_documented_variants() {
    let (disk, file) = durable_file_of_ones(2048);
    file.write_all_at(&[2; 2048], 0).unwrap();
    file.write_all_at(&[3; 10], 0).unwrap();
    let losses = disk.power_losses(4, 9);
    let boundary = |keep: &Keep| matches!(keep, Keep::Torn(0, Tear::Sectors(1..=3)));
    assert!(losses.iter().any(boundary), "{losses:?}");
    let byte = |keep: &Keep| matches!(keep, Keep::TornZeroed(1, Tear::Bytes(2..9)));
    let salts: Vec<_> = (0..40).map(|salt| disk.power_losses(4, salt)).collect();
    assert!(salts.iter().flatten().any(byte));
    for keep in [
        Keep::Nothing,
        Keep::All,
        Keep::First(1),
        Keep::Without(0),
        Keep::Without(1),
        Keep::Zeroed(1),
        Keep::Torn(0, Tear::Front),
        Keep::TornZeroed(0, Tear::Alternate),
        Keep::Random(9003),
    ] {
        assert!(losses.contains(&keep), "{keep:?} is not in {losses:?}");
    }
    assert_eq!(losses, disk.power_losses(4, 9));
    assert_ne!(salts[1], salts[2]);
}

#[test]
fn file_length_and_content_become_durable_separately() {
    let (disk, file) = durable_file_of_ones(1);
    file.write_all_at(&[2; 2], 0).unwrap();
    let write = disk.changes()[0].clone();
    assert!(matches!(
        write,
        Change::Write {
            offset: 0,
            bytes: 2,
            ..
        }
    ));
    assert!(matches!(disk.changes()[1], Change::Length { len: 2, .. }));
    assert_eq!(
        content_after_power_loss(&disk, Keep::Without(0)),
        [1, 0],
        "the length alone"
    );
    assert_eq!(
        content_after_power_loss(&disk, Keep::Without(1)),
        [2],
        "the bytes alone"
    );
    file.sync_data().unwrap();
    assert_eq!(
        content_after_power_loss(&disk, Keep::Nothing),
        [2],
        "sync_data keeps no length"
    );
    file.sync_all().unwrap();
    assert_eq!(content_after_power_loss(&disk, Keep::Nothing), [2, 2]);
}

#[test]
fn unsynced_file_names_survive_independently_until_the_directory_is_synced() {
    let (disk, _) = durable_file_of_ones(1);
    let [old, new, made] = ["/d/f", "/d/g", "/d/h"].map(Path::new);
    let file = disk.create(made).unwrap();
    file.write_all_at(&[7], 0).unwrap();
    file.sync_all().unwrap();
    disk.rename(old, new).unwrap();
    disk.remove(made).unwrap();
    let names = |fates: [bool; 3]| {
        let disk = disk.fork();
        let fate = |nth: usize, _: &Change| if fates[nth] { Fate::Kept } else { Fate::Lost };
        disk.restart_with(fate);
        disk.files()
    };
    assert_eq!(names([false; 3]), [old], "syncing a file keeps no name");
    assert_eq!(names([true, false, false]), [old, made]);
    assert_eq!(
        names([false, true, false]),
        [new],
        "old or new, never both or neither"
    );
    assert_eq!(names([true, true, false]), [new, made]);
    assert_eq!(names([true, false, true]), [old]);
    disk.sync_dir(dir()).unwrap();
    disk.restart(Keep::Nothing);
    assert_eq!(disk.files(), [new]);
    assert_eq!(
        disk.content(new).unwrap(),
        [1],
        "a renamed file keeps its bytes"
    );
}

/// A directory is durable when it was created. After a power failure during its creation, it may
/// exist or not.
#[test]
fn power_loss_during_create_dir_may_lose_the_directory() {
    for keep in [Keep::Nothing, Keep::All] {
        let disk = SimDisk::new();
        disk.fail(1, Fault::PowerLoss);
        disk.create_dir(dir()).unwrap_err();
        disk.restart(keep);
        assert_eq!(disk.list(dir()).is_ok(), keep == Keep::All);
        disk.create_dir(dir()).unwrap();
        disk.restart(Keep::Nothing);
        assert!(disk.list(dir()).is_ok());
    }
}

#[test]
fn power_loss_fails_the_current_operation_and_all_later_ones() {
    let (disk, file) = durable_file_of_ones(1);
    let next = disk.operations() + 1;
    let lost = disk.fork();
    lost.fail(next, Fault::PowerLoss);
    let open = lost.open(path()).unwrap();
    open.write_all_at(&[2], 0).unwrap_err();
    assert_eq!(
        lost.last_operation().unwrap(),
        (Operation::Write, path().to_path_buf())
    );
    assert!(open.read_at(&mut [0], 0).is_err(), "the machine is off");
    assert!(lost.open(path()).is_err() && lost.lock(dir()).is_err());
    assert_eq!(content_after_power_loss(&lost, Keep::Nothing), [1]);
    assert_eq!(
        content_after_power_loss(&lost, Keep::All),
        [2],
        "the write may have got through"
    );
    lost.restart(Keep::Nothing);
    assert!(open.len().is_err(), "the handle is from before the restart");
    assert_eq!(lost.open(path()).unwrap().len().unwrap(), 1);

    file.write_all_at(&[2], 0).unwrap();
    disk.fail(disk.operations() + 1, Fault::PowerLoss);
    file.sync_data().unwrap_err();
    assert_eq!(
        content_after_power_loss(&disk, Keep::Nothing),
        [1],
        "the sync has done nothing"
    );
}

/// A recorded disk equals one after a power failure during the same operation.
#[test]
fn disk_state_recorded_at_an_operation_matches_a_power_loss_there() {
    let work = |disk: &SimDisk| -> std::io::Result<()> {
        disk.create_dir(dir())?;
        let file = disk.create(path())?;
        file.write_all_at(&[2; 1000], 0)?;
        file.sync_data()?;
        file.write_all_at(&[3; 700], 900)?;
        disk.rename(path(), Path::new("/d/g"))?;
        file.sync_all()?;
        disk.remove(Path::new("/d/g"))?;
        disk.sync_dir(dir())
    };
    let disk = SimDisk::new();
    disk.record();
    work(&disk).unwrap();
    let recorded = disk.recorded();
    assert_eq!(recorded.len(), 9);
    for (recorded, operation) in recorded.iter().zip(1..) {
        let lost = SimDisk::new();
        lost.fail(operation, Fault::PowerLoss);
        work(&lost).unwrap_err();
        let losses = lost.power_losses(8, operation);
        assert_eq!(recorded.power_losses(8, operation), losses);
        for keep in losses {
            let one = recorded.fork();
            let other = lost.fork();
            one.restart(keep);
            other.restart(keep);
            assert_eq!(
                one.fingerprint(),
                other.fingerprint(),
                "{operation} {keep:?}"
            );
        }
    }
}

#[test]
fn every_kind_of_operation_can_fail_once() {
    for (fault, kind) in [
        (Fault::Io, ErrorKind::Other),
        (Fault::NoSpace, ErrorKind::StorageFull),
    ] {
        let (disk, file) = durable_file_of_ones(4);
        let fail = || disk.fail(disk.operations() + 1, fault);
        fail();
        assert_eq!(disk.create(Path::new("/d/g")).unwrap_err().kind(), kind);
        fail();
        assert_eq!(
            disk.rename(path(), Path::new("/d/g")).unwrap_err().kind(),
            kind
        );
        fail();
        assert_eq!(disk.remove(path()).unwrap_err().kind(), kind);
        fail();
        assert_eq!(disk.create_dir(Path::new("/e")).unwrap_err().kind(), kind);
        assert_eq!(disk.files(), [path()], "none was done");
        assert!(disk.list(Path::new("/e")).is_err());
        disk.create(Path::new("/d/g")).unwrap();
        fail();
        assert_eq!(disk.sync_dir(dir()).unwrap_err().kind(), kind);
        assert_eq!(disk.pending(), 1, "the name is still pending");
        fail();
        assert_eq!(file.write_all_at(&[2; 4], 0).unwrap_err().kind(), kind);
        assert_eq!(visible_content(&disk), [2, 2, 1, 1], "half of it");
        fail();
        assert_eq!(file.sync_all().unwrap_err().kind(), kind);
    }
    let (disk, file) = durable_file_of_ones(4);
    let fail = || disk.fail_read(disk.reads() + 1);
    fail();
    file.read_at(&mut [0], 0).unwrap_err();
    fail();
    file.len().unwrap_err();
    fail();
    disk.list(dir()).unwrap_err();
    fail();
    disk.open(path()).unwrap_err();
    fail();
    disk.lock(dir()).map(|_| ()).unwrap_err();
    assert!(disk.lock(dir()).unwrap().is_some(), "a fault strikes once");
}

/// A failed sync drops the pages, and the next one reports success. The page cache may still show
/// them.
#[test]
fn failed_sync_drops_the_unsynced_pages() {
    let (disk, file) = durable_file_of_ones(1);
    file.write_all_at(&[2; 3], 0).unwrap();
    disk.fail(disk.operations() + 1, Fault::Io);
    file.sync_all().unwrap_err();
    file.sync_all().unwrap();
    assert_eq!(visible_content(&disk), [2, 2, 2], "still in sight");
    assert_eq!(
        content_after_power_loss(&disk, Keep::All),
        [1],
        "and not on the disk"
    );
    file.write_all_at(&[3], 0).unwrap();
    disk.evict();
    assert_eq!(
        visible_content(&disk),
        [3],
        "out of sight but for what is dirty"
    );
    file.write_all_at(&[4; 2], 0).unwrap();
    disk.evict();
    assert_eq!(visible_content(&disk), [4, 4]);
}

#[test]
fn read_only_handle_cannot_modify_the_file() {
    let (disk, _) = durable_file_of_ones(1);
    let before = disk.operations();
    let file = disk.open_read(path()).unwrap();
    assert_eq!(file.len().unwrap(), 1);
    let rejected = [
        file.write_all_at(&[2], 0),
        file.sync_data(),
        file.sync_all(),
    ];
    let kinds = rejected.map(|result| result.unwrap_err().kind());
    assert_eq!(kinds, [ErrorKind::PermissionDenied; 3]);
    assert_eq!(
        (visible_content(&disk), disk.operations()),
        (vec![1], before)
    );
}

#[test]
fn full_disk_fails_only_writes_that_grow_a_file() {
    let (disk, file) = durable_file_of_ones(4);
    disk.set_capacity(Some(6));
    file.write_all_at(&[2; 6], 0).unwrap();
    let full = file.write_all_at(&[3; 4], 6).unwrap_err();
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    assert_eq!(
        visible_content(&disk),
        [2, 2, 2, 2, 2, 2, 3, 3],
        "half of it, as a real disk does"
    );
    file.write_all_at(&[4; 8], 0).unwrap();
    disk.remove(path()).unwrap();
    let other = disk.create(Path::new("/d/g")).unwrap();
    other.write_all_at(&[5; 6], 0).unwrap();
    disk.set_capacity(None);
    other.write_all_at(&[5; 600], 0).unwrap();
}

#[test]
fn lying_operations_report_success_but_are_not_durable() {
    let (disk, file) = durable_file_of_ones(1);
    let lie = || disk.fail(disk.operations() + 1, Fault::Lie);
    file.write_all_at(&[2], 0).unwrap();
    lie();
    file.sync_data().unwrap();
    assert_eq!(
        content_after_power_loss(&disk, Keep::Nothing),
        [1],
        "a sync that did nothing"
    );
    file.sync_data().unwrap();
    assert_eq!(
        content_after_power_loss(&disk, Keep::Nothing),
        [2],
        "the next one is honest"
    );
    lie();
    file.write_all_at(&[3], 0).unwrap();
    file.sync_data().unwrap();
    assert_eq!(visible_content(&disk), [3]);
    assert_eq!(
        content_after_power_loss(&disk, Keep::All),
        [2],
        "a write that went nowhere"
    );
    disk.evict();
    assert_eq!(visible_content(&disk), [2]);
    lie();
    disk.remove(path()).unwrap();
    disk.sync_dir(dir()).unwrap();
    assert!(disk.content(path()).is_none());
    assert_eq!(
        content_after_power_loss(&disk, Keep::All),
        [2],
        "a name that was not removed"
    );

    let (disk, file) = durable_file_of_ones(1);
    let write = |byte| {
        file.write_all_at(&[byte], 0).unwrap();
        file.sync_all().unwrap();
    };
    disk.lie_from(disk.operations() + 3);
    write(2);
    write(3);
    disk.create(Path::new("/d/g")).unwrap();
    disk.sync_dir(dir()).unwrap();
    assert_eq!(
        content_after_power_loss(&disk, Keep::Nothing),
        [2],
        "lies from the second sync on"
    );
    disk.set_lying(false);
    disk.sync_dir(dir()).unwrap();
    file.sync_data().unwrap();
    assert_eq!(content_after_power_loss(&disk, Keep::Nothing), [3]);
    disk.set_lying(true);
    write(4);
    assert_eq!(content_after_power_loss(&disk, Keep::Nothing), [3]);
}

#[test]
fn misdirected_writes_and_reads_use_the_wrong_location() {
    let (disk, file) = durable_file_of_ones(4);
    let other = disk.create(Path::new("/d/g")).unwrap();
    other.write_all_at(&[7; 4], 0).unwrap();
    disk.misdirect_write(disk.operations() + 1, path(), 2);
    file.write_all_at(&[2], 0).unwrap();
    file.sync_all().unwrap();
    assert_eq!(
        content_after_power_loss(&disk, Keep::All),
        [1, 1, 2, 1],
        "another place in its file"
    );
    disk.misdirect_write(disk.operations() + 1, Path::new("/d/g"), 3);
    file.write_all_at(&[3; 4], 0).unwrap();
    assert_eq!(
        visible_content(&disk),
        [3; 4],
        "the page cache knows better"
    );
    assert_eq!(
        disk.content(Path::new("/d/g")).unwrap(),
        [7, 7, 7, 3],
        "within its length"
    );
    disk.evict();
    assert_eq!(visible_content(&disk), [1, 1, 2, 1]);
    let mut byte = [0];
    disk.misdirect_read(disk.reads() + 1, Path::new("/d/g"), 0);
    assert_eq!((file.read_at(&mut byte, 2).unwrap(), byte), (1, [7]));
    assert_eq!((file.read_at(&mut byte, 2).unwrap(), byte), (1, [2]));
}

#[test]
fn injected_corruption_and_file_loss_are_durable() {
    let (disk, file) = durable_file_of_ones(2);
    file.write_all_at(&[2], 0).unwrap();
    disk.rot(path(), |bytes| bytes[1] ^= 0x80);
    assert_eq!(content_after_power_loss(&disk, Keep::Nothing), [2, 0x81]);
    disk.lose(path());
    disk.restart(Keep::All);
    assert_eq!(disk.open(path()).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn a_held_operation_waits_until_released() {
    let (disk, file) = durable_file_of_ones(1);
    let hold = disk.hold(Operation::SyncData, Some(path()));
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| {
            file.write_all_at(&[2], 0).unwrap();
            file.sync_data()
        });
        hold.wait();
        assert!(!syncing.is_finished());
        assert_eq!(visible_content(&disk), [2]);
        assert_eq!(disk.pending(), 1, "it has not begun");
        // Other operations continue: reads, other kinds of syncs, and syncs of other files.
        assert_eq!(file.len().unwrap(), 1);
        let other = disk.create(Path::new("/d/g")).unwrap();
        other.sync_data().unwrap();
        disk.sync_dir(dir()).unwrap();
        hold.release();
        syncing.join().unwrap().unwrap();
    });
    assert_eq!(content_after_power_loss(&disk, Keep::Nothing), [2]);

    let hold = disk.hold(Operation::Write, None);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| file.write_all_at(&[3], 0));
        hold.wait();
        disk.restart(Keep::Nothing);
        assert!(writing.join().unwrap().is_err(), "its machine is gone");
    });
    assert_eq!(visible_content(&disk), [2]);
}

#[test]
fn a_slow_disk_takes_virtual_time() {
    let (disk, file) = durable_file_of_ones(1);
    assert_eq!(disk.elapsed(), Duration::ZERO);
    disk.set_latency(Operation::SyncData, Duration::from_millis(3));
    disk.fail(disk.operations() + 2, Fault::Slow(Duration::from_secs(100)));
    file.sync_data().unwrap();
    assert_eq!(disk.elapsed(), Duration::from_millis(3));
    file.write_all_at(&[2], 0).unwrap();
    file.sync_data().unwrap();
    assert_eq!(disk.elapsed(), Duration::from_millis(100_006));
    assert_eq!(
        content_after_power_loss(&disk, Keep::Nothing),
        [2],
        "late is not lost"
    );
}

#[test]
fn forked_disk_is_independent_and_a_kill_invalidates_handles_and_locks() {
    let (disk, file) = durable_file_of_ones(1);
    let lock = disk.lock(dir()).unwrap().unwrap();
    assert!(disk.lock(dir()).unwrap().is_none());
    let fork = disk.fork();
    assert_eq!(fork.fingerprint(), disk.fingerprint());
    file.write_all_at(&[2], 0).unwrap();
    assert_eq!(visible_content(&fork), [1]);
    assert_ne!(fork.fingerprint(), disk.fingerprint());
    drop(lock);
    let old = disk.lock(dir()).unwrap().unwrap();
    disk.kill();
    assert_eq!(
        visible_content(&disk),
        [2],
        "a process that ends loses nothing"
    );
    assert!(file.len().is_err(), "but its handles");
    let new = disk.lock(dir()).unwrap().unwrap();
    drop(old);
    assert!(
        disk.lock(dir()).unwrap().is_none(),
        "a dead lock frees nothing"
    );
    drop(new);
}

/// A directory with one file, whose name is not durable.
fn directory_with_file(disk: &SimDisk, dir: &str, name: &str) {
    disk.create_dir(Path::new(dir)).unwrap();
    disk.create(&Path::new(dir).join(name)).unwrap();
}

fn files_after(disk: &SimDisk, keep: Keep) -> Vec<String> {
    let disk = disk.fork();
    disk.restart(keep);
    let files = disk.files();
    files
        .iter()
        .map(|file| file.display().to_string())
        .collect()
}

#[test]
fn the_name_of_a_directory_and_the_names_in_it_become_durable_separately() {
    let disk = SimDisk::new();
    disk.create_dir(dir()).unwrap();
    directory_with_file(&disk, "/d/a", "f");
    disk.rename(Path::new("/d/a"), Path::new("/d/b")).unwrap();

    assert_eq!(disk.list(dir()).unwrap(), ["b"]);
    assert_eq!(files_after(&disk, Keep::All), ["/d/b/f"]);
    assert_eq!(files_after(&disk, Keep::First(1)), ["/d/a/f"]);

    let only_parent = disk.fork();
    only_parent.sync_dir(dir()).unwrap();
    only_parent.restart(Keep::Nothing);
    assert_eq!(only_parent.list(dir()).unwrap(), ["b"]);
    assert!(only_parent.files().is_empty());

    disk.sync_dir(Path::new("/d/b")).unwrap();
    assert_eq!(files_after(&disk, Keep::Nothing), ["/d/a/f"]);
    disk.sync_dir(dir()).unwrap();
    assert_eq!(files_after(&disk, Keep::Nothing), ["/d/b/f"]);
}

#[test]
fn directory_rename_needs_an_empty_target_and_power_loss_can_undo_it() {
    let disk = SimDisk::new();
    disk.create_dir(dir()).unwrap();
    let (from, to) = (Path::new("/d/a"), Path::new("/d/b"));
    directory_with_file(&disk, "/d/a", "new");
    directory_with_file(&disk, "/d/b", "old");
    disk.sync_dir(from).unwrap();
    disk.sync_dir(to).unwrap();

    let rejected = disk.rename(from, to).unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::DirectoryNotEmpty);

    disk.remove(&to.join("old")).unwrap();
    disk.rename(from, to).unwrap();
    assert_eq!(files_after(&disk, Keep::Nothing), ["/d/a/new", "/d/b/old"]);
    assert_eq!(files_after(&disk, Keep::First(1)), ["/d/a/new"]);
    assert_eq!(files_after(&disk, Keep::Without(0)), ["/d/b/new"]);
}
