//! Starts processes that never outlive this one, and slows processes down.

use std::fs;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::Result;
use rustix::process::{Pid, setpriority_process};
use xtask_process::{Process, Signal, hermetic_command, signal};

/// Creates a command that runs its arguments with `setpriv`, from util-linux.
///
/// Start it in the main thread: the kernel kills the process when the thread that started it ends,
/// for whatever reason.
pub(crate) fn tied_command() -> Command {
    let mut command = hermetic_command("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]);
    command
}

/// Keeps every CPU busy, until the result is dropped.
pub(crate) fn overload_machine() -> Result<Vec<Process>> {
    let mut command = tied_command();
    command.args(["sh", "-c", "while :; do :; done"]);
    (0..std::thread::available_parallelism()?.get())
        .map(|_| Ok(Process::start(&mut command)?))
        .collect()
}

/// Suspends the process for nine tenths of each period, as a quota of Linux would.
pub(crate) fn throttle(id: u32, period: Duration) -> Throttle {
    let (keep, dropped) = mpsc::channel();
    std::thread::spawn(move || {
        while dropped.recv_timeout(period / 10) == Err(RecvTimeoutError::Timeout) {
            // This fails only if the process has ended.
            let _ = signal(id, Signal::STOP);
            std::thread::sleep(period * 9 / 10);
            let _ = signal(id, Signal::CONT);
        }
    });
    Throttle {
        _stop_on_drop: keep,
    }
}

/// Gives all threads of the process the lowest priority, for good.
pub(crate) fn lower_priority(id: u32) -> Result<()> {
    for thread in fs::read_dir(format!("/proc/{id}/task"))? {
        let id = thread?.file_name().to_string_lossy().parse()?;
        // This fails only if the thread has ended.
        let _ = setpriority_process(Pid::from_raw(id), 19);
    }
    Ok(())
}

/// Dropping this lets a throttled process run normally again.
pub(crate) struct Throttle {
    _stop_on_drop: mpsc::Sender<()>,
}
