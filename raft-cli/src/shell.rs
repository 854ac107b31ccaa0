//! `shell`: runs commands from a prompt or a pipe. All commands share one client and its session.

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;

use clap::CommandFactory;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Editor, Helper};
use tokio::runtime::Runtime;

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
    let mut editor = Editor::<Completions, FileHistory>::new().map_err(unreadable)?;
    editor.set_helper(Some(Completions));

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

    let words = shell_words::split(line).map_err(|_| Failure::usage("unclosed quotation mark"))?;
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

/// Completes command names and their options.
struct Completions;

impl Completer for Completions {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _context: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(complete(line.get(..position).unwrap_or_default()))
    }
}

impl Hinter for Completions {
    type Hint = String;
}

impl Highlighter for Completions {}

impl Validator for Completions {}

impl Helper for Completions {}

/// Completes the last word of a line. Returns where the word starts, and the candidates.
fn complete(line: &str) -> (usize, Vec<String>) {
    let start = line.trim_end_matches(|it: char| !it.is_whitespace()).len();
    let word = line.get(start..).unwrap_or_default();

    let shell = ShellLine::command();
    // The first word of the line is the command.
    let before = line
        .get(..start)
        .unwrap_or_default()
        .split_whitespace()
        .next();
    let commands = || {
        let names = shell
            .get_subcommands()
            .flat_map(|command| command.get_name_and_visible_aliases());
        names.map(str::to_owned)
    };

    let mut candidates: Vec<String> = match before {
        // The parser adds `help` only later, and does not know `exit`.
        None => commands()
            .chain(["help".to_owned(), "exit".to_owned()])
            .collect(),
        Some("help") => commands().collect(),
        Some(name) => match shell.find_subcommand(name) {
            // Only options are completed. Other arguments are keys and values.
            Some(command) if word.starts_with('-') => {
                let options = command.get_arguments().filter_map(clap::Arg::get_long);
                options.map(|long| format!("--{long}")).collect()
            }
            _ => Vec::new(),
        },
    };

    candidates.retain(|candidate| candidate.starts_with(word));
    (start, candidates)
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
            ("get a", false),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let command = parse_line(&words).unwrap().command;
            assert_eq!(command.changes_data(), changes, "{line}");
        }
    }

    #[test]
    fn commands_and_options_are_completed() {
        assert_eq!(complete("pu"), (0, vec!["put".to_owned()]));
        assert_eq!(complete("se"), (0, vec!["set".to_owned()]));
        assert_eq!(complete("help ra"), (5, vec!["range".to_owned()]));
        let (start, options) = complete("put key value --if-");
        assert_eq!(start, 14);
        assert_eq!(
            options,
            ["--if-absent", "--if-rev", "--if-value", "--if-lock"]
        );
        assert_eq!(complete("get k").1, Vec::<String>::new());
        assert!(complete("").1.contains(&"exit".to_owned()));
    }
}
