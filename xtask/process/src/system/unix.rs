//! What Linux and macOS do differently from Windows: signals, process groups and limits.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

pub use rustix::process::Signal;
use rustix::process::{
    Pid, Resource, WaitId, WaitIdOptions, getrlimit, kill_process, kill_process_group, setrlimit,
    waitid,
};

use crate::{Process, has_ended};

/// The highest limit of open files that every version of macOS accepts.
const OPEN_FILES: u64 = 10_240;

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

    // All of its threads must have stopped. Otherwise, if this program is killed now, the kernel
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

/// Raises this process's limit of open files, as far as that is allowed. On macOS, it starts at 256.
pub fn allow_many_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(OPEN_FILES);

    if limit.current.is_some_and(|current| current < wanted) {
        limit.current = Some(wanted);
        // The old limit may be enough.
        let _ = setrlimit(Resource::Nofile, limit);
    }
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
