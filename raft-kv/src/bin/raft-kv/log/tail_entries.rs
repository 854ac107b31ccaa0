//! `raft-kv serve --print-entries`: prints the entries that a running node appends to its log.

use std::io::{self, BufWriter, Write};
use std::thread;
use std::time::Duration;

use raft_kv::{LogTail, Server};

use super::format_entries::{self, LogOwner};
use crate::flags::LogFormat;
use crate::{EXIT_OTHER, Failure};

/// How often to look for new entries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a thread that prints the entries as JSON lines, until standard output is closed.
pub(crate) async fn print_entries(server: &Server) -> Result<(), Failure> {
    // The node has stopped already, which the caller reports.
    let Some(tail) = server.log_tail().await else {
        return Ok(());
    };

    thread::Builder::new()
        .name("print-entries".into())
        .spawn(move || print_new_entries_forever(tail))
        .map(drop)
        .map_err(|error| Failure::new(EXIT_OTHER, format!("cannot start threads: {error}")))
}

fn print_new_entries_forever(mut tail: LogTail) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout());
    loop {
        // Ignore read errors: the node scrubs its files, and reports corruption itself.
        for record in tail.read_new().unwrap_or_default() {
            format_entries::entry_line(&record, LogOwner::Store)
                .print(&mut out, LogFormat::Json)?;
        }
        out.flush()?;

        thread::sleep(POLL_INTERVAL);
    }
}
