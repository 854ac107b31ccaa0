//! Verifies a backup by decoding it while it is written. Clients such as `etcdctl` cannot verify
//! it.
//!
//! The store may be larger than the memory. So the bytes go to another thread, which keeps no
//! second copy of the items.

use std::io::{self, Write};

use raft_node_machine::{HostedMachine, Sessions, StateMachine, StateSnapshot, read_while_writing};

use crate::Store;
use crate::snapshot::ItemSource;

/// Like [`Sessions::backup_snapshot`], but writing it fails at the end if the store would not
/// restore.
#[must_use]
pub fn verified_backup(state: &Sessions<Store>) -> StateSnapshot {
    let no_sessions = state.table().without_sessions();
    let store = Store::clone(state);
    StateSnapshot::new(move |out| {
        no_sessions.write_before_state(Store::KIND, out)?;
        store.write_and_read_back(out).map(drop)
    })
}

impl Store {
    fn write_and_read_back(&self, out: &mut dyn Write) -> io::Result<Self> {
        let version_max = self.version_max;
        let keys = ItemSource::sharing_items_with(self);
        read_while_writing(self.snapshot(), out, move |from| {
            Self::read_with_version_max(from, version_max, keys).map_err(|error| {
                let advice = "transfer leadership, and try again";
                io::Error::other(format!("it would not restore: {error}; {advice}"))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Index;
    use raft_kv_api::{Operation, Put};

    use super::*;
    use crate::{Settings, with_sessions};

    /// A store whose backup is larger than the chunks that pass between the threads.
    fn large_store() -> Sessions<Store> {
        let mut store = with_sessions(Settings::default());
        for key in ["a", "b"] {
            let put = Put::new(key, vec![7; 200_000]);
            store.execute(Index(1), &Operation::Put(put, vec![]));
        }
        store
    }

    #[test]
    fn backup_verification_shares_items_with_the_original_store() {
        let store = large_store();

        let copy = store.write_and_read_back(&mut io::sink()).unwrap();

        let address = |store: &Store| store.item(b"a").unwrap().memory_address();
        assert_eq!(address(&copy), address(&store));
    }

    #[test]
    fn verified_backup_fails_if_the_store_would_not_restore() {
        let mut store = large_store();
        store.revision = 1;
        store.backup_snapshot().write_to(&mut io::sink()).unwrap();

        let error = verified_backup(&store)
            .write_to(&mut io::sink())
            .unwrap_err();

        assert!(error.to_string().contains("would not restore"), "{error}");
    }
}
