//! `watch -- COMMAND`: runs a program for one change.
//!
//! The value goes to its standard input, because a variable holds neither large nor binary values.

use std::env;
use std::env::consts::EXE_EXTENSION;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use bytes::Bytes;
use raft_kv_api::{Event, Revision, escape};
use raft_kv_command_line::quoting::quote;
use tokio::task::spawn_blocking;

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::DisplayKey;
use crate::system;

/// Fails if there is no such program, or, for a plain name, none in the folders of PATH.
pub(super) fn check_exists(program: &OsStr) -> Outcome {
    let path = Path::new(program);
    let is_executable = |path: &Path| path.metadata().is_ok_and(|it| system::is_executable(&it));
    let is_program = |path: PathBuf| {
        is_executable(&path) || is_executable(&path.with_added_extension(EXE_EXTENSION))
    };

    let exists = match env::var_os("PATH") {
        _ if path.components().count() > 1 => is_program(path.to_owned()),
        Some(folders) => env::split_paths(&folders).any(|folder| is_program(folder.join(path))),
        // The system then has its own list of folders.
        None => true,
    };
    if !exists {
        let failure = Failure::usage(format!("there is no program {}", quote(program)));
        return Err(failure.hint("give its path, such as ./reload, and make the file executable"));
    }
    Ok(())
}

/// Runs the program for a change, and waits until it has ended. Fails if the program does.
pub(super) async fn run(
    context: &Context,
    program: &OsStr,
    arguments: &[OsString],
    revision: Revision,
    event: &Event,
) -> Outcome {
    let (kind, key, value) = match event {
        Event::Put { kv, .. } => ("put", &kv.key, kv.value.clone()),
        Event::Deleted { previous } => ("delete", &previous.key, Bytes::new()),
    };

    let mut command = Command::new(program);
    command
        .args(arguments)
        .envs(context.cluster_variables())
        .env("RAFT_WATCH_TYPE", kind)
        .env("RAFT_WATCH_KEY", key_variable(key))
        .env("RAFT_WATCH_REVISION", revision.to_string());
    let ended = spawn_blocking(move || run_with_input(command, &value)).await;

    let program = quote(program);
    let key = DisplayKey(key);
    let message = match ended.map_err(io::Error::other).flatten() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!("{program} failed for the {kind} of {key} ({status})"),
        Err(error) => format!("cannot run {program}: {error}"),
    };

    Err(Failure::new(Exit::Other, message))
}

fn run_with_input(mut command: Command, input: &[u8]) -> io::Result<ExitStatus> {
    let file = input_file(input)
        .map_err(|error| io::Error::other(format!("cannot store its input: {error}")))?;
    command.stdin(file).status()
}

/// Creates a file with the whole input of a program. A pipe would close early if this process were
/// killed, and the program would take the beginning of a value for all of it.
fn input_file(input: &[u8]) -> io::Result<File> {
    let mut file = system::anonymous_file()?;
    file.write_all(input)?;
    file.rewind()?;
    Ok(file)
}

/// The key itself, or with `\xNN` for its bytes if no variable can hold it.
fn key_variable(key: &[u8]) -> String {
    match str::from_utf8(key) {
        Ok(text) if !text.contains('\0') => text.to_owned(),
        _ => escape(key).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_fits_into_a_variable() {
        assert_eq!(key_variable("a b\nü".as_bytes()), "a b\nü");
        assert_eq!(key_variable(b"a\0"), r"a\x00");
        assert_eq!(key_variable(b"a\xff"), r"a\xff");
    }
}
