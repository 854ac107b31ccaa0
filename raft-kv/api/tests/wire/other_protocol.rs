//! Clients of the store at nodes with another state machine, and the other way round.

use raft_kv_api::wire::{DecodeError, encode_request};
use raft_kv_api::{Admin, Kv, KvError, KvRequest, Operation, Protocol, Put};
use raft_node_protocol::{Command, Custom, Opaque, Request, unreadable_request, wire};
use xtask_fixtures::wire::join;

fn received<From: Protocol, To: Protocol>(
    request: &Request<From>,
) -> Result<Request<To>, DecodeError> {
    wire::decode_request(join(&encode_request(
        request,
        wire::ProtocolVersion::NEWEST,
    )))
}

fn write<P: Protocol>(operation: P::Operation) -> Request<P> {
    Request::Write(Command {
        operation: Some(operation),
        ..Command::register_session()
    })
}

#[test]
fn a_node_says_what_it_runs_instead() {
    let put = write(Operation::Put(Put::new("k", "v"), vec![]));
    for request in [put, KvRequest::Access.into()] {
        let error = received::<Kv, Opaque>(&request).unwrap_err();
        assert_eq!(
            unreadable_request::<KvError>(error).to_string(),
            Opaque::OTHER_PROTOCOL
        );
    }

    // Even if the bytes are a valid command of the store: this one revokes lease 1.
    let custom = write(Custom {
        version: 1,
        command: vec![4, 1].into(),
    });
    let error = received::<Opaque, Kv>(&custom).unwrap_err();
    assert_eq!(
        unreadable_request::<KvError>(error).to_string(),
        Kv::OTHER_PROTOCOL
    );
}

#[test]
fn every_node_understands_sessions_and_operators() {
    fn common<P: Protocol>() -> [Request<P>; 5] {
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
                here: false,
            },
        ]
    }

    for (kv, opaque) in common::<Kv>().into_iter().zip(common::<Opaque>()) {
        assert_eq!(received(&kv).as_ref(), Ok(&opaque));
        assert_eq!(received(&opaque), Ok(kv));
    }
}
