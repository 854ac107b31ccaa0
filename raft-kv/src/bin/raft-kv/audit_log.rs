//! Writes the audit log to its file, on a background thread.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::thread;

use raft_kv::Server;
use tracing::error;

use crate::lines::LineQueue;
use crate::system;

/// The queue of audit records that are not yet written to the file.
pub(crate) static LINES: LineQueue = LineQueue::new();

/// The server whose status reports lost audit records. It is set once the node runs.
pub(crate) static NODE: OnceLock<Server> = OnceLock::new();

/// Starts the thread that appends audit records to `path`. Fails if the file cannot be opened.
pub(crate) fn write_to(path: &Path) -> io::Result<()> {
    // Open the file once now, so that a wrong path fails before the node starts.
    open(path)?;

    let path = path.to_owned();
    thread::Builder::new()
        .name("audit-log".into())
        .spawn(move || LINES.write_all(|lines, dropped| append(&path, lines, dropped)))?;
    Ok(())
}

/// Appends `lines` to the audit log, and reports lost records. Opens the file each time, so that
/// `logrotate` can rename it without a signal.
fn append(path: &Path, lines: &[u8], dropped: u64) {
    let name = path.display();
    if dropped > 0 {
        report(format!(
            "{dropped} audit records were lost, because writing {name} took too long"
        ));
    }
    if let Err(error) = open(path).and_then(|mut file| file.write_all(lines)) {
        report(format!(
            "audit records were lost, because {name} cannot be written: {error}"
        ));
    }
}

fn report(why: String) {
    error!("{why}");
    if let Some(node) = NODE.get() {
        node.report_file_failure(why);
    }
}

fn open(path: &Path) -> io::Result<File> {
    system::private_file().append(true).create(true).open(path)
}
