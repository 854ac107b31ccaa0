//! Platform-specific code for arguments, file permissions, signals and child processes.
//!
//! The only other platform-specific module runs a command under a lock, in `commands::lock`. All of
//! that module needs Unix, so Windows has a replacement.

#[cfg(unix)]
mod signals;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use signals::*;
#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;
