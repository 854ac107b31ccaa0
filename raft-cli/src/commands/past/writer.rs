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
const ATTEMPTS_MAX: u32 = 5;

const PREVIEW_HINT: &str =
    "run the command again for a new preview, without any --if-unchanged-since";

/// Writes transactions on the condition that no other client has changed `keys` since the preview.
pub(crate) struct Writer {
    client: Client,
    keys: KeyRange,
    /// The revision up to which no other client has changed the keys since the preview.
    checked: Revision,
}

impl Writer {
    /// Creates a writer for keys that were previewed at the revision `previewed`. `client` needs a
    /// time limit for each request, and no deadline.
    pub(crate) fn new(client: Client, keys: KeyRange, previewed: Revision) -> Writer {
        Writer {
            client,
            keys,
            checked: previewed,
        }
    }

    /// The revision of the last transaction, if it has succeeded.
    pub(crate) fn revision(&self) -> Revision {
        self.checked
    }

    /// Fails unless the user may write all selected keys. Changes nothing.
    pub(crate) async fn check_rights(&self) -> Outcome {
        // Without a condition this branch never runs, but the store checks the permissions of both
        // branches.
        let probe = self
            .client
            .transaction()
            .otherwise_delete(self.keys.clone());
        probe.await?;
        Ok(())
    }

    /// Executes `steps` in one transaction, unless another client has changed the keys.
    pub(crate) async fn write(&mut self, steps: &[Step]) -> Result<Vec<StepReply>, Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let unchanged = Condition::unchanged_since(self.keys.clone(), self.checked);
            let mut transaction = self.client.transaction().only_if(unchanged);
            for step in steps {
                transaction = transaction.then(step.clone());
            }

            let reply = transaction.await?;
            if reply.succeeded {
                self.checked = reply.revision;
                return Ok(reply.steps);
            }
            self.check_unchanged_until(reply.revision).await?;
        }

        let message = "other keys change too fast to verify the preview";
        Err(Failure::new(Exit::Unavailable, message).hint("try again when there are fewer writes"))
    }

    /// Fails if another client has changed the keys since the preview, up to the revision `last`.
    pub(crate) async fn check_unchanged_until(&mut self, last: Revision) -> Outcome {
        if last <= self.checked {
            return Ok(());
        }

        let first = self.checked + 1;
        let mut replay = Replay::start(&self.client, &self.keys, first, last, false).await?;
        let update = replay.next().await.map_err(unverified)?;
        if let Some(update) = update
            && let Some(event) = update.events.first()
        {
            return Err(changed(event, update.revision));
        }

        self.checked = last;
        Ok(())
    }
}

fn changed(event: &Event, revision: Revision) -> Failure {
    let (key, action) = match event {
        Event::Put { kv, .. } if kv.version == 1 => (&kv.key, "created"),
        Event::Put { kv, .. } => (&kv.key, "changed"),
        Event::Deleted { previous } => (&previous.key, "deleted"),
    };

    let key = DisplayKey(key);
    let message = format!("key {key} was {action} at revision {revision}, after the preview");
    Failure::new(Exit::ConditionFailed, message).hint(PREVIEW_HINT)
}

fn unverified(error: WatchError) -> Failure {
    let mut failure = Failure::from(error);
    if failure.exit == Exit::Compacted {
        failure.message = "the history since the preview is compacted".into();
        return failure.hint(PREVIEW_HINT);
    }
    failure
}
