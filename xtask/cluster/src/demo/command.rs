//! The commands for a running cluster: one per line, from a terminal, a pipe or a script.

use std::num::ParseIntError;

use anyhow::{Result, anyhow, bail, ensure};

/// The output of `help`.
pub(super) const HELP: &str = "\
status            show what every node is doing
kill N            kill node N with SIGKILL
start N           start it again
pause N           pause it with SIGSTOP (not on Windows)
resume N          resume it
isolate N         disconnect node N from the other nodes; clients still reach it
heal              reconnect all nodes
heal N            reconnect node N
add               start a new node and add it as a voter
remove N          remove node N from the cluster and stop it
transfer N        make node N the leader
wait leader       wait until a write succeeds, and print the leader
cli COMMAND…      run raft-cli COMMAND… on this cluster
cli=S COMMAND…    the same, and expect exit status S
help              show this list
quit              stop all nodes (also Ctrl-C)
Run a command that does not end, such as `watch`, in another terminal.
N is a number, `leader` or `all`. Lines that start with # are comments.";

/// A command for the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    Status,
    Kill(NodeSelector),
    Start(NodeSelector),
    Pause(NodeSelector),
    Resume(NodeSelector),
    Isolate(NodeSelector),
    /// Reconnects a node, or all nodes if none is named.
    Heal(Option<NodeSelector>),
    Add,
    Remove(NodeSelector),
    Transfer(NodeSelector),
    WaitLeader,
    Cli {
        expected: i32,
        arguments: Vec<String>,
    },
    Help,
    Quit,
}

/// The nodes to which a command applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeSelector {
    Node(u8),
    Leader,
    All,
}

/// Parses a line. None if it is empty or a comment.
///
/// # Errors
/// If the command is unknown or incomplete.
pub(super) fn parse(line: &str) -> Result<Option<Command>> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }

    let words =
        shell_words::split(line).map_err(|_| anyhow!("unclosed quotation mark in `{line}`"))?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    let command = match words.as_slice() {
        ["status"] => Command::Status,
        ["kill", which] => Command::Kill(parse_selector(which)?),
        ["start", which] => Command::Start(parse_selector(which)?),
        ["pause", which] => Command::Pause(parse_selector(which)?),
        ["resume", which] => Command::Resume(parse_selector(which)?),
        ["isolate", which] => Command::Isolate(parse_selector(which)?),
        ["heal"] => Command::Heal(None),
        ["heal", which] => Command::Heal(Some(parse_selector(which)?)),
        ["add"] => Command::Add,
        ["remove", which] => Command::Remove(parse_selector(which)?),
        ["transfer", which] => Command::Transfer(parse_selector(which)?),
        ["wait", "leader"] => Command::WaitLeader,
        ["help"] => Command::Help,
        ["quit" | "exit"] => Command::Quit,
        // `cli=N` lets a script expect the exit status N instead of success.
        [verb, arguments @ ..] if *verb == "cli" || verb.starts_with("cli=") => {
            let expected = verb.strip_prefix("cli=").unwrap_or("0");
            let expected = expected
                .parse()
                .map_err(|_| anyhow!("`{expected}` is not an exit status"))?;
            ensure!(
                !arguments.is_empty(),
                "`{verb}` needs a command of raft-cli: for example `cli get hello`"
            );
            Command::Cli {
                expected,
                arguments: arguments.iter().map(|word| (*word).to_owned()).collect(),
            }
        }
        [
            verb @ ("kill" | "start" | "pause" | "resume" | "isolate" | "heal" | "remove"
            | "transfer"),
            ..,
        ] => {
            bail!(
                "`{verb}` needs one node: for example `{verb} 1`, `{verb} leader` or `{verb} all`"
            )
        }
        ["wait", ..] => bail!("`wait` needs `leader`: type `wait leader`"),
        [verb @ ("status" | "add" | "help" | "quit" | "exit"), ..] => {
            bail!("`{verb}` takes no argument")
        }
        _ => bail!("unknown command `{line}`; `help` lists them"),
    };

    Ok(Some(command))
}

fn parse_selector(word: &str) -> Result<NodeSelector> {
    match word {
        "leader" => Ok(NodeSelector::Leader),
        "all" => Ok(NodeSelector::All),
        // The output calls node 1 `n1`, so accept that too.
        _ => word
            .strip_prefix('n')
            .unwrap_or(word)
            .parse()
            .map(NodeSelector::Node)
            .map_err(|_: ParseIntError| {
                anyhow!("`{word}` is not a node; use a number, `leader` or `all`")
            }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_in_help_is_parsed() {
        let mut read = 0;
        for line in HELP.lines().filter(|line| line.contains("  ")) {
            let example = line
                .split("  ")
                .next()
                .unwrap()
                .replace('N', "1")
                .replace("=S", "=3")
                .replace('…', " x");
            assert!(parse(&example).unwrap().is_some(), "{example}");
            read += 1;
        }
        assert_eq!(read, 16);
    }

    #[test]
    fn nodes_and_quoted_words_are_parsed() {
        assert_eq!(
            parse("  kill n2 ").unwrap(),
            Some(Command::Kill(NodeSelector::Node(2)))
        );
        assert_eq!(
            parse("isolate leader").unwrap(),
            Some(Command::Isolate(NodeSelector::Leader))
        );
        assert_eq!(parse("# a comment").unwrap(), None);
        assert_eq!(parse("").unwrap(), None);
        assert_eq!(
            parse("cli=3 get 'a b'").unwrap(),
            Some(Command::Cli {
                expected: 3,
                arguments: vec!["get".into(), "a b".into()]
            })
        );
    }

    #[test]
    fn invalid_commands_give_specific_errors() {
        for (line, message) in [
            ("kil 1", "unknown command `kil 1`; `help` lists them"),
            (
                "kill",
                "`kill` needs one node: for example `kill 1`, `kill leader` or `kill all`",
            ),
            (
                "kill 1 2",
                "`kill` needs one node: for example `kill 1`, `kill leader` or `kill all`",
            ),
            (
                "kill x",
                "`x` is not a node; use a number, `leader` or `all`",
            ),
            (
                "kill 300",
                "`300` is not a node; use a number, `leader` or `all`",
            ),
            ("add 1", "`add` takes no argument"),
            ("wait", "`wait` needs `leader`: type `wait leader`"),
            (
                "cli",
                "`cli` needs a command of raft-cli: for example `cli get hello`",
            ),
            ("cli=x get a", "`x` is not an exit status"),
            ("cli get 'a", "unclosed quotation mark in `cli get 'a`"),
        ] {
            assert_eq!(parse(line).unwrap_err().to_string(), message);
        }
    }
}
