//! What depends on the operating system: arguments, permissions, signals and other processes.
//!
//! `commands::lock::command` is the exception. All of it needs Unix, so Windows has a replacement.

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
