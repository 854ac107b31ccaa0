//! Platform-specific signals and paths. The control of processes is in `xtask-process`.

use std::ffi::c_int;
use std::path::{Path, PathBuf};

use signal_hook::consts::signal;

/// The signals that stop a cluster.
#[cfg(unix)]
pub(crate) const STOP_SIGNALS: &[c_int] = &[signal::SIGINT, signal::SIGTERM, signal::SIGHUP];
/// The signals that stop a cluster: Ctrl-C and Ctrl-Break.
#[cfg(windows)]
pub(crate) const STOP_SIGNALS: &[c_int] = &[signal::SIGINT, signal::SIGBREAK];

/// The path of a binary in a folder. On Windows, it ends with `.exe`.
pub(crate) fn binary_in(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}{}", std::env::consts::EXE_SUFFIX))
}

/// Whether two paths are known to be names of one file.
#[cfg(unix)]
pub(crate) fn is_same_file(one: &Path, other: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    let inode = |path: &Path| path.metadata().map(|file| file.ino()).ok();
    inode(one).is_some_and(|one| inode(other) == Some(one))
}

/// Whether two paths are known to be names of one file. The standard library cannot tell here.
#[cfg(windows)]
pub(crate) fn is_same_file(_: &Path, _: &Path) -> bool {
    false
}
