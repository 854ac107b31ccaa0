//! Connections, without a socket and without a node loop.

use bytes::Bytes;
use raft_node_protocol::RequestError;

use super::response::PreparedResponse;
use super::testing::TestConnection;
use super::*;
use crate::any_service::AnyService;

/// Otherwise, small commands that return large values could fill the memory of the node.
#[test]
fn a_client_that_does_not_read_gets_errors_instead_of_large_replies() {
    let mut connection = TestConnection::<AnyService>::of_user("eve".into());
    let value = Bytes::from(vec![0; 1 << 20]);
    let applied = || PreparedResponse::Applied(Header::default(), value.clone().into());

    for _ in 0..200 {
        connection.responder(7).respond(applied());
    }
    let unread: Vec<_> = std::iter::from_fn(|| connection.responses.try_recv().ok()).collect();
    let errors = unread.iter().filter_map(|all| all.response.error());
    // The commands were applied.
    assert_eq!(errors.collect::<Vec<_>>(), [&RequestError::Unknown; 104]);

    drop(unread);
    connection.responder(7).respond(applied());
    assert_eq!(
        connection.responses.try_recv().unwrap().response.error(),
        None
    );
}
