//! A faulty store in memory, to show that the clients notice its faults.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Result;

use super::protocol::{Condition, Item, NoReply, Protocol};

/// A store in memory whose faults a test controls. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct FaultyStore(Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    pub(super) items: BTreeMap<String, Item>,
    pub(super) loses_next_reply: bool,
    /// Whether leases never end. Otherwise, each ends as soon as it has a key.
    pub(super) keeps_leases: bool,
    revision: u64,
}

impl FaultyStore {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

impl State {
    /// Sets a key, and returns the new revision.
    pub(super) fn put(&mut self, key: &str, value: &str) -> u64 {
        self.revision += 1;
        let item = self.items.entry(key.to_owned()).or_insert(Item {
            key: key.to_owned(),
            create_revision: self.revision,
            ..Item::default()
        });

        item.value = value.to_owned();
        item.version += 1;
        self.revision
    }
}

impl Protocol for FaultyStore {
    fn get(&mut self, key: &str) -> Result<Option<Item>> {
        Ok(self.state().items.get(key).cloned())
    }

    fn put_if(&mut self, condition: Condition<'_>, puts: &[(&str, &str)]) -> Result<bool> {
        let mut state = self.state();
        let item = |key| state.items.get(key).cloned().unwrap_or_default();
        let holds = match condition {
            Condition::Version(key, version) => item(key).version == version,
            Condition::CreateRevision(key, revision) => item(key).create_revision == revision,
        };

        if holds {
            for (key, value) in puts {
                state.put(key, value);
            }
        }
        if mem::take(&mut state.loses_next_reply) {
            return Err(NoReply::because("lost"));
        }
        Ok(holds)
    }

    fn grant(&mut self, _ttl: Duration) -> Result<String> {
        Ok("1".to_owned())
    }

    fn attach(&mut self, key: &str, _lease: &str) -> Result<bool> {
        let mut state = self.state();
        if state.keeps_leases {
            state.put(key, "");
        }
        Ok(true)
    }

    fn renew(&mut self, _lease: &str) -> Result<bool> {
        Ok(self.state().keeps_leases)
    }

    fn revoke(&mut self, _lease: &str) -> Result<()> {
        Ok(())
    }
}

/// Asserts that an outcome would end the run, with this part in its message.
#[track_caller]
pub(super) fn assert_violation<T: Debug>(outcome: Result<T>, part: &str) {
    let error = outcome.unwrap_err();
    assert!(!error.is::<NoReply>(), "{error}");
    assert!(error.to_string().contains(part), "{error}");
}
