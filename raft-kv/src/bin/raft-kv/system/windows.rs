//! Windows. `unix.rs` says what each item is for.

use std::fs::OpenOptions;
use std::{future, io, panic, thread};

use tokio::signal::windows::{CtrlBreak, CtrlC, ctrl_break, ctrl_c};

/// The main thread has only 1 MiB, and code that is not optimized has large frames.
pub(crate) fn with_large_stack<T: Send + 'static>(program: fn() -> T) -> T {
    match thread::Builder::new().stack_size(8 << 20).spawn(program) {
        Ok(thread) => thread
            .join()
            .unwrap_or_else(|why| panic::resume_unwind(why)),
        Err(_) => program(),
    }
}

/// Windows has no low limit on open files.
pub(crate) fn prepare_for_node() {}

/// A new file inherits the access rights of its directory.
pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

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

    /// Both keys have the number of SIGINT.
    pub(crate) async fn next(&mut self) -> (&'static str, i32) {
        tokio::select! {
            _ = self.ctrl_c.recv() => ("Ctrl-C", 2),
            _ = self.ctrl_break.recv() => ("Ctrl-Break", 2),
        }
    }
}

/// Never arrives. A node also notices new certificates by itself.
pub(crate) struct ReloadSignal;

impl ReloadSignal {
    pub(crate) fn catch() -> io::Result<Self> {
        Ok(Self)
    }

    pub(crate) async fn next(&mut self) {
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
