//! Requests that are not commands, and what a node checks when they arrive.

use raft_kv_api::access::NODE;

use super::*;

/// What a user needs for a request that is not a command.
#[derive(Clone, Copy, PartialEq)]
enum RequiredPermission {
    KnownUser,
    Read(&'static str),
    Admin,
}

fn read_transaction(transaction: Transaction, freshness: Freshness) -> Request {
    Request::App(KvRequest::ReadTransaction {
        transaction,
        freshness,
        min_applied: 0,
    })
}

/// A transaction with a step that is never executed.
fn transaction_with_else_step(step: Step) -> Transaction {
    Transaction {
        otherwise: vec![step],
        ..Transaction::default()
    }
}

fn read_and_watch_requests() -> Vec<(&'static str, Request, RequiredPermission)> {
    let read = |keys, freshness| {
        Request::App(KvRequest::Read {
            query: Query::new(keys),
            freshness,
            min_applied: 0,
        })
    };
    let watch = |keys, from| {
        Request::App(KvRequest::Watch(Watch {
            keys,
            from,
            want_previous: true,
        }))
    };
    let key = || KeyRange::Key("/s".into());
    let rest = || KeyRange::Range("/s".into(), None);
    let compares = Transaction {
        conditions: vec![Condition::exists("/s")],
        ..Transaction::default()
    };
    let nested = transaction_with_else_step(Step::Transaction(transaction_with_else_step(
        Step::Get(Query::new(key())),
    )));
    vec![
        (
            "read",
            read(key(), Freshness::Linearizable),
            RequiredPermission::Read("r:/s"),
        ),
        (
            "read anywhere",
            read(key(), Freshness::LinearizableUnlessLagging),
            RequiredPermission::Read("r:/s"),
        ),
        (
            "stale read",
            read(key(), Freshness::Stale),
            RequiredPermission::Read("r:/s"),
        ),
        (
            "read to the end",
            read(rest(), Freshness::Linearizable),
            RequiredPermission::Read("r:*"),
        ),
        (
            "compare",
            read_transaction(compares, Freshness::Linearizable),
            RequiredPermission::Read("r:/s"),
        ),
        (
            "nested read",
            read_transaction(nested, Freshness::Stale),
            RequiredPermission::Read("r:/s"),
        ),
        ("watch", watch(key(), 0), RequiredPermission::Read("r:/s")),
        (
            "watch the past",
            watch(key(), 1),
            RequiredPermission::Read("r:/s"),
        ),
        (
            "watch to the end",
            watch(rest(), 0),
            RequiredPermission::Read("r:*"),
        ),
    ]
}

fn requests_with_required_permission() -> Vec<(&'static str, Request, RequiredPermission)> {
    let session = Request::Write(Command::register_session());
    let mut all = read_and_watch_requests();
    all.extend([
        ("open a session", session, RequiredPermission::KnownUser),
        (
            "stale confirmation",
            confirm_request(true),
            RequiredPermission::KnownUser,
        ),
        ("status", Request::Status, RequiredPermission::KnownUser),
        (
            "list leases",
            Request::App(KvRequest::Lease(LeaseRequest::List { after: 0, limit: 0 })),
            RequiredPermission::KnownUser,
        ),
        (
            "access",
            Request::App(KvRequest::Access),
            RequiredPermission::Admin,
        ),
        ("backup", backup_request(0), RequiredPermission::Admin),
        ("next chunk", backup_request(7), RequiredPermission::Admin),
    ]);
    all.extend(admin_requests());
    all
}

fn admin_requests() -> Vec<(&'static str, Request, RequiredPermission)> {
    let admin = |name, admin| (name, Request::Admin(admin), RequiredPermission::Admin);
    let address = || "127.0.0.1:1".to_owned();
    vec![
        admin(
            "member add",
            Admin::AddMember {
                id: 4,
                address: address(),
                voter: true,
                standby: false,
                force: false,
            },
        ),
        admin("member promote", Admin::PromoteMember { id: 4 }),
        admin(
            "member update",
            Admin::UpdateMember {
                id: 4,
                address: address(),
                force: true,
            },
        ),
        admin("member remove", Admin::RemoveMember { id: 4, force: true }),
        admin(
            "member standby",
            Admin::SetStandby {
                id: 4,
                standby: true,
            },
        ),
        admin("member pause", Admin::PauseReplacements { pause_ms: 1 }),
        admin("member priority", Admin::SetPriority { id: 1, priority: 1 }),
        admin("leader move", Admin::TransferLeadership { to: 0 }),
        admin("check", Admin::HashState),
        admin("accept divergence", Admin::AcceptDivergence),
        admin("check files", Admin::Scrub { start: true }),
        admin("last check", Admin::Scrub { start: false }),
    ]
}

/// etcd CVE-2026-33413: members, alarms and leases without login.
#[test]
fn permissions_are_checked_for_every_kind_of_request_and_user() {
    for (name, request, needs) in requests_with_required_permission() {
        let grants = match needs {
            RequiredPermission::Read(grant) => vec![grant],
            // Grants on keys do not help with these.
            RequiredPermission::KnownUser | RequiredPermission::Admin => vec!["rw:*"],
        };
        let mut node = Node::with_auth_enabled(&grants);
        let mut ask = |user: Option<&str>| {
            let caller = user.map(caller);
            let mut request = request.clone();
            if let (Request::Write(command), Some(caller)) = (&mut request, &caller) {
                command.principal = caller.user.clone();
            }
            node.send_request(caller.as_ref(), &request)
        };
        // No proof, and no TLS.
        for nobody in [None, Some("")] {
            assert_eq!(ask(nobody), Err(RequestError::Unauthenticated), "{name}");
        }
        assert!(is_rejected(&ask(Some("stranger"))), "{name}");
        assert!(!is_rejected(&ask(Some(ADMIN))), "{name}");
        assert_eq!(
            is_rejected(&ask(Some("web"))),
            needs == RequiredPermission::Admin,
            "{name}"
        );
        // A node that acts for no user has no permissions either.
        for unprivileged in ["other", NODE] {
            assert_eq!(
                is_rejected(&ask(Some(unprivileged))),
                needs != RequiredPermission::KnownUser,
                "{name}, by {unprivileged}"
            );
        }
    }
}

#[test]
fn common_name_user_can_end_a_watch_before_the_node_has_caught_up() {
    let admission = Admission {
        caller: &Caller {
            by_common_name: true,
            ..caller("web")
        },
        rules: &KvRules(Node::with_auth_disabled().backend.machine.rules().clone()),
        observed: ObservedState {
            has_caught_up: false,
            ..observed(false)
        },
    };

    let status = admission.authorize(&Request::Status);
    assert!(matches!(status, Err(RequestError::NotNow(_))));

    let unwatch = Request::App(KvRequest::Unwatch { request: 1 });
    assert!(admission.authorize(&unwatch).is_ok());
}

#[test]
fn common_name_user_cannot_administer_even_with_auth_disabled() {
    let node = Node::with_auth_disabled();
    let web = Caller {
        by_common_name: true,
        ..caller("web")
    };
    let is_denied = |request: &Request| {
        let admitted = node.admit(Some(&web), request, true);
        matches!(admitted, Err(RequestError::App(KvError::Forbidden(_))))
    };

    for (name, request, needs) in requests_with_required_permission() {
        assert_eq!(
            is_denied(&request),
            needs == RequiredPermission::Admin,
            "{name}"
        );
    }

    let raise = Operation::SetAlarm(SetAlarm {
        alarm: Alarm {
            member: 1,
            kind: AlarmKind::Corrupt,
        },
        is_raised: true,
    });
    assert!(is_denied(&command("web", raise)));
    assert!(is_denied(&Request::Write(Command {
        principal: web.user.clone(),
        ..Command::hash_state()
    })));

    let compact = Operation::Compact(Compact { revision: 1 });
    assert!(!is_denied(&command("web", compact)));
}

/// Whether a request was denied. A session command that is denied when it is applied gets the reply
/// for an unknown session.
fn is_rejected(result: &Result<Option<Reply>, RequestError>) -> bool {
    let expired = Reply::Session(SessionReply::Expired);
    is_forbidden(result) || *result == Ok(Some(expired))
}

/// Until the new permissions are known, a command that was admitted with the old ones may be in the
/// log.
#[test]
fn leader_rejects_a_forbidden_write_before_proposing_it() {
    let node = Node::with_auth_enabled(&["rw:/a"]);
    let command = |user, key| command(user, Operation::Put(put(key), vec![]));
    let web = caller("web");
    assert!(node.admit(Some(&web), &command("web", "/a"), true).is_ok());
    let rejected = node.admit(Some(&web), &command("web", "/b"), true);
    assert!(matches!(
        rejected,
        Err(RequestError::App(KvError::Forbidden(_)))
    ));
    // A follower may not know the newest permissions.
    assert!(node.admit(Some(&web), &command("web", "/b"), false).is_ok());
    // The name in the command has to be that of the connection.
    for other in ["other", ADMIN, ""] {
        let rejected = node.admit(Some(&web), &command(other, "/a"), false);
        assert!(matches!(rejected, Err(RequestError::Invalid(_))), "{other}");
    }
}

#[test]
fn read_only_transaction_with_a_write_is_rejected() {
    let writes = transaction_with_else_step(Step::Transaction(transaction_with_else_step(
        Step::Put(put("/a")),
    )));
    let request = read_transaction(writes, Freshness::Linearizable);
    let rejected = Node::with_auth_disabled().admit(Some(&caller(ADMIN)), &request, true);
    assert!(matches!(rejected, Err(RequestError::Invalid(_))));
}

/// A node may start with a state from before authentication was enabled.
#[test]
fn node_with_possibly_stale_permissions_rejects_stale_reads_and_watches() {
    let read = |freshness| {
        Request::App(KvRequest::Read {
            query: Query::new(KeyRange::Key("/a".into())),
            freshness,
            min_applied: 0,
        })
    };
    let watch = Request::App(KvRequest::Watch(Watch {
        keys: KeyRange::Key("/a".into()),
        from: 0,
        want_previous: false,
    }));
    let rejects = |node: &Node, observed, user: &str, request: &Request| {
        let admission = Admission {
            caller: &caller(user),
            rules: &KvRules(node.backend.machine.rules().clone()),
            observed,
        };
        let admitted = admission.authorize(request);
        matches!(admitted, Err(RequestError::NotNow(_)))
    };
    let started = ObservedState {
        has_caught_up: false,
        ..observed(false)
    };
    let isolated = ObservedState {
        hears_leader: false,
        ..observed(false)
    };
    let transaction = read_transaction(Transaction::default(), Freshness::Stale);
    for node in [
        Node::with_auth_disabled(),
        Node::with_auth_enabled(&["rw:/a"]),
    ] {
        for request in [
            &read(Freshness::Stale),
            &transaction,
            &watch,
            &backup_request(0),
            &confirm_request(true),
        ] {
            assert!(rejects(&node, started, ADMIN, request), "{request:?}");
            assert!(!rejects(&node, observed(false), ADMIN, request));
            let is_auth_enabled = node.backend.machine.rules().is_auth_enabled();
            assert_eq!(rejects(&node, isolated, ADMIN, request), is_auth_enabled);
        }
        // These requests are checked against the state that serves them.
        assert!(!rejects(
            &node,
            started,
            ADMIN,
            &read(Freshness::Linearizable)
        ));
        assert!(!rejects(&node, started, ADMIN, &backup_request(1)));
    }
    // A node that changes to TLS also has clients without it.
    assert!(rejects(
        &Node::with_auth_disabled(),
        started,
        "",
        &read(Freshness::Stale)
    ));
    assert!(!rejects(
        &Node::with_auth_disabled(),
        observed(false),
        "",
        &read(Freshness::Stale)
    ));
}

#[test]
fn watch_ends_when_its_permission_is_revoked() {
    let mut node = Node::with_auth_enabled(&["rw:/a*"]);
    let watch = Request::App(KvRequest::Watch(Watch {
        keys: KeyRange::Prefix("/a".into()),
        from: 0,
        want_previous: false,
    }));
    node.send_request(Some(&caller("web")), &watch).unwrap();
    let notifications = |node: &mut Node| {
        let (notifications, _) = node
            .watchers
            .poll(&node.backend.machine, &Default::default(), 0);
        let bodies = notifications.into_iter().map(|(_, sent)| sent.body);
        bodies.collect::<Vec<_>>()
    };
    let put = |value| Operation::Put(Put::new("/a", value), vec![]);
    notifications(&mut node);
    node.write(ADMIN, put("1")).unwrap();
    let changes = notifications(&mut node);
    assert!(
        matches!(&changes[..], [Ok(WatchReply::Changes { .. })]),
        "{changes:?}"
    );
    // Another change of the document does not disturb it.
    let mut access = node.backend.machine.rules().access().clone();
    access.roles.insert("new".into(), Role::default());
    node.set_access(access.clone());
    assert!(notifications(&mut node).is_empty());
    // All of this happens within one round of the node's loop.
    node.write(ADMIN, put("2")).unwrap();
    access.users.insert("web".into(), user(&["rw:/ab*"]));
    node.set_access(access);
    node.write(ADMIN, put("3")).unwrap();
    let denied = Denied {
        user: "web".into(),
        action: DeniedAction::Read(KeyRange::Prefix("/a".into()).into()),
    };
    assert_eq!(
        notifications(&mut node),
        [Err(RequestError::App(KvError::Forbidden(denied)))]
    );
    assert_eq!(node.watchers.count(), 0);
}

fn confirm_request(stale: bool) -> Request {
    let min_applied = 0;
    Request::Confirm { stale, min_applied }
}

#[test]
fn leader_confirms_reads_only_for_known_users() {
    let mut node = Node::with_auth_enabled(&[]);
    let is_admitted = |user, leads| {
        node.admit(Some(&caller(user)), &confirm_request(false), leads)
            .is_ok()
    };
    assert!(is_admitted("web", true) && !is_admitted("stranger", true));

    // A follower names the leader. A new leader checks the state that it serves from.
    assert!(is_admitted("stranger", false));
    assert_eq!(
        node.read("web", &confirm_request(false)),
        Ok(Reply::Confirmed)
    );
    let rejected = node.read("stranger", &confirm_request(false)).unwrap_err();
    assert!(rejected.is_authentication_failure());
}

#[test]
fn backup_user_may_save_backups_only_with_the_backup_grant_or_read_access_to_all_keys() {
    let may_save = |user: &str, grant: &str| {
        let mut node = Node::with_auth_disabled();
        node.set_access(access(true, [(user, &[grant][..])]));
        node.admit(Some(&caller(user)), &backup_request(0), true)
            .is_ok()
    };

    assert!(may_save("backup", "r:*"));
    assert!(may_save("backup", "r:(backup)"));
    assert!(!may_save("backup", "r:/app/*"));
    assert!(!may_save("backup", "r:[!,m)"));
    assert!(!may_save("web", "r:(backup)"));
    assert!(!may_save("web", "rw:*"));
}

fn backup_request(id: u64) -> Request {
    let offset = 0;
    Request::Backup {
        id,
        offset,
        on_this_node: false,
    }
}
