//! Starts a node on a [`Storage`], with the steps that every driver needs, in their order.

use alloc::vec::Vec;
use core::fmt;

use crate::{
    Boot, ClusterId, Config, Identity, LogId, MemberId, Membership, Raft, RecoverError, StartError,
    Storage,
};

/// A node that [`Raft::open`] has started.
#[derive(Debug)]
pub struct Opened {
    /// The node.
    pub raft: Raft,
    /// The state of the recorded snapshot, if the state machine needs it. Load it before you take
    /// the first effect.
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
}

impl Raft {
    /// Starts `member` on its storage, and stores a new boot number there.
    ///
    /// On an empty storage, the node [bootstraps](Self::bootstrap) a cluster of `initial_members`.
    /// Without those, it [joins](Self::join) an existing one. At all later starts, it
    /// [recovers](Self::recover).
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open<S: Storage>(
        config: Config,
        cluster: ClusterId,
        member: MemberId,
        initial_members: Option<Membership>,
        storage: &mut S,
    ) -> Result<Opened, OpenError<S::Error>> {
        let mut identity = Identity {
            cluster,
            member,
            boot: Boot(1),
        };
        let mut applied = storage
            .applied()
            .map_err(OpenError::Storage)?
            .unwrap_or(LogId::ZERO);
        let mut state = None;

        let raft = match (storage.load().map_err(OpenError::Storage)?, initial_members) {
            (Some(recovered), _) => {
                if applied.index < recovered.snapshot_end().index {
                    applied = recovered.snapshot_end();
                    let loaded = storage.load_snapshot(applied).map_err(OpenError::Storage)?;
                    state = Some(loaded.ok_or(OpenError::MissingSnapshot(applied))?);
                }
                identity.boot = Boot(recovered.identity().boot.0.saturating_add(1));
                Self::recover(config, identity, recovered, applied).map_err(OpenError::Recover)?
            }
            // The log is gone, and the state machine would get its entries a second time.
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

impl<E: fmt::Display> fmt::Display for OpenError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage(error) => write!(f, "the storage has failed: {error}"),
            Self::Start(error) => error.fmt(f),
            Self::Recover(error) => error.fmt(f),
            Self::MissingSnapshot(last) => write!(
                f,
                "the storage lacks the state of its snapshot at {last}; call `save_snapshot` for \
                 each snapshot that the node takes or receives"
            ),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for OpenError<E> {}
