//! Compares the history that a node has at the end of a run, in files and in memory, with the
//! expected one (I23).

use bytes::Bytes;
use raft_kv_api::{Event, KeyRange, Query, Revision};
use raft_kv_files::history::{Archive, Position, WatchRead, read_with_evicted};
use raft_kv_state::Store;

use super::oracle::Oracle;
use super::watch_checker::key;
use crate::coverage::{Mark, Marks};
use crate::invariants::Violation;

/// The number of revisions at which all keys are read. The changes are compared at every revision.
const READS: u64 = 20;

pub(super) fn check(
    (store, archive): &(Store, Archive),
    oracle: &Oracle,
    marks: &mut Marks,
) -> Result<(), Violation> {
    let memory = store.history();
    let revisions = archive.oldest_revision(memory)..memory.first_in_memory();
    if revisions.is_empty() {
        return Ok(());
    }

    marks.hit(Mark::HistoryInFiles);
    let step = (revisions.end - revisions.start).div_ceil(READS) as usize;
    let mut reads = revisions.clone().step_by(step);
    reads
        .try_for_each(|revision| check_keys(store, archive, revision, oracle))
        .and_then(|()| check_changes(archive, revisions.start, revisions.end - 1, oracle))
        .map_err(|what| Violation {
            invariant: "I23 the history in files is the true one",
            what,
        })
}

fn check_keys(
    store: &Store,
    archive: &Archive,
    revision: Revision,
    oracle: &Oracle,
) -> Result<(), String> {
    let query = Query {
        revision,
        ..Query::new(KeyRange::Prefix(Bytes::new()))
    };

    let found = read_with_evicted(|fetch| archive.query(store, &query, usize::MAX, fetch));
    let then = oracle.at_revision(revision);
    match (&found, then) {
        (Ok(reply), Some(then)) if !reply.more && then.is_correct_reply(&query, reply) => Ok(()),
        _ => Err(format!(
            "revision {revision} was {then:?}, but a node reads {found:?}"
        )),
    }
}

fn check_changes(
    archive: &Archive,
    first: Revision,
    last: Revision,
    oracle: &Oracle,
) -> Result<(), String> {
    let mut read = WatchRead {
        archive: archive.clone(),
        keys: KeyRange::Prefix(Bytes::new()),
        want_previous: true,
        // Compare the previous key-values too, if a file still has them.
        compacted: 0,
        from: Position {
            revision: first,
            change_index: 0,
        },
        resume_key: None,
        last,
        bytes_max: u64::MAX,
    };

    // The oracle finds changes by comparing two states, so it does not know their order within a
    // revision.
    let sorted = |mut events: Vec<Event>| {
        events.sort_by(|a, b| key(a).cmp(key(b)));
        events
    };

    while read.from.revision <= last {
        let chunk = read.run().map_err(|error| error.to_string())?;
        // Without progress, this loop would never end.
        if chunk.next <= read.from {
            return Err(format!("no file has revision {}", read.from.revision));
        }

        let mut changes = chunk.changes.into_iter().peekable();
        for revision in read.from.revision..chunk.next.revision {
            let found = changes.next_if(|change| change.revision == revision);
            let found = sorted(found.map(|change| change.events).unwrap_or_default());
            let expected = sorted(oracle.changes(revision).to_vec());
            if !oracle.events_match(revision, &found, &expected) {
                return Err(format!("revision {revision} did not change {found:?}"));
            }
        }

        read.from = chunk.next;
    }

    Ok(())
}
