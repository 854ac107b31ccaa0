//! Verifies that a database's files belong together, by comparing the transaction stamps of the
//! main file, the WAL and the checkpoint marker.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use raft_node::database::Fault;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::{CheckpointMarker, MARKER_SUFFIX, TransactionStamp, frames, with_suffix};
use crate::error_classification::{Failure, as_rejection};
use crate::wal::committed_frames;

/// Fails with [`Fault::Corrupt`] unless the files show the state after some transaction, which may
/// be an old one. Files without stamps pass. Neither the main file nor the WAL is changed.
///
/// Returns the last stamp, with the base id for the next one.
pub(crate) fn verify_files_match(main_file: &Path) -> Result<TransactionStamp, Failure> {
    if !database_exists(main_file)? {
        return Ok(TransactionStamp::default());
    }

    let marker_bytes = none_if_not_found(fs::read(with_suffix(main_file, MARKER_SUFFIX)))?;
    let marker = marker_bytes.as_deref().and_then(CheckpointMarker::decode);
    let main_only = open_with_uri_parameter(main_file, "immutable=1")?;
    // Read the stamp of the main file without the WAL. Tolerate an unreadable file, which a partial
    // checkpoint can leave.
    let main_stamp = none_if_unreadable(TransactionStamp::read(&main_only))?.unwrap_or_default();
    let wal_stamp = stamp_of_wal(main_file, main_stamp)?;

    match marker {
        Some(marker) if !marker.is_complete => {
            check_after_interrupted_checkpoint(main_stamp, wal_stamp, marker.target, &main_only)
        }
        _ => check_after_complete_checkpoint(
            main_stamp,
            wal_stamp.unwrap_or(main_stamp),
            marker.map(|marker| marker.target),
        ),
    }
}

/// Checks the stamps when no checkpoint was interrupted, so that the main file is consistent by
/// itself. `last_stamp` is the stamp that SQLite reads with the WAL applied.
fn check_after_complete_checkpoint(
    main_stamp: TransactionStamp,
    last_stamp: TransactionStamp,
    target: Option<TransactionStamp>,
) -> Result<TransactionStamp, Failure> {
    let has_target = target.is_none_or(|target| last_stamp.number >= target.number);
    if has_target && (main_stamp.id == last_stamp.base_id || main_stamp.id == last_stamp.id) {
        return Ok(TransactionStamp {
            base_id: main_stamp.id,
            ..last_stamp
        });
    }

    Err(mismatch_failure(if target == Some(main_stamp) {
        "the WAL ends too early, or is another one. The main file has all transactions up to the \
         last checkpoint: if no member has a better database, move the file `-wal` away"
    } else {
        "one of them is incomplete, older, or from another node"
    }))
}

/// Checks the stamps after an interrupted checkpoint. The main file may have any of the pages that
/// the WAL has up to `target`.
fn check_after_interrupted_checkpoint(
    main_stamp: TransactionStamp,
    wal_stamp: Option<TransactionStamp>,
    target: TransactionStamp,
    main_only: &Connection,
) -> Result<TransactionStamp, Failure> {
    let last_stamp = wal_stamp.unwrap_or(main_stamp);
    // Require that the files contain the checkpoint's target transaction. The main file can be
    // beyond it only if another process has checkpointed the whole WAL.
    let has_target = last_stamp.number > target.number || wal_stamp == Some(target);
    if !has_target || last_stamp.base_id != target.base_id {
        return Err(mismatch_failure(
            "the WAL lacks the rest of an interrupted checkpoint. If another program has opened \
             the database, and so has completed that, remove the file `-checkpoint`",
        ));
    }

    // Accept a missing or old stamp in a partly checkpointed main file, where the stamp may be on a
    // page that was free.
    let stamps_match = main_stamp == TransactionStamp::default()
        || main_stamp.id == last_stamp.base_id
        || main_stamp.base_id == last_stamp.base_id;
    if !stamps_match && passes_quick_check(main_only)? {
        return Err(mismatch_failure("the WAL continues another main file"));
    }
    Ok(last_stamp)
}

/// Whether a database exists. Fails if its main file is lost or empty, because SQLite would create
/// a new one, and delete the WAL.
fn database_exists(main_file: &Path) -> Result<bool, Failure> {
    let has_other_files = ["-wal", "-shm", MARKER_SUFFIX]
        .iter()
        .any(|suffix| with_suffix(main_file, suffix).exists());
    match file_length(main_file)? {
        Some(1..) => Ok(true),
        None if !has_other_files => Ok(false),
        Some(0) | None => Err(Failure::new(
            Fault::Corrupt,
            "the main file is missing or empty",
        )),
    }
}

/// The stamp of the WAL's last transaction, or `None` if the WAL has no transaction.
fn stamp_of_wal(
    main_file: &Path,
    main_stamp: TransactionStamp,
) -> Result<Option<TransactionStamp>, Failure> {
    let wal = with_suffix(main_file, "-wal");
    if file_length(&wal)?.is_none_or(|bytes| bytes == 0) {
        return Ok(None);
    }

    let main_with_wal = open_with_uri_parameter(main_file, "mode=ro")?;
    let last_stamp =
        none_if_unreadable(TransactionStamp::read(&main_with_wal))?.unwrap_or_default();
    if last_stamp != main_stamp {
        return Ok(Some(last_stamp));
    }
    if last_stamp == TransactionStamp::default() {
        return Ok(None);
    }

    // SQLite also reads the main file's stamp if the WAL has only other pages, so check that the
    // WAL contains the stamp.
    match committed_frames(&main_with_wal)? {
        0 => Ok(None),
        total if frames::any_frame_contains(&File::open(wal)?, 0..total, &last_stamp.encode())? => {
            Ok(Some(last_stamp))
        }
        _ => Err(mismatch_failure(
            "the WAL is not that of the last checkpoint",
        )),
    }
}

/// Whether a database passes SQLite's `quick_check`. This may read all of its pages.
fn passes_quick_check(connection: &Connection) -> Result<bool, Failure> {
    let verdict = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0));
    Ok(none_if_unreadable(verdict)?.is_some_and(|verdict| verdict == "ok"))
}

/// Opens a database read-only, with one of SQLite's URI parameters. `immutable=1` ignores the WAL.
fn open_with_uri_parameter(main_file: &Path, parameter: &str) -> rusqlite::Result<Connection> {
    let path = main_file.as_os_str().as_encoded_bytes();
    let path: Vec<String> = path.iter().map(|byte| format!("%{byte:02x}")).collect();
    let uri = format!("file:{}?{parameter}", path.concat());

    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(uri, flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    // Enable the writable schema, so that SQLite also reads a file that is shorter than its header
    // says.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    Ok(connection)
}

/// Converts an error that the content of the files has caused to `None`, and passes on other
/// errors.
fn none_if_unreadable<T>(result: rusqlite::Result<T>) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if as_rejection(&error).is_some() => Ok(None),
        Err(error) => match Failure::from(error) {
            failure if failure.fault == Fault::Corrupt => Ok(None),
            failure => Err(failure),
        },
    }
}

fn file_length(file: &Path) -> io::Result<Option<u64>> {
    none_if_not_found(fs::metadata(file).map(|metadata| metadata.len()))
}

fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn mismatch_failure(reason: &str) -> Failure {
    let reason =
        format!("the main file and the WAL are corrupt, or do not belong together: {reason}");
    Failure::new(Fault::Corrupt, reason)
}
