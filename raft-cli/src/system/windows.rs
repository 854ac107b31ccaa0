//! The platform-specific functions for Windows. Their Unix counterparts are in `unix.rs` and
//! `signals.rs`.

use std::ffi::OsString;
use std::fs::Metadata;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, io, panic, thread};

use tokio::io::Join;
use tokio::process::{ChildStdin, ChildStdout};
use tokio::signal::windows::{CtrlBreak, CtrlC, ctrl_break, ctrl_c};

/// Calls `run` on a thread with a stack of 8 MiB. The main thread has only 1 MiB, and
/// unoptimized code has large frames.
pub(crate) fn with_large_stack<T: Send + 'static>(run: fn() -> T) -> T {
    match thread::Builder::new().stack_size(8 << 20).spawn(run) {
        Ok(thread) => thread
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload)),
        Err(_) => run(),
    }
}

/// Converts bytes to an OS string. Windows takes only text, so invalid UTF-8 is replaced.
pub(crate) fn os_string(bytes: Vec<u8>) -> OsString {
    String::from_utf8_lossy(&bytes).into_owned().into()
}

/// Always false, because on Windows no path names a redirected standard input.
pub(crate) fn is_stdin(_: &std::path::Path) -> bool {
    false
}

pub(crate) fn host_name() -> String {
    env::var("COMPUTERNAME").unwrap_or_else(|_| "unknown".into())
}

pub(crate) fn user_name() -> String {
    env::var("USERNAME").unwrap_or_else(|_| "unknown".into())
}

pub(crate) fn state_dir() -> Option<PathBuf> {
    let dir = env::var_os("LOCALAPPDATA").filter(|dir| !dir.is_empty());
    dir.map(PathBuf::from)
}

/// Always false, because the access control lists of Windows are not checked.
pub(crate) fn is_open_to_all(_: &Metadata) -> bool {
    false
}

/// Whether a file is a regular file. Windows has no execute bit.
pub(crate) fn is_executable(file: &Metadata) -> bool {
    file.is_file()
}

/// Creates a directory and its missing parents. Each inherits the permissions of its parent.
#[cfg(feature = "tls")]
pub(crate) fn create_private_dir(dir: &std::path::Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)
}

/// Creates a new file, which inherits the permissions of its directory.
#[cfg(feature = "tls")]
pub(crate) fn create_file(path: &std::path::Path, _mode: u32) -> io::Result<std::fs::File> {
    std::fs::File::create_new(path)
}

/// Creates a temporary file. It has a name in the temporary directory, but no other process can
/// open it by that name.
pub(crate) fn anonymous_file() -> io::Result<std::fs::File> {
    tempfile::tempfile()
}

/// Always true, because on Windows only the next write shows that a pipe has no reader.
pub(crate) fn stdout_has_reader() -> bool {
    true
}

/// Starts `command`, and returns one stream that joins the pipes of its standard input and output.
pub(crate) fn spawn_connected(command: Command) -> io::Result<Join<ChildStdout, ChildStdin>> {
    let mut child = tokio::process::Command::from(command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;

    let pipes = child.stdout.take().zip(child.stdin.take());
    let (from_child, to_child) = pipes.expect("both pipes were requested");
    Ok(tokio::io::join(from_child, to_child))
}

/// Does nothing, because after Ctrl-C the Windows shell asks the user whether to stop a script.
pub(crate) fn end_if_interrupted(_status: u8) {}

pub(crate) struct StopSignals {
    ctrl_c: CtrlC,
    ctrl_break: CtrlBreak,
}

impl StopSignals {
    pub(crate) fn catch() -> io::Result<Self> {
        Ok(Self {
            ctrl_c: ctrl_c()?,
            ctrl_break: ctrl_break()?,
        })
    }

    /// Waits for Ctrl-C or Ctrl-Break, and returns the number of SIGINT for both.
    pub(crate) async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.ctrl_c.recv() => 2,
            _ = self.ctrl_break.recv() => 2,
        }
    }
}
