//! `Batch`: the committed entries that a database applies in one transaction.

use std::fmt;
use std::panic::resume_unwind;

use bytes::Bytes;
use raft_core::{ClusterId, Entry, Index, LogId, Payload};
use raft_node_machine::hash::hash_chunks;
use raft_node_machine::{ApplyError, EntryReply};
use raft_node_protocol::SessionReply;
use raft_node_replica::ExpectedOutputs;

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
    pub(crate) purpose: BatchPurpose<'a>,
    pub(crate) outcome: &'a mut BatchOutcome,
}

/// What a batch does with the outputs of its commands.
pub(crate) enum BatchPurpose<'a> {
    /// The batch collects them as replies, and may end early.
    Reply {
        /// Whether the batch may end early at an entry that requests a divergence check.
        may_check_divergence: bool,
    },
    /// The batch compares them with those of an earlier build, and must not commit if one differs.
    Compare(&'a mut ExpectedOutputs),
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

impl BatchOutcome {
    fn add_reply(&mut self, reply: BatchReply, may_check_divergence: bool) {
        if let EntryReply::Machine(output) = &reply.reply {
            self.output_bytes += output.byte_count();
        }
        self.needs_divergence_check =
            may_check_divergence && reply.reply == EntryReply::Session(SessionReply::Hashed);
        self.replies.push(reply);
    }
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
    ///
    /// # Panics
    /// Unwinds if a new build replays commands after a crash, and an output differs from the
    /// original one. The node catches that, closes the database and fails to start. The transaction
    /// must not commit when it is dropped.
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
            metadata,
            outcome,
            mut purpose,
            ..
        } = self;

        for entry in self.entries {
            outcome.current_entry = entry.id;
            let Payload::Command(payload) = &entry.payload else {
                metadata.skip_entry(entry.id);
                if let BatchPurpose::Compare(expected) = &mut purpose {
                    compare_or_unwind(expected, entry.id.index, 0);
                }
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

            let reply = BatchReply {
                index: entry.id.index,
                reply,
                has_run,
            };
            match &mut purpose {
                BatchPurpose::Reply {
                    may_check_divergence,
                } => outcome.add_reply(reply, *may_check_divergence),
                BatchPurpose::Compare(expected) => {
                    compare_or_unwind(expected, reply.index, reply.output_hash());
                }
            }
            if outcome.needs_divergence_check || outcome.output_bytes >= OUTPUT_BYTES_MAX {
                break;
            }
        }

        outcome.is_complete = true;
        metadata.changed_records(self.cluster)
    }
}

/// Compares the output of a replayed entry. If it differs, unwinds past the commit of the
/// transaction, because [`Batch::run`] can return only the application's own errors.
fn compare_or_unwind(expected: &mut ExpectedOutputs, at: Index, output_hash: u64) {
    expected.add_output_hash(at, output_hash);
    if let Some(divergence) = expected.divergence() {
        // Log the reason first, because an application with `panic = "abort"` ends here.
        tracing::error!(%divergence, "this build changes outputs, so its replay is rolled back");
        resume_unwind(Box::new(divergence.to_string()));
    }
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").finish_non_exhaustive()
    }
}
