//! Process control on Windows, which has no signals.

use std::io::{self, ErrorKind};
use std::os::windows::process::CommandExt;
use std::process::Command;

use crate::Process;

/// A flag of `CreateProcess`. The new process ignores Ctrl-C.
const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

pub(crate) fn pause(_: &Process) -> io::Result<()> {
    Err(cannot_pause())
}

pub(crate) fn resume(_: &Process) -> io::Result<()> {
    Err(cannot_pause())
}

fn cannot_pause() -> io::Error {
    io::Error::new(ErrorKind::Unsupported, "Windows cannot pause a process")
}

pub(crate) fn ask_to_stop(process: &mut Process) -> io::Result<()> {
    process.stdin = None;
    Ok(())
}

/// Gives a command its own process group, so that Ctrl-C in the terminal does not reach it.
pub fn shield_from_ctrl_c(command: &mut Command) {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP);
}

/// Does nothing, because Windows has no low resource limits.
pub fn raise_soft_limits() {}
