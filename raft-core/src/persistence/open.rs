//! [`Raft::open`]: bootstraps, joins or recovers a node, depending on the content of its
//! [`Storage`].

use alloc::vec::Vec;
use core::fmt;

use crate::{
    Boot, ClusterId, Config, Identity, LogId, MemberId, Membership, Raft, RecoverError, StartError,
    Storage,
};

/// A node that [`Raft::open`] has started.
#[derive(Debug)]
pub struct Opened {
    /// The node. Its new boot number is in `raft.status().identity`.
    pub raft: Raft,
    /// The state of the recorded snapshot, if the state machine is behind it. Load it before you
    /// take the first effect. It ends at `raft.status().snapshot`.
    pub state: Option<Vec<u8>>,
}

/// Why [`Raft::open`] has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpenError<E> {
    /// The storage has failed.
    Storage(E),
    /// The storage is empty, and the node cannot bootstrap or join.
    Start(StartError),
    /// The node cannot restart from the content of the storage.
    Recover(RecoverError),
    /// A job has recorded the snapshot that ends at this entry, but the storage lacks its state.
    MissingSnapshot(LogId),
    /// With snapshots on demand, the state machine has lost data: it was synced up to this entry,
    /// but now reports an earlier entry as its last.
    StateLost(LogId),
}

impl Raft {
    /// Starts `member` on its storage, and stores a new boot number there.
    ///
    /// On an empty storage, the node [bootstraps](Self::bootstrap) a cluster of `initial_members`.
    /// Without those, it [joins](Self::join) an existing one. At all later starts, it
    /// [recovers](Self::recover).
    ///
    /// `applied` is the last entry that your state machine contains. The node applies only later
    /// entries.
    ///
    /// - A state machine in memory starts empty, so pass [`LogId::ZERO`].
    /// - A state machine on disk stores the id of each entry in the same transaction as the entry's
    ///   effect, also for no-ops and memberships. Pass that id, or [`LogId::ZERO`] at first. After
    ///   it has loaded a snapshot, it stores the snapshot's [`last`](crate::Snapshot::last).
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open<S: Storage>(
        config: Config,
        cluster: ClusterId,
        member: MemberId,
        initial_members: Option<Membership>,
        storage: &mut S,
        mut applied: LogId,
    ) -> Result<Opened, OpenError<S::Error>> {
        let mut identity = Identity {
            cluster,
            member,
            boot: Boot(1),
        };
        let mut state = None;

        let raft = match (storage.load().map_err(OpenError::Storage)?, initial_members) {
            (Some(recovered), _) => {
                let snapshot = recovered.snapshot_end();
                if applied.index < snapshot.index {
                    state = Some(load_state(storage, snapshot, &config)?);
                    applied = snapshot;
                }
                identity.boot = Boot(recovered.identity().boot.0.saturating_add(1));
                Self::recover(config, identity, recovered, applied).map_err(OpenError::Recover)?
            }
            // Fail if the log is gone but the state machine is not empty, because it would apply
            // entries a second time.
            (None, _) if applied != LogId::ZERO => {
                return Err(OpenError::Recover(RecoverError::AppliedOtherEntry(applied)));
            }
            (None, Some(members)) => {
                Self::bootstrap(config, identity, members).map_err(OpenError::Start)?
            }
            (None, None) => Self::join(config, identity).map_err(OpenError::Start)?,
        };

        storage
            .save_identity(identity)
            .map_err(OpenError::Storage)?;
        Ok(Opened { raft, state })
    }
}

/// Loads the state of the recorded snapshot, for a state machine that is behind it.
fn load_state<S: Storage>(
    storage: &mut S,
    snapshot: LogId,
    config: &Config,
) -> Result<Vec<u8>, OpenError<S::Error>> {
    let is_on_demand = config.snapshots.is_some_and(|policy| policy.on_demand);
    match storage
        .load_snapshot(snapshot)
        .map_err(OpenError::Storage)?
    {
        None => Err(OpenError::MissingSnapshot(snapshot)),
        // With snapshots on demand, the only copy of that state was the state machine itself.
        Some(state) if state.is_empty() && is_on_demand => Err(OpenError::StateLost(snapshot)),
        Some(state) => Ok(state),
    }
}

impl<E: fmt::Display> fmt::Display for OpenError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage(error) => write!(f, "the storage has failed: {error}"),
            Self::Start(error) => error.fmt(f),
            Self::Recover(error) => error.fmt(f),
            Self::StateLost(last) => write!(
                f,
                "the state machine is behind its snapshot at {last}, of which there is no copy; \
                 check the applied entry that `Raft::open` gets, or replace this node if it has \
                 lost its state"
            ),
            Self::MissingSnapshot(last) => write!(
                f,
                "the storage lacks the state of its snapshot at {last}; call `save_snapshot` for \
                 each snapshot that the node takes or receives"
            ),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for OpenError<E> {}
