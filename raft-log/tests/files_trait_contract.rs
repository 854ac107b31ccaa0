//! The contract of [`Files`], for every implementation. To test your own, call `keeps_the_contract`
//! and `frees_the_name_of_an_open_file` with it.

use std::io::ErrorKind;
use std::path::Path;

use raft_log::{FileHandle, Files, OsFiles};
use raft_log_sim::SimDisk;

#[test]
fn os_files_keep_the_files_contract() {
    let home = tempfile::tempdir().unwrap();
    keeps_the_contract(&OsFiles, &home.path().join("new"));
}

/// Windows needs NTFS for this. It fails under Wine, which keeps the name until the file is closed.
#[test]
fn the_operating_system_frees_the_name_of_an_open_file() {
    let home = tempfile::tempdir().unwrap();
    frees_the_name_of_an_open_file(&OsFiles, home.path());
}

#[test]
fn simulated_disk_keeps_the_files_contract() {
    let disk = SimDisk::new();
    keeps_the_contract(&disk, Path::new("/new"));
    frees_the_name_of_an_open_file(&disk, Path::new("/new"));
}

/// `dir` must not exist. What must survive a power failure is tested in `raft-log/sim`.
fn keeps_the_contract<F: Files>(files: &F, dir: &Path) {
    check_directories(files, dir);
    check_create(files, dir);
    check_read_and_write(files, dir);
    check_open(files, dir);
    check_rename_and_remove(files, dir);
    check_lock(files, dir);
}

fn content<H: FileHandle>(file: &H) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Smaller than the files, so that reads continue at an offset.
    let mut buf = [0; 7];
    loop {
        let read = file.read_at(&mut buf, bytes.len() as u64).unwrap();
        if read == 0 {
            return bytes;
        }
        bytes.extend_from_slice(&buf[..read]);
    }
}

fn create<F: Files>(files: &F, path: &Path, bytes: &[u8]) -> F::Handle {
    let file = files.create(path).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file
}

fn assert_missing<T>(result: std::io::Result<T>) {
    assert_eq!(
        result.err().map(|error| error.kind()),
        Some(ErrorKind::NotFound)
    );
}

fn check_directories<F: Files>(files: &F, dir: &Path) {
    assert_missing(files.list(dir));
    let nested = dir.join("above").join("below");
    files.create_dir(&nested).unwrap();
    files.create_dir(&nested).unwrap();
    files.create_dir(dir).unwrap();
    assert_eq!(files.list(&nested).unwrap(), Vec::<String>::new());
}

fn check_create<F: Files>(files: &F, dir: &Path) {
    let path = dir.join("created");
    let old = files.create(&path).unwrap();
    assert_eq!((old.len().unwrap(), old.is_empty().unwrap()), (0, true));
    old.write_all_at(b"old", 0).unwrap();
    drop(old);
    let new = files.create(&path).unwrap();
    assert!(new.is_empty().unwrap());
    new.write_all_at(b"new", 0).unwrap();
    assert_eq!(content(&files.open(&path).unwrap()), b"new");
}

fn check_read_and_write<F: Files>(files: &F, dir: &Path) {
    let file = create(files, &dir.join("written"), b"0123456789");
    file.write_all_at(b"abc", 3).unwrap();
    file.write_all_at(b"xyz", 9).unwrap();
    file.write_all_at(b"", 4).unwrap();
    assert_eq!(content(&file), b"012abc678xyz");
    assert_eq!(file.len().unwrap(), 12);
    let mut buf = *b"----";
    assert_eq!((file.read_at(&mut buf, 10).unwrap(), &buf), (2, b"yz--"));
    for offset in [12, 1 << 40] {
        assert_eq!(file.read_at(&mut buf, offset).unwrap(), 0, "at {offset}");
    }
    assert_eq!(file.read_at(&mut [], 0).unwrap(), 0);
    file.sync_data().unwrap();
    file.sync_all().unwrap();
}

fn check_open<F: Files>(files: &F, dir: &Path) {
    let path = dir.join("opened");
    let missing = dir.join("missing");
    assert_missing(files.open(&missing));
    assert_missing(files.open_read(&missing));
    let first = create(files, &path, b"bytes");
    files.open(&path).unwrap().write_all_at(b"B", 0).unwrap();
    assert_eq!(content(&first), b"Bytes");
    let reader = files.open_read(&path).unwrap();
    reader.write_all_at(b"x", 0).unwrap_err();
    assert_eq!(content(&reader), b"Bytes");
}

fn check_rename_and_remove<F: Files>(files: &F, dir: &Path) {
    let from = dir.join("from");
    let to = dir.join("to");
    let file = create(files, &from, b"moved");
    create(files, &to, b"replaced");
    files.rename(&from, &to).unwrap();
    assert_eq!(content(&files.open(&to).unwrap()), b"moved");
    assert_missing(files.open(&from));
    assert_missing(files.rename(&from, &to));
    let names = files.list(dir).unwrap();
    assert!(names.contains(&"to".to_owned()) && !names.contains(&"from".to_owned()));

    files.remove(&to).unwrap();
    file.write_all_at(b"M", 0).unwrap();
    assert_eq!(content(&file), b"Moved", "an open handle stays usable");
    file.sync_all().unwrap();
    drop(file);
    assert_missing(files.open(&to));
    assert_missing(files.remove(&to));
    files.sync_dir(dir).unwrap();
}

fn frees_the_name_of_an_open_file<F: Files>(files: &F, dir: &Path) {
    let path = dir.join("open");
    let old = create(files, &path, b"old");
    let _new = create(files, &path, b"new");
    assert_eq!(content(&old), b"old", "the old handle keeps the old file");
    assert_eq!(content(&files.open(&path).unwrap()), b"new");

    files.remove(&path).unwrap();
    assert_missing(files.open(&path));
    assert_missing(files.remove(&path));
}

fn check_lock<F: Files>(files: &F, dir: &Path) {
    let holder = files.lock(dir).unwrap().expect("the directory is free");
    // A rejected attempt must not release the lock.
    for _ in 0..2 {
        assert!(files.lock(dir).unwrap().is_none());
    }
    drop(holder);
    assert!(files.lock(dir).unwrap().is_some());
}
