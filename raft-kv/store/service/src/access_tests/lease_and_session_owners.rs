//! The owners of leases and sessions.

use super::*;

/// etcd CVE-2023-32082: keys of a lease shown to others.
#[test]
fn a_user_can_neither_use_nor_inspect_the_lease_of_another() {
    let mut node = Node::with_auth_enabled(&["rw:/web"]);
    let lease = node.grant_lease("web");
    let bind = |key, lease| {
        let put = Put { lease, ..put(key) };
        Operation::Put(put, vec![])
    };
    assert!(matches!(
        node.write("web", bind("/web", lease)),
        Ok(CommandReply::Put(_))
    ));
    let no_lease = Ok(CommandReply::Rejected(Rejection::NoSuchLease));
    let info = |lease| {
        Request::App(KvRequest::Lease(LeaseRequest::Info {
            lease,
            after: Bytes::new(),
        }))
    };
    for missing in [lease, 12345] {
        let revoke = Operation::Revoke(Revoke { lease: missing });
        assert_eq!(node.write("other", revoke), no_lease);
        assert_eq!(node.write("other", bind("/other/a", missing)), no_lease);
    }

    // Only a lease that is gone is reported so.
    let keep_alive = |lease| Request::App(KvRequest::Lease(LeaseRequest::KeepAlive { lease }));
    assert!(is_forbidden(&node.read("other", &keep_alive(lease))));
    assert!(is_forbidden(&node.read("other", &info(lease))));
    assert_eq!(
        node.read("other", &keep_alive(12345)),
        Err(RequestError::App(KvError::NoSuchLease))
    );
    assert_eq!(
        node.read("other", &info(12345)),
        Ok(Reply::App(KvReply::Lease(LeaseReply::Info(None))))
    );

    let list = Request::App(KvRequest::Lease(LeaseRequest::List { after: 0, limit: 0 }));
    let mut seen = |user| match node.read(user, &list) {
        Ok(Reply::App(KvReply::Lease(LeaseReply::List { leases, .. }))) => leases.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!((seen("web"), seen("other"), seen(ADMIN)), (1, 0, 1));
    let shown = |node: &mut Node| match node.read("web", &info(lease)) {
        Ok(Reply::App(KvReply::Lease(LeaseReply::Info(Some(info))))) => info.keys,
        other => panic!("{other:?}"),
    };
    assert_eq!(shown(&mut node), ["/web"]);
    // Without permission to read a key, the lease's owner no longer sees the key's name.
    let mut access = node.backend.machine.rules().access().clone();
    access.users.insert("web".into(), user(&["w:/web"]));
    node.set_access(access);
    assert!(shown(&mut node).is_empty());
}

/// A user has bound a key to a lease, and then lost its permission. Revoking the lease would delete
/// the key.
#[test]
fn revoking_a_lease_needs_write_permission_for_its_keys() {
    let mut node = Node::with_auth_enabled(&["rw:/shared*", "rw:/web"]);
    let lease = node.grant_lease("web");
    let revoke = || Operation::Revoke(Revoke { lease });
    for key in ["/shared", "/web"] {
        let bound = Put { lease, ..put(key) };
        node.write("web", Operation::Put(bound, vec![])).unwrap();
    }
    let mut access = node.backend.machine.rules().access().clone();
    access
        .users
        .insert("web".into(), user(&["r:/shared*", "rw:/web"]));
    node.set_access(access.clone());
    let rejected = node.write("web", revoke());
    let denied = Denied {
        user: "web".into(),
        action: DeniedAction::RevokeLease(lease),
    };
    assert_eq!(rejected, Err(RequestError::App(KvError::Forbidden(denied))));
    let keep_alive = Request::App(KvRequest::Lease(LeaseRequest::KeepAlive { lease }));
    assert!(!is_forbidden(&node.read("web", &keep_alive)));
    access
        .users
        .insert("web".into(), user(&["w:/shared*", "rw:/web"]));
    node.set_access(access);
    let revoked = node.write("web", revoke());
    assert!(matches!(
        revoked,
        Ok(CommandReply::Revoked(RevokeReply { count: 2, .. }))
    ));
}

#[test]
fn one_user_cannot_take_all_leases() {
    let mut node = Node::with_auth_disabled();
    node.backend.machine = with_sessions(Settings {
        leases_max: 8,
        ..Settings::default()
    });
    let mut granted = |user| {
        let grant = || Operation::Grant(Grant::new(5000));
        let replies = std::iter::repeat_with(|| node.write(user, grant()).unwrap());
        replies
            .take_while(|reply| matches!(reply, CommandReply::Granted(_)))
            .count()
    };
    assert_eq!(
        [granted("web"), granted("other"), granted(ADMIN)],
        [4, 2, 2]
    );
}

/// While a cluster changes over to TLS, applications keep their leases and locks.
#[test]
fn unowned_lease_is_adopted_by_a_permitted_user_but_unowned_session_expires() {
    let mut node = Node::with_auth_disabled();
    let lease = node.grant_lease("");
    let bound = Put {
        lease,
        ..put("/web/lock")
    };
    node.write("", Operation::Put(bound, vec![])).unwrap();
    let session = node.sessions[""].0;
    let users = [("web", &["rw:/web/*"][..]), ("other", &["rw:/other/*"])];
    node.set_access(access(true, users));
    // Its replies would be available to the first user who names the session.
    let put = Operation::Put(put("/other/a"), vec![]);
    let retry = |user: &str| Command {
        session,
        sequence: 2,
        first_outstanding: 1,
        principal: caller(user).user,
        operation: Some(put.clone()),
    };
    let expired = Reply::Session(SessionReply::Expired);
    for user in ["other", ""] {
        assert_eq!(
            node.apply_for_any_reply(&wire::encode_command(&retry(user))),
            expired
        );
    }
    // Revoking it would delete a key that this user may not write.
    let revoke = || Operation::Revoke(Revoke { lease });
    let no_lease = Ok(CommandReply::Rejected(Rejection::NoSuchLease));
    assert_eq!(node.write("other", revoke()), no_lease);
    let mine = Put {
        lease,
        ..Put::new("/web/b", "")
    };
    assert!(matches!(
        node.write("web", Operation::Put(mine, vec![])),
        Ok(CommandReply::Put(_))
    ));
    let revoked = node.write("web", revoke());
    assert!(matches!(
        revoked,
        Ok(CommandReply::Revoked(RevokeReply { count: 2, .. }))
    ));
}

/// Otherwise, a user without permissions could revoke the lease after authentication is enabled,
/// and so delete its keys.
#[test]
fn with_auth_disabled_adopting_a_lease_needs_permissions_for_its_keys() {
    let mut node = Node::with_auth_disabled();
    let mut access = access(false, [("web", &["rw:/web/*"]), ("eve", &[])]);
    node.set_access(access.clone());
    let bound = |key, lease| Put { lease, ..put(key) };
    let bind = |key, lease| Operation::Put(bound(key, lease), vec![]);
    let used = node.grant_lease("");
    let empty = node.grant_lease("");
    node.write("", bind("/web/a", used)).unwrap();
    node.write("eve", bind("/eve", used)).unwrap();
    // Only the branch that does not run contains the lease.
    let unused = Transaction {
        otherwise: vec![Step::Put(bound("/eve", empty))],
        ..Transaction::default()
    };
    node.write("eve", Operation::Transaction(unused)).unwrap();
    node.write("web", bind("/web/b", empty)).unwrap();
    node.write("eve", bind("/eve", empty)).unwrap();

    access.auth_enabled = true;
    node.set_access(access);
    let revoke = |lease| Operation::Revoke(Revoke { lease });
    for lease in [used, empty] {
        let rejected = node.write("eve", revoke(lease));
        assert_eq!(rejected, Ok(CommandReply::Rejected(Rejection::NoSuchLease)));
    }
    // This user got the lease before `eve` used it, but may not delete the key of `eve`.
    assert!(is_forbidden(&node.write("web", revoke(empty))));
    let keep_alive = Request::App(KvRequest::Lease(LeaseRequest::KeepAlive { lease: empty }));
    assert!(!is_forbidden(&node.read("web", &keep_alive)));
}

/// The kept replies of a session contain values.
#[test]
fn session_cannot_be_used_by_another_user() {
    for is_auth_enabled in [false, true] {
        let mut node = Node::with_auth_enabled(&["rw:/web"]);
        let mut access = node.backend.machine.rules().access().clone();
        access.auth_enabled = is_auth_enabled;
        node.set_access(access);
        let secret = Operation::Put(
            Put {
                want_previous: true,
                ..put("/web")
            },
            vec![],
        );
        node.write("web", secret.clone()).unwrap();
        let reply = node.write("web", secret.clone()).unwrap();
        assert!(matches!(
            &reply,
            CommandReply::Put(PutReply {
                previous: Some(_),
                ..
            })
        ));
        let (session, sequence) = node.sessions["web"];
        let retry = |user: &str, operation| Command {
            session,
            sequence,
            first_outstanding: 1,
            principal: caller(user).user,
            operation,
        };
        let expired = Reply::Session(SessionReply::Expired);
        for other in ["other", ADMIN, "stranger", ""] {
            for operation in [Some(secret.clone()), None] {
                let command = wire::encode_command(&retry(other, operation));
                assert_eq!(node.apply_for_any_reply(&command), expired, "{other:?}");
                let (sender, _) = wire::split_command(&command).unwrap();
                assert_eq!(node.backend.machine.cached_reply(sender), None, "{other:?}");
            }
        }
        let retried = node.apply(&wire::encode_command(&retry("web", Some(secret))));
        assert_eq!(retried, reply);
    }
}
