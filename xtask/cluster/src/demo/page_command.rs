//! The commands that the page may send. They have only verbs and numbers, and none of them waits.

use crate::local::NodeState;

/// A command of the page.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PageCommand {
    /// `kill N`, `start N`, `pause N` or `resume N`: bring the node's process into a state.
    SetState(u8, NodeState),
    /// `isolate N`
    Isolate(u8),
    /// `heal N`, or `heal` for all nodes.
    Heal(Option<u8>),
    /// `transfer N`
    Transfer(u8),
    /// `write`: write a new key. `write isolate N…` isolates nodes before the entry reaches or
    /// leaves them.
    Write { isolate: Vec<u8> },
    /// `write N`: write a new key with a new client that knows only this node.
    WriteTo(u8),
}

impl PageCommand {
    /// Parses a line. None if it is no command of the page.
    pub(super) fn parse(line: &str) -> Option<PageCommand> {
        let id = |word: &&str| word.parse::<u8>().ok();
        let words: Vec<&str> = line.split(' ').collect();

        Some(match words.as_slice() {
            ["kill", node] => Self::SetState(id(node)?, NodeState::Down),
            ["pause", node] => Self::SetState(id(node)?, NodeState::Paused),
            ["start" | "resume", node] => Self::SetState(id(node)?, NodeState::Running),
            ["isolate", node] => Self::Isolate(id(node)?),
            ["heal"] => Self::Heal(None),
            ["heal", node] => Self::Heal(Some(id(node)?)),
            ["transfer", node] => Self::Transfer(id(node)?),
            ["write"] => Self::Write {
                isolate: Vec::new(),
            },
            ["write", "isolate", nodes @ ..] => Self::Write {
                isolate: nodes.iter().map(id).collect::<Option<_>>()?,
            },
            ["write", node] => Self::WriteTo(id(node)?),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_can_only_send_harmless_commands() {
        let isolate = vec![1, 2];
        assert_eq!(
            PageCommand::parse("write isolate 1 2"),
            Some(PageCommand::Write { isolate })
        );

        for line in [
            "",
            "quit",
            "cli get a",
            "add",
            "remove 1",
            "kill",
            "kill 1 2",
            "put a b",
            "write --ttl",
            "write isolate x",
            "heal ",
        ] {
            assert_eq!(PageCommand::parse(line), None, "{line}");
        }
    }
}
