//! `Batch`: the committed entries that a database applies in one transaction.

use std::fmt;

use bytes::Bytes;
use raft_core::{ClusterId, Entry, Index, LogId, Payload};
use raft_node_machine::hash::hash_chunks;
use raft_node_machine::{ApplyError, EntryReply};
use raft_node_protocol::SessionReply;

use crate::records::NodeMetadata;

/// The total size of outputs at which a batch ends early. All outputs stay in memory until the
/// batch ends.
const OUTPUT_BYTES_MAX: usize = 16 << 20;

/// The committed commands that a [`Database`](crate::Database) applies in one transaction. A batch
/// may be empty.
pub struct Batch<'a> {
    pub(crate) metadata: &'a mut NodeMetadata,
    pub(crate) cluster: ClusterId,
    pub(crate) entries: &'a mut dyn Iterator<Item = &'a Entry>,
    /// Whether the batch may end early at an entry that requests a divergence check.
    pub(crate) may_check_divergence: bool,
    pub(crate) outcome: &'a mut BatchOutcome,
}

/// A committed command.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Command<'a> {
    /// The command, as it was proposed.
    pub bytes: &'a Bytes,
    /// The index of its log entry. It is the same on every node, and higher for each command.
    pub index: u64,
    /// The cluster version: the version of commands that all members have agreed to use. See
    /// [`Database::release`](crate::Database::release).
    pub version: u16,
}

/// An update to the metadata that the node keeps in your database: the last applied entry, and the
/// outputs that are cached for client retries. Store these key-value records in a separate table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key of the record, which is less than 2⁶³.
    pub key: u64,
    /// The new value. It is usually small, and at most about 2 MiB. None removes the key.
    pub value: Option<Vec<u8>>,
}

/// The replies and the progress of a batch, collected while it runs.
#[derive(Debug, Default)]
pub(crate) struct BatchOutcome {
    /// Whether the batch has ended, and has handed its metadata records to the database.
    pub(crate) is_complete: bool,
    /// The entry that the batch has processed most recently.
    pub(crate) current_entry: LogId,
    pub(crate) replies: Vec<BatchReply>,
    output_bytes: usize,
    /// Whether the batch has ended early at an entry that requests a divergence check.
    pub(crate) needs_divergence_check: bool,
    /// Why this release cannot apply the entry after the batch.
    pub(crate) unknown_command: Option<ApplyError>,
}

/// The reply to an entry of a batch.
#[derive(Debug)]
pub(crate) struct BatchReply {
    pub(crate) index: Index,
    pub(crate) reply: EntryReply,
    /// Whether the database has executed the command, which is false for a retry. The divergence
    /// check skips the replies to retries, because one member may have evicted a cached reply that
    /// another still has.
    pub(crate) has_run: bool,
}

impl BatchReply {
    /// The hash of the output, for the divergence check.
    pub(crate) fn output_hash(&self) -> u64 {
        match &self.reply {
            EntryReply::Machine(output) if self.has_run && output.byte_count() > 0 => {
                hash_chunks([&output.whole()[..]])
            }
            _ => 0,
        }
    }
}

impl Batch<'_> {
    /// Passes each command to `apply`, which returns an output of at most 2 MiB. Retries of
    /// commands that were already applied are skipped. Returns the node's metadata
    /// [records](Record), which you must store in the same transaction.
    ///
    /// `apply` must be deterministic: it may depend only on the command and the database's content.
    /// It must not use a clock or random numbers, or depend on batch boundaries, which differ
    /// between nodes.
    ///
    /// # Errors
    /// The first error of `apply`. Then roll the transaction back.
    pub fn run<O: Into<Bytes>, E>(
        self,
        mut apply: impl FnMut(Command<'_>) -> Result<O, E>,
    ) -> Result<Vec<Record>, E> {
        let mut failure = None;
        let records = self.run_entries(&mut |command| {
            let output = apply(command).map_err(|error| failure = Some(error)).ok()?;
            Some(output.into())
        });
        failure.map_or(Ok(records), Err)
    }

    /// Applies entries until the batch ends. Returns the changed metadata records, or no records if
    /// `apply` returns `None` because the database has failed.
    fn run_entries(self, apply: &mut dyn FnMut(Command<'_>) -> Option<Bytes>) -> Vec<Record> {
        let Self {
            metadata, outcome, ..
        } = self;

        for entry in self.entries {
            outcome.current_entry = entry.id;
            let Payload::Command(payload) = &entry.payload else {
                metadata.skip_entry(entry.id);
                continue;
            };

            let mut has_run = false;
            let mut apply = |command: Command<'_>| {
                has_run = true;
                apply(command)
            };
            let reply = match metadata.apply(entry.id, payload, &mut apply) {
                Ok(Some(reply)) => reply,
                Ok(None) => return Vec::new(),
                // The entries before the unknown command are still applied, as on a node that has
                // received them in a separate batch.
                Err(error) => {
                    outcome.unknown_command = Some(error);
                    break;
                }
            };

            if let EntryReply::Machine(output) = &reply {
                outcome.output_bytes += output.byte_count();
            }
            outcome.needs_divergence_check =
                self.may_check_divergence && reply == EntryReply::Session(SessionReply::Hashed);
            outcome.replies.push(BatchReply {
                index: entry.id.index,
                reply,
                has_run,
            });
            if outcome.needs_divergence_check || outcome.output_bytes >= OUTPUT_BYTES_MAX {
                break;
            }
        }

        outcome.is_complete = true;
        metadata.changed_records(self.cluster)
    }
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").finish_non_exhaustive()
    }
}
