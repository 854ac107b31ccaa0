//! Fair queueing for writes that are slow to apply. Every replica applies all writes in log order,
//! so a long write delays all later ones. The leader therefore proposes only a few long writes at a
//! time, and shares that budget fairly between users.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use raft_kv_api::Kv;
use raft_kv_state::Store;
use raft_kv_state::command_cost::user_of_long_command;
use raft_node_runtime::{WriteCostPermit, WriteWaiter};

use crate::fair_queue::FairQueue;

/// The limit on the total cost of the long writes in flight, in keys read or written. Further
/// writes wait. Applying this many keys takes about 10 ms.
const IN_FLIGHT_WRITE_COST_MAX: usize = 10_000;

type Write = raft_node_runtime::Write<Kv>;

/// The long writes that wait to be proposed, and the budget that limits them.
#[derive(Debug, Default)]
pub(crate) struct LongWrites {
    queue: FairQueue<Write>,
    /// The estimated cost of the long writes that are proposed and have not completed, in keys.
    work_in_progress: Arc<AtomicUsize>,
}

impl LongWrites {
    /// Moves the long writes of a batch into the fair queue, and then appends as many queued writes
    /// to the batch as the budget allows.
    pub(crate) fn schedule_batch(&mut self, batch: &mut Vec<Write>, store: &Store) {
        for write in batch.extract_if(.., |(command, _)| user_of_long_command(command).is_some()) {
            let user = user_of_long_command(&write.0).unwrap_or_default();
            self.queue.push(&Bytes::copy_from_slice(user), write);
        }

        while self.can_propose_next_write()
            && let Some((user, (command, waiter))) = self.queue.pop()
        {
            // Drop the write if its client has disconnected. That is safe, because it was not
            // proposed yet.
            if waiter.is_closed() {
                continue;
            }

            // Estimate the work only now, because the state may have changed while the write
            // waited.
            let work = store.cost_of_command(&command);
            self.queue.charge_user(&user, work as u64);
            let permit = WriteCostPermit::new(self.work_in_progress.clone(), work);
            batch.push((command, WriteWaiter::WithPermit(Box::new(waiter), permit)));
        }
    }

    /// Whether a write is queued, and the budget allows proposing it.
    pub(crate) fn can_propose_next_write(&mut self) -> bool {
        self.work_in_progress.load(Ordering::Relaxed) < IN_FLIGHT_WRITE_COST_MAX
            && self.queue.peek().is_some()
    }

    /// Removes and returns all queued writes, when the node is stopping.
    pub(crate) fn drain(&mut self) -> Vec<Write> {
        let waiting = std::iter::from_fn(|| self.queue.pop());
        waiting.map(|(_, write)| write).collect()
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Index;
    use raft_kv_api::wire;
    use raft_kv_api::{Command, Delete, KeyRange, Operation, Put, Query, SortBy};
    use raft_kv_api::{Step, Transaction};
    use raft_kv_state::Settings;
    use raft_node_runtime::testing::TestConnection;
    use tokio::sync::oneshot;

    use super::*;

    fn write(user: &'static str, operation: Operation) -> Write {
        let command = Command {
            session: 1,
            sequence: 1,
            first_outstanding: 1,
            principal: user.into(),
            operation: Some(operation),
        };
        let waiter = WriteWaiter::Internal(oneshot::channel().0);
        (wire::encode_command(&command), waiter)
    }

    fn transaction(then: Vec<Step>) -> Operation {
        Operation::Transaction(Transaction {
            then,
            ..Transaction::default()
        })
    }

    /// If queued writes outlived their connection, a user could reconnect again and again, and
    /// leave work for hours.
    #[test]
    fn queued_long_write_is_dropped_when_its_client_disconnects() {
        let client = TestConnection::new();
        let (command, _) = write("eve", transaction(vec![]));
        let mut batch = vec![(command, WriteWaiter::Client(client.responder(1)))];
        drop(client);
        let mut writes = LongWrites::default();
        writes.schedule_batch(&mut batch, &Store::new(Settings::default()));
        assert!(batch.is_empty() && !writes.can_propose_next_write());
    }

    #[test]
    fn long_writes_of_one_user_do_not_delay_other_users() {
        let mut store = Store::new(Settings::default());
        for number in 0..1000 {
            let put = Put::new(format!("k{number:04}"), "");
            store.execute(Index(number + 1), &Operation::Put(put, vec![]));
        }
        let all = || KeyRange::Prefix("k".into());
        let newest = Query {
            sort_by: SortBy::ModRevision,
            limit: 1,
            ..Query::new(all())
        };
        let delete = Delete {
            keys: all(),
            want_previous: false,
        };
        let put = |value: Vec<u8>| Put::new("k", value);
        let long = [
            transaction(vec![Step::Get(newest)]),
            transaction(vec![Step::Put(put(vec![])); 1000]),
            Operation::Delete(delete, vec![]),
            Operation::Put(put(vec![0; 256_000]), vec![]),
        ];
        for long in long {
            let mut writes = LongWrites::default();
            let mut batch: Vec<_> = (0..100).map(|_| write("eve", long.clone())).collect();
            let short = Operation::Put(put(vec![]), vec![]);
            batch.extend((0..100).map(|_| write("eve", short.clone())));
            // Clients without TLS have no user, and bypass the queue.
            batch.extend((0..100).map(|_| write("", long.clone())));
            writes.schedule_batch(&mut batch, &store);
            let first = batch.len() - 200;
            assert!((5..=10).contains(&first), "{first} of {long:?}");

            let mut more = vec![write("eve", long.clone()), write("web", long)];
            writes.schedule_batch(&mut more, &store);
            assert!(more.is_empty() && !writes.can_propose_next_write());
            batch.truncate(200);
            assert!(writes.can_propose_next_write());
            writes.schedule_batch(&mut more, &store);
            assert_eq!(user_of_long_command(&more[0].0), Some(&b"web"[..]));
            assert_eq!(writes.drain().len(), 102 - first - more.len());
        }
    }
}
