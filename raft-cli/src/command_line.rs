//! The command line: parses it, and adds hints to the parser's errors.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser, Subcommand};
use raft_kv_command_line::documentation::Shell;
use raft_kv_command_line::environment;

use crate::commands::ShellCommand;
use crate::commands::certs::CertsCommand;
use crate::commands::lock::LockArgs;
use crate::context::Global;
use crate::failure::Failure;
use crate::output::quote;

const AFTER_HELP: &str = "\
Exit status (0 is success):
  1  other error                     6  cluster unavailable; nothing was changed
  2  wrong usage                     7  outcome unknown; may have been applied
  3  not found                       8  revision no longer available
  4  condition does not hold         9  refused (limits, rights, membership)
  5  timed out waiting for a lock   10  unhealthy

Examples:
  raft-cli put greeting 'hello world'
  raft-cli --endpoints 10.0.0.1:7101,10.0.0.2:7101 status";

/// Read and write keys in a raft-kv cluster, and manage the cluster
#[derive(Parser, Debug)]
#[command(name = "raft-cli", version, after_help = AFTER_HELP, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// All commands.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    #[command(flatten)]
    Shared(ShellCommand),
    /// Run commands from a prompt or a pipe
    ///
    /// Type one command per line, without `raft-cli`. Quotes work as in a Unix shell, and lines
    /// that start with # are ignored. An error does not end the shell. --timeout applies to each
    /// line.
    ///
    /// With a pipe, the exit status is that of the first command that failed, or 0. At a prompt
    /// there are history and completion. Ctrl-C stops a command; `exit` or Ctrl-D leaves.
    #[command(after_help = "Example:\n  printf 'put a 1\\nget a\\n' | raft-cli shell")]
    Shell,
    // List `lock` before `elect`, whose help refers to it.
    #[command(display_order = 7)]
    Lock(LockArgs),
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

/// Parses the arguments of the program, and the environment variables.
pub(crate) fn parse(words: &[OsString]) -> Result<Cli, clap::Error> {
    parse_with_hints(words).map_err(|mut error| {
        if let Some(usage) = full_usage(&error) {
            error.insert(ContextKind::Usage, usage);
        }
        error
    })
}

/// Parses a line of the shell.
pub(crate) fn parse_line(words: &[OsString]) -> Result<ShellLine, clap::Error> {
    parse_with_hints(words)
}

/// Converts an error of the parser to one line, which says what is wrong and what to type instead.
pub(crate) fn usage_failure(error: &clap::Error) -> Failure {
    // For this error, the text of the parser is the whole help.
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return Failure::usage("a command is missing");
    }

    let text = error.render().to_string();
    // The parser adds the usage and tips after an empty line.
    let message = text.split("\n\n").next().unwrap_or_default().trim();
    let message = message.trim_start_matches("error: ");
    let mut words: Vec<String> = message.split_whitespace().map(str::to_owned).collect();
    if let Some(ContextValue::StyledStrs(suggestions)) = error.get(ContextKind::Suggested) {
        for suggestion in suggestions {
            words.push(format!("({suggestion})"));
        }
    }
    Failure::usage(words.join(" ")).hint("`help` lists the commands, `help COMMAND` explains one")
}

/// Both kinds of command lines.
trait CommandLine: Parser {
    /// The command, if it also exists in the shell.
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
    if let Some(watch) = watch_with_command::<L>(words) {
        return Err(L::command().error(
            ErrorKind::UnknownArgument,
            format!(
                "watch cannot run a command; read its output instead: {watch} | while read -r line; do …; done; for a range of keys: watch -- FROM TO"
            ),
        ));
    }

    try_parse::<L>(words).map_err(|mut error| {
        if let Some(hint) = prefix_hint::<L>(words, &error) {
            let hint = ContextValue::StyledStrs(vec![hint.into()]);
            error.insert(ContextKind::Suggested, hint);
        }
        error
    })
}

fn try_parse<'a, L: CommandLine>(
    words: impl IntoIterator<Item = &'a OsString>,
) -> Result<L, clap::Error> {
    let words: Vec<OsString> = words.into_iter().cloned().collect();
    L::from_arg_matches(&environment::parse(L::command(), &words)?)
}

/// Recognizes `watch KEY … -- COMMAND`, which etcdctl accepts, and returns the part before the
/// command. Without this check, the command would be taken for the end of a range.
fn watch_with_command<L: CommandLine>(words: &[OsString]) -> Option<String> {
    let separator = words.iter().position(|word| word == "--")?;
    let (before, after) = words.split_at_checked(separator)?;
    match try_parse::<L>(before).ok()?.shell_command()? {
        ShellCommand::Watch(watch) if watch.to.is_none() => {}
        _ => return None,
    }

    // A key that starts with a hyphen needs the `--`.
    if after.get(1)?.as_encoded_bytes().starts_with(b"-") {
        return None;
    }

    // A line of the shell has no program name.
    let program_name = usize::from(!L::command().is_no_binary_name_set());
    let mut words = vec!["raft-cli".to_owned()];
    words.extend(before.iter().skip(program_name).map(quote));
    Some(words.join(" "))
}

/// Suggests the right form of `--prefix`: `range` takes the prefix as its value, `delete` and
/// `watch` take it as KEY.
fn prefix_hint<L: CommandLine>(words: &[OsString], error: &clap::Error) -> Option<String> {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    // Parsed without --prefix, the line shows which word was meant as the prefix.
    let command_without_prefix = || {
        let others = words.iter().filter(|word| *word != "--prefix");
        try_parse::<L>(others).ok().and_then(L::shell_command)
    };

    match (error.kind(), text(ContextKind::InvalidArg)) {
        // clap only reports that the value is missing. Most likely it came before the option.
        (ErrorKind::InvalidValue, "--prefix <PREFIX>") => {
            let prefix = match command_without_prefix() {
                Some(ShellCommand::Range(range)) if range.to.is_none() => range.from,
                _ => None,
            };
            let prefix = prefix.map_or("PREFIX".to_owned(), quote);
            Some(format!(
                "put the prefix after the option: range --prefix {prefix}"
            ))
        }
        (ErrorKind::UnknownArgument, "--prefix") => match command_without_prefix()? {
            ShellCommand::Get(get) => {
                let prefix = quote(get.key);
                Some(format!(
                    "get reads one key; for several use: range --prefix {prefix}"
                ))
            }
            ShellCommand::Ls(ls) => {
                let prefix = quote(ls.prefix.unwrap_or_default());
                Some(format!("ls needs no option: ls {prefix}"))
            }
            _ => None,
        },
        (ErrorKind::TooManyValues, "--prefix") => {
            let prefix = quote(text(ContextKind::InvalidValue));
            Some(format!(
                "this option takes no value; write a space instead of =: --prefix {prefix}"
            ))
        }
        _ => None,
    }
}

/// The usage line of the command. The parser's own line also has the options that come from
/// environment variables.
fn full_usage(error: &clap::Error) -> Option<ContextValue> {
    let Some(ContextValue::StyledStr(usage)) = error.get(ContextKind::Usage) else {
        return None;
    };

    let mut command = Cli::command();
    // Adds the global options to the subcommands.
    command.build();
    // The first two words are `Usage:` and the program's name.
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
    use super::*;

    #[test]
    fn the_definitions_are_valid() {
        Cli::command().debug_assert();
        ShellLine::command().debug_assert();
    }

    #[test]
    fn two_hyphens_end_the_options() {
        for line in [
            "raft-cli watch --rev 5 -- key",
            "raft-cli watch -- from to",
            "raft-cli watch from -- -to",
            "raft-cli range watch --limit 5 -- to",
            "raft-cli lock watch --ttl 30s -- ./deploy",
            "raft-cli elect watch host1 -- ./run",
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert!(parse(&words).is_ok(), "{line}");
        }
    }

    #[test]
    fn every_command_has_an_example() {
        for command in Cli::command().get_subcommands() {
            let help = command.get_after_help().map(ToString::to_string);
            let help = help.unwrap_or_default();
            assert!(help.contains("Example:"), "{}", command.get_name());
        }
    }

    #[test]
    fn an_error_fits_one_line() {
        let error = parse_line(&["put", "k"].map(OsString::from)).unwrap_err();
        let message = usage_failure(&error).message;
        assert!(!message.contains('\n'), "{message}");
        assert!(!message.starts_with("error"), "{message}");
        assert!(message.contains("<VALUE>"), "{message}");
    }
}
