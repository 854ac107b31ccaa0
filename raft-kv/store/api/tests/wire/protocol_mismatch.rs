//! Clients of the store at nodes with another state machine, and the other way round.

use raft_kv_api::wire::{DecodeError, encode_request};
use raft_kv_api::{Admin, Kv, KvError, KvRequest, Operation, Protocol, Put};
use raft_node_protocol::{
    Command, Opaque, OpaqueCommand, Request, undecodable_request_error, wire,
};
use xtask_testing::wire::join;

fn decode_as_protocol<From: Protocol, To: Protocol>(
    request: &Request<From>,
) -> Result<Request<To>, DecodeError> {
    wire::decode_request(join(&encode_request(request)))
}

fn write_request<P: Protocol>(operation: P::Operation) -> Request<P> {
    Request::Write(Command {
        operation: Some(operation),
        ..Command::register_session()
    })
}

#[test]
fn request_for_another_protocol_fails_and_names_the_nodes_protocol() {
    let put = write_request(Operation::Put(Put::new("k", "v"), vec![]));
    for request in [put, KvRequest::Access.into()] {
        let error = decode_as_protocol::<Kv, Opaque>(&request).unwrap_err();
        assert_eq!(
            undecodable_request_error::<KvError>(error).to_string(),
            Opaque::PROTOCOL_MISMATCH_MESSAGE
        );
    }

    // Even if the bytes are a valid command of the store: this one revokes lease 1.
    let custom = write_request(OpaqueCommand {
        version: 1,
        command: vec![4, 1].into(),
    });
    let error = decode_as_protocol::<Opaque, Kv>(&custom).unwrap_err();
    assert_eq!(
        undecodable_request_error::<KvError>(error).to_string(),
        Kv::PROTOCOL_MISMATCH_MESSAGE
    );
}

#[test]
fn session_and_admin_requests_decode_under_every_protocol() {
    fn common_requests<P: Protocol>() -> [Request<P>; 5] {
        [
            Request::Write(Command::register_session()),
            Request::Confirm {
                stale: false,
                min_applied: 7,
            },
            Request::Status,
            Request::Admin(Admin::HashState),
            Request::Backup {
                id: 1,
                offset: 2,
                on_this_node: false,
            },
        ]
    }

    for (kv, opaque) in common_requests::<Kv>()
        .into_iter()
        .zip(common_requests::<Opaque>())
    {
        assert_eq!(decode_as_protocol(&kv).as_ref(), Ok(&opaque));
        assert_eq!(decode_as_protocol(&opaque), Ok(kv));
    }
}
