//! The first release has a book for each writer.

use std::collections::{BTreeMap, VecDeque};

use raft_node::State;
use serde::{Deserialize, Serialize};

use super::Release;
use crate::NOTES_KEPT;
use crate::service::Listing;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Books(pub(super) BTreeMap<u32, Book>);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Book {
    pub(super) count: u32,
    pub(super) notes: VecDeque<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Add(u32, String),
}

impl Book {
    pub(super) fn add(&mut self, note: String) -> u32 {
        self.count += 1;
        self.notes.push_back(note);
        if self.count > NOTES_KEPT {
            self.notes.pop_front();
        }
        self.count
    }

    pub(super) fn listing(&self) -> Listing {
        Listing {
            count: self.count,
            kept: self.notes.clone().into(),
        }
    }
}

impl State for Books {
    type Command = Command;
    type Output = u32;

    fn apply(&mut self, Command::Add(writer, note): Command) -> u32 {
        self.0.entry(writer).or_default().add(note)
    }
}

impl Release for Books {
    fn command(writer: u32, note: String) -> Command {
        Command::Add(writer, note)
    }

    fn listing(&self, writer: u32) -> Option<Listing> {
        self.0.get(&writer).map(Book::listing)
    }
}
