//! The third release stores each note under its position. It no longer sends the first command.

use std::collections::BTreeMap;

use raft_node::{OldState, State, StateError};
use serde::{Deserialize, Serialize};

use super::Release;
use super::v2::{self, Command};
use crate::NOTES_KEPT;
use crate::service::Listing;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Books {
    total: u32,
    books: BTreeMap<u32, Book>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Book(BTreeMap<u32, String>);

impl Book {
    fn count(&self) -> u32 {
        self.0.last_key_value().map_or(0, |(position, _)| *position)
    }

    pub(super) fn add(&mut self, note: String) -> u32 {
        let position = self.count() + 1;
        self.0.insert(position, note);
        if position > NOTES_KEPT {
            self.0.pop_first();
        }
        position
    }

    pub(super) fn listing(&self) -> Listing {
        Listing {
            count: self.count(),
            kept: self.0.values().cloned().collect(),
        }
    }
}

impl State for Books {
    type Command = Command;
    type Output = u32;
    const VERSION: u16 = 3;

    fn apply(&mut self, command: Command) -> u32 {
        let (Command::Append { writer, note } | Command::Add(writer, note)) = command;
        self.total += 1;
        self.books.entry(writer).or_default().add(note)
    }

    fn needs(command: &Command) -> u16 {
        v2::Books::needs(command)
    }

    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        let v2::Books { total, books } = old.decode()?;

        let books = books.into_iter().map(|(writer, book)| {
            let newest_first = (1..=book.count).rev().zip(book.notes.into_iter().rev());
            (writer, Book(newest_first.collect()))
        });
        Ok(Self {
            total,
            books: books.collect(),
        })
    }
}

impl Release for Books {
    fn command(writer: u32, note: String) -> Command {
        Command::Append { writer, note }
    }

    fn listing(&self, writer: u32) -> Option<Listing> {
        self.books.get(&writer).map(Book::listing)
    }
}
