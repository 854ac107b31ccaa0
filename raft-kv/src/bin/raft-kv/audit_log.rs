//! Writes the audit log to its file, on a background thread.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::thread;

use raft_kv::Server;
use tracing::error;

use crate::nonblocking_output::LineQueue;
use crate::system;

/// The queue of audit records that are not yet written to the file.
pub(crate) static QUEUE: LineQueue = LineQueue::new();

/// The server whose status reports lost audit records. It is set once the node runs.
pub(crate) static SERVER: OnceLock<Server> = OnceLock::new();

/// Starts the thread that appends audit records to `path`. Fails if the file cannot be opened.
pub(crate) fn start_writer(path: &Path) -> io::Result<()> {
    // Open the file once now, so that a wrong path fails before the node starts.
    open_for_append(path)?;

    let path = path.to_owned();
    thread::Builder::new()
        .name("audit-log".into())
        .spawn(move || QUEUE.run_writer(|lines, dropped| append(&path, lines, dropped)))?;
    Ok(())
}

/// Appends `lines` to the audit log, and reports lost records. Opens the file each time, so that
/// `logrotate` can rename it without a signal.
fn append(path: &Path, lines: &[u8], dropped: u64) {
    let name = path.display();
    if dropped > 0 {
        report_lost_records(format!(
            "{dropped} audit records were lost, because writing {name} took too long"
        ));
    }
    if let Err(error) = open_for_append(path).and_then(|mut file| file.write_all(lines)) {
        report_lost_records(format!(
            "audit records were lost, because {name} cannot be written: {error}"
        ));
    }
}

fn report_lost_records(reason: String) {
    error!("{reason}");
    if let Some(node) = SERVER.get() {
        node.report_file_failure(reason);
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    system::private_file_options()
        .append(true)
        .create(true)
        .open(path)
}
