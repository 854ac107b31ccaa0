//! Tells a person, or the log of a job, what `lock` is waiting for.

use std::pin::pin;

use raft_kv_client::raw::{self, lock_queue};
use raft_kv_command_line::quoting::quote;
use tokio::time::sleep;

use super::LockRequest;
use crate::commands::watch::OutageReporter;
use crate::context::Context;
use crate::output::{SILENT_WAIT_MAX, print_note, print_note_at_terminal};

impl LockRequest {
    /// Waits for `acquire`. Meanwhile, names the holder, and reports outages.
    pub(super) async fn wait_with_notices<T>(
        &self,
        context: &Context,
        acquire: impl Future<Output = T>,
    ) -> T {
        let mut acquire = pin!(acquire);
        let name_holder = async {
            sleep(SILENT_WAIT_MAX).await;
            self.print_current_holder(context).await;
        };
        tokio::select! {
            acquired = &mut acquire => acquired,
            () = name_holder => OutageReporter::new(context).report_outages_during(acquire).await,
        }
    }

    async fn print_current_holder(&self, context: &Context) {
        let name = quote(&self.name);
        let query = lock_queue::front_query(&self.name_bytes(), 1);
        let client = context.client().timeout(SILENT_WAIT_MAX);
        let queue = raw::read(&client, query, false).await;

        match queue
            .as_ref()
            .map(|(_, queue)| (queue.kvs.first(), queue.count))
        {
            Ok((Some(holder), count)) if count > self.limit as u64 => {
                print_note(format_args!(
                    "waiting for {name}: {}",
                    self.held_by_message(holder)
                ));
            }
            // A short delay is not worth a mail from cron.
            _ => print_note_at_terminal(format_args!(
                "waiting for {name}: the cluster has not answered yet"
            )),
        }

        if std::env::var_os("RAFT_LOCK_NAME").as_ref() == Some(&self.name) {
            print_note("this command already runs under that lock, and locks are not reentrant");
        }
    }

    /// Says that the lock is now held without a command.
    pub(super) fn print_lock_held_note(&self) {
        let name = quote(&self.name);
        print_note_at_terminal(format_args!("holding {name} until Ctrl-C"));

        // Point to `locks` if the lock's name looks like a subcommand, as in `lease list`.
        if self.name == "list" || self.name == "ls" {
            print_note_at_terminal("to list the locks instead, run `raft-cli locks`");
        }
    }
}
