//! Writes the transactions after a preview, but only while nobody else changes the selected keys.
//!
//! Each transaction has one condition: no selected key was created, changed or deleted after a
//! revision. At first that is the revision of the preview, and then that of the last transaction.
//!
//! The store decides this from its newest history, and fails the condition if that is too short.
//! This happens in a busy cluster while a person reads the preview. A watch has the longer history
//! on disk. If it finds no change, the writer tries again with the revision that the watch has
//! reached.

use raft_kv_client::api::{Condition, Event, KeyRange, Revision, Step, StepReply};
use raft_kv_client::{Client, WatchError};

use super::replay::Replay;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::DisplayKey;

/// How often to send a transaction whose condition the store cannot decide.
const TRANSACTION_ATTEMPTS_MAX: u32 = 5;

const PREVIEW_HINT: &str =
    "run the command again for a new preview, without any --if-unchanged-since";

/// Writes transactions on the condition that no other client has changed `keys` since the preview.
pub(crate) struct GuardedWriter {
    client: Client,
    keys: KeyRange,
    /// The revision up to which no other client has changed the keys since the preview.
    unchanged_until: Revision,
}

impl GuardedWriter {
    /// Creates a writer for keys that were previewed at `preview_revision`. `client` needs a
    /// time limit for each request, and no deadline.
    pub(crate) fn new(client: Client, keys: KeyRange, preview_revision: Revision) -> GuardedWriter {
        GuardedWriter {
            client,
            keys,
            unchanged_until: preview_revision,
        }
    }

    /// The revision of the last transaction, if it has succeeded.
    pub(crate) fn last_write_revision(&self) -> Revision {
        self.unchanged_until
    }

    /// Fails unless the user may write all selected keys. Changes nothing.
    pub(crate) async fn check_write_permission(&self) -> Outcome {
        // Without a condition this branch never runs, but the store checks the permissions of both
        // branches.
        let probe = self
            .client
            .transaction()
            .otherwise_delete(self.keys.clone());
        let _ = probe.await?;
        Ok(())
    }

    /// Executes `steps` in one transaction, unless another client has changed the keys.
    pub(crate) async fn write(&mut self, steps: &[Step]) -> Result<Vec<StepReply>, Failure> {
        for _ in 0..TRANSACTION_ATTEMPTS_MAX {
            let unchanged = Condition::unchanged_since(self.keys.clone(), self.unchanged_until);
            let mut transaction = self.client.transaction().only_if(unchanged);
            for step in steps {
                transaction = transaction.then(step.clone());
            }

            let reply = transaction.await?;
            if reply.succeeded {
                self.unchanged_until = reply.revision;
                return Ok(reply.steps);
            }
            self.check_unchanged_until(reply.revision).await?;
        }

        let message = "other keys change too fast to verify the preview";
        Err(Failure::new(Exit::Unavailable, message).hint("try again when there are fewer writes"))
    }

    /// Fails if another client has changed the keys since the preview, up to the revision `last`.
    pub(crate) async fn check_unchanged_until(&mut self, last: Revision) -> Outcome {
        if last <= self.unchanged_until {
            return Ok(());
        }

        let first = self.unchanged_until + 1;
        let mut replay = Replay::start(&self.client, &self.keys, first, last, false).await?;
        let update = replay.next_update().await.map_err(verification_failure)?;
        if let Some(update) = update
            && let Some(event) = update.events.first()
        {
            return Err(concurrent_change_failure(event, update.revision));
        }

        self.unchanged_until = last;
        Ok(())
    }
}

fn concurrent_change_failure(event: &Event, revision: Revision) -> Failure {
    let (key, action) = match event {
        Event::Put { kv, .. } if kv.version == 1 => (&kv.key, "created"),
        Event::Put { kv, .. } => (&kv.key, "changed"),
        Event::Deleted { previous } => (&previous.key, "deleted"),
    };

    let key = DisplayKey(key);
    let message = format!("key {key} was {action} at revision {revision}, after the preview");
    Failure::new(Exit::ConditionFailed, message).hint(PREVIEW_HINT)
}

fn verification_failure(error: WatchError) -> Failure {
    let mut failure = Failure::from(error);
    if failure.exit == Exit::Compacted {
        failure.message = "the history since the preview is compacted".into();
        return failure.hint(PREVIEW_HINT);
    }
    failure
}
