//! Tests of client connections, without a socket or a node loop.

use bytes::Bytes;
use raft_node_machine::{AnyMachine, Machine, State};
use raft_node_protocol::RequestError;
use raft_node_protocol::{Command, Opaque, Request, wire};

use super::admission::{Admission, Admitted};
use super::response::PreparedResponse;
use super::testing::TestConnection;
use super::*;
use crate::any_service::AnyService;

/// Without this limit, small commands that return large values could exhaust the node's memory.
#[test]
fn client_with_unread_replies_gets_errors_instead_of_large_replies() {
    let mut connection = TestConnection::<Opaque>::for_user("eve".into());
    let value = Bytes::from(vec![0; 1 << 20]);
    let applied = || PreparedResponse::Applied(Header::default(), value.clone().into());

    for _ in 0..200 {
        connection.responder(7).respond(applied());
    }
    let unread: Vec<_> = std::iter::from_fn(|| connection.responses.try_recv().ok()).collect();
    let errors = unread
        .iter()
        .filter_map(|outgoing| outgoing.response.error());
    // A client gets less than half of the 256 MiB for replies. All commands were applied.
    assert_eq!(
        errors.collect::<Vec<_>>(),
        [&RequestError::Unknown; 200 - 127]
    );

    drop(unread);
    connection.responder(7).respond(applied());
    assert_eq!(
        connection.responses.try_recv().unwrap().response.error(),
        None
    );
}

#[tokio::test]
async fn commands_are_accepted_before_the_first_round_of_the_node_loop() {
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct EmptyState;

    impl State for EmptyState {
        type Command = ();
        type Output = ();

        fn apply(&mut self, (): ()) {}
    }

    let application = AnyService::application(AnyMachine::new(Machine::<EmptyState>::default()));
    let config = NodeConfig::joining(1, "", "");
    let limit = raft_node_protocol::connection_limit::ConnectionLimit::new(1, 1, 1);
    let (clients, _closer) = Clients::<AnyService>::new(&config, &application.backend, limit);
    let admission = Admission {
        caller: &Caller::default(),
        rules: &application.service.rules,
        observed: *clients.observed(),
    };

    let register = Command::register_session();
    let admitted = admission.admit(wire::encode_command(&register), Request::Write(register));
    assert!(matches!(admitted, Ok(Admitted::Write(_))));
}
