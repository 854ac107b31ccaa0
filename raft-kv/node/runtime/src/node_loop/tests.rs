//! Tests of the node loop: the limits of a round, a panic in a thread, and early admission.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_node_machine::{AnyMachine, ApplyError, StateMachine, StateSnapshot};
use raft_node_protocol::access::Caller;
use raft_node_protocol::wire::{Encoded, encode_command};
use raft_node_protocol::{Command, RequestError};
use raft_node_replica::{Freshness, NotApplied, ReadRequest};

use super::*;
use crate::any_service::AnyService;
use crate::clients::admission::{Admission, Admitted};
use crate::clients::node_loop_requests::{BackupState, ReadCallback};
use crate::config::NodeConfig;
use crate::launch::{RunningNode, launch};
use crate::lifecycle::StopStep;
use crate::monitoring::MonitorRequest;
use crate::service::BackendOf;
use crate::threads::spawn_thread;

/// A state machine without state, whose snapshots are slow.
struct SlowSnapshotMachine;

/// How long the test's state machine takes to create a snapshot for a backup.
const SNAPSHOT_TIME: Duration = CLIENT_TIME_PER_ROUND;

impl StateMachine for SlowSnapshotMachine {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<Encoded, ApplyError> {
        Ok(Encoded::default())
    }

    fn snapshot(&self) -> StateSnapshot {
        std::thread::sleep(SNAPSHOT_TIME);
        StateSnapshot::new(|_| Ok(()))
    }

    fn empty(&self) -> Self {
        Self
    }

    fn restore(&mut self, _: LogId, _: &mut dyn std::io::Read) -> std::io::Result<()> {
        Ok(())
    }
}

type Request = LoopRequest<AnyService>;
type BackupResult = Result<BackupState, RequestError>;

/// Creates a read request that calls `callback` when it is served.
fn read_request(
    callback: impl FnOnce(Result<&BackendOf<AnyService>, NotApplied>) + Send + 'static,
) -> Request {
    read_batch(vec![Box::new(callback)])
}

fn read_batch(callbacks: Vec<ReadCallback<AnyService>>) -> Request {
    let reads = callbacks.into_iter().map(|callback| ReadRequest {
        freshness: Freshness::Stale,
        min_applied: Index::ZERO,
        waiter: ReadWaiter::Internal(callback),
    });
    LoopRequest::Batch {
        writes: Vec::new(),
        reads: reads.collect(),
    }
}

fn backup_request() -> (Request, oneshot::Receiver<BackupResult>) {
    let (reply_to, state) = oneshot::channel();
    let caller = Caller::default();
    (
        LoopRequest::Backup {
            caller,
            reply: reply_to,
        },
        state,
    )
}

async fn start_node(dir: &Path) -> RunningNode<AnyService> {
    let config = NodeConfig {
        election_timeout: Duration::from_secs(60),
        segment_bytes: 1 << 20,
        listen: "127.0.0.1:0".into(),
        ..NodeConfig::new(1, dir, BTreeMap::from([(1, "127.0.0.1:1".to_owned())]))
    };
    let application = AnyService::application(AnyMachine::new(SlowSnapshotMachine));
    launch(config, application).await.unwrap()
}

/// Sends `requests` to a node, and queues a local event while they are processed. Returns whether
/// the loop handles the event before the last request, which shows that the requests took more than
/// one round.
async fn yields_to_local_events(requests: impl IntoIterator<Item = Request>) -> bool {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path()).await;
    let inbox = &node.inbox.requests;
    let local = node.inbox.local.clone();
    // Wait until the node serves reads.
    loop {
        let (reply_to, is_served) = oneshot::channel();
        let request = read_request(move |state| assert!(reply_to.send(state.is_ok()).is_ok()));
        inbox.send(request).await.ok().unwrap();
        if is_served.await.unwrap() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let (ask, mut state_reply) = oneshot::channel();
    let first = read_request(move |_| {
        let ask = LocalEvent::Monitor(MonitorRequest::State(ask));
        assert!(local.send(ask).is_ok());
    });
    let (reply_to, event_was_handled) = oneshot::channel();
    let last =
        read_request(move |_| assert!(reply_to.send(state_reply.try_recv().is_ok()).is_ok()));
    // The loop runs only while this test awaits, so all requests are queued before its next round.
    for request in [first].into_iter().chain(requests).chain([last]) {
        assert!(inbox.try_send(request).is_ok());
    }
    let has_yielded = event_was_handled.await.unwrap();
    node.inbox
        .local
        .send(LocalEvent::Stop(StopStep::ShutDown))
        .unwrap();
    assert_eq!(node.exit.await.unwrap(), Exit::Stopped);
    has_yielded
}

/// Without a limit on the requests of a round, other events would wait until all requests are
/// served.
#[tokio::test]
async fn loop_round_takes_a_limited_number_of_requests() {
    let no_op = |_| -> ReadCallback<AnyService> { Box::new(|_| {}) };
    let many = read_batch((0..REQUESTS_PER_ROUND_MAX).map(no_op).collect());
    assert!(yields_to_local_events([many]).await);
}

#[tokio::test]
async fn loop_round_serves_requests_for_a_limited_time() {
    assert!(yields_to_local_events([backup_request().0, backup_request().0]).await);
}

#[tokio::test]
async fn a_node_stops_if_one_of_its_threads_panics() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path()).await;
    spawn_thread("state-write", node.inbox.local.clone(), || panic!("a bug")).unwrap();
    let why = "thread state-write: a bug".into();
    assert_eq!(node.exit.await.unwrap(), Exit::Panicked(why));
}

#[tokio::test]
async fn commands_are_accepted_before_the_first_round_of_the_node_loop() {
    let application = AnyService::application(AnyMachine::new(SlowSnapshotMachine));
    let config = NodeConfig::joining(1, "", "");
    let limit = raft_node_protocol::connection_limit::ConnectionLimit::new(1, 1, 1);
    let (clients, _closer) = Clients::<AnyService>::new(&config, &application.backend, limit);
    let admission = Admission {
        caller: &Caller::default(),
        rules: &application.service.rules,
        observed: *clients.observed(),
    };

    let register = Command::register_session();
    let admitted = admission.admit(
        encode_command(&register),
        raft_node_protocol::Request::Write(register),
    );
    assert!(matches!(admitted, Ok(Admitted::Write(_))));
}
