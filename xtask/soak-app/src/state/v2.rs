//! The second release adds a field and a command. Its map has another order on each node.

use std::collections::HashMap;

use raft_node::{OldState, State, StateError};
use serde::{Deserialize, Serialize};

use super::Release;
use super::v1::{self, Book};
use crate::service::Listing;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Books {
    pub(super) total: u32,
    pub(super) books: HashMap<u32, Book>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Append { writer: u32, note: String },
    Add(u32, String),
}

impl State for Books {
    type Command = Command;
    type Output = u32;
    const VERSION: u16 = 2;

    fn apply(&mut self, command: Command) -> u32 {
        let (Command::Append { writer, note } | Command::Add(writer, note)) = command;
        self.total += 1;
        self.books.entry(writer).or_default().add(note)
    }

    fn needs(command: &Command) -> u16 {
        match command {
            Command::Add(..) => 1,
            Command::Append { .. } => 2,
        }
    }

    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        let v1::Books(books) = old.decode()?;
        Ok(Self {
            total: books.values().map(|book| book.count).sum(),
            books: books.into_iter().collect(),
        })
    }
}

impl Release for Books {
    /// Half of the writers use the new command, and so have to wait for the end of the upgrade.
    fn command(writer: u32, note: String) -> Command {
        if writer.is_multiple_of(2) {
            Command::Add(writer, note)
        } else {
            Command::Append { writer, note }
        }
    }

    fn listing(&self, writer: u32) -> Option<Listing> {
        self.books.get(&writer).map(Book::listing)
    }
}
