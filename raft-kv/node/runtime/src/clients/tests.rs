//! Admission of requests.

use bytes::Bytes;

use super::admission::{Admitted, decode};
use super::response::REPLY_BYTES_MAX;
use super::*;
use crate::api::{Command, KeyRange, Query, Request, RequestError};
use crate::store::Settings;
use crate::wire;

fn read(query: Query) -> Request {
    Request::Read {
        query,
        stale: true,
        min_applied: 0,
    }
}

fn service() -> Service {
    let (_closing, closing) = watch::channel(false);
    Service::new(
        &NodeConfig::joining(1, "", ""),
        Duration::from_secs(1),
        &Store::new(Settings::default()),
        closing,
        mpsc::channel(1).0,
    )
}

fn admit_at(service: &Service, body: Bytes) -> Result<Admitted, RequestError> {
    let admission = Admission {
        caller: &Caller::default(),
        rules: &Rules::default(),
        observed: *service.observed(),
        machine: service.machine,
    };
    admission.admit(wire::command_in(&body), decode(&body)?)
}

fn body(request: &Request) -> Bytes {
    let chunks: Vec<u8> = wire::encode_request(request).concat();
    chunks.into()
}

#[test]
fn only_range_reads_count_memory_for_their_reply() {
    let service = service();
    let reply_bytes = |query| {
        let admitted = admit_at(&service, body(&read(query))).unwrap_or_else(|e| panic!("{e:?}"));
        assert!(matches!(admitted, Admitted::Read { .. }));
        admitted.reply_bytes()
    };
    let all = Query::new(KeyRange::Prefix(Bytes::new()));
    assert!(reply_bytes(all.clone()) >= REPLY_BYTES_MAX);
    assert!(reply_bytes(Query::new(KeyRange::Range("a".into(), None))) >= REPLY_BYTES_MAX);
    assert_eq!(reply_bytes(Query::new(KeyRange::Key("a".into()))), 0);
    let counted = Query {
        count_only: true,
        ..all
    };
    assert_eq!(reply_bytes(counted), 0);
}

#[test]
fn commands_are_accepted_before_the_first_round_of_the_node_loop() {
    let register = Request::Write(Command::register_session());
    let admitted = admit_at(&service(), body(&register));
    assert!(matches!(admitted, Ok(Admitted::Write(_))));
}
