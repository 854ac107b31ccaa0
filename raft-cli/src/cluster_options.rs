//! Adds the user's connection options, such as `--endpoints`, to the commands that hints suggest. A
//! suggested command then reaches the same cluster.

use std::ffi::OsStr;

use raft_kv_command_line::quoting::quote_option;

/// Advice mentions these commands without their arguments. With options, they would look complete.
const MERE_NAMES: [&str; 15] = [
    "compact",
    "elect",
    "lock",
    "member add",
    "member remove",
    "member update",
    "role allow",
    "snapshot verify",
    "user",
    "user add",
    "user allow",
    "user limit",
    "user remove",
    "user token",
    "watch",
];

/// The global options that select the cluster and the user. Each element is the name of an option,
/// and the option with its quoted value.
#[derive(Default)]
pub(crate) struct ClusterOptions(Vec<(&'static str, String)>);

impl ClusterOptions {
    pub(crate) fn push(&mut self, name: &'static str, value: impl AsRef<OsStr>) {
        self.0.push((name, quote_option(name, value)));
    }

    /// Appends to `arguments` each option that is not among them yet.
    pub(crate) fn append_to(&self, arguments: &str) -> String {
        let mut words = vec![arguments];
        for (name, option) in &self.0 {
            if !arguments.split(' ').any(|word| word == *name) {
                words.push(option);
            }
        }
        words.join(" ")
    }

    /// Appends only `--endpoints` and `--tunnel` to `command`, which another user will run with
    /// other credentials.
    pub(crate) fn append_address_to(&self, command: &str) -> String {
        let mut options = self.0.clone();
        options.retain(|(name, _)| matches!(*name, "--endpoints" | "--tunnel"));
        ClusterOptions(options).append_to(command)
    }

    /// Adds the options to each `raft-cli` command that `advice` has in backticks. Nodes write such
    /// advice too, and cannot know how the user reaches them.
    pub(crate) fn add_to_commands_in(&self, advice: &str) -> String {
        const START: &str = "`raft-cli ";

        let mut text = String::new();
        let mut rest = advice;
        while let Some((before, command)) = rest.split_once(START)
            && let Some((arguments, after)) = command.split_once('`')
        {
            if takes_cluster_options(arguments) {
                text.extend([before, START, &self.append_to(arguments), "`"]);
            } else {
                text.extend([before, START, arguments, "`"]);
            }
            rest = after;
        }
        text + rest
    }
}

fn takes_cluster_options(arguments: &str) -> bool {
    let needs_no_cluster = matches!(arguments.split(' ').next(), Some("init" | "certs"));
    !needs_no_cluster && !MERE_NAMES.contains(&arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_get_the_missing_connection_options() {
        let mut options = ClusterOptions::default();
        options.push("--endpoints", "a:1");
        options.push("--tls-dir", "my certs");

        assert_eq!(
            options.add_to_commands_in(
                "`raft-cli check`, `raft-kv log`, `raft-cli --endpoints b:1 status`."
            ),
            "`raft-cli check --endpoints a:1 --tls-dir 'my certs'`, `raft-kv log`, \
             `raft-cli --endpoints b:1 status --tls-dir 'my certs'`."
        );
    }

    #[test]
    fn mere_names_and_commands_without_a_cluster_get_no_options() {
        let mut options = ClusterOptions::default();
        options.push("--endpoints", "a:1");

        for command in ["member add", "user token", "user", "init", "certs renew"] {
            let advice = format!("use `raft-cli {command}`");
            assert_eq!(options.add_to_commands_in(&advice), advice);
        }
        assert_eq!(
            options.add_to_commands_in("`raft-cli member add 4 HOST:PORT`"),
            "`raft-cli member add 4 HOST:PORT --endpoints a:1`"
        );
    }
}
