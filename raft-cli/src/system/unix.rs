//! The platform-specific functions for Linux, macOS and other Unix systems.

use std::ffi::OsString;
use std::fs::Metadata;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Calls `run` with a stack of 8 MiB. On Unix, the main thread already has that size.
pub(crate) fn with_large_stack<T>(run: fn() -> T) -> T {
    run()
}

/// Converts bytes to a path, an argument or the value of a variable.
pub(crate) fn os_string(bytes: Vec<u8>) -> OsString {
    OsString::from_vec(bytes)
}

pub(crate) fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Returns the login name of the user, or else the numeric user id.
pub(crate) fn user_name() -> String {
    let name = env::var("USER").or_else(|_| env::var("LOGNAME"));
    name.unwrap_or_else(|_| format!("uid {}", rustix::process::getuid().as_raw()))
}

/// Returns the user's XDG state directory, which holds files such as the shell history.
pub(crate) fn state_dir() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let state = variable("XDG_STATE_HOME").map(PathBuf::from);
    state.or_else(|| Some(PathBuf::from(variable("HOME")?).join(".local/state")))
}

/// Whether the mode of a file grants any permission to "others", that is, to all users.
pub(crate) fn is_open_to_all(file: &Metadata) -> bool {
    file.mode() & 0o007 != 0
}

/// Whether a file is a regular file with any execute bit set.
pub(crate) fn is_executable(file: &Metadata) -> bool {
    file.is_file() && file.mode() & 0o111 != 0
}

/// Creates a directory and its missing parents. Only their owner can open them.
#[cfg(feature = "tls")]
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;

    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
}

/// Creates a new file with the permissions `mode`. Fails if the file exists.
#[cfg(feature = "tls")]
pub(crate) fn create_file(path: &Path, mode: u32) -> io::Result<std::fs::File> {
    use std::os::unix::fs::OpenOptionsExt;

    std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
}

/// Creates a file without a name, which disappears when the last process closes it. On Linux, it is
/// in memory, so it needs no writable directory and leaves no secret in a file system.
pub(crate) fn anonymous_file() -> io::Result<std::fs::File> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::fs::{MemfdFlags, memfd_create};

            Ok(memfd_create("raft-cli", MemfdFlags::CLOEXEC)?.into())
        }
        _ => tempfile::tempfile(),
    }
}

/// Whether a path is another name for standard input.
pub(crate) fn is_stdin(path: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    identity(path).is_some_and(|file| Some(file) == identity(Path::new("/dev/stdin")))
}

/// Whether standard output still has a reader. Always true for a file.
pub(crate) fn stdout_has_reader() -> bool {
    let out = io::stdout();
    // `poll` always reports an error and a closed pipe, also if it is asked for no events.
    let mut polled = [PollFd::new(&out, PollFlags::empty())];
    let result = poll(&mut polled, Some(&Timespec::default()));
    let [polled] = polled;
    result.is_err() || !polled.revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Starts `command`, and returns a socket that is connected to both its standard input and its
/// standard output.
pub(crate) fn spawn_connected(mut command: Command) -> io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut child = command
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs))
        .spawn()?;
    thread::Builder::new().spawn(move || child.wait())?;

    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}
