//! `shell`: runs commands from a prompt or a pipe. All commands share one client and its session.

mod completion;
mod word_splitting;

use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;

use raft_kv_command_line::text_file;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{Behavior, CompletionType, Config, Editor};
use tokio::runtime::Runtime;

use self::completion::TabCompleter;
use crate::cluster_options::ClusterOptions;
use crate::command_line::{ShellLine, parse_shell_line, usage_failure};
use crate::commands::ShellCommand;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome, read_failure};
use crate::output::print_note;
use crate::system;

const PROMPT: &str = "raft> ";
/// Limit on the length of a line. The largest value that servers accept by default fits, however it
/// is quoted.
const LINE_BYTES_MAX: usize = 8 << 20;

pub(crate) type LineEditor = Editor<TabCompleter, FileHistory>;

/// Whether the shell continues or exits after a line.
enum ShellFlow {
    Continue,
    Exit,
}

/// Runs commands until the input ends or the user leaves. Returns the exit status.
pub(crate) fn run(runtime: &Runtime, context: &mut Context) -> Result<u8, Failure> {
    context.is_shell = true;
    context.output.cluster_options = ClusterOptions::default();
    if io::stdin().is_terminal() {
        run_interactive(runtime, context)
            .map_err(|failure| failure.broken_pipe_as_error("the shell ends"))?;
        Ok(0)
    } else {
        run_piped(runtime, context)
    }
}

/// Runs the commands from piped standard input. Returns the exit status of the first command that
/// failed, because later commands often fail only as a consequence.
fn run_piped(runtime: &Runtime, context: &mut Context) -> Result<u8, Failure> {
    let mut first_failure_status = None;
    let mut line_number = 0_u64;
    let mut is_output_closed = false;
    let mut input = io::stdin().lock();
    let mut line = Vec::new();

    while read_line(&mut input, &mut line, line_number + 1)? {
        line_number += 1;
        // Any line may have a mark, because the input may be several files in a row.
        let line = text_file::strip_byte_order_mark(&line)
            .map_err(|error| read_failure("standard input", &error))?;
        if is_output_closed && !matches!(line.trim_ascii(), [] | [b'#', ..]) {
            let message = "the output was closed; this line and all after it were not run";
            let failure = Failure::new(first_failure_status.unwrap_or(Exit::Other), message);
            return Err(failure
                .with_line_number(line_number)
                .hint("send the output to a file"));
        }

        let text = str::from_utf8(line).map(|line| line.trim_end_matches(['\r', '\n']));
        if text.is_ok_and(word_splitting::ends_inside_word) {
            // Stop at an unfinished line, because the next lines may be the rest of a value, not
            // commands.
            let message = "unclosed quotation mark or final backslash; no later line was run";
            let failure = Failure::new(first_failure_status.unwrap_or(Exit::Usage), message);
            return Err(failure
                .with_line_number(line_number)
                .hint("use --file for a value with several lines"));
        }

        let outcome = match text {
            Ok(line) => run_line(runtime, context, line),
            Err(_) => Err(Failure::usage(
                "it is not UTF-8; use --file for binary values",
            )),
        };
        let outcome = outcome.map_err(|failure| failure.with_line_number(line_number));
        if let Err(failure) = &outcome
            && !failure.is_broken_pipe()
        {
            first_failure_status.get_or_insert(failure.exit);
        }

        match report_line_result(context, outcome) {
            Ok(ShellFlow::Continue) => {}
            Ok(ShellFlow::Exit) => break,
            // A closed output is an error only if another command follows.
            Err(failure) if failure.is_broken_pipe() => is_output_closed = true,
            Err(failure) => return Err(failure),
        }
    }
    Ok(first_failure_status.unwrap_or(Exit::Done) as u8)
}

/// Reads the next line of input. `line_number` appears in errors. Returns false at the end of the
/// input.
fn read_line(
    input: &mut impl BufRead,
    line: &mut Vec<u8>,
    line_number: u64,
) -> Result<bool, Failure> {
    line.clear();
    // Limit the read, because an endless line would fill the memory.
    let mut limited = io::Read::take(input, LINE_BYTES_MAX as u64);
    limited
        .read_until(b'\n', line)
        .map_err(|error| read_failure("standard input", &error))?;

    if line.len() >= LINE_BYTES_MAX {
        // The shell ends, because the rest of the line must not run as a command.
        let message = format!("it is longer than {LINE_BYTES_MAX} bytes");
        return Err(Failure::new(Exit::Other, message).with_line_number(line_number));
    }
    Ok(!line.is_empty())
}

/// Runs the interactive prompt until the user leaves, and saves the history.
fn run_interactive(runtime: &Runtime, context: &mut Context) -> Outcome {
    let read_failure = |error: ReadlineError| {
        let message = format!("cannot read from the terminal: {error}");
        Failure::new(Exit::Other, message)
    };
    let config = Config::builder()
        .completion_type(CompletionType::List)
        // Prompts and questions must reach the terminal even if standard output is a pipe.
        .behavior(Behavior::PreferTerm);
    let mut editor = LineEditor::with_config(config.build()).map_err(read_failure)?;

    let history = history_file();
    if let Some(history) = &history {
        // The history file does not exist before the first use.
        let _ = editor.load_history(history);
    }

    loop {
        editor.set_helper(Some(TabCompleter {
            runtime: runtime.handle().clone(),
            client: context.client_without_deadline(),
        }));
        match editor.readline(PROMPT) {
            Ok(line) => {
                // Ignore a failure to record the line, because the shell also works without a
                // history.
                let _ = editor.add_history_entry(&line);

                // Disable completion while the command may ask for a confirmation.
                editor.set_helper(None);
                context.editor = Some(editor);
                let next = run_entered_text(runtime, context, &line)?;
                editor = context
                    .editor
                    .take()
                    .expect("commands only borrow the editor");
                if let ShellFlow::Exit = next {
                    break;
                }
            }
            // Ctrl-C only discards the line, as in other shells.
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(read_failure(error)),
        }
    }

    if let Some(history) = &history {
        let _ = editor.save_history(history);
    }
    Ok(())
}

/// Runs the text that the user has entered at the prompt. Pasted text can have several commands.
fn run_entered_text(
    runtime: &Runtime,
    context: &mut Context,
    mut text: &str,
) -> Result<ShellFlow, Failure> {
    while !text.is_empty() {
        let (line, rest) = word_splitting::split_first_command(text);
        let outcome = run_line(runtime, context, line);
        let has_failed = outcome.is_err();
        if let ShellFlow::Exit = report_line_result(context, outcome)? {
            return Ok(ShellFlow::Exit);
        }
        if has_failed && !rest.trim().is_empty() {
            print_note("the rest of the pasted text was not run");
            break;
        }
        text = rest;
    }
    Ok(ShellFlow::Continue)
}

/// Prints the failure of a line. The shell continues, unless standard output is closed.
fn report_line_result(
    context: &mut Context,
    outcome: Result<ShellFlow, Failure>,
) -> Result<ShellFlow, Failure> {
    let next = match outcome {
        Ok(next) => next,
        // Standard output is closed, so the shell ends.
        Err(failure) if failure.is_broken_pipe() => return Err(failure),
        Err(failure) => {
            failure.print(&mut context.output)?;
            ShellFlow::Continue
        }
    };
    context.output.flush()?;
    Ok(next)
}

fn run_line(runtime: &Runtime, context: &mut Context, line: &str) -> Result<ShellFlow, Failure> {
    let mut words = word_splitting::split(line)?;
    // Drop a leading `raft-cli`, so that the user can paste the commands that hints suggest.
    if words.first().is_some_and(|word| word == "raft-cli") {
        words.remove(0);
    }

    match words.first().map(|word| word.to_string_lossy()).as_deref() {
        None => return Ok(ShellFlow::Continue),
        Some("exit" | "quit") if words.len() == 1 => return Ok(ShellFlow::Exit),
        // Explain why `lock` is unavailable. The parser would only report an unknown command.
        Some("lock") => {
            return Err(Failure::usage(
                "the shell cannot hold a lock; run `raft-cli lock`",
            ));
        }
        Some(_) => {}
    }

    match parse_shell_line(&words) {
        Ok(ShellLine { command }) => {
            // Each line gets the full `--timeout`.
            context.restart_deadline();
            runtime.block_on(run_command(context, command))?;
        }
        // clap returns the output of `help` as an error.
        Err(error) if !error.use_stderr() => {
            context.output.write_text(error.render().to_string())?;
        }
        Err(error) => return Err(usage_failure(&error)),
    }
    Ok(ShellFlow::Continue)
}

/// Runs a command. At a prompt, Ctrl-C ends the command and not the shell.
async fn run_command(context: &mut Context, command: ShellCommand) -> Outcome {
    // `bench` has to delete its keys, so it handles an interrupt itself.
    let handles_interrupts = matches!(command, ShellCommand::Bench(_));
    if handles_interrupts || !io::stdin().is_terminal() {
        return command.run(context).await;
    }
    // An endless command such as `watch` ends only by an interrupt, so that is no failure.
    let interrupted = if command.runs_until_interrupted() {
        Ok(())
    } else if command.changes_data() {
        Err(Failure::new(
            Exit::Unknown,
            "interrupted; the change may have been applied, or may be applied later",
        ))
    } else {
        Err(Failure::new(Exit::Other, "interrupted"))
    };

    let signal_catcher = context.interrupt.catch_next_signal();
    tokio::select! {
        outcome = command.run(context) => outcome,
        () = signal_catcher.wait_for_signal() => interrupted,
    }
}

fn history_file() -> Option<PathBuf> {
    let state = system::state_dir()?;
    std::fs::create_dir_all(&state).ok()?;

    let file = state.join("raft-cli-history");
    // Use only a regular file. Saving makes the file private, and through a link to /dev/null that
    // would lock other users out of the device.
    (!file.exists() || file.is_file()).then_some(file)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    #[test]
    fn only_writing_commands_count_as_changing_data() {
        for (line, changes) in [
            ("put a 1", true),
            ("member remove 2", true),
            ("leader move 2", true),
            ("revert a --to 2", true),
            ("revert a --to 2 --dry-run", false),
            ("get a", false),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let command = parse_shell_line(&words).unwrap().command;
            assert_eq!(command.changes_data(), changes, "{line}");
        }
    }
}
