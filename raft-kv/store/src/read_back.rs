//! Reads a backup back while it is written. Clients such as `etcdctl` cannot verify it.
//!
//! The store may be larger than the memory. So the bytes go through a pipe to another thread, which
//! keeps no second copy of the items.

use std::io::{self, PipeWriter, Write};
use std::thread;

use raft_node_machine::{Hosted, SessionTable, Sessions, StateSnapshot};

use crate::Store;
use crate::snapshot::KeySource;

/// Like [`Sessions::backup`], but writing it fails at the end if the store would not restore.
#[must_use]
pub fn verified_backup(state: &Sessions<Store>) -> StateSnapshot {
    let no_sessions = SessionTable::new(state.table().settings(), state.applied());
    let store = Store::clone(state);
    StateSnapshot::new(move |out| {
        no_sessions.write_before_state(Store::KIND, out)?;
        store.write_and_read_back(out).map(drop)
    })
}

impl Store {
    fn write_and_read_back(&self, out: &mut dyn Write) -> io::Result<Self> {
        let (mut reader, pipe) = io::pipe()?;
        let version_max = self.version_max;
        let keys = KeySource::shared_with(self);
        let reading = thread::Builder::new()
            .name("backup".into())
            .spawn(move || {
                let read = Self::read_supporting(&mut reader, version_max, keys);
                // Otherwise, the writer would report a broken pipe instead of the cause.
                io::copy(&mut reader, &mut io::sink())?;
                read.map_err(|error| {
                    let advice = "transfer leadership, and try again";
                    io::Error::other(format!("it would not restore: {error}; {advice}"))
                })
            })?;

        // This closes the pipe in any case, which ends the thread.
        self.write_to(&mut Tee { out, pipe })?;
        reading.join().expect("no bytes make the reader panic")
    }
}

/// Writes the same bytes to both.
struct Tee<'a> {
    out: &'a mut dyn Write,
    pipe: PipeWriter,
}

impl Write for Tee<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.pipe.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Index;
    use raft_kv_api::{Operation, Put};

    use super::*;
    use crate::{Settings, with_sessions};

    /// Its backup is larger than the buffer of a pipe.
    fn store() -> Sessions<Store> {
        let mut store = with_sessions(Settings::default());
        for key in ["a", "b"] {
            let put = Put::new(key, vec![7; 200_000]);
            store.execute(Index(1), &Operation::Put(put, vec![]));
        }
        store
    }

    #[test]
    fn the_store_that_was_read_back_shares_its_items() {
        let store = store();

        let copy = store.write_and_read_back(&mut io::sink()).unwrap();

        let address = |store: &Store| store.item(b"a").unwrap().place();
        assert_eq!(address(&copy), address(&store));
    }

    #[test]
    fn a_store_that_would_not_restore_has_no_backup() {
        let mut store = store();
        store.revision = 1;
        store.backup().write_to(&mut io::sink()).unwrap();

        let error = verified_backup(&store)
            .write_to(&mut io::sink())
            .unwrap_err();

        assert!(error.to_string().contains("would not restore"), "{error}");
    }
}
