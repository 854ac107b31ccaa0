//! Environment variables for the options of `raft-kv` and `raft-cli`.

use std::env;
use std::ffi::{OsStr, OsString};

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{ArgMatches, Command, Error};

/// Parses a command line, and the environment variables of its options.
///
/// A variable that is set but empty counts as unset, so that one Compose file can serve all nodes.
///
/// # Errors
/// Those of clap. An error about a value that comes from a variable names the variable.
pub fn parse(command: Command, words: &[OsString]) -> Result<ArgMatches, Error> {
    let is_empty = |name: &OsStr| env::var_os(name).is_some_and(|value| value.is_empty());
    let command = without_variables(command, &is_empty);

    let parsed = command.clone().try_get_matches_from(words);
    parsed.map_err(|mut error| {
        if let Some(variable) = variable_at_fault(&command, words, &error) {
            error.insert(ContextKind::InvalidArg, ContextValue::String(variable));
        }
        error
    })
}

/// The variable that an error is about, if it is about one. The error itself names only the option,
/// which the words may give as well.
fn variable_at_fault(command: &Command, words: &[OsString], error: &Error) -> Option<String> {
    let option = error.get(ContextKind::InvalidArg)?;

    // An error that stays when no variable is read is about the words.
    let by_words = without_variables(command.clone(), &|_| true).try_get_matches_from(words);
    if by_words.is_err_and(|error| error.get(ContextKind::InvalidArg) == Some(option)) {
        return None;
    }

    let ContextValue::String(option) = option else {
        return None;
    };
    let mut command = command.clone();
    // Without this, clap cannot format an option.
    command.build();
    variable_of(&command, option)
}

/// The variable of an option, which is given as clap formats it: `--id <ID>`.
fn variable_of(command: &Command, option: &str) -> Option<String> {
    let arguments = command.get_arguments();
    let variable = arguments
        .filter(|argument| argument.to_string() == option)
        .find_map(|argument| Some(argument.get_env()?.to_string_lossy().into_owned()));
    let mut subcommands = command.get_subcommands();
    variable.or_else(|| subcommands.find_map(|command| variable_of(command, option)))
}

/// Removes the variables that `skips` selects from a command and its subcommands.
fn without_variables(command: Command, skips: &dyn Fn(&OsStr) -> bool) -> Command {
    let command = command.mut_args(|argument| {
        if argument.get_env().is_some_and(skips) {
            argument.env(Resettable::Reset)
        } else {
            argument
        }
    });
    command.mut_subcommands(|command| without_variables(command, skips))
}
