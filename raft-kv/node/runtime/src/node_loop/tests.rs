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
use crate::clients::requests::{BackupState, ReadCallback};
use crate::config::NodeConfig;
use crate::launch::{Running, launch};
use crate::lifecycle::StopStep;
use crate::monitoring::MonitorRequest;
use crate::service::BackendOf;
use crate::threads::spawn_thread;

/// A state machine without state, whose snapshots are slow.
struct Nothing;

/// How long the test's state machine takes to create a snapshot for a backup.
const SNAPSHOT_TIME: Duration = CLIENTS_TIME;

impl StateMachine for Nothing {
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
type Copied = Result<BackupState, RequestError>;

/// Creates a read request that calls `callback` when it is served.
fn read(
    callback: impl FnOnce(Result<&BackendOf<AnyService>, NotApplied>) + Send + 'static,
) -> Request {
    batch(vec![Box::new(callback)])
}

fn batch(callbacks: Vec<ReadCallback<AnyService>>) -> Request {
    let reads = callbacks.into_iter().map(|callback| ReadRequest {
        freshness: Freshness::Stale,
        min_applied: Index::ZERO,
        waiter: ClientRead::Process(callback),
    });
    LoopRequest::Batch {
        writes: Vec::new(),
        reads: reads.collect(),
    }
}

fn backup() -> (Request, oneshot::Receiver<Copied>) {
    let (answer, state) = oneshot::channel();
    let caller = Caller::default();
    (LoopRequest::Backup { caller, answer }, state)
}

async fn start(dir: &Path) -> Running<AnyService> {
    let config = NodeConfig {
        // After a few election timeouts without a leader, the node would serve reads before it has
        // a state.
        election_timeout: Duration::from_secs(60),
        segment_bytes: 1 << 20,
        listen: "127.0.0.1:0".into(),
        ..NodeConfig::new(1, dir, BTreeMap::from([(1, "127.0.0.1:1".to_owned())]))
    };
    let application = AnyService::application(AnyMachine::new(Nothing));
    launch(config, application).await.unwrap()
}

/// Sends `requests` to a node, and queues a local event while they are processed. Returns whether
/// the loop handles the event before the last request, which shows that the requests took more than
/// one round.
async fn gives_turns(requests: impl IntoIterator<Item = Request>) -> bool {
    let home = tempfile::tempdir().unwrap();
    let node = start(home.path()).await;
    let inbox = &node.inbox.requests;
    let local = node.inbox.local.clone();
    // Wait until the node serves reads.
    loop {
        let (answer, is_answered) = oneshot::channel();
        let request = read(move |state| assert!(answer.send(state.is_ok()).is_ok()));
        inbox.send(request).await.ok().unwrap();
        if is_answered.await.unwrap() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let (ask, mut asked) = oneshot::channel();
    let first = read(move |_| {
        let ask = LocalEvent::Monitor(MonitorRequest::State(ask));
        assert!(local.send(ask).is_ok());
    });
    let (answer, was_answered) = oneshot::channel();
    let last = read(move |_| assert!(answer.send(asked.try_recv().is_ok()).is_ok()));
    // The loop runs only while this test awaits, so all requests are queued before its next round.
    for request in [first].into_iter().chain(requests).chain([last]) {
        assert!(inbox.try_send(request).is_ok());
    }
    let gives_turns = was_answered.await.unwrap();
    node.inbox
        .local
        .send(LocalEvent::Stop(StopStep::ShutDown))
        .unwrap();
    assert_eq!(node.exit.await.unwrap(), Exit::Stopped);
    gives_turns
}

/// Without a limit on the requests of a round, other events would wait until all requests are
/// served.
#[tokio::test]
async fn a_round_takes_a_limited_number_of_requests() {
    let nothing = |_| -> ReadCallback<AnyService> { Box::new(|_| {}) };
    let many = batch((0..REQUESTS_MAX).map(nothing).collect());
    assert!(gives_turns([many]).await);
}

#[tokio::test]
async fn a_round_takes_requests_for_a_limited_time() {
    assert!(gives_turns([backup().0, backup().0]).await);
}

#[tokio::test]
async fn a_node_stops_if_one_of_its_threads_panics() {
    let home = tempfile::tempdir().unwrap();
    let node = start(home.path()).await;
    spawn_thread("state-write", node.inbox.local.clone(), || panic!("a bug")).unwrap();
    let why = "thread state-write: a bug".into();
    assert_eq!(node.exit.await.unwrap(), Exit::Panicked(why));
}

#[test]
fn commands_are_accepted_before_the_first_round_of_the_node_loop() {
    let application = AnyService::application(AnyMachine::new(Nothing));
    let config = NodeConfig::joining(1, "", "");
    let (clients, _closer) = Clients::<AnyService>::new(&config, &application.backend, 1);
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
