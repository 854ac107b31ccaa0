//! The rounds of the loop.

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

/// It only takes time.
struct Nothing;

/// How long a copy for a backup takes.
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

/// A read that calls `callback` when it is answered.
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
        // After a few timeouts without a leader, it would answer reads before it has a state.
        election_timeout: Duration::from_secs(60),
        segment_bytes: 1 << 20,
        listen: "127.0.0.1:0".into(),
        ..NodeConfig::new(1, dir, BTreeMap::from([(1, "127.0.0.1:1".to_owned())]))
    };
    let application = AnyService::application(AnyMachine::new(Nothing));
    launch(config, application).await.unwrap()
}

/// Sends requests to a node, with an event before them. Returns whether the loop has processed the
/// event before the last request, so not all of them in one round.
async fn gives_turns(requests: impl IntoIterator<Item = Request>) -> bool {
    let home = tempfile::tempdir().unwrap();
    let node = start(home.path()).await;
    let inbox = &node.inbox.requests;
    let local = node.inbox.local.clone();
    // Until the node answers reads.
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
    // The loop runs when this test waits, so it finds all of them.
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

/// Otherwise, other events would wait until all requests are carried out.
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
