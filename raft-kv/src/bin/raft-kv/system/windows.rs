//! The platform-specific code for Windows. `unix.rs` documents each item.

use std::fs::OpenOptions;
use std::{future, io, panic, thread};

use tokio::signal::windows::{CtrlBreak, CtrlC, ctrl_break, ctrl_c};

/// Calls `run` on a thread with a stack of 8 MiB. The main thread has only 1 MiB, and unoptimized
/// code has large frames.
pub(crate) fn with_large_stack<T: Send + 'static>(run: fn() -> T) -> T {
    match thread::Builder::new().stack_size(8 << 20).spawn(run) {
        Ok(thread) => thread
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload)),
        Err(_) => run(),
    }
}

/// Does nothing, because Windows has no low limit on open files.
pub(crate) fn tune_process_for_node() {}

/// Returns the default options, because a new file inherits the permissions of its directory.
pub(crate) fn private_file_options() -> OpenOptions {
    OpenOptions::new()
}

pub(crate) struct StopSignals {
    ctrl_c: CtrlC,
    ctrl_break: CtrlBreak,
}

impl StopSignals {
    pub(crate) fn install_handler() -> io::Result<Self> {
        Ok(Self {
            ctrl_c: ctrl_c()?,
            ctrl_break: ctrl_break()?,
        })
    }

    /// Waits for Ctrl-C or Ctrl-Break. Returns its name, and the number of SIGINT for both.
    pub(crate) async fn wait_for_signal(&mut self) -> (&'static str, i32) {
        tokio::select! {
            _ = self.ctrl_c.recv() => ("Ctrl-C", 2),
            _ = self.ctrl_break.recv() => ("Ctrl-Break", 2),
        }
    }
}

/// A stand-in for SIGHUP that never arrives. A node also notices new certificates by itself.
pub(crate) struct ReloadSignal;

impl ReloadSignal {
    pub(crate) fn install_handler() -> io::Result<Self> {
        Ok(Self)
    }

    pub(crate) async fn wait_for_signal(&mut self) {
        future::pending::<()>().await;
    }
}

/// Windows has no systemd, so this type has no values.
pub(crate) enum NotifySocket {}

impl NotifySocket {
    pub(crate) fn connect(_name: &str) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn send(&self, _message: &str) -> io::Result<usize> {
        match *self {}
    }
}
