//! Catches signals on Unix, and ends the process so that a shell notices Ctrl-C.
//!
//! After Ctrl-C, Bash stops a script only if SIGINT has killed the running process. If the process
//! exits, even with status 130, the script continues. So raft-cli cleans up first, and then sends
//! itself the signal again.

use std::io;
use std::sync::{Mutex, PoisonError};

use nix::libc::siginfo_t;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::low_level::emulate_default_handler;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The exit status with which a shell reports that SIGINT has ended a process.
const SIGINT_EXIT_STATUS: u8 = 130;

/// Records each SIGINT and its sender, also while no task waits for a signal.
static RECEIVED_SIGINTS: Mutex<Option<SignalsInfo<WithRawSiginfo>>> = Mutex::new(None);

/// The signals that ask the process to stop. SIGHUP is not among them, so that `nohup` works.
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    pub(crate) fn catch() -> io::Result<Self> {
        Ok(Self {
            interrupt: catch_signal(SIGINT)?,
            terminate: catch_signal(SIGTERM)?,
        })
    }

    /// Waits for a signal, and returns its number.
    pub(crate) async fn next(&mut self) -> i32 {
        tokio::select! {
            Some(()) = self.interrupt.recv() => SIGINT,
            Some(()) = self.terminate.recv() => SIGTERM,
            // Wait forever if both signal streams have closed, because the runtime is shutting
            // down.
            else => std::future::pending().await,
        }
    }
}

/// Catches a signal for the rest of the process's life.
pub(crate) fn catch_signal(number: i32) -> io::Result<Signal> {
    let mut interrupts = RECEIVED_SIGINTS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    if number == SIGINT && interrupts.is_none() {
        *interrupts = Some(SignalsInfo::new([SIGINT])?);
    }
    signal(SignalKind::from_raw(number))
}

/// Kills this process with SIGINT if the user has pressed Ctrl-C. After a SIGINT from another
/// process, does so only if `status` is 130, which a shell would report anyway.
pub(crate) fn end_if_interrupted(status: u8) {
    let mut interrupts = RECEIVED_SIGINTS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let mut caught = interrupts.iter_mut().flat_map(SignalsInfo::pending);
    let is_interrupted =
        caught.any(|signal| is_from_terminal(&signal) || status == SIGINT_EXIT_STATUS);

    // Do not raise SIGINT as process 1 of a container, which the kernel would not end by it.
    if is_interrupted && std::process::id() != 1 {
        // If raising the signal fails, the caller exits with `status`.
        let _ = emulate_default_handler(SIGINT);
    }
}

fn is_from_terminal(signal: &siginfo_t) -> bool {
    cfg_select! {
        target_os = "linux" => signal.si_code == nix::libc::SI_KERNEL,
        _ => signal.si_pid == 0,
    }
}
