//! Parses the command line of raft-cli, and adds hints to the parser's errors.

mod etcdctl_hints;
mod help;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, CommandFactory, Parser, Subcommand};
use raft_kv_command_line::completions_and_man::Shell;
use raft_kv_command_line::environment;

use crate::arg_parsers::prefix_hint;
use crate::commands::ShellCommand;
use crate::commands::certs::CertsCommand;
use crate::commands::init::InitArgs;
use crate::commands::lock::LockArgs;
use crate::context::GlobalOptions;
use crate::failure::Failure;

const AFTER_HELP: &str = "\
Exit status (0 is success):
  1  other error                     6  cluster unavailable; nothing was changed
  2  wrong usage                     7  outcome unknown; may have been applied
  3  not found                       8  revision no longer available
  4  condition does not hold         9  refused (limit, permission, membership)
  5  timed out waiting for a lock   10  unhealthy, or two clusters answer

Examples:
  raft-cli put greeting 'hello world'
  raft-cli --endpoints 10.0.0.1:7101,10.0.0.2:7101 status";

/// Read and write keys in a raft-kv cluster, and manage the cluster
#[derive(Parser, Debug)]
#[command(name = "raft-cli", version, after_help = AFTER_HELP, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// All commands.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    #[command(flatten)]
    Shared(ShellCommand),
    /// Run commands in an interactive shell, or from a pipe
    ///
    /// Type one command per line, without `raft-cli`. Quotes work as in a Unix shell, but a JSON
    /// object or array is one word, and keeps its quotes. Lines that start with # are ignored. An
    /// error does not end the shell, except for an unclosed quote in a pipe. $'\xff' stands for the
    /// byte 0xff. --timeout applies to each line.
    ///
    /// With a pipe, exit with the status of the first command that failed, or with 0. The
    /// interactive shell keeps a history, and Tab completes commands and keys. Ctrl-C stops a
    /// command; `exit` or Ctrl-D leaves the shell.
    #[command(after_help = "Example:\n  printf 'put a 1\\nget a\\n' | raft-cli shell")]
    Shell,
    Lock(LockArgs),
    Init(InitArgs),
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Print a completion script for your shell
    #[command(
        after_help = "Example:\n  raft-cli completions bash > ~/.local/share/bash-completion/completions/raft-cli"
    )]
    Completions {
        /// Shell to complete for
        shell: Shell,
    },
    /// Write manual pages to a directory
    #[cfg(feature = "man")]
    #[command(hide = true, after_help = "Example:\n  raft-cli manual man/man1")]
    Manual {
        /// Directory, which must exist
        dir: std::path::PathBuf,
    },
}

/// Type one command per line; exit leaves the shell
#[derive(Parser, Debug)]
#[command(name = "", no_binary_name = true, disable_version_flag = true)]
pub(crate) struct ShellLine {
    #[command(subcommand)]
    pub(crate) command: ShellCommand,
}

/// Parses the arguments of the process, and the environment variables.
pub(crate) fn parse(words: &[OsString]) -> Result<Cli, clap::Error> {
    parse_with_hints(words).map_err(|mut error| {
        if help::is_help(&error) {
            return help::render_help_page(Cli::command(), words).unwrap_or(error);
        }
        if let Some(usage) = full_usage(&error) {
            error.insert(ContextKind::Usage, usage);
        }
        error
    })
}

/// Parses a line of the shell.
pub(crate) fn parse_shell_line(words: &[OsString]) -> Result<ShellLine, clap::Error> {
    parse_with_hints(words)
}

/// Converts an error of the parser to one line, which says what is wrong and what to type instead.
pub(crate) fn usage_failure(error: &clap::Error) -> Failure {
    // For a missing subcommand, clap's message is the whole help page.
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return Failure::usage("a command is missing");
    }

    let text = error.render().to_string();
    // The parser adds the usage and tips after an empty line.
    let first_paragraph = text.split("\n\n").next().unwrap_or_default();
    let message = first_paragraph.trim().trim_start_matches("error: ");
    let mut words: Vec<String> = message.split_whitespace().map(str::to_owned).collect();
    if let Some(ContextValue::StyledStrs(suggestions)) = error.get(ContextKind::Suggested) {
        for suggestion in suggestions {
            words.push(format!("({suggestion})"));
        }
    }
    Failure::usage(words.join(" ")).hint("`help` lists the commands, `help COMMAND` explains one")
}

/// A parsed command line: either the arguments of the process, or a line of the interactive shell.
trait CommandLine: Parser {
    /// Returns the parsed command, if the interactive shell offers that command too.
    fn shell_command(self) -> Option<ShellCommand>;
}

impl CommandLine for Cli {
    fn shell_command(self) -> Option<ShellCommand> {
        match self.command {
            Command::Shared(command) => Some(command),
            _ => None,
        }
    }
}

impl CommandLine for ShellLine {
    fn shell_command(self) -> Option<ShellCommand> {
        Some(self.command)
    }
}

fn parse_with_hints<L: CommandLine>(words: &[OsString]) -> Result<L, clap::Error> {
    let mut error = match try_parse::<L>(words) {
        Err(error) if is_missing_prefix_value(&error) => error,
        Err(error) => {
            let error = etcdctl_hints::suggest_equivalent(suggest_prefix::<L>(error, words), words);
            return Err(hide_stray_value::<L>(error, words));
        }
        parsed => return parsed,
    };

    if let Some(line) = parse_key_as_prefix(words) {
        return Ok(line);
    }
    let hint = "put the prefix after the option, such as --prefix app/";
    let hint = ContextValue::StyledStrs(vec![hint.into()]);
    error.insert(ContextKind::Suggested, hint);
    Err(error)
}

fn try_parse<'a, L: CommandLine>(
    words: impl IntoIterator<Item = &'a OsString>,
) -> Result<L, clap::Error> {
    let words: Vec<OsString> = words.into_iter().cloned().collect();
    L::from_arg_matches(&environment::parse(L::command(), &words)?)
}

/// Adds a hint to the error for a line such as `export app/`, which would be valid with `--prefix`.
fn suggest_prefix<L: CommandLine>(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }
    let Some(word) = error.get(ContextKind::InvalidArg).map(ToString::to_string) else {
        return error;
    };
    let Some(position) = words.iter().rposition(|other| *other == *word) else {
        return error;
    };

    let mut corrected = words.to_vec();
    corrected.insert(position, "--prefix".into());
    if try_parse::<L>(&corrected).is_ok() {
        let hint = ContextValue::StyledStrs(vec![prefix_hint(&word).into()]);
        error.insert(ContextKind::Suggested, hint);
    }
    error
}

/// Replaces an error that would quote a value, or a part of it, as an unexpected argument.
fn hide_stray_value<L: CommandLine>(error: clap::Error, words: &[OsString]) -> clap::Error {
    const MESSAGE: &str = "unexpected argument, which is not shown because it may be a secret; \
        put the value in quotes, and put -- before a value that starts with -\n";

    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    let is_option_name = argument.is_some_and(|word| {
        word.starts_with("--")
            && !word.starts_with("---")
            && word.chars().all(|c| c == '-' || c.is_ascii_lowercase())
    });
    if error.kind() != ErrorKind::UnknownArgument || is_option_name {
        return error;
    }

    let partly_parsed = L::command().ignore_errors(true).try_get_matches_from(words);
    match partly_parsed.as_ref().map(ArgMatches::subcommand_name) {
        Ok(Some("put" | "cas" | "txn")) => clap::Error::raw(ErrorKind::UnknownArgument, MESSAGE),
        _ => error,
    }
}

/// Whether the error is that `--prefix` has no value.
fn is_missing_prefix_value(error: &clap::Error) -> bool {
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    error.kind() == ErrorKind::InvalidValue && argument.as_deref() == Some("--prefix <PREFIX>")
}

/// Accepts `delete app/ --prefix` for `delete --prefix app/`, because etcdctl does.
fn parse_key_as_prefix<L: CommandLine>(words: &[OsString]) -> Option<L> {
    let mut words = words.to_vec();
    let option = words.remove(words.iter().position(|word| word == "--prefix")?);

    // Parse the line without `--prefix`, to find the key argument that was meant as the prefix.
    let key = match try_parse::<L>(&words).ok()?.shell_command()? {
        ShellCommand::Get(get) => get.range.key,
        ShellCommand::Range(range) => range.key,
        ShellCommand::Ls(ls) => ls.start,
        ShellCommand::Delete(delete) => delete.key,
        ShellCommand::Watch(watch) => watch.key,
        ShellCommand::Locks(locks) => locks.name,
        ShellCommand::History(history) => history.selection.key,
        ShellCommand::Diff(diff) => diff.selection.key,
        ShellCommand::Revert(revert) => revert.selection.key,
        _ => None,
    }?;

    // Try `--prefix` before each word that equals the key, because there may be several, as in `get
    // get --prefix`.
    let before_command = words.iter().take_while(|word| *word != "--");
    let mut positions = before_command.enumerate().filter(|(_, word)| **word == key);
    positions.find_map(|(position, _)| {
        let mut words = words.clone();
        words.insert(position, option.clone());
        try_parse(&words).ok()
    })
}

/// Returns the general usage line of the subcommand that `error` is about. clap's own line also
/// lists the options that were set by environment variables.
fn full_usage(error: &clap::Error) -> Option<ContextValue> {
    let Some(ContextValue::StyledStr(usage)) = error.get(ContextKind::Usage) else {
        return None;
    };

    let mut command = Cli::command();
    // Build the clap command, which copies the global options to each subcommand.
    command.build();
    // The first two words are `Usage:` and the name of the binary.
    for word in usage.to_string().split_whitespace().skip(2) {
        let Some(subcommand) = command.find_subcommand(word) else {
            break;
        };
        command = subcommand.clone();
    }
    Some(ContextValue::StyledStr(command.render_usage()))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn clap_definitions_are_valid() {
        Cli::command().debug_assert();
        ShellLine::command().debug_assert();
    }

    #[test]
    fn double_hyphen_ends_option_parsing() {
        for line in [
            "raft-cli watch --rev 5 -- -key",
            "raft-cli watch key -- ./reload --prefix",
            "raft-cli range watch --limit 5 -- to",
            "raft-cli lock watch --ttl 30s -- ./deploy",
            "raft-cli elect watch host1 -- ./run",
        ] {
            // The caller's environment variables may be invalid.
            let parser = Cli::command().mut_args(|option| option.env(None));
            let matches = parser.try_get_matches_from(line.split(' ')).expect(line);
            Cli::from_arg_matches(&matches).expect(line);
        }
    }

    #[test]
    fn help_of_every_command_has_an_example() {
        for command in Cli::command().get_subcommands() {
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(help.contains("Example:"), "{}", command.get_name());
        }
    }

    #[test]
    fn usage_error_is_formatted_as_one_line() {
        let error = parse_shell_line(&["put", "k"].map(OsString::from)).unwrap_err();
        let message = usage_failure(&error).message;
        assert!(!message.contains('\n'), "{message}");
        assert!(!message.starts_with("error"), "{message}");
        assert!(message.contains("<VALUE>"), "{message}");
    }
}
