//! Short reads that need evicted values. The node loop finds the keys, and a few threads read the
//! values from the disk, with fair queueing between users.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_kv_api::{Header, KvReply, QueryReply, Reply, RequestError};
use raft_kv_state::Item;
use raft_node_runtime::{PendingRead, Scheduler};

use crate::KvRules;
use crate::fair_queue::FairQueue;

/// The maximum number of threads that read values. A disk serves several reads at once in hardly
/// more time than one.
const VALUE_READER_THREADS_MAX: usize = 8;

/// A read whose reply is complete except for its evicted values.
#[derive(Debug)]
pub(super) struct EvictedRead {
    pub(super) pending: PendingRead<KvRules>,
    pub(super) header: Header,
    pub(super) reply: QueryReply,
    /// The items of the missing values, in the order of the reply.
    pub(super) evicted: Vec<Item>,
}

/// The queue of reads that wait for evicted values, shared with the threads that serve them.
#[derive(Clone, Debug, Default)]
pub(super) struct EvictedReads(Arc<Mutex<EvictedReadQueue>>);

#[derive(Debug, Default)]
struct EvictedReadQueue {
    reads: FairQueue<EvictedRead>,
    running_threads: usize,
}

impl EvictedReads {
    /// Locks the queue. The lock is never poisoned, because no code panics while it holds it.
    fn lock_queue(&self) -> MutexGuard<'_, EvictedReadQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a read, and starts another thread if the limit allows. Rejects the read as busy if
    /// there is no capacity for its reply.
    pub(super) fn enqueue_read(&self, mut read: EvictedRead, scheduler: &Scheduler) {
        if !read.pending.responder.reserve(read.reply.content_bytes()) {
            let busy = Err(RequestError::Busy);
            return read.pending.responder.send(read.header, busy);
        }

        let user = read.pending.caller.user.clone();
        let mut waiting = self.lock_queue();
        waiting.reads.push(&user, read);
        if waiting.running_threads < VALUE_READER_THREADS_MAX {
            waiting.running_threads += 1;
            let reads = self.clone();
            scheduler.spawn(move || {
                std::iter::from_fn(|| reads.pop_read_or_end_thread())
                    .for_each(EvictedRead::load_values_and_respond);
            });
        }
    }

    /// Removes the next read from the fair queue. After None, the calling thread must end.
    fn pop_read_or_end_thread(&self) -> Option<EvictedRead> {
        let mut waiting = self.lock_queue();
        let Some((user, read)) = waiting.reads.pop() else {
            waiting.running_threads -= 1;
            return None;
        };
        waiting.reads.charge_user(&user, read.evicted.len() as u64);
        Some(read)
    }
}

impl EvictedRead {
    /// Reads the evicted values from the disk, and sends the completed reply.
    fn load_values_and_respond(mut self) {
        if self.pending.responder.is_closed() {
            return;
        }

        let mut kvs = self.reply.kvs.iter_mut();
        let loaded = self.evicted.iter().try_for_each(|item| {
            let failed = || match item.lost_value() {
                Some(lost) => RequestError::Invalid(lost.to_string()),
                // Fail the read, so that the client retries. Meanwhile, this node fetches the value
                // from other members.
                None => RequestError::ReadFailed,
            };
            let kv = kvs.find(|kv| kv.key == item.key()).ok_or_else(failed)?;
            kv.value = item.read_evicted_value().map_err(|_| failed())?;
            Ok(())
        });

        let body = loaded.map(|()| Reply::App(KvReply::Query(self.reply)));
        self.pending.responder.send(self.header, body);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use bytes::Bytes;
    use raft_core::Index;
    use raft_kv_api::access::Caller;
    use raft_kv_api::{KeyRange, Kv, Operation, Put, Query};
    use raft_kv_state::large_value::{ValueAddress, ValueFile, read_skipping_evicted};
    use raft_kv_state::{Settings, Store};
    use raft_node_runtime::testing::TestConnection;

    use super::*;
    use crate::reads::StoreRead;

    /// A file of zeros. Each read waits for a message, until the sender is dropped.
    struct SlowFile(Mutex<mpsc::Receiver<()>>);

    impl ValueFile for SlowFile {
        fn read_value(&self, _: u64, length: usize) -> std::io::Result<Bytes> {
            let _ = self.0.lock().unwrap().recv();
            Ok(vec![0; length].into())
        }
    }

    fn evicted_item() -> (Item, mpsc::Sender<()>) {
        let mut store = Store::new(Settings::default());
        let put = Put::new("k", vec![0; 20_000]);
        store.execute(Index(1), &Operation::Put(put, vec![]));
        let item = store.item(b"k").unwrap().clone();

        let (disk, waiting) = mpsc::channel();
        let file = Arc::new(SlowFile(Mutex::new(waiting)));
        item.set_value_address(ValueAddress { file, offset: 0 });
        item.evict_value();
        (item, disk)
    }

    fn read(user: &'static str, client: &TestConnection<Kv>, item: &Item) -> EvictedRead {
        let (kv, evicted) = read_skipping_evicted(|fetch| item.to_key_value(fetch));
        EvictedRead {
            pending: PendingRead {
                request: StoreRead::Query(Query::new(KeyRange::Key("k".into()))),
                caller: Caller {
                    user: user.into(),
                    ..Caller::default()
                },
                responder: client.responder(1),
            },
            header: Header::default(),
            reply: QueryReply {
                kvs: vec![kv],
                ..QueryReply::default()
            },
            evicted,
        }
    }

    #[tokio::test]
    async fn slow_evicted_reads_of_one_user_do_not_starve_another_user() {
        let reads = EvictedReads::default();
        let scheduler = Scheduler::default();
        let eve = TestConnection::new();
        let (slow, disk) = evicted_item();
        for _ in 0..100 {
            reads.enqueue_read(read("eve", &eve, &slow), &scheduler);
        }
        assert_eq!(reads.lock_queue().running_threads, VALUE_READER_THREADS_MAX);

        let mut web = TestConnection::new();
        let (fast, _) = evicted_item();
        reads.enqueue_read(read("web", &web, &fast), &scheduler);
        disk.send(()).unwrap();

        let sent = tokio::time::timeout(Duration::from_mins(1), web.responses.recv()).await;
        assert_eq!(sent.unwrap().unwrap().response.error(), None);
        assert!(eve.responses.len() <= 1);
    }
}
