//! Reads that are too slow for the node loop. A background thread serves them from a copy of the
//! store.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::Header;
use raft_kv_files::history::Archive;
use raft_kv_store::Store;
use raft_node_replica::{NotApplied, View};
use raft_node_runtime::{PendingRead, Scheduler, not_applied};

use crate::KvRules;
use crate::fair_queue::FairQueue;
use crate::reads::read_store;
use crate::status::header;

/// How long the thread keeps starting reads on one copy of the store. An old copy keeps overwritten
/// data in memory, and still grants permissions that were revoked.
const COPY_AGE_MAX: Duration = Duration::from_millis(50);

/// The queue of long reads, shared between the node loop and the thread that serves them.
#[derive(Clone, Debug, Default)]
pub(super) struct LongReads(Arc<Mutex<Waiting>>);

#[derive(Debug, Default)]
struct Waiting {
    /// The queued reads, each with the value of `copies_taken` at its arrival. Only a later copy of
    /// the store contains all writes that the read must see.
    reads: FairQueue<(u64, PendingRead<KvRules>)>,
    copies: u64,
    is_answering: bool,
}

impl LongReads {
    /// Locks the queue. The lock is never poisoned, because no code panics while it holds it.
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a read that is ready to be served from the current state.
    pub(super) fn add(&self, read: PendingRead<KvRules>) {
        let waiting = &mut *self.waiting();
        let user = read.caller.user.clone();
        waiting.reads.push(&user, (waiting.copies, read));
    }

    /// Starts a thread that serves the queued reads from a copy of the store, unless one is still
    /// running. Call it after each round of the node loop. The thread wakes the loop when it ends.
    pub(super) fn begin(
        &self,
        store: &Store,
        archive: &Archive,
        view: View,
        scheduler: &Scheduler,
    ) {
        let mut waiting = self.waiting();
        if waiting.is_answering || waiting.reads.next().is_none() {
            return;
        }
        waiting.is_answering = true;
        waiting.copies += 1;
        drop(waiting);

        let copy = store.clone();
        let archive = archive.clone();

        let answering = Running {
            reads: self.clone(),
            scheduler: scheduler.clone(),
        };
        scheduler.spawn(move || answering.run(copy, &archive, view));
    }

    /// Rejects all queued reads, because the node is stopping.
    pub(super) fn stop(&self, header: Header) {
        loop {
            // A separate statement releases the lock before the response is sent.
            let next = self.waiting().reads.pop();
            let Some((_, (_, read))) = next else { return };
            read.responder
                .send(header, Err(not_applied(NotApplied::Stopping)));
        }
    }
}

/// One run of the thread that serves long reads. Dropping it, even by a panic, lets the node loop
/// start the next run.
struct Running {
    reads: LongReads,
    scheduler: Scheduler,
}

impl Running {
    fn run(self, mut copy: Store, archive: &Archive, view: View) {
        let mut now = self.scheduler.now();
        let stop = now + COPY_AGE_MAX;

        while now < stop
            && let Some((user, read)) = self.next()
        {
            if !read.responder.is_closed() {
                let PendingRead {
                    request,
                    caller,
                    responder,
                } = read;
                // The copy is newer than the state in which the node loop has checked the token.
                let admitted = copy.rules().admit(&caller);
                let body = admitted
                    .and_then(|()| read_store(view.term, &mut copy, archive, &user, &request));
                responder.send(header(&view, &copy), body);
            }

            let begun = now;
            now = self.scheduler.now();
            let work = u64::try_from((now - begun).as_micros()).unwrap_or(u64::MAX);
            self.reads.waiting().reads.add_work(&user, work);
        }
    }

    /// Removes the next read from the fair queue. None if that read needs a newer copy of the
    /// store, so that new reads of other users do not wait until all old reads are served.
    fn next(&self) -> Option<(Bytes, PendingRead<KvRules>)> {
        let waiting = &mut *self.reads.waiting();
        let (copies_before, _) = waiting.reads.next()?;
        if *copies_before == waiting.copies {
            return None;
        }
        let (user, (_, read)) = waiting.reads.pop()?;
        Some((user, read))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.reads.waiting().is_answering = false;
        self.scheduler.wake();
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{ClusterId, Index, NodeId, RoleName, Term};
    use raft_kv_api::{KeyRange, KvReply, Operation, Put, Query, Reply, RequestError};
    use raft_kv_store::Settings;
    use raft_node_protocol::access::{Caller, TokenHash};
    use raft_node_runtime::PreparedResponse;
    use raft_node_runtime::testing::TestConnection;

    use super::*;
    use crate::reads::StoreRead;

    fn leader_view() -> View {
        View {
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            term: Term(1),
            role: RoleName::Leader,
            applied: Index(1),
            hears_leader: true,
        }
    }

    #[tokio::test]
    async fn many_long_reads_delay_another_user_by_one() {
        let mut store = Store::new(Settings::default());
        for number in 1..=2000 {
            let put = Put::new(format!("k{number}"), "");
            store.execute(Index(number), &Operation::Put(put, vec![]));
        }
        let all = StoreRead::Query(Query::new(KeyRange::Prefix("k".into())));
        assert!(all.is_long(&store, || true));

        // One connection for both users shows the order of the responses.
        let mut client = TestConnection::new();
        let reads = LongReads::default();
        let scheduler = Scheduler::default();
        for (number, user) in (0..).zip(["eve"; 20].into_iter().chain(["web"])) {
            reads.add(PendingRead {
                request: all.clone(),
                caller: Caller {
                    user: user.into(),
                    ..Caller::default()
                },
                responder: client.responder(number),
            });
        }
        while client.responses.len() < 3 {
            reads.begin(&store, &Archive::default(), leader_view(), &scheduler);
            scheduler.woken().await;
        }

        for number in [0, 20, 1] {
            let sent = client.responses.try_recv().unwrap();
            assert_eq!((sent.request_id, sent.response.error()), (number, None));
        }
    }

    /// The token may have been revoked between the node loop's check and the copy.
    #[tokio::test]
    async fn a_token_that_the_copy_lacks_reads_nothing() {
        let mut client = TestConnection::new();
        let reads = LongReads::default();
        reads.add(PendingRead {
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
        reads.begin(&store, &Archive::default(), leader_view(), &scheduler);

        let sent = client.responses.recv().await.unwrap();
        assert_eq!(sent.response.error(), Some(&RequestError::Unauthenticated));
    }

    /// A read must see all writes that were acknowledged before it.
    #[tokio::test]
    async fn a_read_is_answered_from_a_copy_that_is_newer() {
        let mut client = TestConnection::new();
        let reads = LongReads::default();
        let scheduler = Scheduler::default();
        let mut store = Store::new(Settings::default());
        let view = leader_view();
        for number in 1..=10 {
            let put = Put::new(format!("k{number}"), "");
            store.execute(Index(number), &Operation::Put(put, vec![]));
            reads.add(PendingRead {
                request: StoreRead::Query(Query::new(KeyRange::Prefix("k".into()))),
                caller: Caller::default(),
                responder: client.responder(number),
            });
            // The thread may still be busy with earlier reads.
            reads.begin(&store, &Archive::default(), view, &scheduler);
        }
        for number in 1..=10 {
            let answer = loop {
                tokio::select! {
                    answer = client.responses.recv() => break answer.unwrap(),
                    () = scheduler.woken() => reads.begin(&store, &Archive::default(), view, &scheduler),
                }
            };
            let PreparedResponse::Response(response) = answer.response else {
                panic!("{answer:?}");
            };
            let Ok(Reply::App(KvReply::Query(found))) = response.body else {
                panic!("{response:?}");
            };
            assert_eq!(answer.request_id, number);
            assert!(found.count >= number, "{number}: {found:?}");
            assert_eq!(response.header.revision, found.count + 1);
        }

        reads.add(PendingRead {
            request: StoreRead::Access,
            caller: Caller::default(),
            responder: client.responder(11),
        });
        reads.stop(header(&view, &store));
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
