//! Replays the entries that a database has lost in a crash, if another build has applied them
//! before. The replay is one transaction, which commits only if the outputs are still the same.

use raft_core::{Entry, Index};
use raft_log::{Files, Reader};
use raft_node_replica::type_conversions::entries_from_records;
use raft_node_replica::{Exit, ExpectedOutputs, Fatal};

use crate::{DatabaseBackend, Fault};

/// The number of bytes of entries that are read from the log at a time.
const READ_BYTES: usize = 1 << 20;

/// Applies the entries with `expected` outputs that the database lacks. If an output differs,
/// `expected` has the divergence afterwards, and the database is unchanged.
pub(super) fn replay<F: Files>(
    backend: &mut DatabaseBackend,
    log: &Reader<F>,
    expected: &mut ExpectedOutputs,
) -> Result<(), Exit> {
    let Some(applied) = backend.host.position().map(|position| position.applied) else {
        return Ok(());
    };
    // Leave a database that does not continue in the log to the node, which replaces or rejects it.
    let is_behind_snapshot = log.snapshot().is_some_and(|id| applied.index.0 < id.index);
    if is_behind_snapshot || log.term(applied.index.0) != Some(applied.term.0) {
        return Ok(());
    }
    let Some(last) = expected.begin_after(applied.index) else {
        return Ok(());
    };

    let entries = read_entries(log, applied.index.next(), last).map_err(Exit::Log)?;
    match backend.host.replay(&entries, expected) {
        Some(Err(_)) if expected.divergence().is_some() => {}
        // Do not wait for space, because the node would then replay the entries unchecked.
        Some(Err(failure)) if failure.fault != Fault::Corrupt => {
            let failure = failure.context("cannot replay the log with a new build");
            return Err(Fatal::Database(failure.reason).into());
        }
        // The host has recorded any corruption, and the node replaces the database.
        _ => backend.set_position(backend.host.position()),
    }
    Ok(())
}

fn read_entries<F: Files>(
    log: &Reader<F>,
    first: Index,
    last: Index,
) -> Result<Vec<Entry>, String> {
    let mut records = Vec::new();
    while let next = first.0 + records.len() as u64
        && next <= last.0
    {
        records.extend(
            log.read(next, READ_BYTES)
                .map_err(|error| error.to_string())?,
        );
    }

    records.retain(|record| record.index <= last.0);
    entries_from_records(records).map_err(|error| format!("cannot decode a log entry: {error}"))
}
