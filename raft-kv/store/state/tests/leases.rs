//! Leases: their keys, their end, and ids that clients choose.

use bytes::Bytes;
use raft_core::{Index, Term};
use raft_kv_api::*;
use raft_kv_state::{Settings, Store};

use crate::harness::{Client, bytes, command, put, put_if, query_all_at};

#[test]
fn lease_info_reports_whether_its_key_list_is_truncated() {
    let mut client = Client::new(Settings::default());
    let lease = client.grant_lease();
    client.put_with_lease("a", lease);
    client.put_with_lease("b", lease);
    // Each name counts 16 additional bytes.
    for (bytes_max, keys) in [(16, 0), (17, 1), (33, 1), (34, 2)] {
        let info = client
            .store()
            .lease_info(lease, &Bytes::new(), bytes_max)
            .unwrap();
        assert_eq!((info.keys.len(), info.more), (keys, keys < 2));
    }
}

#[test]
fn a_put_can_keep_the_value_or_the_lease() {
    let mut client = Client::new(Settings::default());
    let lease = client.grant_lease();
    let keep = |keep_value, keep_lease, lease| {
        let put = Put {
            keep_value,
            keep_lease,
            lease,
            ..Put::new("a", "new")
        };
        Operation::Put(put, vec![])
    };
    let rejected = CommandReply::Rejected(Rejection::NoSuchKey);
    assert_eq!(client.run(keep(true, false, 0)), rejected);
    assert_eq!(client.run(keep(false, true, 0)), rejected);
    client.put_with_lease("a", lease);
    for (operation, value, bound) in [
        (keep(false, true, 0), "new", lease),
        (keep(true, false, 0), "new", 0),
        (keep(true, false, lease), "new", lease),
        (keep(true, true, 0), "new", lease),
    ] {
        client.run(operation);
        let found = client.store().query(&query_all_at(0), usize::MAX).unwrap();
        assert_eq!(
            (&found.kvs[0].value[..], found.kvs[0].lease),
            (value.as_bytes(), bound)
        );
    }
    client.run(Operation::Revoke(Revoke { lease }));
    assert_eq!(client.store().key_count(), 0);
}

#[test]
fn lease_keys_are_listed_in_pages() {
    let mut client = Client::new(Settings::default());
    let lease = client.grant_lease();
    for key in ["a", "b", "c"] {
        client.put_with_lease(key, lease);
    }
    let mut after = Bytes::new();
    let mut all = Vec::new();
    loop {
        // Enough for two keys.
        let page = client.store().lease_info(lease, &after, 40).unwrap();
        all.extend(page.keys);
        if !page.more {
            break;
        }
        after = all.last().unwrap().clone();
    }
    assert_eq!(all, ["a", "b", "c"]);
}

#[test]
fn revoke_and_expiry_delete_all_lease_keys_at_one_revision() {
    for expires in [false, true] {
        let mut client = Client::new(Settings::default());
        let lease = client.grant_lease();
        client.put_with_lease("a", lease);
        client.put_with_lease("b", lease);
        client.run(put("c", "stays"));
        client.put_with_lease("d", lease);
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
                    granted_until_index: u64::MAX,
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
        let left = client.key_values_at(0).unwrap();
        assert_eq!(
            left,
            [(bytes("b"), bytes("freed")), (bytes("c"), bytes("stays"))]
        );
        assert_eq!(
            client.store().lease_info(lease, &Bytes::new(), 1 << 20),
            None
        );
        let again = client.run(Operation::Revoke(Revoke { lease }));
        assert_eq!(again, CommandReply::Rejected(Rejection::NoSuchLease));
    }
}

#[test]
fn put_with_a_revoked_lease_is_rejected() {
    let mut client = Client::new(Settings::default());
    let lease = client.grant_lease();
    client.run(Operation::Revoke(Revoke { lease }));
    let rejected = CommandReply::Rejected(Rejection::NoSuchLease);
    assert_eq!(client.put_with_lease("a", lease), rejected);
    assert_eq!(client.store().revision(), 1);
}

/// The fencing token is the create revision of the key, which changes when the key is created
/// again.
#[test]
fn write_with_a_stale_fencing_token_is_rejected() {
    let mut client = Client::new(Settings::default());
    let mut tokens = Vec::new();
    let fenced = |token, value| {
        let holds = Condition::create_revision("lock/1", token);
        put_if("resource", value, vec![holds])
    };
    for value in ["first", "second"] {
        let lease = client.grant_lease();
        client.put_with_lease("lock/1", lease);
        tokens.push(client.store().revision());
        let written = client.run(fenced(tokens[tokens.len() - 1], value));
        assert!(matches!(written, CommandReply::Put(_)));
        // Another write of the key does not change the token.
        client.put_with_lease("lock/1", lease);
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
    let leases: Vec<_> = (0..3).map(|_| client.grant_lease()).collect();
    let fourth = client.run(Operation::Grant(Grant::new(5000)));
    assert_eq!(fourth, CommandReply::Rejected(Rejection::TooManyLeases));
    client.run(Operation::Revoke(Revoke { lease: leases[0] }));
    client.grant_lease();
}

#[test]
fn grant_rejects_a_duplicate_or_zero_lease_id() {
    let mut store = Store::new(Settings::default());
    let mut grant = |index, lease| {
        let grant = Grant {
            ttl_ms: 5000,
            lease,
        };
        store.execute(Index(index), &Operation::Grant(grant))
    };
    assert_eq!(grant(1, 3), CommandReply::Granted(GrantReply { lease: 3 }));
    assert_eq!(grant(2, 3), CommandReply::Rejected(Rejection::LeaseExists));
    assert_eq!(grant(3, 0), CommandReply::Rejected(Rejection::NoSuchLease));
    assert_eq!(store.lease_count(), 1);
}

/// The commands of the leader's clock are in the log after a client has granted the id again.
#[test]
fn stale_expiry_and_checkpoint_do_not_affect_a_regranted_lease_id() {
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
