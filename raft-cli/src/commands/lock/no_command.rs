//! Replaces the module `command` on Windows, where a lock can only be held without a command.
//!
//! A command must end before its lock does, even if raft-cli is killed. `command` ensures that with
//! process groups and signals, which Windows does not have.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use futures_util::FutureExt;
use raft_kv_client::Lock;

use super::{ExitResult, LockRequest};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::system::StopSignals;

pub(super) fn check_supported() -> Outcome {
    Err(unsupported_guarantees())
}

fn unsupported_guarantees() -> Failure {
    Failure::usage("on Windows, raft-cli cannot run a command under a lock, because it could not stop the command in time")
        .hint("leave out `-- COMMAND` to hold the lock until Ctrl-C, or use WSL")
}

/// Always returns None, because there are no helper processes on Windows.
pub(crate) fn run_helper(_arguments: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    None
}

impl LockRequest {
    pub(super) async fn run_command(&self, _: &mut Context, lock: Lock, _: Signals) -> ExitResult {
        lock.release().await?;
        Err(unsupported_guarantees())
    }
}

/// Catches the signals that ask the holder to release the lock.
pub(super) struct Signals(StopSignals);

impl Signals {
    pub(super) fn catch_terminating(_with_command: bool) -> io::Result<Signals> {
        StopSignals::catch().map(Signals)
    }

    /// Waits for a signal, and returns its number.
    pub(super) async fn next(&mut self) -> i32 {
        self.0.next().await
    }

    /// Returns the number of a pending signal, without waiting.
    pub(super) fn try_next(&mut self) -> Option<i32> {
        self.next().now_or_never()
    }
}
