//! The state in a backup, which may belong to any program.

use std::io::{self, Read};

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_kv_store::wire::Encoded;
use raft_kv_store::{
    ApplyError, JumpTooFar, SessionSettings, Sessions, StateMachine, StateSnapshot, Store,
};

/// The state in a backup.
#[derive(Clone, Debug)]
pub enum BackupState {
    /// The key-value store.
    Store(Sessions<Store>),
    /// Another state machine.
    Other(Sessions<EncodedState>),
}

/// The state of another state machine than the store. Only its program can decode it.
#[derive(Clone, Debug, Default)]
pub struct EncodedState(Bytes);

impl BackupState {
    /// Reads the state of another state machine than the store.
    pub(super) fn read_other(last: LogId, from: &mut dyn Read) -> io::Result<Self> {
        let mut state = Sessions::new(EncodedState::default(), SessionSettings::default());
        state.restore(last, from)?;
        Ok(Self::Other(state))
    }

    /// Makes this the initial state of another cluster, after its entry `at`. Returns the revision
    /// of a store. See [`Sessions::start_new_cluster`].
    ///
    /// # Errors
    /// If the index or the revision would be too high.
    pub fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<Option<u64>, JumpTooFar> {
        match self {
            Self::Store(store) => {
                store.start_new_cluster(at, jump)?;
                Ok(Some(store.revision()))
            }
            // The new cluster needs indexes for its own entries.
            Self::Other(state) if at > state.applied() && at.0 < u64::MAX / 2 => {
                state.restart_at(at);
                Ok(None)
            }
            Self::Other(_) => Err(JumpTooFar { jump }),
        }
    }

    /// Opens access to a store. Other state machines have no access document.
    pub fn open_access(&mut self) {
        if let Self::Store(store) = self {
            store.open_access();
        }
    }

    /// The state, to be written to a snapshot.
    #[must_use]
    pub fn snapshot(&self) -> StateSnapshot {
        match self {
            Self::Store(store) => store.snapshot(),
            Self::Other(state) => state.snapshot(),
        }
    }

    pub(super) fn hash(&self) -> u64 {
        match self {
            Self::Store(store) => store.state_hash(),
            Self::Other(state) => state.state_hash(),
        }
    }
}

impl StateMachine for EncodedState {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<Encoded, ApplyError> {
        let why = "only the program that created this state can apply commands to it";
        Err(ApplyError(why.into()))
    }

    fn state_hash(&self) -> u64 {
        // Writing to memory cannot fail.
        raft_kv_store::hash_of_snapshot(self.snapshot()).unwrap_or_default()
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.0.clone();
        StateSnapshot::new(move |out| out.write_all(&state))
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = Vec::new();
        from.read_to_end(&mut state)?;
        self.0 = state.into();
        Ok(())
    }
}
