//! The layout of `--help`: commands are grouped, and only the top-level page lists global options.

use std::ffi::OsString;
use std::fmt::Write;

use clap::Command;
use clap::error::{Error, ErrorKind};
use raft_kv_command_line::environment;

const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    (
        "Keys",
        &["put", "get", "range", "ls", "delete", "txn", "watch"],
    ),
    ("Locks and leases", &["lock", "elect", "locks", "lease"]),
    (
        "History and files",
        &["history", "diff", "revert", "export", "import", "compact"],
    ),
    (
        "Cluster",
        &[
            "init", "status", "health", "check", "leader", "member", "snapshot",
        ],
    ),
    ("Security", &["certs", "user", "role", "access"]),
    ("Tools", &["shell", "bench", "completions", "help"]),
];

const HELP_HEADER_TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n";
const GLOBAL_OPTIONS_NOTE: &str =
    "`raft-cli --help` explains the global options, such as --endpoints and -o json.";

/// Whether a clap error is really a help page to display.
pub(super) fn is_help(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    )
}

/// Renders the help page that `words` ask for, as a clap error. Rendering builds all subcommands,
/// which is too slow to do on every run.
pub(super) fn render_help_page(mut root_command: Command, words: &[OsString]) -> Option<Error> {
    // Build the clap command, which copies the global options to each subcommand.
    root_command.build();

    let commands = command_list(&root_command);
    let root_command = root_command
        .help_template(format!(
            "{HELP_HEADER_TEMPLATE}{commands}Global options:\n{{options}}{{after-help}}"
        ))
        .mut_subcommands(hide_global_options);
    environment::parse(root_command, words).err()
}

fn command_list(root_command: &Command) -> String {
    let mut list = String::new();
    for (heading, names) in COMMAND_GROUPS {
        // Writing to a string cannot fail.
        let _ = writeln!(list, "{heading}:");
        for command in names
            .iter()
            .filter_map(|name| root_command.find_subcommand(name))
        {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let aliases: Vec<&str> = command.get_visible_aliases().collect();
            let _ = write!(list, "  {:<11}  {about}", command.get_name());
            if !aliases.is_empty() {
                let _ = write!(list, " [also: {}]", aliases.join(", "));
            }
            list.push('\n');
        }
        list.push('\n');
    }
    list
}

fn hide_global_options(command: Command) -> Command {
    command
        .help_template(format!(
            "{HELP_HEADER_TEMPLATE}{{all-args}}{{after-help}}\n\n{GLOBAL_OPTIONS_NOTE}"
        ))
        .mut_args(|option| {
            let is_hidden = option.is_hide_set() || option.is_global_set();
            option.hide(is_hidden)
        })
        .mut_subcommands(hide_global_options)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::command_line::Cli;

    #[test]
    fn each_visible_command_is_in_one_help_group() {
        let mut root_command = Cli::command();
        root_command.build();
        let mut visible: Vec<&str> = root_command
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped = COMMAND_GROUPS.map(|(_, names)| names).concat();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
