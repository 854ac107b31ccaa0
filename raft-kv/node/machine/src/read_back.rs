//! Restores a snapshot once, before anything depends on it.

use std::io::{self, Write};

use raft_core::LogId;

use crate::{StateMachine, StateSnapshot};

/// Returns a snapshot that writes the same bytes, and then fails unless `empty` can restore them.
/// All of that happens on the thread that writes it. `last` is the last entry in the state.
pub fn with_read_back(
    snapshot: StateSnapshot,
    last: LogId,
    mut empty: impl StateMachine,
) -> StateSnapshot {
    StateSnapshot::new(move |out| {
        let copy = Vec::new();
        let mut out = Copying { out, copy };
        snapshot.write_to(&mut out)?;

        restore_all(&mut empty, last, &out.copy)
            .map_err(|error| io::Error::other(format!("it would not restore: {error}")))
    })
}

/// Restores a state machine that has applied nothing from the bytes of a snapshot.
///
/// # Errors
/// The state machine has failed, or has left bytes that would be missing in its state.
pub fn restore_all(empty: &mut impl StateMachine, last: LogId, mut bytes: &[u8]) -> io::Result<()> {
    empty.restore(last, &mut bytes)?;
    if !bytes.is_empty() {
        let why = "the state machine did not read its whole snapshot";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(())
}

/// Keeps a copy of what it writes.
struct Copying<'a> {
    out: &'a mut dyn Write,
    copy: Vec<u8>,
}

impl Write for Copying<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.copy.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
