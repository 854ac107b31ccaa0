//! `watch -- COMMAND`: runs the user's command for each change, or for each batch of changes.
//!
//! The value goes to the command's standard input, because an environment variable holds neither
//! large nor binary values.

use std::env;
use std::env::consts::EXE_EXTENSION;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use raft_kv_api::{Event, Revision, escape};
use raft_kv_command_line::quoting::quote;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::DisplayKey;
use crate::system;

/// Fails unless `executable` is an executable file. A plain name is looked up in PATH.
pub(super) fn check_executable_exists(executable: &OsStr) -> Outcome {
    let path = Path::new(executable);
    let is_executable = |path: &Path| {
        path.metadata()
            .is_ok_and(|metadata| system::is_executable(&metadata))
    };
    let is_runnable = |path: PathBuf| {
        is_executable(&path) || is_executable(&path.with_added_extension(EXE_EXTENSION))
    };

    let exists = match env::var_os("PATH") {
        _ if path.components().count() > 1 => is_runnable(path.to_owned()),
        Some(folders) => env::split_paths(&folders).any(|folder| is_runnable(folder.join(path))),
        // Without PATH, the system searches its own default folders.
        None => true,
    };
    if !exists {
        let failure = Failure::usage(format!("there is no program {}", quote(executable)));
        return Err(failure.hint("give its path, such as ./reload, and make the file executable"));
    }
    Ok(())
}

/// Runs the command for a change, and waits until it has ended. Fails if the command does.
pub(super) async fn run_for_event(
    context: &Context,
    argv: &[OsString],
    revision: Revision,
    event: &Event,
) -> Outcome {
    let (kind, key, value) = match event {
        Event::Put { kv, .. } => ("put", &kv.key, &kv.value[..]),
        Event::Deleted { previous } => ("delete", &previous.key, &[][..]),
    };
    let mut input = system::anonymous_file().map_err(input_buffer_failure)?;
    input.write_all(value).map_err(input_buffer_failure)?;

    let mut command = build_command(context, argv, revision);
    command
        .env("RAFT_WATCH_TYPE", kind)
        .env("RAFT_WATCH_KEY", key_for_environment(key));
    execute(
        command,
        input,
        &format!("the {kind} of {}", DisplayKey(key)),
    )
    .await
}

/// The changes for one run of the command, as lines of JSON.
pub(super) struct ChangeBatch(BufWriter<File>);

impl ChangeBatch {
    pub(super) fn new() -> Result<ChangeBatch, Failure> {
        let file = system::anonymous_file().map_err(input_buffer_failure)?;
        Ok(ChangeBatch(BufWriter::new(file)))
    }

    pub(super) fn add(&mut self, change: &Value) -> Outcome {
        writeln!(self.0, "{change}").map_err(input_buffer_failure)
    }

    /// Runs the command, and waits until it has ended. Fails if the command does.
    pub(super) async fn run(
        self,
        context: &Context,
        argv: &[OsString],
        revision: Revision,
    ) -> Outcome {
        let input = self
            .0
            .into_inner()
            .map_err(|error| input_buffer_failure(error.into()))?;
        let command = build_command(context, argv, revision);
        execute(command, input, &format!("revision {revision}")).await
    }
}

fn build_command(context: &Context, argv: &[OsString], revision: Revision) -> Command {
    let (executable, arguments) = argv.split_first().expect("a command has a program");
    let mut command = Command::new(executable);
    command
        .args(arguments)
        .envs(context.cluster_env_vars())
        .env("RAFT_WATCH_REVISION", revision.to_string());
    command
}

/// Runs a command whose input is a complete file. A pipe would close early if this process were
/// killed, and the command would take the beginning of its input for all of it.
async fn execute(mut command: Command, mut input: File, subject: &str) -> Outcome {
    input.rewind().map_err(input_buffer_failure)?;
    let executable = quote(command.get_program());
    let ended = spawn_blocking(move || command.stdin(input).status()).await;

    let message = match ended.map_err(io::Error::other).flatten() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!("{executable} failed for {subject} ({status})"),
        Err(error) => format!("cannot run {executable}: {error}"),
    };
    Err(Failure::new(Exit::Other, message))
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "it is an argument of `map_err`"
)]
fn input_buffer_failure(error: io::Error) -> Failure {
    Failure::new(
        Exit::Other,
        format!("cannot store the command's input: {error}"),
    )
}

/// Formats a key for RAFT_WATCH_KEY. A key with a NUL byte or invalid UTF-8 is escaped with `\xNN`.
fn key_for_environment(key: &[u8]) -> String {
    match str::from_utf8(key) {
        Ok(text) if !text.contains('\0') => text.to_owned(),
        _ => escape(key).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_with_nul_or_invalid_utf8_is_escaped_for_the_environment() {
        assert_eq!(key_for_environment("a b\nü".as_bytes()), "a b\nü");
        assert_eq!(key_for_environment(b"a\0"), r"a\x00");
        assert_eq!(key_for_environment(b"a\xff"), r"a\xff");
    }
}
