//! Replaces this process by another binary, on Unix and on Windows.

use std::io;
use std::process::Command;

/// Replaces this process by the command. Returns only if that fails.
#[cfg(unix)]
pub(crate) fn hand_over(command: &mut Command) -> io::Result<()> {
    use std::os::unix::process::CommandExt;

    Err(command.exec())
}

/// Runs the command, and exits with its status. Windows cannot replace a process.
#[cfg(windows)]
pub(crate) fn hand_over(command: &mut Command) -> io::Result<()> {
    use signal_hook::consts::{SIGBREAK, SIGINT};

    // Ctrl-C reaches both processes. This one must stay until the command has stopped its nodes.
    for signal in [SIGINT, SIGBREAK] {
        signal_hook::flag::register(signal, std::sync::Arc::default())?;
    }

    let status = command.status()?;
    std::process::exit(status.code().unwrap_or(1))
}
