//! The form of a state with sessions in a snapshot: the sessions, a tag, and the state machine.

use std::{fmt, io};

use raft_core::Index;

use super::table::Table;

/// The sessions and the state machine at one moment.
pub struct SessionsImage<I> {
    pub(super) table: Table,
    pub(super) applied: Index,
    pub(super) tag: u8,
    pub(super) machine: I,
}

impl<I> SessionsImage<I> {
    /// The image of the state machine.
    pub fn machine(&self) -> &I {
        &self.machine
    }

    /// Writes what comes before the state machine, and returns its image.
    ///
    /// # Errors
    /// An error of the writer.
    pub fn write_sessions(self, out: &mut dyn io::Write) -> io::Result<I> {
        self.table.write_to(self.applied, out)?;
        out.write_all(&[self.tag])?;
        Ok(self.machine)
    }
}

impl<I> fmt::Debug for SessionsImage<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionsImage").finish_non_exhaustive()
    }
}

/// Checks the tag. Without it, another program's state might decode as nonsense instead of failing.
pub(super) fn read_tag(from: &mut dyn io::Read, expected: u8) -> io::Result<()> {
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
