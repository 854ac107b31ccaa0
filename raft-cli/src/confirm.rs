//! Asks the user for a yes/no confirmation, also inside the interactive shell.

use std::io::{self, IsTerminal, Write};

use rustyline::error::ReadlineError;

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};

/// Whether standard input and standard error are terminals, so that the user can confirm. False in
/// a pipe or a scheduled job.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks `question`, such as "Delete 3 keys?", and fails unless the answer is yes. Restarts the time
/// limit of `--timeout`, which is not meant for people. The caller checks [`can_ask`] first.
pub(crate) fn confirm(context: &mut Context, question: &str) -> Outcome {
    // Flush first, because the question may refer to the command's output.
    context.output.flush()?;

    let reply = match read_reply(context, &format!("{question} [y/N] ")) {
        Ok(reply) => reply,
        // Ctrl-C and Ctrl-D mean no.
        Err(ReadlineError::Interrupted | ReadlineError::Eof) => String::new(),
        Err(error) => {
            let message = format!("cannot read from the terminal: {error}");
            return Err(Failure::new(Exit::Other, message).hint("add --yes to skip the question"));
        }
    };
    context.restart_deadline();

    check_reply(&reply)
}

/// Like [`confirm`], for a change that a script may only make with `--yes`.
pub(crate) fn require_yes(context: &mut Context, question: &str) -> Outcome {
    if !can_ask() {
        let message = "nothing was changed, because there is no terminal to confirm on";
        return Err(Failure::usage(message).hint("add --yes to make these changes"));
    }
    confirm(context, question)
}

/// Reads one line, and leaves the lines after it to the shell that has started the command.
fn read_reply(context: &mut Context, prompt: &str) -> Result<String, ReadlineError> {
    if let Some(editor) = &mut context.editor {
        return editor.readline(prompt);
    }

    // Read directly from standard input. The terminal delivers one line per read, so later lines
    // stay.
    write!(io::stderr(), "{prompt}")?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;
    Ok(reply)
}

fn check_reply(reply: &str) -> Outcome {
    let reply = reply.trim();
    let message = match reply.to_lowercase().as_str() {
        "y" | "yes" => return Ok(()),
        "" | "n" | "no" => "cancelled; nothing was changed".to_owned(),
        // Quote an unexpected reply, because it may be a command that was typed ahead.
        _ => format!("cancelled, because the answer was {reply:?}; nothing was changed"),
    };
    Err(Failure::new(Exit::Other, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_accepts_only_y_or_yes() {
        for reply in ["y", "Y", "yes", " Yes "] {
            assert!(check_reply(reply).is_ok(), "{reply}");
        }
        for reply in ["", "n", "no", "yesterday", "y n"] {
            assert!(check_reply(reply).is_err(), "{reply}");
        }
    }
}
