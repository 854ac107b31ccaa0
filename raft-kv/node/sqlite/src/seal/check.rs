//! Verifies that a database's files belong together, by comparing the transaction stamps of the
//! main file, the WAL and the checkpoint marker.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use raft_node::database::Fault;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::{NOTE_SUFFIX, Note, Stamp, beside, frames};
use crate::failure::{Failure, rejection};
use crate::wal::committed_frames;

/// Fails with [`Fault::Corrupt`] unless the files show the state after some transaction, which may
/// be an old one. Files without stamps pass. Neither the main file nor the WAL is changed.
///
/// Returns the last stamp, with the base id for the next one.
pub(crate) fn check(main_file: &Path) -> Result<Stamp, Failure> {
    if !exists(main_file)? {
        return Ok(Stamp::default());
    }

    let marker_bytes = unless_missing(fs::read(beside(main_file, NOTE_SUFFIX)))?;
    let note = marker_bytes.as_deref().and_then(Note::decode);
    let alone = open(main_file, "immutable=1")?;
    // During a checkpoint, the main file alone may be unreadable.
    let main = unless_unreadable(Stamp::read(&alone))?.unwrap_or_default();
    let wal = stamp_of_wal(main_file, main)?;

    match note {
        Some(note) if !note.is_complete => check_interrupted(main, wal, note.target, &alone),
        _ => check_complete(main, wal.unwrap_or(main), note.map(|note| note.target)),
    }
}

/// Checks the stamps when no checkpoint was interrupted, so that the main file is consistent by
/// itself. `last_stamp` is the stamp that SQLite reads with the WAL applied.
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

/// Checks the stamps after an interrupted checkpoint. The main file may have any of the pages that
/// the WAL has up to `target`.
fn check_interrupted(
    main: Stamp,
    wal: Option<Stamp>,
    target: Stamp,
    alone: &Connection,
) -> Result<Stamp, Failure> {
    let last = wal.unwrap_or(main);
    // The main file can be beyond the target only if another process has checkpointed the whole
    // WAL.
    let has_target = last.number > target.number || wal == Some(target);
    if !has_target || last.base != target.base {
        return Err(mismatch(
            "the WAL lacks the rest of an interrupted checkpoint. If another program has opened \
             the database, and so has completed that, remove the file `-checkpoint`",
        ));
    }

    // A partly checkpointed main file may show no stamp, or an old stamp on a page that was free.
    let fits = main == Stamp::default() || main.id == last.base || main.base == last.base;
    if !fits && is_whole(alone)? {
        return Err(mismatch("the WAL continues another main file"));
    }
    Ok(last)
}

/// Whether a database exists. Fails if its main file is lost or empty, because SQLite would create
/// a new one, and delete the WAL.
fn exists(main_file: &Path) -> Result<bool, Failure> {
    let has_others = ["-wal", "-shm", NOTE_SUFFIX]
        .iter()
        .any(|suffix| beside(main_file, suffix).exists());
    match length(main_file)? {
        Some(1..) => Ok(true),
        None if !has_others => Ok(false),
        Some(0) | None => Err(Failure::new(
            Fault::Damaged,
            "the main file is missing or empty",
        )),
    }
}

/// The stamp of the WAL's last transaction, or `None` if the WAL has no transaction.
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

    // SQLite also reads the main file's stamp if the WAL has only other pages, so check that the
    // WAL contains the stamp.
    match committed_frames(&both)? {
        0 => Ok(None),
        total if frames::contain(&File::open(wal)?, 0..total, &last.encode())? => Ok(Some(last)),
        _ => Err(mismatch("the WAL is not that of the last checkpoint")),
    }
}

/// Whether a database passes SQLite's `quick_check`. This may read all of its pages.
fn is_whole(connection: &Connection) -> Result<bool, Failure> {
    let verdict = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0));
    Ok(unless_unreadable(verdict)?.is_some_and(|verdict| verdict == "ok"))
}

/// Opens a database read-only, with one of SQLite's URI parameters. `immutable=1` ignores the WAL.
fn open(main_file: &Path, parameter: &str) -> rusqlite::Result<Connection> {
    let path = main_file.as_os_str().as_encoded_bytes();
    let path: Vec<String> = path.iter().map(|byte| format!("%{byte:02x}")).collect();
    let uri = format!("file:{}?{parameter}", path.concat());

    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(uri, flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    // With a writable schema, SQLite also reads a file that is shorter than its header says.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    Ok(connection)
}

/// Converts an error that the content of the files has caused to `None`, and passes on other
/// errors.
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
    unless_missing(fs::metadata(file).map(|metadata| metadata.len()))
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
