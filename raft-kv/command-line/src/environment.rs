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
/// If clap rejects the command line. An error about a value from an environment variable names the
/// variable.
pub fn parse(command: Command, words: &[OsString]) -> Result<ArgMatches, Error> {
    let is_empty = |name: &OsStr| env::var_os(name).is_some_and(|value| value.is_empty());
    let command = without_variables(command, &is_empty);

    let parsed = command.clone().try_get_matches_from(words);
    parsed.map_err(|mut error| {
        if let Some(variable) = variable_causing_error(&command, words, &error) {
            error.insert(ContextKind::InvalidArg, ContextValue::String(variable));
        }
        error
    })
}

/// Returns the environment variable whose value has caused `error`, if any. clap's error names only
/// the option, which may also be on the command line.
fn variable_causing_error(command: &Command, words: &[OsString], error: &Error) -> Option<String> {
    let option = error.get(ContextKind::InvalidArg)?;

    // If the error persists without any environment variable, the command line has caused it.
    let without_env = without_variables(command.clone(), &|_| true).try_get_matches_from(words);
    if without_env.is_err_and(|error| error.get(ContextKind::InvalidArg) == Some(option)) {
        return None;
    }

    let ContextValue::String(option) = option else {
        return None;
    };
    let mut command = command.clone();
    // clap cannot format an option before the command is built.
    command.build();
    variable_of_option(&command, option)
}

/// Returns the environment variable of `option`, which is given as clap formats it: `--id <ID>`.
fn variable_of_option(command: &Command, option: &str) -> Option<String> {
    let arguments = command.get_arguments();
    let variable = arguments
        .filter(|argument| argument.to_string() == option)
        .find_map(|argument| Some(argument.get_env()?.to_string_lossy().into_owned()));
    let mut subcommands = command.get_subcommands();
    variable.or_else(|| subcommands.find_map(|command| variable_of_option(command, option)))
}

/// Makes a command and its subcommands ignore the environment variables for which `is_ignored`
/// returns true.
fn without_variables(command: Command, is_ignored: &dyn Fn(&OsStr) -> bool) -> Command {
    let command = command.mut_args(|argument| {
        if argument.get_env().is_some_and(is_ignored) {
            argument.env(Resettable::Reset)
        } else {
            argument
        }
    });
    command.mut_subcommands(|command| without_variables(command, is_ignored))
}
