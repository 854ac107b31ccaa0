//! `raft-cli revert` in a busy cluster. Its other tests use a fake cluster, which has no history on
//! disk.

use std::fs;
use std::io::Read;
use std::process::{Output, Stdio};

use crate::harness::{WAIT_TIMEOUT, started};

/// So many values of 1 MiB are more than the history that a condition can search.
const UNRELATED_WRITES: usize = 20;

/// Deletes `app/large` by mistake, and reverts that. While the revert shows its preview, somebody
/// puts the key `changed`, and then many unrelated ones.
fn revert_after_a_long_preview(changed: &str) -> Output {
    let cluster = started(1);
    let file = cluster.path("value");
    fs::write(&file, "v".repeat(1 << 20)).unwrap();
    let large = file.to_str().unwrap();
    cluster.cli(&["put", "app/large", "--file", large]);
    cluster.cli(&["delete", "app/large"]);

    // The preview does not fit into a pipe, so the revert waits until the test reads it.
    let mut revert = cluster.client().with_timeout(WAIT_TIMEOUT).command();
    revert.args([
        "revert", "--prefix", "app/", "--to", "2", "--yes", "--values",
    ]);
    revert.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut revert = revert.spawn().unwrap();
    let preview = revert.stdout.as_mut().unwrap();
    preview.read_exact(&mut [0]).unwrap();

    cluster.put(changed, "1");
    for _ in 0..UNRELATED_WRITES {
        cluster.cli(&["put", "unrelated", "--file", large]);
    }
    revert.wait_with_output().unwrap()
}

#[test]
fn many_unrelated_writes_after_the_preview_do_not_stop_a_revert() {
    let ended = revert_after_a_long_preview("other");
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{error}");
}

#[test]
fn many_unrelated_writes_do_not_hide_a_change_after_the_preview() {
    let ended = revert_after_a_long_preview("app/new");
    let error = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(4), "{error}");
    assert!(error.contains(r#""app/new" was created"#), "{error}");
}
