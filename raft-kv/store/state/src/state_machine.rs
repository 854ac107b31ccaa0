//! Implements [`StateMachine`] for the store, and wraps it in client sessions.

use std::io;

use bytes::Bytes;
use raft_core::{Index, LogId, Term};
use raft_kv_api::wire;
use raft_kv_api::{
    Command, CommandReply, KeyRange, LeaseId, Operation, PARTS_MAX, Reply, Revision,
    SetClusterVersion,
};
use raft_node_machine::backup_file::{JumpTooFar, RESTORED_INDEX_AND_REVISION_END};
use raft_node_machine::{
    ApplyError, EntryReply, HostedMachine, SessionSettings, Sessions, StateMachine, StateSnapshot,
};
use raft_node_protocol::StateKind;
use raft_node_protocol::release::{RELEASE, Release};
use raft_node_protocol::wire::packed;
use raft_node_protocol::wire::{DecodeError, Encoded};

use crate::access::required_permissions::Requirement;
use crate::history::History;
use crate::{Settings, Store};

/// Creates an empty store wrapped in client sessions, which is the state that nodes replicate.
#[must_use]
pub fn with_sessions(settings: Settings) -> Sessions<Store> {
    Sessions::new(Store::new(settings), SessionSettings::default())
}

/// Decodes the outcome of a log entry into the store's reply, or the session layer's reply.
///
/// # Errors
/// If another state machine has encoded the reply.
pub fn decode_reply(outcome: &EntryReply) -> Result<Reply, DecodeError> {
    match outcome {
        EntryReply::Session(reply) => Ok(Reply::Session(*reply)),
        EntryReply::Machine(reply) => CommandReply::decode(reply).map(Reply::Command),
    }
}

/// Methods of `Sessions<Store>` that other state machines with sessions do not have.
pub trait StoreSessions {
    /// Encodes and applies a command, and decodes the reply.
    ///
    /// # Errors
    /// Like [`StateMachine::apply`].
    ///
    /// # Panics
    /// If `at` is not the entry after the last applied one.
    fn apply_command(&mut self, at: LogId, command: &Command) -> Result<Reply, ApplyError>;

    /// Turns the store into the initial state of a new cluster, whose last applied entry is `at`.
    /// Increases the revision by `jump`, so that no revision of the old cluster can refer to
    /// another state. Keys keep their revisions. All sessions end, so a retry from the old cluster
    /// is never applied again.
    ///
    /// # Errors
    /// If the index or the revision would be too high, or `at` is not after the last
    /// applied entry. Then nothing has changed.
    fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<(), JumpTooFar>;
}

impl StoreSessions for Sessions<Store> {
    fn apply_command(&mut self, at: LogId, command: &Command) -> Result<Reply, ApplyError> {
        let outcome = self.apply(at, &wire::encode_command(command))?;
        decode_reply(&outcome).map_err(|error| ApplyError(error.to_string()))
    }

    fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<(), JumpTooFar> {
        let revision = self.revision.saturating_add(jump);
        let highest = revision.max(at.0).max(self.rules.version());
        if at <= self.applied() || highest >= RESTORED_INDEX_AND_REVISION_END {
            return Err(JumpTooFar { jump });
        }

        self.revision = revision;
        // Discard the history, so that clients of the old cluster cannot continue their watches and
        // reads.
        self.history = History::beginning_at(revision);
        // Clear the alarms, because they refer to the members of the old cluster.
        self.alarms.clear();
        self.full_mark = None;
        self.restart_at(at);
        Ok(())
    }
}

impl StateMachine for Store {
    /// An encoded [`CommandReply`].
    type Output = Encoded;

    fn apply(&mut self, at: LogId, operation: &Bytes) -> Result<Encoded, ApplyError> {
        self.apply_as_user(at, &[], operation)
    }

    fn release(&self) -> Release {
        Release::new(RELEASE, self.version_max)
    }

    fn version(&self) -> u16 {
        self.cluster_version
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        let upgrade = Operation::SetClusterVersion(SetClusterVersion {
            version,
            release: RELEASE.to_owned(),
        });
        Some(packed::pack_contiguous(&upgrade))
    }

    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        Store::tick(self, leading, elapsed_ms)
            .into_iter()
            .map(|operation| packed::pack_contiguous(&operation))
            .collect()
    }

    fn state_hash(&self) -> Option<u64> {
        Some(Store::state_hash(self))
    }

    fn snapshot(&self) -> StateSnapshot {
        let store = self.clone();
        StateSnapshot::new(move |out| store.write_to(out))
    }

    fn empty(&self) -> Self {
        Self::with_version_max(self.settings, self.version_max)
    }

    fn restore(&mut self, _: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        *self = Self::read_with_version_max(
            from,
            self.version_max,
            std::mem::take(&mut self.item_source),
        )?;
        Ok(())
    }
}

impl Store {
    /// Advances the revision of a restored store to at least `revision`, and discards the history.
    pub fn skip_to_revision(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
        self.discard_history();
    }

    /// Removes keys, and leases with their keys, from the store of a backup. This creates no
    /// revision, so [`start_new_cluster`](StoreSessions::start_new_cluster) must follow.
    pub fn remove_before_restore(&mut self, keys: Vec<Bytes>, leases: &[LeaseId]) {
        let remove = |store: &mut Self, key| store.delete(&KeyRange::Key(key), &mut Vec::new());
        for key in keys {
            remove(self, key);
        }
        for &lease in leases {
            for key in self.leases.remove(lease).unwrap_or_default() {
                remove(self, key);
            }
        }
    }

    /// Prefetches the keys of the operations that are applied next into the CPU caches.
    pub fn prefetch<'a>(&self, operations: impl Iterator<Item = &'a [u8]>) {
        let keys: Vec<&[u8]> = operations.filter_map(wire::peek_put_key).collect();
        // Prefetch only for several keys. A single lookup has no other cache misses to overlap
        // with.
        if keys.len() > 1 {
            self.keys.prefetch(&keys);
        }
    }
}

impl HostedMachine for Store {
    const KIND: StateKind = StateKind::Store;

    fn apply_as_user(
        &mut self,
        at: LogId,
        user: &[u8],
        operation: &Bytes,
    ) -> Result<Encoded, ApplyError> {
        let operation: Operation = packed::unpack("operation", operation, PARTS_MAX)
            .map_err(|error| ApplyError(format!("entry {at}: {error}")))?;
        // Check the version before anything changes, so that a newer release can resume at this
        // entry.
        if let Operation::SetClusterVersion(SetClusterVersion { version, release }) = &operation
            && *version > self.version_max
        {
            return Err(ApplyError(format!(
                "entry {at}: the cluster moves on to version {version}, but this release, {RELEASE}, supports up to {}; start raft-kv \
                 {release} or later on this data directory",
                self.version_max
            )));
        }

        Ok(self.execute_as_user(at.index, user, &operation).encode())
    }

    fn allows_session_command(&self, user: &[u8], is_divergence_check: bool) -> bool {
        // A divergence check needs an admin, because it makes every node hash its whole state.
        let requirement = if is_divergence_check {
            Requirement::Admin
        } else {
            Requirement::KnownUser
        };
        self.authorize(user, |check| check(requirement)).is_ok()
    }

    fn is_auth_enabled(&self) -> bool {
        self.rules.is_auth_enabled()
    }
}
