//! Verifies a new snapshot by restoring it, before anything depends on it.
//!
//! Another thread reads the bytes while they are written, so only a few chunks are in memory.

use std::io::{self, Cursor, Read, Write};
use std::mem;
use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use raft_core::LogId;

use crate::{StateMachine, StateSnapshot};

const CHUNK_BYTES_MAX: usize = 64 << 10;
/// The maximum number of chunks by which the writer may be ahead of the reader.
const UNREAD_CHUNKS_MAX: usize = 4;

/// Returns a snapshot that writes the same bytes, and then fails unless `empty` can restore them.
/// `last` is the last entry in the state.
pub fn with_read_back(
    snapshot: StateSnapshot,
    last: LogId,
    mut empty: impl StateMachine,
) -> StateSnapshot {
    if snapshot.verifies_itself {
        return snapshot;
    }

    StateSnapshot::new(move |out| {
        read_while_writing(snapshot, out, |from| {
            restore_exact(&mut empty, last, from)
                .map_err(|error| io::Error::other(format!("it would not restore: {error}")))
        })
    })
}

/// Restores a state machine that has applied nothing from the bytes of a snapshot.
///
/// # Errors
/// Fails if the restore fails, or leaves a part of the snapshot unread.
pub fn restore_exact(
    empty: &mut impl StateMachine,
    last: LogId,
    mut from: impl Read,
) -> io::Result<()> {
    empty.restore(last, &mut from)?;
    if from.read(&mut [0])? > 0 {
        let reason = "the state machine did not read its whole snapshot";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(())
}

/// Writes a snapshot to `out`, and lets `read` read the same bytes on another thread.
///
/// # Errors
/// Returns the error of the write, or else the error of `read`.
pub fn read_while_writing<T: Send>(
    snapshot: StateSnapshot,
    out: &mut dyn Write,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send,
) -> io::Result<T> {
    let (sender, chunks) = sync_channel(UNREAD_CHUNKS_MAX);
    let mut reader = ChunkReader {
        chunks,
        current: Some(Cursor::default()),
    };

    thread::scope(|scope| {
        let thread = thread::Builder::new().name("read-back".into());
        let reading = thread.spawn_scoped(scope, move || read(&mut reader))?;

        let written = Tee::new(out, sender).write_snapshot(snapshot);
        let read = reading.join();

        // Report the writer's error first, because it may have caused a panic of the reader.
        written?;
        read.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// A chunk of a snapshot. `None` marks the end of a complete snapshot.
type Chunk = Option<Vec<u8>>;

/// A buffered writer that hands each written chunk to the reading thread. It ignores a reader that
/// has ended early, because that reader reports its own error.
struct Tee<'a> {
    out: &'a mut dyn Write,
    sender: SyncSender<Chunk>,
    /// The bytes that are not yet written to `out`.
    chunk: Vec<u8>,
}

impl<'a> Tee<'a> {
    fn new(out: &'a mut dyn Write, sender: SyncSender<Chunk>) -> Self {
        Self {
            out,
            sender,
            chunk: Vec::new(),
        }
    }

    fn write_snapshot(mut self, snapshot: StateSnapshot) -> io::Result<()> {
        snapshot.write_to(&mut self)?;
        self.write_chunk()?;
        let _ = self.sender.send(None);
        Ok(())
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }

        self.out.write_all(&self.chunk)?;
        let _ = self.sender.send(Some(mem::take(&mut self.chunk)));
        Ok(())
    }
}

impl Write for Tee<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let free_bytes = CHUNK_BYTES_MAX - self.chunk.len();
            let (taken, left) = rest.split_at(free_bytes.min(rest.len()));
            self.chunk.reserve_exact(free_bytes);
            self.chunk.extend_from_slice(taken);
            rest = left;

            if self.chunk.len() == CHUNK_BYTES_MAX {
                self.write_chunk()?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_chunk()?;
        self.out.flush()
    }
}

/// Reads the chunks that a [`Tee`] sends. Unlike a pipe, it fails if the writer fails, so no state
/// machine takes half of a snapshot for a complete one.
struct ChunkReader {
    chunks: Receiver<Chunk>,
    /// The chunk that is being read. `None` after the end of the snapshot.
    current: Option<Cursor<Vec<u8>>>,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(current) = &mut self.current {
            let count = current.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }

            let next = self.chunks.recv().map_err(io::Error::other)?;
            self.current = next.map(Cursor::new);
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 4 << 20;

    fn snapshot() -> StateSnapshot {
        StateSnapshot::new(|out| io::copy(&mut io::repeat(7).take(BYTES), out).map(drop))
    }

    #[test]
    fn read_back_receives_every_byte_of_the_snapshot() {
        let count = |from: &mut dyn Read| io::copy(from, &mut io::sink());
        assert_eq!(
            read_while_writing(snapshot(), &mut io::sink(), count).unwrap(),
            BYTES
        );
    }

    #[test]
    fn read_back_returns_the_error_of_a_failed_reader() {
        let read =
            read_while_writing::<()>(snapshot(), &mut io::sink(), |_| Err(io::Error::other("no")));
        assert_eq!(read.unwrap_err().to_string(), "no");
    }

    #[test]
    fn a_full_disk_does_not_look_like_the_end_of_the_snapshot() {
        let mut disk = vec![0; 1 << 20];
        let mut has_failed = false;

        let written = read_while_writing::<()>(snapshot(), &mut disk.as_mut_slice(), |from| {
            has_failed = io::copy(from, &mut io::sink()).is_err();
            panic!("a state machine that unwraps errors");
        });

        assert!(has_failed);
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::WriteZero);
    }
}
