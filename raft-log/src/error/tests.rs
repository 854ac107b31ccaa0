//! Tests of the error messages whose text depends on the error's values.

use std::io;
use std::path::Path;

use super::{Damage, Failure, InvalidBatch, OpenError};
use crate::options::Options;

#[track_caller]
fn says(error: impl ToString, text: &str) {
    let message = error.to_string();
    assert!(message.contains(text), "{message}");
}

#[test]
fn damage_names_only_the_places_that_it_has() {
    let corrupt = |offset, index, what| OpenError::corrupt(Path::new("/f"), offset, index, what);
    let order = corrupt(96, Some(5), Damage::Order);
    says(order, "/f: corrupt at byte 96, from index 5 on: ");
    says(corrupt(0, None, Damage::SegmentMissing), "/f: missing: ");
    let entries = corrupt(0, Some(3), Damage::EntriesMissing { from: 3, to: 4 });
    says(entries, "/f: corrupt, from index 3 on: entries 3 to 4 ");
}

#[test]
fn an_identity_is_shown_as_text_if_it_is_printable() {
    let foreign = |stored: &[u8], given: &[u8]| OpenError::ForeignIdentity {
        dir: "/d".into(),
        stored: stored.into(),
        given: given.into(),
    };
    says(foreign(b"", &[1, 0xab]), "is empty, not 0x01ab");
    says(foreign(b"wal 1", b"a\n"), "is \"wal 1\", not 0x610a");
}

#[test]
fn a_failure_has_a_hint_for_its_cause() {
    for (kind, hint) in [
        (io::ErrorKind::PermissionDenied, "give this process"),
        (io::ErrorKind::NotFound, "check the path"),
        (io::ErrorKind::StorageFull, "free some space"),
        (io::ErrorKind::TimedOut, "check the disk"),
    ] {
        says(Failure::new("sync", Path::new("/f"), kind.into()), hint);
    }
}

#[test]
fn an_empty_range_is_not_shown() {
    let index = 9;
    let truncate = |first, last| InvalidBatch::TruncateRange { index, first, last };
    says(truncate(2, 4), "truncated: 2 to 4");
    says(truncate(1, 0), "there is nothing to truncate");
    let compact = |first, last| InvalidBatch::CompactRange { index, first, last };
    says(compact(2, 4), "compacted: 2 to 4");
    says(compact(1, 0), "there is nothing to compact");
}

/// A size error from `Log::commit` names the oversized part, its size and the limit.
#[test]
fn errors_name_the_limit_and_the_value() {
    use crate::{Batch, Log, Record};
    let options = Options {
        segment_bytes: 4096,
        record_bytes_max: 100,
        background: false,
        ..Options::default()
    };
    let home = tempfile::tempdir().unwrap();
    let (mut log, _) = Log::open(home.path(), options).unwrap();
    let payload = vec![0; 70_000];
    let record = |index, len| Record {
        index,
        term: 1,
        kind: 0,
        payload: payload.get(..len).unwrap_or_default(),
    };
    let mut said = |batch: &Batch<'_>| log.commit(batch).map_err(|error| error.to_string());
    let refused = |what: &str| {
        Err(format!(
            "the batch was refused and nothing was written: {what}"
        ))
    };
    assert_eq!(
        said(Batch::new().append(record(1, 10)).append(record(2, 101))),
        refused("the payload of record 2 has 101 bytes, 1 more than the limit of 100")
    );
    assert_eq!(
        said(Batch::new().metadata(&payload)),
        refused("the metadata has 70000 bytes, 4464 more than the limit of 65536")
    );
    assert_eq!(said(Batch::new().append(record(1, 100))), Ok(()));
    let batch = Batch::new().append(record(2, 100)).check_sizes(100, 100);
    assert_eq!(
        batch.map_err(|error| error.to_string()),
        Err("the whole batch has 152 bytes, 52 more than the limit of 100".into())
    );
}
