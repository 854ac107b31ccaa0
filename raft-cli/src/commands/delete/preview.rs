//! `delete --prefix` at a terminal: shows the keys of one revision, and deletes exactly those.

use std::io::{self, Write};

use bytes::Bytes;
use raft_kv_api::{
    DELETED_MAX, Delete, KeyRange, KeyValue, Revision, Step, StepReply, Transaction, counted,
    escape,
};
use raft_kv_client::{ReadError, WriteError};

use super::{DeleteArgs, DeletionResult};
use crate::commands::history::guarded_writer::GuardedWriter;
use crate::commands::history::history_capacity::{is_compacted, revert_command};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;
use crate::paging_and_batching::{DELETION_STEP_KEYS, RangePages};
use crate::progress;

/// How many keys are shown before the confirmation prompt.
const SHOWN_KEYS_MAX: usize = 5;

/// The keys of a prefix at one revision.
pub(super) struct DeletionPreview {
    keys: KeyRange,
    revision: Revision,
    count: u64,
    /// The number of keys with a lease. `revert` does not bring them back.
    leased_count: u64,
    shown_keys: Vec<Bytes>,
    /// The keys that divide the prefix into chunks that one command can delete.
    chunk_boundaries: Vec<Bytes>,
    is_undoable: bool,
}

impl DeletionPreview {
    /// Lists the keys for a preview. None if the user lacks permission to read them, and so may
    /// only be able to delete them.
    pub(super) async fn read(
        context: &Context,
        keys: &KeyRange,
        is_undoable: bool,
    ) -> Result<Option<DeletionPreview>, Failure> {
        let client = context.client_without_deadline();
        let (revision, count) = match client.range(keys.clone()).count_only().await {
            Ok(listed) => (listed.header.revision, listed.count),
            Err(ReadError::Rejected(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        let mut preview = DeletionPreview {
            keys: keys.clone(),
            revision,
            count: 0,
            leased_count: 0,
            shown_keys: Vec::new(),
            chunk_boundaries: Vec::new(),
            is_undoable,
        };

        let bar = progress::bar_for_keys("listing", count);
        let mut pages = RangePages::new(client.range(keys.clone()).at(revision).keys_only());
        while let Some(page) = pages.next_page().await? {
            for kv in page.kvs {
                preview.add_key(kv);
            }
            bar.set_position(preview.count);
        }

        Ok(Some(preview))
    }

    fn add_key(&mut self, kv: KeyValue) {
        if self.shown_keys.len() < SHOWN_KEYS_MAX {
            self.shown_keys.push(kv.key);
        } else if self.count.is_multiple_of(DELETION_STEP_KEYS as u64) {
            self.chunk_boundaries.push(kv.key);
        }
        self.count += 1;
        self.leased_count += u64::from(kv.lease != 0);
    }

    /// Whether the keys are too many for one command, and the options allow several.
    fn needs_split(&self, args: &DeleteArgs) -> bool {
        self.count > DELETED_MAX as u64 && !args.is_atomic()
    }

    /// Shows the first keys, and fails unless the user agrees to delete all of them.
    pub(super) fn ask_for_confirmation(&self, context: &mut Context, args: &DeleteArgs) -> Outcome {
        if self.count == 0 {
            return Ok(());
        }

        for key in &self.shown_keys {
            writeln!(io::stderr(), "  {}", escape(key))?;
        }
        let others = self.count - self.shown_keys.len() as u64;
        if others > 0 {
            writeln!(io::stderr(), "  and {others} more")?;
        }

        let keys = counted(self.count, "key");
        let question = if self.needs_split(args) {
            format!(
                "{keys} are too many for one request. Delete them in several steps, although other clients can then see a partial result?"
            )
        } else {
            format!("Delete {keys}?")
        };
        confirm(context, &question)
    }

    /// Deletes the previewed keys, unless another client has changed the prefix.
    pub(super) async fn delete(
        &self,
        context: &Context,
        args: &DeleteArgs,
    ) -> Result<DeletionResult, Failure> {
        let mut deleted = DeletionResult {
            revision: self.revision,
            ..DeletionResult::default()
        };
        if self.count == 0 {
            return Ok(deleted);
        }

        // Each chunk's range begins at the prefix, because the earlier chunks are deleted by then.
        let mut chunks = Vec::new();
        if self.needs_split(args) {
            let up_to = |end: &Bytes| KeyRange::Range(self.keys.start().clone(), Some(end.clone()));
            chunks.extend(self.chunk_boundaries.iter().map(up_to));
        }
        chunks.push(self.keys.clone());

        let mut writer = GuardedWriter::new(
            context.client_without_deadline(),
            self.keys.clone(),
            self.revision,
        );

        for chunk in chunks {
            let count = deleted.count;
            let result = delete_chunk(&mut writer, chunk, args).await;
            deleted =
                result.map_err(|failure| self.partial_deletion_failure(context, failure, count))?;
            deleted.count += count;
            deleted.is_split = count > 0;
        }
        Ok(deleted)
    }

    /// Adds to a failure how many keys were deleted before it, and prints how to restore them.
    fn partial_deletion_failure(
        &self,
        context: &Context,
        mut failure: Failure,
        deleted: u64,
    ) -> Failure {
        let state = if deleted == 0 && failure.exit != Exit::Unknown {
            "nothing was deleted".to_owned()
        } else {
            format!(
                "stopped after at least {deleted} of {}",
                counted(self.count, "key")
            )
        };
        failure.message = format!("{state}: {}", failure.message);

        if failure.exit == Exit::ConditionFailed
            && let Some(hint) = &mut failure.hint
        {
            *hint += ", or with --yes to delete whatever is there";
        }
        if deleted > 0 && self.is_undoable {
            print_note(format!(
                "to go back: {}",
                revert_command(context, &self.keys, self.revision)
            ));
        }
        failure.with_keys_written(deleted)
    }

    /// Prints the `revert` command that undoes the deletion, if there is one.
    pub(super) async fn print_undo_hint(&self, context: &Context, deleted: &DeletionResult) {
        // Suggest no revert if the history cannot hold the deletion, if the deleted keys are not
        // the previewed ones (possible with --yes), or if all keys had a lease.
        if !self.is_undoable || deleted.count != self.count || self.leased_count == self.count {
            return;
        }
        let before = if deleted.is_split {
            self.revision
        } else {
            deleted.revision - 1
        };
        if is_compacted(context, before).await {
            return;
        }

        let qualifier = if self.leased_count > 0 {
            " without a lease"
        } else {
            ""
        };
        let revert = revert_command(context, &self.keys, before);
        print_note(format_args!("to bring the keys{qualifier} back: {revert}"));
    }
}

async fn delete_chunk(
    writer: &mut GuardedWriter,
    keys: KeyRange,
    args: &DeleteArgs,
) -> Result<DeletionResult, Failure> {
    let conditions = args.conditions();
    let if_locked = Step::Transaction(Transaction {
        conditions: conditions.lock().into_iter().collect(),
        then: vec![Step::Delete(Delete {
            keys,
            want_previous: args.prev,
        })],
        otherwise: Vec::new(),
    });
    let mut replies = writer.write(&[if_locked]).await?;

    let revision = writer.last_write_revision();
    if let Some(StepReply::Transaction { mut steps, .. }) = replies.pop()
        && let Some(StepReply::Deleted { count, previous }) = steps.pop()
    {
        return Ok(DeletionResult {
            count,
            revision,
            previous,
            is_split: false,
        });
    }
    let lock_is_lost = WriteError::ConditionFailed {
        current: None,
        revision,
    };
    Err(conditions.failure(b"", lock_is_lost))
}
