//! `shell`: runs commands from a prompt or a pipe. All commands share one client and its session.

mod completion;
mod words;

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;

use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use tokio::runtime::Runtime;

use self::completion::Completions;
use crate::command_line::{ShellLine, parse_line, usage_failure};
use crate::commands::ShellCommand;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::system;

const PROMPT: &str = "raft> ";
/// Limit on the length of a line. The largest value that servers accept by default fits, however it
/// is quoted.
const LINE_BYTES_MAX: usize = 8 << 20;

/// What the shell does after a line.
enum Next {
    Continue,
    Exit,
}

/// Runs commands until the input ends or the user leaves. Returns the exit status.
pub(crate) fn run(runtime: &Runtime, context: &mut Context) -> Result<u8, Failure> {
    context.is_shell = true;
    if io::stdin().is_terminal() {
        prompt(runtime, context).map(|()| 0)
    } else {
        pipe(runtime, context)
    }
}

/// Returns the exit status of the first command that failed. Later commands often fail only because
/// of the first one.
fn pipe(runtime: &Runtime, context: &mut Context) -> Result<u8, Failure> {
    let mut first_failed = None;
    let mut number = 0_u64;
    let mut input = io::stdin().lock();
    let mut line = Vec::new();

    loop {
        line.clear();
        let unreadable =
            |error| Failure::new(Exit::Other, format!("cannot read standard input: {error}"));
        // Limited, because a line without an end would fill the memory.
        let mut limited = io::Read::take(&mut input, LINE_BYTES_MAX as u64);
        if limited.read_until(b'\n', &mut line).map_err(unreadable)? == 0 {
            break;
        }
        number += 1;
        if line.len() >= LINE_BYTES_MAX {
            // The shell ends, because the rest of the line must not run as a command.
            let message = format!("it is longer than {LINE_BYTES_MAX} bytes");
            return Err(Failure::new(Exit::Other, message).in_line(number));
        }

        let outcome = match std::str::from_utf8(&line) {
            Ok(line) => run_line(runtime, context, line),
            Err(_) => Err(Failure::usage(
                "it is not UTF-8; use @FILE for binary values",
            )),
        };
        let outcome = outcome.map_err(|failure| failure.in_line(number));
        if let Err(failure) = &outcome
            && !failure.is_broken_pipe()
        {
            first_failed.get_or_insert(failure.exit as u8);
        }

        match report(context, outcome) {
            Ok(Next::Continue) => {}
            Ok(Next::Exit) => break,
            // Nobody reads the output any more. Return the status of the commands until now.
            Err(failure) if failure.is_broken_pipe() => break,
            Err(failure) => return Err(failure),
        }
    }
    Ok(first_failed.unwrap_or(0))
}

fn prompt(runtime: &Runtime, context: &mut Context) -> Outcome {
    let unreadable = |error: ReadlineError| {
        let message = format!("cannot read from the terminal: {error}");
        Failure::new(Exit::Other, message)
    };
    let config = Config::builder().completion_type(CompletionType::List);
    let editor = Editor::<Completions, FileHistory>::with_config(config.build());
    let mut editor = editor.map_err(unreadable)?;
    editor.set_helper(Some(Completions {
        runtime: runtime.handle().clone(),
        client: context.patient_client(),
    }));

    let history = history_file();
    if let Some(history) = &history {
        // The file does not exist before the first use.
        let _ = editor.load_history(history);
    }

    loop {
        match editor.readline(PROMPT) {
            Ok(line) => {
                // The shell also works without a history.
                let _ = editor.add_history_entry(&line);
                let outcome = run_line(runtime, context, &line);
                if let Next::Exit = report(context, outcome)? {
                    break;
                }
            }
            // Ctrl-C only discards the line, as in other shells.
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(unreadable(error)),
        }
    }

    if let Some(history) = &history {
        let _ = editor.save_history(history);
    }
    Ok(())
}

/// Prints the failure of a line. The shell continues, unless standard output is closed.
fn report(context: &mut Context, outcome: Result<Next, Failure>) -> Result<Next, Failure> {
    let next = match outcome {
        Ok(next) => next,
        // Nobody reads the output any more, so the shell ends.
        Err(failure) if failure.is_broken_pipe() => return Err(failure),
        Err(failure) => {
            failure.print(&mut context.output)?;
            Next::Continue
        }
    };
    context.output.flush()?;
    Ok(next)
}

fn run_line(runtime: &Runtime, context: &mut Context, line: &str) -> Result<Next, Failure> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(Next::Continue);
    }

    let mut words = words::split(line)?;
    // Hints name whole commands, which the user may paste.
    if words.first().is_some_and(|word| word == "raft-cli") {
        words.remove(0);
    }

    match words.first().map(String::as_str) {
        None => return Ok(Next::Continue),
        Some("exit" | "quit") if words.len() == 1 => return Ok(Next::Exit),
        // The parser would only say that there is no such command.
        Some("lock") => {
            return Err(Failure::usage(
                "the shell cannot hold a lock; run `raft-cli lock`",
            ));
        }
        Some(_) => {}
    }

    let words: Vec<OsString> = words.into_iter().map(OsString::from).collect();
    match parse_line(&words) {
        Ok(ShellLine { command }) => {
            // Each line has the full time.
            context.restart_deadline();
            runtime.block_on(run_command(context, command))?;
        }
        // The text of `help`.
        Err(error) if !error.use_stderr() => {
            context.output.text(error.render().to_string())?;
        }
        Err(error) => return Err(usage_failure(&error)),
    }
    Ok(Next::Continue)
}

/// Runs a command. At a prompt, Ctrl-C ends the command and not the shell.
async fn run_command(context: &mut Context, command: ShellCommand) -> Outcome {
    // `bench` has to delete its keys, so it handles an interrupt itself.
    let handles_interrupts = matches!(command, ShellCommand::Bench(_));
    if handles_interrupts || !io::stdin().is_terminal() {
        return command.run(context).await;
    }
    // An endless command has no other end, so an interrupt is no failure.
    let interrupted = if command.is_endless() {
        Ok(())
    } else if command.changes_data() {
        Err(Failure::new(
            Exit::Unknown,
            "interrupted; the change may have been applied, or may be applied later",
        ))
    } else {
        Err(Failure::new(Exit::Other, "interrupted"))
    };

    let caught = context.interrupt.catch();
    tokio::select! {
        outcome = command.run(context) => outcome,
        () = caught.signal() => interrupted,
    }
}

fn history_file() -> Option<PathBuf> {
    let state = system::state_dir()?;
    std::fs::create_dir_all(&state).ok()?;

    let file = state.join("raft-cli-history");
    // Saving makes the file private. If it is a link to /dev/null, nobody else could use that
    // device any more.
    (!file.exists() || file.is_file()).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_change_may_have_been_applied() {
        for (line, changes) in [
            ("put a 1", true),
            ("member remove 2", true),
            ("leader move 2", true),
            ("revert a --to 2", true),
            ("revert a --to 2 --dry-run", false),
            ("get a", false),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let command = parse_line(&words).unwrap().command;
            assert_eq!(command.changes_data(), changes, "{line}");
        }
    }
}
