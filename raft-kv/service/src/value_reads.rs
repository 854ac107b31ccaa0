//! Short reads that need evicted values. The node loop finds the keys, and a few threads add the
//! values. Users take turns.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_kv_api::{Header, KvReply, QueryReply, Reply, RequestError};
use raft_kv_store::Item;
use raft_node_runtime::PendingRead;
use tokio::task::spawn_blocking;

use crate::KvService;
use crate::fair_queue::FairQueue;
use crate::reads::found_bytes;

/// The most threads. A disk answers several reads at once in hardly more time than one.
const THREADS_MAX: usize = 8;

/// A reply that lacks values.
#[derive(Debug)]
pub(super) struct ValueRead {
    pub(super) pending: PendingRead<KvService>,
    pub(super) header: Header,
    pub(super) reply: QueryReply,
    /// The items of the missing values, in the order of the reply.
    pub(super) evicted: Vec<Item>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ValueReads(Arc<Mutex<Waiting>>);

#[derive(Debug, Default)]
struct Waiting {
    reads: FairQueue<ValueRead>,
    threads: usize,
}

impl ValueReads {
    /// Never poisoned, because no code panics while it holds the lock.
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, mut read: ValueRead) {
        if !read.pending.responder.reserve(found_bytes(&read.reply)) {
            let busy = Err(RequestError::Busy);
            return read.pending.responder.send(read.header, busy);
        }

        let user = read.pending.caller.user.clone();
        let mut waiting = self.waiting();
        waiting.reads.push(&user, read);
        if waiting.threads < THREADS_MAX {
            waiting.threads += 1;
            let reads = self.clone();
            spawn_blocking(move || std::iter::from_fn(|| reads.next()).for_each(ValueRead::answer));
        }
    }

    /// Takes the read whose turn it is. If there is none, the thread ends.
    fn next(&self) -> Option<ValueRead> {
        let mut waiting = self.waiting();
        let Some((user, read)) = waiting.reads.pop() else {
            waiting.threads -= 1;
            return None;
        };
        waiting.reads.add_work(&user, read.evicted.len() as u64);
        Some(read)
    }
}

impl ValueRead {
    fn answer(mut self) {
        if self.pending.responder.is_closed() {
            return;
        }

        let mut kvs = self.reply.kvs.iter_mut();
        let added = self.evicted.iter().try_for_each(|item| {
            let failed = || match item.lost_value() {
                Some(lost) => RequestError::Invalid(lost.to_string()),
                // The client tries again. Meanwhile, the node asks the others for the value.
                None => RequestError::ReadFailed,
            };
            let kv = kvs.find(|kv| kv.key == item.key()).ok_or_else(failed)?;
            kv.value = item.read_evicted().map_err(|_| failed())?;
            Ok(())
        });

        let body = added.map(|()| Reply::App(KvReply::Query(self.reply)));
        self.pending.responder.send(self.header, body);
    }
}
