//! Commands that behave the same for every caller.
//!
//! A child process normally inherits environment variables, standard input, ignored and blocked
//! signals, and resource limits. With any of these, a test could pass in one shell and fail in
//! another.

use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::{env, path};

use crate::system;

/// The variables that the system needs to find and run a program.
const INHERITED_VARIABLES: [&str; 7] = [
    "PATH",
    "LD_LIBRARY_PATH",
    // Emulation, and measurements of coverage.
    "QEMU_LD_PREFIX",
    "LLVM_PROFILE_FILE",
    // Windows.
    "SystemRoot",
    "TEMP",
    "TMP",
];

/// The prefixes of the variables that configure our binaries.
const SETTING_PREFIXES: [&str; 3] = ["RAFT_", "ETCD", "RUST_LOG"];

/// Creates a command that does not depend on how this process was started.
///
/// The child gets only the variables that any program needs, such as `PATH` and `TMPDIR`. Its
/// standard input is empty. On Linux, it neither ignores nor blocks a signal.
///
/// This also unblocks all signals in the calling thread, and calls
/// [`raise_soft_limits`](crate::raise_soft_limits).
pub fn hermetic_command(program: impl AsRef<OsStr>) -> Command {
    system::raise_soft_limits();
    #[cfg(target_os = "linux")]
    system::reset_signals_for_children();

    let mut command = Command::new(program);
    command.env_clear().stdin(Stdio::null());
    for name in INHERITED_VARIABLES {
        if let Some(value) = env::var_os(name) {
            command.env(name, value);
        }
    }

    // The child may get another working directory.
    if let Ok(dir) = path::absolute(env::temp_dir()) {
        command.env("TMPDIR", dir);
    }
    command
}

/// Like [`hermetic_command`], for a program that runs cargo or the C compiler.
///
/// A toolchain may need any variable of the caller, so this removes only the settings of our
/// binaries.
pub fn toolchain_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = hermetic_command(program);
    for (name, value) in env::vars_os() {
        let text = name.to_string_lossy();
        if !SETTING_PREFIXES
            .iter()
            .any(|prefix| text.starts_with(prefix))
        {
            command.env(name, value);
        }
    }
    command
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use nix::sys::signal::{SigSet, Signal};

    use super::*;

    /// Set in the process that has the unfriendly caller.
    const IS_INNER: &str = "RAFT_TEST_IS_INNER";

    fn stdout(command: &mut Command) -> String {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[test]
    fn a_child_inherits_no_settings_signals_or_low_limits() {
        if env::var_os(IS_INNER).is_none() {
            let script = r#"trap '' HUP INT TERM; ulimit -Sn 100; exec "$0" a_child_inherits_no"#;
            let mut caller = hermetic_command("sh");
            caller.args(["-c", script]).arg(env::current_exe().unwrap());
            caller.env(IS_INNER, "1").env("http_proxy", "proxy");
            assert!(stdout(&mut caller).contains("ok. 1 passed"));
            return;
        }
        SigSet::from(Signal::SIGUSR1).thread_block().unwrap();

        // The last seven digits are the signals up to 28. The C library reserves some higher ones.
        let status = stdout(hermetic_command("cat").arg("/proc/self/status"));
        for field in ["SigIgn:", "SigBlk:"] {
            let line = status.lines().find(|line| line.starts_with(field)).unwrap();
            assert!(line.ends_with("0000000"), "{line}");
        }

        let open_files = stdout(hermetic_command("sh").args(["-c", "ulimit -Sn"]));
        assert_ne!(open_files, "100\n");

        let echo = ["-c", "echo $RAFT_TEST_IS_INNER,$http_proxy"];
        assert_eq!(stdout(hermetic_command("sh").args(echo)), ",\n");
        assert_eq!(stdout(toolchain_command("sh").args(echo)), ",proxy\n");
    }
}
