//! Tests of changes to the access document, of tokens, and of the denials that are counted while
//! authentication is disabled.

use std::sync::Arc;

use raft_kv_api::access::{NAMES_MAX, Token};
use raft_node_runtime::testing::TestConnection;
use raft_node_runtime::{PendingRead, PreparedResponse, Scheduler};

use super::*;
use crate::reads::StoreRead;
use crate::{StoreConfig, status};

#[test]
fn only_admin_changes_the_access_document_even_with_auth_disabled() {
    let mut node = Node::with_auth_disabled();
    let access = Access {
        users: [("web".to_owned(), user(&["rw:*"]))].into(),
        ..Access::default()
    };
    let set = |version| Operation::SetAccess(SetAccess::new(version, &access));
    for outsider in ["web", ""] {
        assert!(is_forbidden(&node.write(outsider, set(0))), "{outsider:?}");
        // Even to check a document would keep the node busy.
        let request = command(outsider, set(0));
        let admitted = node.admit(Some(&caller(outsider)), &request, false);
        assert!(matches!(
            admitted,
            Err(RequestError::App(KvError::Forbidden(_)))
        ));
    }
    assert_eq!(node.write(ADMIN, set(0)), Ok(CommandReply::AccessSet(1)));
    assert!(is_forbidden(&node.write("web", set(1))));
    // The same document again is no change.
    assert_eq!(node.write(ADMIN, set(1)), Ok(CommandReply::AccessSet(1)));
    let changed = Rejection::AccessChanged { version: 1 };
    assert_eq!(
        node.write(ADMIN, set(0)),
        Ok(CommandReply::Rejected(changed))
    );
    // A forgotten name could be used again, and the old certificate would fit.
    let without = Access::default();
    let forgotten = Rejection::UserForgotten("web".into());
    assert_eq!(
        node.set_access(without.clone()),
        CommandReply::Rejected(forgotten.clone())
    );
    let removed = Access {
        removed: ["web".to_owned()].into(),
        ..without.clone()
    };
    assert_eq!(node.set_access(removed), CommandReply::AccessSet(2));
    // The certificate of a removed user may be in the wrong hands.
    let write = |user| Operation::Put(put(user), vec![]);
    assert!(is_forbidden(&node.write("web", write("web"))));
    assert!(node.write("other", write("other")).is_ok());
    let rejected = node.send_request(Some(&caller("web")), &Request::Status);
    assert!(is_forbidden(&rejected), "{rejected:?}");
    assert_eq!(node.set_access(without), CommandReply::Rejected(forgotten));
    assert_eq!(
        node.set_access(access),
        CommandReply::Rejected(Rejection::UserForgotten("web".into()))
    );
}

/// A user that is both removed and listed would keep its tokens.
#[test]
fn access_document_cannot_list_a_user_as_both_active_and_removed() {
    let access = Access {
        users: [("web".to_owned(), User::default())].into(),
        removed: ["web".to_owned()].into(),
        ..Access::default()
    };
    let rejected = CommandReply::Rejected(Rejection::UserNotRemoved("web".into()));
    assert_eq!(Node::with_auth_disabled().set_access(access), rejected);
}

#[test]
fn invalid_access_document_is_rejected() {
    let named = |name: &str, user: User| Access {
        users: [(name.to_owned(), user)].into(),
        ..Access::default()
    };
    let removed = |name: &str, access| Access {
        removed: [name.to_owned()].into(),
        ..access
    };
    let role = User {
        roles: ["missing".to_owned()].into(),
        ..User::default()
    };
    let many = (0..=NAMES_MAX).map(|number| (format!("u{number}"), User::default()));
    for (access, is_valid) in [
        (named("web", user(&["r:a"])), true),
        (named(ADMIN, User::default()), true),
        (named(ADMIN, user(&["r:a"])), false),
        (named("winnerDev", User::default()), true),
        (named("patroni_user@example.com", User::default()), true),
        (named("system:serviceaccount/a", User::default()), true),
        (named("-web", User::default()), false),
        (named("a b", User::default()), false),
        (named("a\"\n", User::default()), false),
        (named(raft_kv_api::access::NODE, User::default()), false),
        (named("web", role), false),
        (removed("web", named("web", User::default())), true),
        (removed(ADMIN, Access::default()), false),
        (
            Access {
                users: many.collect(),
                ..Access::default()
            },
            false,
        ),
    ] {
        let node = Node::with_auth_disabled();
        let set = command(ADMIN, Operation::SetAccess(SetAccess::new(0, &access)));
        let admitted = node.admit(Some(&caller(ADMIN)), &set, true);
        assert_eq!(admitted.is_ok(), is_valid, "{:?}", admitted.err());
    }
}

#[test]
fn revoked_or_expired_token_is_rejected_at_once() {
    let token = Token::generate("web").unwrap();
    let known = |expires_seconds| AccessToken {
        hash: token.hash(),
        created_seconds: 0,
        expires_seconds,
        password_salt: None,
    };
    let caller = Caller {
        token: Some(token.hash()),
        ..caller("web")
    };
    let in_future = Some(u64::MAX);
    for is_auth_enabled in [false, true] {
        for (tokens, is_valid) in [
            (vec![known(None)], true),
            (vec![known(in_future)], true),
            (vec![known(Some(1))], false),
            (vec![], false),
        ] {
            let mut node = Node::with_auth_disabled();
            let web = User {
                tokens,
                ..user(&["rw:/a"])
            };
            // The token is valid only for its user.
            let other = User {
                tokens: vec![known(None)],
                ..user(&["rw:/a"])
            };
            node.set_access(Access {
                auth_enabled: is_auth_enabled,
                users: [("web".to_owned(), web), ("other".to_owned(), other)].into(),
                ..Access::default()
            });
            let result = node.send_request(Some(&caller), &Request::Status);
            if is_valid {
                assert_eq!(result, Ok(None));
            } else {
                assert_eq!(result, Err(RequestError::Unauthenticated));
            }
        }
    }
}

/// A follower admits a read by the rules that it knows, and applies further entries before it
/// serves the read.
#[tokio::test]
async fn read_is_rejected_if_its_token_is_revoked_while_it_waits() {
    let mut node = Node::with_auth_enabled(&["r:/a"]);
    let mut client = TestConnection::new();
    let pending = PendingRead {
        request: StoreRead::Query(Query::new(KeyRange::Key("/a".into()))),
        caller: Caller {
            token: Some(Token::generate("web").unwrap().hash()),
            ..caller("web")
        },
        responder: client.responder(1),
    };

    let service = KvService::application(&StoreConfig::default(), None).service;
    let scheduler = Scheduler::default();
    let view = node.view();
    let waiting = service.serve_or_defer_read(
        pending,
        &mut node.backend,
        view,
        &scheduler,
        scheduler.now(),
    );
    assert!(waiting.is_none());

    let queued = client.responses.recv().await.unwrap();
    let PreparedResponse::Response(response) = queued.response else {
        panic!("{queued:?}");
    };
    assert_eq!(response.body, Err(RequestError::Unauthenticated));
}

/// The leader must count the denials of all reads, or enabling authentication could lock users out.
#[test]
fn follower_rejects_reads_while_permissions_are_defined_but_not_enforced() {
    let read = Request::App(KvRequest::Read {
        query: Query::new(KeyRange::Key("/a".into())),
        freshness: Freshness::LinearizableUnlessLagging,
        min_applied: 0,
    });
    let admits = |node: &Node, leads| node.admit(Some(&caller("web")), &read, leads).is_ok();

    let mut node = Node::with_auth_disabled();
    assert!(admits(&node, false));

    node.set_access(access(false, [("web", &["r:/a"])]));
    assert!(!admits(&node, false) && admits(&node, true));

    assert!(admits(&Node::with_auth_enabled(&["r:/a"]), false));
}

#[test]
fn disabled_auth_counts_the_requests_that_would_be_denied() {
    let mut node = Node::with_auth_enabled(&["rw:/web"]);
    let mut access = node.backend.machine.rules().access().clone();
    access.auth_enabled = false;
    node.set_access(access.clone());
    let write = |key| Operation::Put(put(key), vec![]);
    for key in ["/web", "/secret", "/b"] {
        assert!(node.write("web", write(key)).is_ok());
    }
    let read = Request::App(KvRequest::Read {
        query: Query::new(KeyRange::Prefix("/".into())),
        freshness: Freshness::Linearizable,
        min_applied: 0,
    });
    assert!(node.read("other", &read).is_ok());
    let counted = |node: &mut Node| match node.read("web", &Request::App(KvRequest::Access)) {
        Ok(Reply::App(KvReply::Access(reply))) => reply.would_reject,
        other => panic!("{other:?}"),
    };
    let rejected = counted(&mut node);
    let texts: Vec<String> = rejected.iter().map(|one| one.last.to_string()).collect();
    assert_eq!(texts[0], r#"user other may not read "/*""#);
    assert_eq!((rejected[0].count, rejected[1].count), (1, 3));
    assert!(
        texts[1].starts_with("user web may not do this"),
        "{texts:?}"
    );
    // A change of the document removes only what it allows.
    access.roles.insert("new".into(), Role::default());
    node.set_access(access.clone());
    assert_eq!(counted(&mut node).len(), 2);
    access.users.insert("other".into(), user(&["r:/*"]));
    node.set_access(access);
    let left = counted(&mut node);
    assert_eq!((left.len(), left[0].last.user.as_str()), (1, "web"));
}

/// A restored backup has the same users, and authentication stays enabled.
#[test]
fn snapshot_restores_users_and_lease_owners() {
    let mut node = Node::with_auth_enabled(&["rw:/web"]);
    node.write("web", Operation::Grant(Grant::new(5000)))
        .unwrap();
    let mut written = Vec::new();
    node.backend
        .machine
        .snapshot()
        .write_to(&mut written)
        .unwrap();
    let mut restored = node.backend.machine.empty();
    let last = LogId::new(node.backend.machine.applied().0, 1);
    restored.restore(last, &mut &written[..]).unwrap();
    assert_eq!(restored.state_hash(), node.backend.machine.state_hash());
    assert_eq!(
        restored.rules().access(),
        node.backend.machine.rules().access()
    );
    assert!(!Arc::ptr_eq(restored.rules(), node.backend.machine.rules()));
    assert_eq!(restored.leases_visible_to(b"other", 0).count(), 0);
    assert_eq!(restored.leases_visible_to(b"web", 0).count(), 1);
    let header = status::header(&node.view(), &restored);
    assert_eq!(header.revision, node.backend.machine.revision());
    // The owner of the file can read it anyway.
    restored.disable_auth();
    assert!(!restored.rules().is_auth_enabled());
    assert_eq!(restored.rules().access().users.len(), 2);
}
