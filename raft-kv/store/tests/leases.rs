//! Leases: their keys, their end, and ids that clients choose.

use bytes::Bytes;
use raft_core::{Index, Term};
use raft_kv_api::*;
use raft_kv_store::{Settings, Store};

use crate::machine::{Client, all_at, bytes, command, put, put_if};

#[test]
fn the_description_of_a_lease_says_whether_all_keys_are_listed() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    client.put_on("a", lease);
    client.put_on("b", lease);
    // Each name counts 16 additional bytes.
    for (bytes_max, keys) in [(16, 0), (17, 1), (33, 1), (34, 2)] {
        let info = client
            .store()
            .lease(lease, &Bytes::new(), bytes_max)
            .unwrap();
        assert_eq!((info.keys.len(), info.more), (keys, keys < 2));
    }
}

#[test]
fn a_put_can_keep_the_value_or_the_lease() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    let keep = |keep_value, keep_lease, lease| {
        let put = Put {
            keep_value,
            keep_lease,
            lease,
            ..Put::new("a", "new")
        };
        Operation::Put(put, vec![])
    };
    let refused = CommandReply::Refused(Refusal::NoSuchKey);
    assert_eq!(client.run(keep(true, false, 0)), refused);
    assert_eq!(client.run(keep(false, true, 0)), refused);
    client.put_on("a", lease);
    for (operation, value, bound) in [
        (keep(false, true, 0), "new", lease),
        (keep(true, false, 0), "new", 0),
        (keep(true, false, lease), "new", lease),
        (keep(true, true, 0), "new", lease),
    ] {
        client.run(operation);
        let found = client.store().query(&all_at(0), usize::MAX).unwrap();
        assert_eq!(
            (&found.kvs[0].value[..], found.kvs[0].lease),
            (value.as_bytes(), bound)
        );
    }
    client.run(Operation::Revoke(Revoke { lease }));
    assert_eq!(client.store().key_count(), 0);
}

#[test]
fn the_keys_of_a_lease_are_listed_in_parts() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    for key in ["a", "b", "c"] {
        client.put_on(key, lease);
    }
    let mut after = Bytes::new();
    let mut all = Vec::new();
    loop {
        // Enough for two keys.
        let part = client.store().lease(lease, &after, 40).unwrap();
        all.extend(part.keys);
        if !part.more {
            break;
        }
        after = all.last().unwrap().clone();
    }
    assert_eq!(all, ["a", "b", "c"]);
}

#[test]
fn the_keys_of_a_lease_are_deleted_at_one_revision() {
    for expires in [false, true] {
        let mut client = Client::new(Settings::default());
        let lease = client.lease();
        client.put_on("a", lease);
        client.put_on("b", lease);
        client.run(put("c", "stays"));
        client.put_on("d", lease);
        // Writing a key without a lease unbinds it.
        client.run(put("b", "freed"));
        assert_eq!(client.store().revision(), 6);
        let end = if expires {
            let leases = vec![lease, 99];
            client.machine.apply(&command(
                0,
                0,
                0,
                Operation::Expire(Expire {
                    leases,
                    granted_until: u64::MAX,
                }),
            ))
        } else {
            client.run(Operation::Revoke(Revoke { lease }))
        };
        assert_eq!(
            end,
            CommandReply::Revoked(RevokeReply {
                count: 2,
                revision: 7
            })
        );
        let left = client.at(0).unwrap();
        assert_eq!(
            left,
            [(bytes("b"), bytes("freed")), (bytes("c"), bytes("stays"))]
        );
        assert_eq!(client.store().lease(lease, &Bytes::new(), 1 << 20), None);
        let again = client.run(Operation::Revoke(Revoke { lease }));
        assert_eq!(again, CommandReply::Refused(Refusal::NoSuchLease));
    }
}

#[test]
fn commands_that_need_an_expired_lease_are_refused() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    client.run(Operation::Revoke(Revoke { lease }));
    let refused = CommandReply::Refused(Refusal::NoSuchLease);
    assert_eq!(client.put_on("a", lease), refused);
    assert_eq!(client.store().revision(), 1);
}

/// The fencing token is the create revision of the key, which changes when the key is created
/// again.
#[test]
fn a_write_with_the_token_of_a_former_holder_is_refused() {
    let mut client = Client::new(Settings::default());
    let mut tokens = Vec::new();
    let fenced = |token, value| {
        let holds = Condition::create_revision("lock/1", token);
        put_if("resource", value, vec![holds])
    };
    for value in ["first", "second"] {
        let lease = client.lease();
        client.put_on("lock/1", lease);
        tokens.push(client.store().revision());
        let written = client.run(fenced(tokens[tokens.len() - 1], value));
        assert!(matches!(written, CommandReply::Put(_)));
        // Another write of the key does not change the token.
        client.put_on("lock/1", lease);
        if value == "first" {
            client.run(Operation::Revoke(Revoke { lease }));
        }
    }
    assert!(tokens[0] < tokens[1]);
    let late = client.run(fenced(tokens[0], "late"));
    assert!(matches!(
        late,
        CommandReply::ConditionFailed {
            current: Some(_),
            ..
        }
    ));
    assert!(matches!(
        client.run(fenced(tokens[1], "third")),
        CommandReply::Put(_)
    ));
}

#[test]
fn the_number_of_leases_is_limited() {
    let mut client = Client::new(Settings {
        leases_max: 3,
        ..Settings::default()
    });
    let leases: Vec<_> = (0..3).map(|_| client.lease()).collect();
    let fourth = client.run(Operation::Grant(Grant::new(5000)));
    assert_eq!(fourth, CommandReply::Refused(Refusal::TooManyLeases));
    client.run(Operation::Revoke(Revoke { lease: leases[0] }));
    client.lease();
}

#[test]
fn a_lease_needs_an_id_of_its_own() {
    let mut store = Store::new(Settings::default());
    let mut grant = |index, lease| {
        let grant = Grant {
            ttl_ms: 5000,
            lease,
        };
        store.execute(Index(index), &Operation::Grant(grant))
    };
    assert_eq!(grant(1, 3), CommandReply::Granted(GrantReply { lease: 3 }));
    assert_eq!(grant(2, 3), CommandReply::Refused(Refusal::LeaseExists));
    assert_eq!(grant(3, 0), CommandReply::Refused(Refusal::NoSuchLease));
    assert_eq!(store.lease_count(), 1);
}

/// The commands of the leader's clock are in the log after a client has granted the id again.
#[test]
fn a_lease_outlives_what_was_proposed_for_an_earlier_one_with_its_id() {
    let lease = 777;
    let ttl_ms = 600_000;
    let leading = Some(Term(1));
    let mut store = Store::new(Settings::default());
    let grant = Operation::Grant(Grant { ttl_ms, lease });
    store.execute(Index(1), &grant);
    let elapsed = [0, 500_000, 200_000].into_iter();
    let proposed: Vec<_> = elapsed.flat_map(|ms| store.tick(leading, ms)).collect();
    let names: Vec<_> = proposed.iter().map(Operation::name).collect();
    assert!(names.contains(&"expire") && names.contains(&"lease_checkpoint"));
    store.execute(Index(2), &Operation::Revoke(Revoke { lease }));
    store.execute(Index(3), &grant);
    let granted = store.state_hash();
    // The leader repeats a checkpoint until it is applied.
    let repeated = store.tick(leading, 2000);
    for (index, operation) in (4..).zip(repeated.iter().chain(&proposed)) {
        store.execute(Index(index), operation);
        assert_eq!(store.state_hash(), granted, "{operation:?}");
    }
}
