//! Tests of the error messages whose text depends on the error's values.

use std::io;
use std::path::Path;

use super::{Corruption, Failure, InvalidBatch, OpenError};
use crate::options::Options;

#[track_caller]
fn assert_message_contains(error: impl ToString, text: &str) {
    let message = error.to_string();
    assert!(message.contains(text), "{message}");
}

#[test]
fn corruption_message_shows_offset_and_index_only_when_known() {
    let corrupt = |offset, index, what| OpenError::corrupt(Path::new("/f"), offset, index, what);
    let order = corrupt(96, Some(5), Corruption::Order);
    assert_message_contains(order, "/f: corrupt at byte 96, from index 5 on: ");
    assert_message_contains(
        corrupt(0, None, Corruption::SegmentMissing),
        "/f: missing: ",
    );
    let entries = corrupt(0, Some(3), Corruption::EntriesMissing { from: 3, to: 4 });
    assert_message_contains(entries, "/f: corrupt, from index 3 on: entries 3 to 4 ");
}

#[test]
fn foreign_identity_error_shows_printable_identity_as_text_else_hex() {
    let foreign = |stored: &[u8], given: &[u8]| OpenError::ForeignIdentity {
        dir: "/d".into(),
        stored: stored.into(),
        given: given.into(),
    };
    assert_message_contains(foreign(b"", &[1, 0xab]), "is empty, not 0x01ab");
    assert_message_contains(foreign(b"wal 1", b"a\n"), "is \"wal 1\", not 0x610a");
}

#[test]
fn io_failure_message_has_a_hint_for_the_error_kind() {
    for (kind, hint) in [
        (io::ErrorKind::PermissionDenied, "give this process"),
        (io::ErrorKind::NotFound, "check the path"),
        (io::ErrorKind::StorageFull, "free some space"),
        (io::ErrorKind::TimedOut, "check the disk"),
    ] {
        assert_message_contains(Failure::new("sync", Path::new("/f"), kind.into()), hint);
    }
}

#[test]
fn range_error_says_nothing_to_do_when_the_allowed_range_is_empty() {
    let index = 9;
    let truncate = |first, last| InvalidBatch::TruncateRange { index, first, last };
    assert_message_contains(truncate(2, 4), "truncated: 2 to 4");
    assert_message_contains(truncate(1, 0), "there is nothing to truncate");
    let compact = |first, last| InvalidBatch::CompactRange { index, first, last };
    assert_message_contains(compact(2, 4), "compacted: 2 to 4");
    assert_message_contains(compact(1, 0), "there is nothing to compact");
}

/// A size error from `Log::commit` names the oversized part, its size and the limit.
#[test]
fn oversized_batch_error_names_the_size_and_the_limit() {
    use crate::{Batch, Log, Record};
    let options = Options {
        segment_bytes: 4096,
        record_bytes_max: 100,
        ..Options::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = Log::open(dir.path(), options).unwrap();
    let payload = vec![0; 70_000];
    let record = |index, len| Record {
        index,
        term: 1,
        kind: 0,
        payload: payload.get(..len).unwrap_or_default(),
    };
    let mut commit_result =
        |batch: &Batch<'_>| log.commit(batch).map_err(|error| error.to_string());
    let rejected = |what: &str| {
        Err(format!(
            "the batch was refused and nothing was written: {what}"
        ))
    };
    assert_eq!(
        commit_result(Batch::new().append(record(1, 10)).append(record(2, 101))),
        rejected("the payload of record 2 has 101 bytes, 1 more than the limit of 100")
    );
    assert_eq!(
        commit_result(Batch::new().metadata(&payload)),
        rejected("the metadata has 70000 bytes, 4464 more than the limit of 65536")
    );
    assert_eq!(commit_result(Batch::new().append(record(1, 100))), Ok(()));
    let batch = Batch::new().append(record(2, 100)).check_sizes(100, 100);
    assert_eq!(
        batch.map_err(|error| error.to_string()),
        Err("the whole batch has 152 bytes, 52 more than the limit of 100".into())
    );
}
