//! Reads that are too slow for the node loop. A background thread serves them from a copy of the
//! store.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::Header;
use raft_kv_files::history::Archive;
use raft_kv_state::Store;
use raft_node_replica::{NodeView, NotApplied};
use raft_node_runtime::{PendingRead, Scheduler, not_applied_error};

use crate::KvRules;
use crate::fair_queue::FairQueue;
use crate::reads::read_store;
use crate::status::header;

/// How long the thread keeps starting reads on one copy of the store. An old copy keeps overwritten
/// data in memory, and still grants permissions that were revoked.
const STORE_COPY_AGE_MAX: Duration = Duration::from_millis(50);

/// The queue of long reads, shared between the node loop and the thread that serves them.
#[derive(Clone, Debug, Default)]
pub(super) struct LongReads(Arc<Mutex<LongReadQueue>>);

#[derive(Debug, Default)]
struct LongReadQueue {
    /// The queued reads, each with the value of `copies_taken` at its arrival. Only a later copy of
    /// the store contains all writes that the read must see.
    reads: FairQueue<(u64, PendingRead<KvRules>)>,
    copies_taken: u64,
    is_thread_running: bool,
}

impl LongReads {
    /// Locks the queue. The lock is never poisoned, because no code panics while it holds it.
    fn lock_queue(&self) -> MutexGuard<'_, LongReadQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a read that is ready to be served from the current state.
    pub(super) fn enqueue_read(&self, read: PendingRead<KvRules>) {
        let queue = &mut *self.lock_queue();
        let user = read.caller.user.clone();
        queue.reads.push(&user, (queue.copies_taken, read));
    }

    /// Starts a thread that serves the queued reads from a copy of the store, unless one is still
    /// running. Call it after each round of the node loop. The thread wakes the loop when it ends.
    pub(super) fn start_thread_if_idle(
        &self,
        store: &Store,
        archive: &Archive,
        view: NodeView,
        scheduler: &Scheduler,
    ) {
        let mut queue = self.lock_queue();
        if queue.is_thread_running || queue.reads.peek().is_none() {
            return;
        }
        queue.is_thread_running = true;
        queue.copies_taken += 1;
        drop(queue);

        let copy = store.clone();
        let archive = archive.clone();

        let thread = LongReadThread {
            reads: self.clone(),
            scheduler: scheduler.clone(),
        };
        scheduler.spawn(move || thread.run(copy, &archive, view));
    }

    /// Rejects all queued reads, because the node is stopping.
    pub(super) fn reject_all(&self, header: Header) {
        loop {
            // A separate statement releases the lock before the response is sent.
            let next = self.lock_queue().reads.pop();
            let Some((_, (_, read))) = next else { return };
            read.responder
                .send(header, Err(not_applied_error(NotApplied::Stopping)));
        }
    }
}

/// One run of the thread that serves long reads. Dropping it, even by a panic, lets the node loop
/// start the next run.
struct LongReadThread {
    reads: LongReads,
    scheduler: Scheduler,
}

impl LongReadThread {
    fn run(self, mut copy: Store, archive: &Archive, view: NodeView) {
        let mut now = self.scheduler.now();
        let deadline = now + STORE_COPY_AGE_MAX;

        while now < deadline
            && let Some((user, read)) = self.pop_servable_read()
        {
            if !read.responder.is_closed() {
                let PendingRead {
                    request,
                    caller,
                    responder,
                } = read;
                // Check the credentials again, because the copy of the store is newer than the
                // state in which the node loop checked them.
                let admitted = copy.rules().check_credentials(&caller);
                let body = admitted
                    .and_then(|()| read_store(view.term, &mut copy, archive, &user, &request));
                responder.send(header(&view, &copy), body);
            }

            let started_at = now;
            now = self.scheduler.now();
            let work_micros = u64::try_from((now - started_at).as_micros()).unwrap_or(u64::MAX);
            self.reads
                .lock_queue()
                .reads
                .charge_user(&user, work_micros);
        }
    }

    /// Removes the next read from the fair queue. None if that read needs a newer copy of the
    /// store, so that new reads of other users do not wait until all old reads are served.
    fn pop_servable_read(&self) -> Option<(Bytes, PendingRead<KvRules>)> {
        let queue = &mut *self.reads.lock_queue();
        let (copies_before, _) = queue.reads.peek()?;
        if *copies_before == queue.copies_taken {
            return None;
        }
        let (user, (_, read)) = queue.reads.pop()?;
        Some((user, read))
    }
}

impl Drop for LongReadThread {
    fn drop(&mut self) {
        self.reads.lock_queue().is_thread_running = false;
        self.scheduler.wake();
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{ClusterId, Index, NodeId, RoleName, Term};
    use raft_kv_api::{KeyRange, KvReply, Operation, Put, Query, Reply, RequestError};
    use raft_kv_state::Settings;
    use raft_node_protocol::access::{Caller, TokenHash};
    use raft_node_runtime::PreparedResponse;
    use raft_node_runtime::testing::TestConnection;

    use super::*;
    use crate::reads::StoreRead;

    fn leader_view() -> NodeView {
        NodeView {
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            term: Term(1),
            role: RoleName::Leader,
            applied: Index(1),
            applied_term: Term(1),
            has_live_leader: true,
        }
    }

    #[tokio::test]
    async fn long_reads_of_one_user_delay_another_user_by_only_one_read() {
        let mut store = Store::new(Settings::default());
        for number in 1..=2000 {
            let put = Put::new(format!("k{number}"), "");
            store.execute(Index(number), &Operation::Put(put, vec![]));
        }
        let all = StoreRead::Query(Query::new(KeyRange::Prefix("k".into())));
        assert!(all.is_long_running(&store, || true));

        // One connection for both users shows the order of the responses.
        let mut client = TestConnection::new();
        let reads = LongReads::default();
        let scheduler = Scheduler::default();
        for (number, user) in (0..).zip(["eve"; 20].into_iter().chain(["web"])) {
            reads.enqueue_read(PendingRead {
                request: all.clone(),
                caller: Caller {
                    user: user.into(),
                    ..Caller::default()
                },
                responder: client.responder(number),
            });
        }
        while client.responses.len() < 3 {
            reads.start_thread_if_idle(&store, &Archive::default(), leader_view(), &scheduler);
            scheduler.wait_for_wakeup().await;
        }

        for number in [0, 20, 1] {
            let sent = client.responses.try_recv().unwrap();
            assert_eq!((sent.request_id, sent.response.error()), (number, None));
        }
    }

    /// The token may have been revoked between the node loop's check and the copy.
    #[tokio::test]
    async fn long_read_is_rejected_if_its_token_is_revoked_in_the_store_copy() {
        let mut client = TestConnection::new();
        let reads = LongReads::default();
        reads.enqueue_read(PendingRead {
            request: StoreRead::Query(Query::new(KeyRange::Prefix("k".into()))),
            caller: Caller {
                user: "web".into(),
                token: Some(TokenHash::of("revoked")),
                ..Caller::default()
            },
            responder: client.responder(1),
        });

        let store = Store::new(Settings::default());
        let scheduler = Scheduler::default();
        reads.start_thread_if_idle(&store, &Archive::default(), leader_view(), &scheduler);

        let sent = client.responses.recv().await.unwrap();
        assert_eq!(sent.response.error(), Some(&RequestError::Unauthenticated));
    }

    /// A read must see all writes that were acknowledged before it.
    #[tokio::test]
    async fn long_read_sees_all_writes_before_its_arrival() {
        let mut client = TestConnection::new();
        let reads = LongReads::default();
        let scheduler = Scheduler::default();
        let mut store = Store::new(Settings::default());
        let view = leader_view();
        for number in 1..=10 {
            let put = Put::new(format!("k{number}"), "");
            store.execute(Index(number), &Operation::Put(put, vec![]));
            reads.enqueue_read(PendingRead {
                request: StoreRead::Query(Query::new(KeyRange::Prefix("k".into()))),
                caller: Caller::default(),
                responder: client.responder(number),
            });
            // The thread may still be busy with earlier reads.
            reads.start_thread_if_idle(&store, &Archive::default(), view, &scheduler);
        }
        for number in 1..=10 {
            let sent = loop {
                tokio::select! {
                    sent = client.responses.recv() => break sent.unwrap(),
                    () = scheduler.wait_for_wakeup() => {
                        reads.start_thread_if_idle(&store, &Archive::default(), view, &scheduler);
                    }
                }
            };
            let PreparedResponse::Response(response) = sent.response else {
                panic!("{sent:?}");
            };
            let Ok(Reply::App(KvReply::Query(found))) = response.body else {
                panic!("{response:?}");
            };
            assert_eq!(sent.request_id, number);
            assert!(found.count >= number, "{number}: {found:?}");
            assert_eq!(response.header.revision, found.count + 1);
        }

        reads.enqueue_read(PendingRead {
            request: StoreRead::Access,
            caller: Caller::default(),
            responder: client.responder(11),
        });
        reads.reject_all(header(&view, &store));
        assert!(
            client
                .responses
                .recv()
                .await
                .unwrap()
                .response
                .error()
                .is_some()
        );
    }
}
