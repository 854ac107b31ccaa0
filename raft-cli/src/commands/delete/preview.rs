//! `delete --prefix` at a terminal: shows the keys of one revision, and deletes exactly those.

use std::io::{self, Write};

use bytes::Bytes;
use raft_kv_api::{
    DELETED_MAX, Delete, KeyRange, KeyValue, Revision, Step, StepReply, Transaction, counted,
    escape,
};
use raft_kv_client::{ReadError, WriteError};

use super::{DeleteArgs, Deleted};
use crate::commands::past::undo::{is_compacted, revert_command};
use crate::commands::past::writer::Writer;
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::many_keys::Pages;
use crate::output::note;
use crate::progress;

/// How many keys are shown before the confirmation prompt.
const SHOWN_MAX: usize = 5;

/// The keys of a prefix at one revision.
pub(super) struct Preview {
    keys: KeyRange,
    revision: Revision,
    count: u64,
    /// The number of keys with a lease. `revert` does not bring them back.
    leased: u64,
    shown: Vec<Bytes>,
    /// The keys that divide the prefix into chunks that one command can delete.
    boundaries: Vec<Bytes>,
    is_undoable: bool,
}

impl Preview {
    /// Lists the keys for a preview. None if the user lacks permission to read them, and so may
    /// only be able to delete them.
    pub(super) async fn read(
        context: &Context,
        keys: &KeyRange,
        is_undoable: bool,
    ) -> Result<Option<Preview>, Failure> {
        let client = context.patient_client();
        let (revision, count) = match client.range(keys.clone()).count_only().await {
            Ok(listed) => (listed.header.revision, listed.count),
            Err(ReadError::Refused(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        let mut preview = Preview {
            keys: keys.clone(),
            revision,
            count: 0,
            leased: 0,
            shown: Vec::new(),
            boundaries: Vec::new(),
            is_undoable,
        };

        let bar = progress::keys("listing", count);
        let mut pages = Pages::new(client.range(keys.clone()).at(revision).keys_only());
        while let Some(page) = pages.next().await? {
            for kv in page.kvs {
                preview.add(kv);
            }
            bar.set_position(preview.count);
        }

        Ok(Some(preview))
    }

    fn add(&mut self, kv: KeyValue) {
        if self.shown.len() < SHOWN_MAX {
            self.shown.push(kv.key);
        } else if self.count.is_multiple_of(DELETED_MAX as u64) {
            self.boundaries.push(kv.key);
        }
        self.count += 1;
        self.leased += u64::from(kv.lease != 0);
    }

    /// Shows the first keys, and fails unless the user agrees to delete all of them.
    pub(super) fn ask(&self, context: &mut Context) -> Outcome {
        if self.count == 0 {
            return Ok(());
        }

        for key in &self.shown {
            writeln!(io::stderr(), "  {}", escape(key))?;
        }
        let others = self.count - self.shown.len() as u64;
        if others > 0 {
            writeln!(io::stderr(), "  and {others} more")?;
        }
        confirm(context, &format!("Delete {}?", counted(self.count, "key")))
    }

    /// Deletes the previewed keys, unless another client has changed the prefix.
    pub(super) async fn delete(
        &self,
        context: &Context,
        args: &DeleteArgs,
    ) -> Result<Deleted, Failure> {
        let mut deleted = Deleted {
            revision: self.revision,
            ..Deleted::default()
        };
        if self.count == 0 {
            return Ok(deleted);
        }

        // Each chunk's range begins at the prefix, because the earlier chunks are deleted by then.
        let mut parts = Vec::new();
        if !args.is_atomic() {
            let up_to = |end: &Bytes| KeyRange::Range(self.keys.start().clone(), Some(end.clone()));
            parts.extend(self.boundaries.iter().map(up_to));
        }
        parts.push(self.keys.clone());

        let mut writer = Writer::new(context.patient_client(), self.keys.clone(), self.revision);

        for part in parts {
            let count = deleted.count;
            let result = delete_part(&mut writer, part, args).await;
            deleted = result.map_err(|failure| self.stopped(context, failure, count))?;
            deleted.count += count;
        }
        Ok(deleted)
    }

    /// Adds to a failure how many keys were deleted before it, and prints how to restore them.
    fn stopped(&self, context: &Context, mut failure: Failure, deleted: u64) -> Failure {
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
            note(format!(
                "to go back: {}",
                revert_command(context, &self.keys, self.revision)
            ));
        }
        failure.after_writing(deleted)
    }

    /// Prints the `revert` command that undoes the deletion, if there is one.
    pub(super) async fn note_undo(&self, context: &Context, deleted: &Deleted) {
        // With --yes, other keys may have been deleted than those that were measured.
        if !self.is_undoable || deleted.count != self.count || self.leased == self.count {
            return;
        }
        let before = if self.boundaries.is_empty() {
            deleted.revision - 1
        } else {
            self.revision
        };
        if is_compacted(context, before).await {
            return;
        }

        let which = if self.leased > 0 {
            " without a lease"
        } else {
            ""
        };
        let revert = revert_command(context, &self.keys, before);
        note(format_args!("to bring the keys{which} back: {revert}"));
    }
}

async fn delete_part(
    writer: &mut Writer,
    keys: KeyRange,
    args: &DeleteArgs,
) -> Result<Deleted, Failure> {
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

    let revision = writer.revision();
    if let Some(StepReply::Transaction { mut steps, .. }) = replies.pop()
        && let Some(StepReply::Deleted { count, previous }) = steps.pop()
    {
        return Ok(Deleted {
            count,
            revision,
            previous,
        });
    }
    let lock_is_lost = WriteError::ConditionFailed {
        current: None,
        revision,
    };
    Err(conditions.failure(b"", lock_is_lost))
}
