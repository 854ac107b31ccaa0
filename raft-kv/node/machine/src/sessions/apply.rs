//! Applies log entries to the session table.
//!
//! The owner of a table passes each entry to exactly one of [`SessionTable::skip`],
//! [`SessionTable::apply_session_command`], [`SessionTable::apply_once`] and
//! [`SessionTable::upgrade_toolkit_version`]. They panic if it is not the next entry.

use std::fmt;

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_node_protocol::SessionReply;
use raft_node_protocol::release::{FormatVersions, RELEASE};
use raft_node_protocol::wire::{self, CommandSender, Encoded};

use super::table::{CommandDecision, SessionTable};
use super::{EntryReply, combine_state_hashes};
use crate::ApplyError;

/// The kind and the content of the command in a log entry.
#[derive(Debug)]
pub enum EntryContent<'a> {
    /// An operation of the state machine, for [`SessionTable::apply_once`].
    Operation(CommandSender<'a>, Bytes),
    /// A command for the session layer, for [`SessionTable::apply_session_command`].
    Session(CommandSender<'a>),
    /// A new toolkit version, for [`SessionTable::upgrade_toolkit_version`].
    ToolkitVersion(u8),
}

/// Decodes the payload of an entry, after checking that the current versions allow its command.
///
/// # Errors
/// This release cannot apply the entry.
#[inline]
pub fn decode_entry_content(
    at: LogId,
    payload: &Bytes,
    in_force: FormatVersions,
) -> Result<EntryContent<'_>, ApplyError> {
    if let Some(version) = wire::decode_toolkit_upgrade(payload) {
        return Ok(EntryContent::ToolkitVersion(version));
    }

    let apply_error = |reason: &dyn fmt::Display| ApplyError(format!("entry {at}: {reason}"));
    let header = wire::command_header(payload).map_err(|error| apply_error(&error))?;
    // Check the format before decoding the rest, because only the header is the same in all
    // formats.
    if header.format > in_force.toolkit {
        return Err(apply_error(&format_args!(
            "its command has format {}, and toolkit version {} is in force; a member runs a release that is too new for this cluster",
            header.format, in_force.toolkit
        )));
    }

    // Fail on a command that needs a newer cluster version than the current one. A correct leader
    // never appends one.
    if header.cluster_version > in_force.cluster {
        return Err(apply_error(&format_args!(
            "its command needs cluster version {}, and {} is in force; a member runs a release that is too new for this cluster",
            header.cluster_version, in_force.cluster
        )));
    }

    match wire::split_command(payload).map_err(|error| apply_error(&error))? {
        (sender, Some(operation)) => Ok(EntryContent::Operation(sender, operation)),
        (sender, None) => Ok(EntryContent::Session(sender)),
    }
}

impl SessionTable {
    /// The current toolkit version, which covers the formats that this library adds to any state
    /// machine. The session table stores it, because every kind of state has one.
    #[must_use]
    pub fn toolkit_version(&self) -> u8 {
        self.toolkit_version
    }

    /// Applies the entry that upgrades the toolkit version.
    ///
    /// # Errors
    /// The version is above `version_max`. Then the entry does not count as applied.
    pub fn upgrade_toolkit_version(
        &mut self,
        at: LogId,
        version: u8,
        version_max: u8,
    ) -> Result<EntryReply, ApplyError> {
        if version > version_max {
            return Err(ApplyError(format!(
                "entry {at}: the cluster moves on to toolkit version {version}, but release {RELEASE} supports up to {version_max}; start a newer release on this data directory"
            )));
        }

        self.skip(at.index);
        // Never lower the version: two leaders may have proposed different upgrades.
        self.toolkit_version = self.toolkit_version.max(version);
        Ok(EntryReply::Machine(Encoded::default()))
    }

    /// The index of the last applied log entry.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// A hash of the applied index, the sessions, and the hash of the rest of the state.
    #[must_use]
    pub fn combined_state_hash(&self, state: u64) -> u64 {
        combine_state_hashes(self.applied, self.hash(), state)
    }

    /// Like [`combined_state_hash`](Self::combined_state_hash), but without the cached replies, for the divergence
    /// check. Equal replies may have different bytes, and were already compared as outputs.
    #[must_use]
    pub fn hash_without_replies(&self, state: u64) -> u64 {
        combine_state_hashes(self.applied, self.session_hash.value(), state)
    }

    /// Advances the applied index over an entry that changes no session.
    pub fn skip(&mut self, at: Index) {
        self.assert_is_next_index(at);
        self.applied = at;
    }

    /// Opens or ends a session. If the reply is [`SessionReply::Hashed`], the entry asks the caller
    /// to hash its state instead.
    pub fn apply_session_command(&mut self, at: Index, sender: CommandSender<'_>) -> SessionReply {
        self.assert_is_next_index(at);
        self.applied = at;

        match (sender.numbers.session, sender.numbers.sequence) {
            (0, 1..) => SessionReply::Hashed,
            (0, 0) => SessionReply::Registered {
                session: self.register(at.0, sender.user),
            },
            (session, _) => self.end_as_user(session, sender.user),
        }
    }

    /// Calls `apply` and caches its output, unless the command's session rejects it or identifies
    /// it as a retry.
    ///
    /// # Errors
    /// An error of `apply`. Then the entry does not count as applied.
    #[inline]
    pub fn apply_once(
        &mut self,
        at: Index,
        sender: CommandSender<'_>,
        apply: impl FnOnce() -> Result<Encoded, ApplyError>,
    ) -> Result<EntryReply, ApplyError> {
        self.assert_is_next_index(at);

        // Apply a command without a session directly, without deduplication. It comes from the
        // leader itself, and is never retried or is idempotent.
        let reply = if sender.numbers.session == 0 {
            EntryReply::Machine(apply()?)
        } else if let CommandDecision::Reply(reply) = self.begin_command(at.0, sender) {
            reply
        } else {
            let output = apply()?;
            self.cache_reply(sender.numbers, &output);
            EntryReply::Machine(output)
        };

        self.applied = at;
        Ok(reply)
    }

    /// Ends all sessions, and continues after the entry `at` of another log. A retry from the old
    /// log is never applied a second time: the ids of new sessions are indexes after `at`, which
    /// must be after all that the old log ever had.
    pub fn restart_at(&mut self, at: Index) {
        *self = self.without_sessions();
        self.applied = at;
    }

    /// Returns a copy of the table in which all sessions have ended.
    #[must_use]
    pub fn without_sessions(&self) -> Self {
        Self::new(self.settings(), self.applied).with_toolkit_version(self.toolkit_version)
    }

    /// Sets the toolkit version, for a table that is written before a state of that version.
    #[must_use]
    pub fn with_toolkit_version(mut self, version: u8) -> Self {
        self.toolkit_version = version;
        self
    }

    #[inline]
    fn assert_is_next_index(&self, index: Index) {
        // Panic on a skipped or repeated entry, because the replica would silently diverge from the
        // others.
        assert!(
            index == self.applied.next(),
            "entry {index} was to be applied after entry {}",
            self.applied
        );
    }
}
