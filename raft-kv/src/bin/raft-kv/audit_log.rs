//! The file of the audit log.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::thread;

use raft_kv::Server;
use tracing::error;

use crate::lines::LineQueue;
use crate::system;

/// The records that are not in the file yet.
pub(crate) static LINES: LineQueue = LineQueue::new();

/// The node that reports lost records, once it runs.
pub(crate) static NODE: OnceLock<Server> = OnceLock::new();

/// Appends all records to a file from now on. Fails if it cannot be opened.
pub(crate) fn write_to(path: &Path) -> io::Result<()> {
    // Reports a wrong path before the node starts.
    open(path)?;

    let path = path.to_owned();
    thread::Builder::new()
        .name("audit-log".into())
        .spawn(move || LINES.write_all(|lines, dropped| append(&path, lines, dropped)))?;
    Ok(())
}

/// Opens the file each time, so that `logrotate` can rename it without a signal.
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
