//! Catches signals on Unix, and ends the process so that a shell notices Ctrl-C.
//!
//! After Ctrl-C, Bash stops a script only if SIGINT has ended the running program. If the program
//! exits, even with status 130, the script continues. So this process cleans up first, and then
//! sends itself the signal again.

use std::io;
use std::sync::{Mutex, PoisonError};

use nix::libc::siginfo_t;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::low_level::emulate_default_handler;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The exit status with which a shell reports that SIGINT has ended a process.
const INTERRUPTED: u8 = 130;

/// Keeps each SIGINT with its sender, also while no task waits for one.
static INTERRUPTS: Mutex<Option<SignalsInfo<WithRawSiginfo>>> = Mutex::new(None);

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
            // The runtime is shutting down.
            else => std::future::pending().await,
        }
    }
}

/// Catches a signal for the rest of the process's life.
pub(crate) fn catch_signal(number: i32) -> io::Result<Signal> {
    let mut interrupts = INTERRUPTS.lock().unwrap_or_else(PoisonError::into_inner);
    if number == SIGINT && interrupts.is_none() {
        *interrupts = Some(SignalsInfo::new([SIGINT])?);
    }
    signal(SignalKind::from_raw(number))
}

/// Ends the process by SIGINT if the user has pressed Ctrl-C. A SIGINT from another process does
/// that only if a shell reports the same exit `status` for it.
pub(crate) fn end_if_interrupted(status: u8) {
    let mut interrupts = INTERRUPTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut caught = interrupts.iter_mut().flat_map(SignalsInfo::pending);
    let is_interrupted = caught.any(|signal| is_from_terminal(&signal) || status == INTERRUPTED);

    // The kernel does not end process 1 of a container by a signal that has no handler.
    if is_interrupted && std::process::id() != 1 {
        // If this fails, the caller exits with the status.
        let _ = emulate_default_handler(SIGINT);
    }
}

fn is_from_terminal(signal: &siginfo_t) -> bool {
    cfg_select! {
        target_os = "linux" => signal.si_code == nix::libc::SI_KERNEL,
        _ => signal.si_pid == 0,
    }
}
