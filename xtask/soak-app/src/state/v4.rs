//! The fourth release changes names and widths, and cannot read the first command. It has the
//! defaults for `convert` and `needs`, so all its commands wait for the end of the upgrade.

use std::collections::BTreeMap;

use raft_node::State;
use serde::{Deserialize, Serialize};

use super::Release;
use super::v3::Book;
use crate::service::Listing;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Books {
    #[serde(alias = "books")]
    by_writer: BTreeMap<u32, Book>,
    total: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    #[serde(alias = "Append")]
    Write { note: String, writer: u32 },
}

impl State for Books {
    type Command = Command;
    type Output = u32;
    const VERSION: u16 = 4;

    fn apply(&mut self, Command::Write { note, writer }: Command) -> u32 {
        self.total += 1;
        self.by_writer.entry(writer).or_default().add(note)
    }
}

impl Release for Books {
    fn command(writer: u32, note: String) -> Command {
        Command::Write { note, writer }
    }

    fn listing(&self, writer: u32) -> Option<Listing> {
        self.by_writer.get(&writer).map(Book::listing)
    }
}
