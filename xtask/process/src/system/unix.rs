//! Process control on Linux and macOS: signals, process groups and limits.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

pub use rustix::process::Signal;
use rustix::process::{
    Pid, Resource, WaitId, WaitIdOptions, getrlimit, kill_process, kill_process_group, setrlimit,
    waitid,
};

use crate::{Process, has_ended};

/// The soft limits that are enough for many tests at a time.
const SOFT_LIMITS: [(Resource, u64); 3] = [
    // The highest limit that every version of macOS accepts.
    (Resource::Nofile, 10_240),
    // Linux counts each thread as a process.
    (Resource::Nproc, 32_768),
    (Resource::Stack, 8 << 20),
];

impl Process {
    /// Sends a signal.
    ///
    /// # Errors
    /// If the process was reaped.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        if self.is_reaped {
            return Err(has_ended());
        }
        crate::signal(self.id(), signal)
    }
}

pub(crate) fn pause(process: &Process) -> io::Result<()> {
    process.signal(Signal::STOP)?;

    // All of its threads must have stopped. Otherwise, if this process is killed now, the kernel
    // does not wake the process, which would then stay forever.
    let change = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    match waitid(WaitId::Pid(pid(process.id())?), change)? {
        Some(status) if status.stopped() => Ok(()),
        _ => Err(has_ended()),
    }
}

pub(crate) fn resume(process: &Process) -> io::Result<()> {
    process.signal(Signal::CONT)
}

pub(crate) fn ask_to_stop(process: &mut Process) -> io::Result<()> {
    process.signal(Signal::TERM)
}

/// Gives a command its own process group, so that Ctrl-C in the terminal does not reach it.
pub fn shield_from_ctrl_c(command: &mut Command) {
    command.process_group(0);
}

/// Raises the soft limits on open files, processes and stack size, as far as the hard limits allow.
///
/// The limit on open files starts at 1,024 on most Linux systems, and at 256 on macOS. All tests
/// of a test binary share it.
pub fn raise_soft_limits() {
    for (resource, enough) in SOFT_LIMITS {
        let mut limit = getrlimit(resource);
        let wanted = limit.maximum.unwrap_or(u64::MAX).min(enough);

        if limit.current.is_some_and(|current| current < wanted) {
            limit.current = Some(wanted);
            // The old limit may be enough.
            let _ = setrlimit(resource, limit);
        }
    }
}

/// Makes the children of this thread start with no signal ignored or blocked.
///
/// `exec` keeps an ignored signal ignored, but resets a handled signal to its default action. So
/// each ignored signal gets a handler without an effect, and `nohup` still protects this process.
#[cfg(target_os = "linux")]
pub(crate) fn reset_signals_for_children() {
    use nix::sys::signal::SigSet;
    use signal_hook::consts::{FORBIDDEN, SIGPIPE};

    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = field.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());

    for signal in 1..32 {
        let is_ignored = mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0);
        // Every Rust program ignores SIGPIPE, and resets it for its children.
        if is_ignored && signal != SIGPIPE && !FORBIDDEN.contains(&signal) {
            signal_hook::flag::register(signal, std::sync::Arc::default())
                .expect("a signal that can be ignored can be handled");
        }
    }

    SigSet::all().thread_unblock().expect("the set is valid");
}

/// Sends a signal to the process with this id.
///
/// # Errors
/// If there is no such process.
pub fn signal(id: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process(pid(id)?, signal)?)
}

/// Sends a signal to all processes in the group with this id.
///
/// # Errors
/// If there is no such group.
pub fn signal_group(id: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process_group(pid(id)?, signal)?)
}

fn pid(id: u32) -> io::Result<Pid> {
    let pid = i32::try_from(id).ok().and_then(Pid::from_raw);
    pid.ok_or_else(|| io::Error::other(format!("{id} is not the id of a process")))
}
