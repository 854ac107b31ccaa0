//! The form of a state with sessions in a snapshot: the sessions, a tag, and the state machine.

use std::io;

use raft_core::Index;

use super::SessionTable;

impl SessionTable {
    /// Writes what comes before the state.
    ///
    /// # Errors
    /// An error of the writer.
    pub fn write_before_state(&self, tag: u8, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_to(out)?;
        out.write_all(&[tag])
    }

    /// Reads what comes before the state, in a snapshot after the entry `at`.
    ///
    /// # Errors
    /// The bytes cannot be read, or belong to another kind of state.
    pub fn read_before_state(at: Index, tag: u8, from: &mut dyn io::Read) -> io::Result<Self> {
        let table = Self::read_from(at, from)?;
        read_tag(from, tag)?;
        Ok(table)
    }
}

/// Checks the tag. Without it, another program's state might decode as nonsense instead of failing.
fn read_tag(from: &mut dyn io::Read, expected: u8) -> io::Result<()> {
    let mut tag = [0];
    from.read_exact(&mut tag)?;
    if tag == [expected] {
        return Ok(());
    }

    // The format reserves a tag for raft-kv, whose directories an operator may confuse with others.
    let whose = match tag {
        [1] => "the key-value store",
        _ => "a state machine of another program",
    };
    let why = format!("it contains the state of {whose}");
    // By this kind of error, the reader of a backup knows that the file is not damaged.
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}
