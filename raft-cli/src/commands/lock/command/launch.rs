//! Starts this program again as a helper process, and executes the command.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use rustix::process::{Pid, getpid, getppid};

use super::FAILED;

/// The exit statuses of a command that has not started. Shells use the same.
const CANNOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;

/// The first argument of the helper processes.
pub(super) const WATCHDOG: &str = "__lock-watchdog";
pub(super) const LAUNCHER: &str = "__lock-launch";

/// The second argument of the watchdog: whether its command gets SIGTERM before SIGKILL when the
/// holder is gone.
///
/// It does not if this lock is held under another one. When the outer watchdog kills the holder,
/// the outer lock is about to end, so the inner command must end at once too.
pub(super) const WITH_GRACE_PERIOD: &str = "with-grace-period";
pub(super) const AT_ONCE: &str = "at-once";

/// This program, even if its file was replaced since it was started.
pub(super) fn this_program() -> Command {
    #[cfg(target_os = "linux")]
    let path = std::path::PathBuf::from("/proc/self/exe");
    #[cfg(not(target_os = "linux"))]
    let path = std::env::current_exe().unwrap_or_else(|_| "raft-cli".into());
    let mut command = Command::new(path);
    // Otherwise, `ps -f` would show `/proc/self/exe`.
    command.arg0("raft-cli");
    command
}

/// The launcher of a command. It is a child of this process, and leads a new process group.
pub(super) fn launcher(words: &[OsString]) -> Command {
    let mut command = this_program();
    command.arg(LAUNCHER).arg(getpid().to_string()).args(words);
    command.process_group(0);
    command
}

/// Replaces this process, the launcher, by the command. Returns only if that fails.
///
/// Before that, it asks the kernel to kill it when its parent, the watchdog, ends. A process can
/// only ask this for itself, and it stays in force for the command. The kernel drops it for a
/// program that gains privileges when it is executed (set-user-ID).
pub(super) fn execute(parent: &OsStr, words: &[OsString]) -> ExitCode {
    let parent = parent
        .to_str()
        .and_then(|text| text.parse().ok())
        .and_then(Pid::from_raw);
    let (Some((program, arguments)), Some(parent)) = (words.split_first(), parent) else {
        return ExitCode::from(FAILED);
    };

    #[cfg(target_os = "linux")]
    if let Err(error) =
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
    {
        return failed(FAILED, program, &error.into());
    }
    // The watchdog may have ended before the request.
    if getppid() != Some(parent) {
        return ExitCode::from(FAILED);
    }

    let error = Command::new(program).args(arguments).exec();
    let code = match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        _ => CANNOT_RUN,
    };
    failed(code, program, &error)
}

fn failed(code: u8, program: &OsStr, error: &io::Error) -> ExitCode {
    let program = program.display();
    // If standard error cannot be written, there is no other place to report that.
    let _ = writeln!(io::stderr(), "error: cannot run {program}: {error}");
    ExitCode::from(code)
}
