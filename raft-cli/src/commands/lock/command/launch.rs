//! Starts raft-cli again as a helper process, and executes the command that runs under a lock.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use rustix::process::{Pid, getpid, getppid};

use super::EXIT_FAILED;

/// The exit status if the command cannot be executed, as in a shell.
const EXIT_CANNOT_RUN: u8 = 126;
/// The exit status if the command does not exist, as in a shell.
const EXIT_NOT_FOUND: u8 = 127;

/// The first argument that makes raft-cli run as the watchdog.
pub(super) const WATCHDOG_ARG: &str = "__lock-watchdog";
/// The first argument that makes raft-cli run as the launcher.
pub(super) const LAUNCHER_ARG: &str = "__lock-launch";

/// Builds a `Command` that starts the running binary again. On Linux, that works even if its file
/// was replaced.
pub(super) fn current_binary() -> Command {
    #[cfg(target_os = "linux")]
    let path = std::path::PathBuf::from("/proc/self/exe");
    #[cfg(not(target_os = "linux"))]
    let path = std::env::current_exe().unwrap_or_else(|_| "raft-cli".into());
    let mut command = Command::new(path);
    // Set the process name, or `ps -f` would show `/proc/self/exe`.
    command.arg0("raft-cli");
    command
}

/// Builds the `Command` for the launcher, which will be a child of this process, and lead a new
/// process group.
pub(super) fn launcher_command(argv: &[OsString]) -> Command {
    let mut command = current_binary();
    command
        .arg(LAUNCHER_ARG)
        .arg(getpid().to_string())
        .args(argv);
    command.process_group(0);
    command
}

/// Replaces this process, the launcher, by the command. Returns only if that fails.
///
/// The launcher first asks the kernel for SIGKILL when its parent, the watchdog, ends. A process
/// can only request this for itself, and the request survives `exec`, unless the executable gains
/// privileges (set-user-ID).
pub(super) fn execute(parent: &OsStr, argv: &[OsString]) -> ExitCode {
    let parent = parent
        .to_str()
        .and_then(|text| text.parse().ok())
        .and_then(Pid::from_raw);
    let (Some((executable, arguments)), Some(parent)) = (argv.split_first(), parent) else {
        return ExitCode::from(EXIT_FAILED);
    };

    #[cfg(target_os = "linux")]
    if let Err(error) =
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
    {
        return report_exec_failure(EXIT_FAILED, executable, &error.into());
    }
    // Exit if the watchdog has already ended, before the parent death signal was set.
    if getppid() != Some(parent) {
        return ExitCode::from(EXIT_FAILED);
    }

    let error = Command::new(executable).args(arguments).exec();
    let code = match error.kind() {
        io::ErrorKind::NotFound => EXIT_NOT_FOUND,
        _ => EXIT_CANNOT_RUN,
    };
    report_exec_failure(code, executable, &error)
}

fn report_exec_failure(code: u8, executable: &OsStr, error: &io::Error) -> ExitCode {
    let executable = executable.display();
    // If standard error cannot be written, there is no other place to report that.
    let _ = writeln!(io::stderr(), "error: cannot run {executable}: {error}");
    ExitCode::from(code)
}
