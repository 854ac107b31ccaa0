//! Asks the user a question with the answers yes and no, also inside the shell.

use std::io::{self, IsTerminal};

use rustyline::config::{Behavior, Config};
use rustyline::error::ReadlineError;

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};

/// Whether a person can see a question and answer it. That is not so in a pipe or a scheduled job.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks `question`, such as "Delete 3 keys?", and fails unless the answer is yes. Restarts the time
/// limit of `--timeout`, which is not meant for people. The caller checks [`can_ask`] first.
pub(crate) fn confirm(context: &mut Context, question: &str) -> Outcome {
    // The question may be about what the command has printed.
    context.output.flush()?;

    let answer = match read_answer(&format!("{question} [y/N] ")) {
        Ok(answer) => answer,
        // Ctrl-C and Ctrl-D mean no.
        Err(ReadlineError::Interrupted | ReadlineError::Eof) => String::new(),
        Err(error) => {
            let message = format!("cannot read from the terminal: {error}");
            return Err(Failure::new(Exit::Other, message).hint("add --yes to skip the question"));
        }
    };
    context.restart_deadline();

    if is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::new(Exit::Other, "cancelled; nothing was changed"))
    }
}

/// Reads with the line editor. A plain read would not end at Ctrl-C, which the shell catches.
fn read_answer(prompt: &str) -> Result<String, ReadlineError> {
    // The prompt must reach the terminal even if standard output is a pipe.
    let config = Config::builder().behavior(Behavior::PreferTerm).build();
    rustyline::DefaultEditor::with_config(config)?.readline(prompt)
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_yes_counts() {
        for answer in ["y", "Y", "yes", " Yes "] {
            assert!(is_yes(answer), "{answer}");
        }
        for answer in ["", "n", "no", "yesterday", "y n"] {
            assert!(!is_yes(answer), "{answer}");
        }
    }
}
