//! The metadata records that a node keeps in the database: its position in the log, and the client
//! sessions.
//!
//! # Format
//!
//! The record with the key 0 is the *head*. All numbers are little-endian.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | the version of this format: the toolkit version in force, plus 1 |
//! | 16 | the cluster id; zeros until the first entry is applied |
//! | 8, 8 | the index and the term of the last applied entry |
//! | 2 | the cluster version |
//! | 8 | the incarnation of the node that has written this |
//! | 8 | the applied index when that node copied the database from another node; otherwise 0 |
//! | | the head of the sessions, as in a snapshot |
//! | 4 | the CRC-32C of all bytes before |
//!
//! Every other record is a session, encoded as in a snapshot, with its id as the key. The head has
//! the number of sessions and their hash.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use raft_core::{ClusterId, Incarnation, Index, LogId};
use raft_node_machine::{
    ApplyError, EntryContent, EntryReply, SessionSettings, SessionTable, decode_entry_content,
};
use raft_node_protocol::SessionId;
use raft_node_protocol::release::FormatVersions;
use raft_node_protocol::wire::encode_leader_command;

use crate::erased_database::Failure;
use crate::{Command, Record};

const HEAD_RECORD_KEY: u64 = 0;

/// The last entry that a database has applied, with its cluster and format versions at that entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedPosition {
    /// The cluster that the database belongs to. It is unknown in a new or restored database.
    pub(crate) cluster: ClusterId,
    pub(crate) applied: LogId,
    /// The cluster version and the toolkit version that are active after the last applied entry.
    pub(crate) versions: FormatVersions,
    pub(crate) session_count: usize,
    /// The applied index at which this node copied the database from another node, or 0.
    pub(crate) copied_at: Index,
}

/// The in-memory copy of the node's metadata records. During a batch it is ahead of the database,
/// so it must be reloaded if the batch fails.
pub(crate) struct NodeMetadata {
    cluster: ClusterId,
    applied: LogId,
    sessions: SessionTable,
    /// The cluster version: the version of commands that all members have agreed to use.
    cluster_version: u16,
    /// The newest format versions that the application supports.
    supported_versions: FormatVersions,
    /// The sessions that have a record in the database.
    stored_sessions: BTreeSet<SessionId>,
    /// The applied index at which the session records were last written.
    stored_index: Index,
    /// The incarnation of the node that has applied the entries after `copied_at`.
    pub(crate) owner: Incarnation,
    copied_at: Index,
}

impl NodeMetadata {
    /// Creates the metadata of a database that has applied nothing.
    pub(crate) fn new(supported_versions: FormatVersions) -> Self {
        Self {
            cluster: ClusterId::UNKNOWN,
            applied: LogId::ZERO,
            sessions: empty_session_table(Index::ZERO),
            cluster_version: 1,
            supported_versions,
            stored_sessions: BTreeSet::new(),
            stored_index: Index::ZERO,
            owner: Incarnation(0),
            copied_at: Index::ZERO,
        }
    }

    pub(crate) fn load(
        mut records: Vec<(u64, Vec<u8>)>,
        supported: FormatVersions,
    ) -> Result<Self, Failure> {
        records.sort_unstable_by_key(|(key, _)| *key);
        let Some(((first_key, head), sessions)) = records.split_first() else {
            return Err(Failure::other(
                "no node has created this database, so it is not known which commands it contains; \
                 move it away, and the node builds its own from the log and from the other members. \
                 To start a new cluster with its content, restore or import it into an empty data \
                 directory",
            ));
        };

        if *first_key != HEAD_RECORD_KEY {
            return Err(Failure::corrupt(
                "the record of the last applied entry is missing",
            ));
        }

        let mut metadata = Self::new(supported);
        let mut encoded_sessions = metadata.decode_head(head)?.to_vec();
        for (id, session) in sessions {
            encoded_sessions.extend_from_slice(session);
            metadata.stored_sessions.insert(*id);
        }
        metadata.stored_index = metadata.applied.index;

        let restored =
            SessionTable::from_chunks(metadata.applied.index, supported.toolkit, &encoded_sessions);
        metadata.sessions = restored
            .map_err(|reason| Failure::corrupt(reason).context("the sessions are unreadable"))?;

        // A record under a wrong key would stay behind when its session changes or ends.
        if !metadata
            .stored_sessions
            .iter()
            .all(|id| metadata.sessions.contains(*id))
        {
            return Err(Failure::corrupt(
                "the record of a session has the wrong key",
            ));
        }
        Ok(metadata)
    }

    /// Decodes the head record into `self`. Returns its remaining bytes, which are the head of the
    /// session table.
    fn decode_head<'a>(&mut self, head: &'a [u8]) -> Result<&'a [u8], Failure> {
        let corrupt_error = || Failure::corrupt("the record of the last applied entry is corrupt");
        let (mut fields, checksum) = head.split_last_chunk().ok_or_else(corrupt_error)?;
        if crc32c::crc32c(fields) != u32::from_le_bytes(*checksum) {
            return Err(corrupt_error());
        }

        let format = fields.try_get_u8().map_err(|_| corrupt_error())?;
        if format < 2 || format - 1 > self.supported_versions.toolkit {
            return Err(Failure::other(
                "another release of the program has written it; start that release",
            ));
        }

        let mut decode = || {
            fields.try_copy_to_slice(&mut self.cluster.0)?;
            self.applied = LogId::new(fields.try_get_u64_le()?, fields.try_get_u64_le()?);
            self.cluster_version = fields.try_get_u16_le()?;
            self.owner = Incarnation(fields.try_get_u64_le()?);
            fields.try_get_u64_le().map(Index)
        };
        self.copied_at = decode().map_err(|_| corrupt_error())?;
        if self.cluster_version > self.supported_versions.cluster {
            return Err(Failure::other(NEWER_RELEASE_MESSAGE));
        }
        Ok(fields)
    }

    fn encode_head(&self) -> Vec<u8> {
        let mut head = vec![self.sessions.toolkit_version() + 1];
        head.put_slice(&self.cluster.0);
        head.put_u64_le(self.applied.index.0);
        head.put_u64_le(self.applied.term.0);
        head.put_u16_le(self.cluster_version);
        head.put_u64_le(self.owner.0);
        head.put_u64_le(self.copied_at.0);
        self.sessions.encode_head(&mut head);
        head.put_u32_le(crc32c::crc32c(&head));
        head
    }

    /// Sets the node that owns the database. A database with another owner counts as a copy,
    /// whether it was fetched or put there by hand. Until a batch has stored the new owner, each
    /// start detects the copy again.
    pub(crate) fn set_owner(&mut self, owner: Incarnation) {
        if self.cluster == ClusterId::UNKNOWN {
            // Do not mark a new or restored database as copied, because all members begin with the
            // same initial state.
            self.copied_at = Index::ZERO;
        } else if self.owner != owner {
            self.copied_at = self.applied.index;
        }
        self.owner = owner;
    }

    pub(crate) fn position(&self) -> AppliedPosition {
        AppliedPosition {
            cluster: self.cluster,
            applied: self.applied,
            versions: self.versions(),
            session_count: self.sessions.session_count(),
            copied_at: self.copied_at,
        }
    }

    fn versions(&self) -> FormatVersions {
        FormatVersions {
            cluster: self.cluster_version,
            toolkit: self.sessions.toolkit_version(),
        }
    }

    /// Returns a hash of the applied index, the sessions and the cluster version.
    pub(crate) fn hash(&self) -> u64 {
        self.sessions
            .hash_without_replies(self.cluster_version.into())
    }

    /// Advances the applied index over an entry that contains no command.
    pub(crate) fn skip_entry(&mut self, at: LogId) {
        self.sessions.skip(at.index);
        self.applied = at;
    }

    /// Applies a command, unless its session shows that it is a retry. Returns `None` if `apply`
    /// returns `None`, which means that the database has failed.
    ///
    /// # Errors
    /// This release does not know the command. Then nothing has changed.
    pub(crate) fn apply(
        &mut self,
        at: LogId,
        payload: &Bytes,
        apply: &mut dyn FnMut(Command<'_>) -> Option<Bytes>,
    ) -> Result<Option<EntryReply>, ApplyError> {
        let (sender, bytes) = match decode_entry_content(at, payload, self.versions())? {
            EntryContent::Operation(sender, bytes) => (sender, bytes),
            EntryContent::Session(sender) => {
                self.applied = at;
                let reply = self.sessions.apply_session_command(at.index, sender);
                return Ok(Some(EntryReply::Session(reply)));
            }
            EntryContent::ToolkitVersion(version) => {
                let version_max = self.supported_versions.toolkit;
                let reply = self
                    .sessions
                    .upgrade_toolkit_version(at, version, version_max)?;
                self.applied = at;
                return Ok(Some(reply));
            }
        };

        let mut has_failed = false;
        let reply = self.sessions.apply_once(at.index, sender, || {
            // A command with neither a session nor a sequence number is the node's own version
            // upgrade.
            if sender.numbers.session == 0 && sender.numbers.sequence == 0 {
                self.cluster_version = self.cluster_version.max(decode_upgrade_version(
                    &bytes,
                    self.supported_versions.cluster,
                )?);
                return Ok(Bytes::new().into());
            }

            let output = apply(Command {
                bytes: &bytes,
                index: at.index.0,
                version: self.cluster_version,
            });
            has_failed = output.is_none();
            Ok(output.unwrap_or_default().into())
        })?;

        self.applied = at;
        Ok((!has_failed).then_some(reply))
    }

    /// Ends all sessions, and continues after the entry `at` of a new cluster.
    pub(crate) fn reset_for_new_cluster(&mut self, at: LogId) {
        self.sessions.restart_at(at.index);
        self.applied = at;
    }

    /// Sets the cluster id, and returns the records that have changed since the last call.
    pub(crate) fn changed_records(&mut self, cluster: ClusterId) -> Vec<Record> {
        self.cluster = cluster;
        let mut records = vec![Record {
            key: HEAD_RECORD_KEY,
            value: Some(self.encode_head()),
        }];

        for (key, session) in self
            .sessions
            .encode_sessions_changed_after(self.stored_index)
        {
            self.stored_sessions.insert(key);
            let value = Some(session);
            records.push(Record { key, value });
        }
        self.stored_index = self.applied.index;

        // Delete the records of ended sessions. Comparing the counts first avoids the search in
        // most batches.
        if self.stored_sessions.len() > self.sessions.session_count() {
            let has_ended = |id: &SessionId| !self.sessions.contains(*id);
            let ended = self.stored_sessions.extract_if(.., has_ended);
            records.extend(ended.map(|key| Record { key, value: None }));
        }
        records
    }
}

const NEWER_RELEASE_MESSAGE: &str =
    "a newer release of the program has written it; start that release";

/// Returns an empty session table at the index `applied`.
pub(crate) fn empty_session_table(applied: Index) -> SessionTable {
    SessionTable::new(SessionSettings::default(), applied)
}

/// Encodes the command with which a leader upgrades the cluster version. Its payload is the new
/// version, little-endian.
pub(crate) fn upgrade_command(current_version: u16, version: u16) -> Bytes {
    encode_leader_command(
        current_version,
        &Bytes::copy_from_slice(&version.to_le_bytes()),
    )
}

/// Decodes the version in an `upgrade_command`. Fails if the application does not support it.
fn decode_upgrade_version(command: &[u8], version_max: u16) -> Result<u16, ApplyError> {
    match command.try_into().map(u16::from_le_bytes) {
        Ok(version) if version <= version_max => Ok(version),
        _ => Err(ApplyError(NEWER_RELEASE_MESSAGE.into())),
    }
}

#[cfg(test)]
mod tests;
