//! `cargo xtask`: the development commands. They are in the library.

use std::process::ExitCode;

#[cfg(unix)]
fn main() -> ExitCode {
    match xtask::command_line::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(windows)]
fn main() -> ExitCode {
    eprintln!("error: only `cargo xtask cluster` works on Windows; use WSL for the other commands");
    ExitCode::FAILURE
}
