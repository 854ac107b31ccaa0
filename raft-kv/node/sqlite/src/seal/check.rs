//! Compares the stamps of the main file, of the WAL and of the note.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use raft_node::database::Fault;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::{NOTE_SUFFIX, Note, Stamp, beside, frames};
use crate::failure::{Failure, rejection};
use crate::wal::committed_frames;

/// Fails with [`Fault::Damaged`] unless the files show the state after one transaction. It may be
/// an old one. Files without stamps pass. Neither the main file nor the WAL is changed.
///
/// Returns the last stamp, with the base for the next one.
pub(crate) fn check(main_file: &Path) -> Result<Stamp, Failure> {
    if !exists(main_file)? {
        return Ok(Stamp::default());
    }

    let note = unless_missing(fs::read(beside(main_file, NOTE_SUFFIX)))?;
    let note = note.as_deref().and_then(Note::decode);
    let alone = open(main_file, "immutable=1")?;
    // During a checkpoint, the main file alone may be unreadable.
    let main = unless_unreadable(Stamp::read(&alone))?.unwrap_or_default();
    let wal = stamp_of_wal(main_file, main)?;

    match note {
        Some(note) if !note.is_complete => check_interrupted(main, wal, note.target, &alone),
        _ => check_complete(main, wal.unwrap_or(main), note.map(|it| it.target)),
    }
}

/// The main file should be whole. `last` is the stamp that shows with the WAL.
fn check_complete(main: Stamp, last: Stamp, target: Option<Stamp>) -> Result<Stamp, Failure> {
    let has_target = target.is_none_or(|target| last.number >= target.number);
    if has_target && (main.id == last.base || main.id == last.id) {
        return Ok(Stamp {
            base: main.id,
            ..last
        });
    }

    Err(mismatch(if target == Some(main) {
        "the WAL ends too early, or is another one. The main file has all transactions up to the \
         last checkpoint: if no member has a better database, move the file `-wal` away"
    } else {
        "one of them is incomplete, older, or from another node"
    }))
}

/// The main file may have any of the pages that the WAL has up to `target`.
fn check_interrupted(
    main: Stamp,
    wal: Option<Stamp>,
    target: Stamp,
    alone: &Connection,
) -> Result<Stamp, Failure> {
    let last = wal.unwrap_or(main);
    // Only another program, which has merged the whole WAL, brings the main file beyond the target.
    let has_target = last.number > target.number || wal == Some(target);
    if !has_target || last.base != target.base {
        return Err(mismatch(
            "the WAL lacks the rest of an interrupted checkpoint. If another program has opened \
             the database, and so has completed that, remove the file `-checkpoint`",
        ));
    }

    // A mix of pages may lead to no stamp, or to an old one on a page that was free.
    let fits = main == Stamp::default() || main.id == last.base || main.base == last.base;
    if !fits && is_whole(alone)? {
        return Err(mismatch("the WAL continues another main file"));
    }
    Ok(last)
}

/// Whether there is a database. SQLite would take a lost main file for a new one, and delete the WAL.
fn exists(main_file: &Path) -> Result<bool, Failure> {
    let has_others = ["-wal", "-shm", NOTE_SUFFIX]
        .iter()
        .any(|it| beside(main_file, it).exists());
    match length(main_file)? {
        Some(1..) => Ok(true),
        None if !has_others => Ok(false),
        Some(0) | None => Err(Failure::new(
            Fault::Damaged,
            "the main file is missing or empty",
        )),
    }
}

/// The stamp of its last transaction, if it has any transaction.
fn stamp_of_wal(main_file: &Path, main: Stamp) -> Result<Option<Stamp>, Failure> {
    let wal = beside(main_file, "-wal");
    if length(&wal)?.is_none_or(|bytes| bytes == 0) {
        return Ok(None);
    }

    let both = open(main_file, "mode=ro")?;
    let last = unless_unreadable(Stamp::read(&both))?.unwrap_or_default();
    if last != main {
        return Ok(Some(last));
    }
    if last == Stamp::default() {
        return Ok(None);
    }

    // The stamp of the main file also shows through a WAL that has only other pages.
    match committed_frames(&both)? {
        0 => Ok(None),
        total if frames::contain(&File::open(wal)?, 0..total, &last.encode())? => Ok(Some(last)),
        _ => Err(mismatch("the WAL is not that of the last checkpoint")),
    }
}

/// Whether the pages of a database fit each other. This may read all of them.
fn is_whole(connection: &Connection) -> Result<bool, Failure> {
    let verdict = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0));
    Ok(unless_unreadable(verdict)?.is_some_and(|verdict| verdict == "ok"))
}

/// Opens a database with a parameter of SQLite's URIs. `immutable=1` ignores the WAL.
fn open(main_file: &Path, parameter: &str) -> rusqlite::Result<Connection> {
    let path = main_file.as_os_str().as_encoded_bytes();
    let path: Vec<String> = path.iter().map(|byte| format!("%{byte:02x}")).collect();
    let uri = format!("file:{}?{parameter}", path.concat());

    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(uri, flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    // With this, SQLite also reads a file that is shorter than its header says.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    Ok(connection)
}

/// None if the content of the files causes the error.
fn unless_unreadable<T>(result: rusqlite::Result<T>) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if rejection(&error).is_some() => Ok(None),
        Err(error) => match Failure::from(error) {
            failure if failure.fault == Fault::Damaged => Ok(None),
            failure => Err(failure),
        },
    }
}

fn length(file: &Path) -> io::Result<Option<u64>> {
    unless_missing(fs::metadata(file).map(|it| it.len()))
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn mismatch(why: &str) -> Failure {
    let why = format!("the main file and the WAL are corrupt, or do not belong together: {why}");
    Failure::new(Fault::Damaged, why)
}
