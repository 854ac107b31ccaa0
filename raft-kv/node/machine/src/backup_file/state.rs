//! The state in a backup, which may belong to any program.

use std::io::{self, BufReader, Read};

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_node_protocol::wire::Encoded;

use super::{BUFFER_BYTES, BackupContent, BackupError, BackupInput, Summary, read_error};
use crate::{ApplyError, Hosted, SessionSettings, Sessions, StateMachine, StateSnapshot};

/// A restored cluster cannot start at this revision: it would exceed the highest possible one, or
/// repeat revisions of the old cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a revision jump of {jump} is not possible: it must be at least 1, and no index or revision may reach 2^63 - 1"
)]
pub struct JumpTooFar {
    /// The requested increase of the revision.
    pub jump: u64,
}

/// The state of a state machine, as it has written it. Only its program can decode it.
#[derive(Clone, Debug, Default)]
pub struct EncodedState(Bytes);

impl BackupContent for Sessions<EncodedState> {
    type Summary = Summary;

    fn read(input: &BackupInput<'_>, last: LogId, _: Option<&Self>) -> Result<Self, BackupError> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, input.reader()?);
        input.read_head(&mut reader)?;

        let mut state = Self::new(EncodedState::default(), SessionSettings::default());
        let restored = state.restore(last, &mut reader);
        restored.map_err(|error| read_error(input.path, error))?;
        Ok(state)
    }

    fn hash(&self) -> u64 {
        self.state_hash()
    }

    fn summarize(&self, common: Summary) -> Summary {
        common
    }

    fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<Option<u64>, JumpTooFar> {
        // The new cluster needs indexes for its own entries.
        if at <= self.applied() || at.0 >= u64::MAX / 2 {
            return Err(JumpTooFar { jump });
        }

        self.restart_at(at);
        Ok(None)
    }

    fn to_snapshot(&self) -> StateSnapshot {
        self.snapshot()
    }
}

impl Hosted for EncodedState {
    type Image = StateSnapshot;

    fn image(&self) -> StateSnapshot {
        self.snapshot()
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
        crate::hash_of_snapshot(self.snapshot()).unwrap_or_default()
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
