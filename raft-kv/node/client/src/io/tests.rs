//! Tests of the I/O layer, with a fake leader.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_net_tcp::{Frame, Hello, Link, Listener, Local, NetworkConfig, Plain, ProcessIdentity};
use raft_node_protocol::{
    Header, NodeRole, NodeStatus, Opaque, OpaqueCommand, Reply, Request, Response, SessionReply,
    wire,
};
use tokio::time::sleep;

use super::super::machine::{self, Submission};
use super::*;

type Machine = machine::Machine<Opaque>;

/// A fake leader that only counts applied writes and open connections.
#[derive(Default)]
struct FakeLeader {
    applied: AtomicU64,
    connections_open: AtomicU64,
}

impl FakeLeader {
    /// Starts the fake leader on a free port. Returns it and its address.
    async fn start() -> (Arc<FakeLeader>, String) {
        let local = || Local::new(wire::PROTOCOL_VERSIONS, ProcessIdentity::default());
        let bound = Listener::bind(
            "127.0.0.1:0",
            NetworkConfig::default(),
            local,
            |_: &Hello| Ok(()),
        );
        let mut listener = bound.await.unwrap();
        let address = listener.local_addr().to_string();

        let leader = Arc::new(FakeLeader::default());
        let serving = leader.clone();
        tokio::spawn(async move {
            loop {
                let link = listener.accept().await;
                tokio::spawn(serving.clone().run_connection(link));
            }
        });
        (leader, address)
    }

    async fn run_connection(self: Arc<Self>, mut link: Link) {
        self.connections_open.fetch_add(1, Ordering::Relaxed);
        while let Ok(frames) = link.receiver.recv_many().await {
            for frame in frames {
                let request = wire::decode_request(frame.body).unwrap();
                let response = Response {
                    header: Header::default(),
                    body: Ok(self.reply(&request)),
                };
                let body = wire::encode_response(&response);
                let _ = link
                    .sender
                    .try_send(wire::kind::RESPONSE, frame.request_id, body);
            }
        }
        self.connections_open.fetch_sub(1, Ordering::Relaxed);
    }

    fn reply(&self, request: &Request<Opaque>) -> Reply<Opaque> {
        match request {
            Request::Write(command) if command.operation.is_some() => {
                self.applied.fetch_add(1, Ordering::Relaxed);
                Reply::Command(Bytes::new())
            }
            Request::Write(_) => Reply::Session(SessionReply::Registered { session: 1 }),
            _ => {
                let mut status = NodeStatus::default();
                status.role = NodeRole::Leader;
                Reply::Status(Box::new(status))
            }
        }
    }
}

fn plain_connector() -> Connector<Opaque> {
    Connector {
        timeout: Duration::from_secs(5),
        transport: Arc::new(Plain),
        hello: Bytes::new(),
        local_node: None,
    }
}

fn submit_write(value: &'static str) -> impl FnOnce(&mut Machine, Time, Time) -> RequestKey {
    let command = OpaqueCommand {
        version: 1,
        command: value.into(),
    };
    move |machine, now, deadline| machine.submit(now, Submission::Write(command), deadline)
}

/// With a single thread, requests are only sent while the test waits.
#[tokio::test]
async fn requests_queued_on_a_closing_connection_may_be_applied() {
    let (leader, address) = FakeLeader::start().await;
    let machine = Machine::new(machine::Config::default(), [address], 1);
    let io = ClientIo::start(machine, plain_connector(), Handle::current());
    let later = Duration::from_secs(60);
    let receiver = io
        .submit_with(submit_write("first"), io.start + later)
        .ok()
        .unwrap();
    let first = receiver.await;
    assert!(matches!(first, Ok(RequestOutcome::Replied { .. })));

    let _second = io.submit_with(submit_write("second"), io.start + later);
    let connection = *io.state().connections.keys().next().unwrap();
    let unreadable = Frame {
        kind: wire::kind::RESPONSE,
        request_id: 1,
        body: Bytes::from_static(b"?"),
    };
    io.on_frames(connection, [unreadable].into_iter());
    {
        let mut state = io.state();
        state.machine.tick(later);
        io.execute_outputs(&mut state, later);
        assert!(matches!(
            state.completed.pop(),
            Some((_, RequestOutcome::Unknown(_)))
        ));
    }
    // Wait until the leader has applied the second write.
    while leader.applied.load(Ordering::Relaxed) < 2 {
        sleep(Duration::from_millis(2)).await;
    }
}

/// A client may exist longer than the runtime in which it was created.
#[test]
fn requests_fail_when_the_tokio_runtime_shuts_down() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let io = runtime.block_on(async {
        let unreachable_endpoints = ["127.0.0.1:1".to_owned()];
        let machine = Machine::new(machine::Config::default(), unreachable_endpoints, 1);
        ClientIo::start(machine, plain_connector(), Handle::current())
    });
    let later = io.start + Duration::from_secs(60);
    let open = io.submit_with(submit_write("first"), later).ok().unwrap();
    drop(runtime);
    let outcome = open.blocking_recv();
    assert!(matches!(
        outcome,
        Ok(RequestOutcome::NotApplied(failure)) if failure.cause == Cause::Closed
    ));
    assert!(io.submit_with(submit_write("second"), later).is_err());
}

/// Callers must not wait for a machine that has panicked.
#[tokio::test]
async fn requests_fail_after_a_panic_of_the_machine() {
    let unreachable_endpoints = ["127.0.0.1:1".to_owned()];
    let machine = Machine::new(machine::Config::default(), unreachable_endpoints, 1);
    let io = ClientIo::start(machine, plain_connector(), Handle::current());
    let later = io.start + Duration::from_secs(60);
    let open = io.submit_with(submit_write("first"), later).ok().unwrap();
    let panics = || io.update(|_, _| panic!("as a bug of the machine would"));
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(panics)).is_err());
    assert!(io.submit_with(submit_write("second"), later).is_err());
    assert!(open.await.is_err());
}

#[tokio::test]
async fn dropping_the_io_layer_closes_its_connections() {
    let (leader, address) = FakeLeader::start().await;
    let machine = Machine::new(machine::Config::default(), [address], 1);
    let io = ClientIo::start(machine, plain_connector(), Handle::current());
    let later = io.start + Duration::from_secs(60);
    let outcome = io
        .submit_with(submit_write("first"), later)
        .ok()
        .unwrap()
        .await;
    assert!(matches!(outcome, Ok(RequestOutcome::Replied { .. })));
    assert_eq!(leader.connections_open.load(Ordering::Relaxed), 1);
    let weak_io = Arc::downgrade(&io);
    drop(io);
    assert!(weak_io.upgrade().is_none());
    while leader.connections_open.load(Ordering::Relaxed) > 0 {
        sleep(Duration::from_millis(2)).await;
    }
}
