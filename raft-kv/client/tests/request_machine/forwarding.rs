//! A client that reaches only one node, or only a load balancer.

use raft_kv_api::wire::ProtocolVersion;

use super::*;

impl Script {
    /// The addresses of the pending connections that the machine wants forwarded, each with its
    /// forwarder.
    fn pending_forwards(&self) -> Vec<(&str, &str)> {
        let with_address = self.forwards.iter().filter_map(|(forwarded, via)| {
            let (_, address) = self
                .connects
                .iter()
                .find(|(connection, _)| connection == forwarded)?;
            Some((address.as_str(), via.as_str()))
        });
        with_address.collect()
    }

    fn accept_forwarded_connection(&mut self, address: &str) -> ConnectionId {
        let (connection, _) = *self.connects.iter().find(|(_, at)| at == address).unwrap();
        self.machine.set_forwarded(connection);
        self.accept_connection(address)
    }

    fn request_status(&mut self, address: &str) {
        let address = address.to_owned();
        self.submit(Submission::Status { address }, 10_000);
    }
}

#[test]
fn only_the_connection_to_the_leader_is_forwarded_and_only_once() {
    let mut script = Script::new(&["a:1", "b:1", "c:1"]);
    let key = script.put(10_000);
    let a = script.accept_connection("a:1");
    assert_eq!(script.pending_forwards(), []);

    for _ in 0..3 {
        script.respond_to_status(a, NodeRole::Follower, 1, Some("b:1"));
        script.advance(250);
    }
    assert_eq!(script.pending_forwards(), [("b:1", "a:1")]);

    let b = script.accept_forwarded_connection("b:1");
    script.respond_to_status(b, NodeRole::Leader, 1, None);
    script.register_session(b, 77);
    let (id, _) = script.take_write(b);
    script.respond(b, id, put_reply(1));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn forwarded_connection_is_not_used_to_forward_to_the_next_leader() {
    let mut script = Script::new(&["balancer:1"]);
    script.put(10_000);
    let balancer = script.accept_connection("balancer:1");
    script.respond_to_status(balancer, NodeRole::Follower, 1, Some("b:1"));

    let b = script.accept_forwarded_connection("b:1");
    script.respond_to_status(b, NodeRole::Follower, 2, Some("c:1"));
    assert_eq!(script.pending_forwards(), [("c:1", "balancer:1")]);
}

#[test]
fn a_request_for_one_node_is_forwarded_as_soon_as_another_node_is_reached() {
    let mut script = Script::new(&["a:1", "b:1"]);
    script.request_status("a:1");
    script.request_status("b:1");
    assert_eq!(script.pending_forwards(), []);

    script.accept_connection("a:1");
    script.request_status("c:1");
    assert_eq!(script.pending_forwards(), [("b:1", "a:1"), ("c:1", "a:1")]);
}

#[test]
fn node_of_release_0_1_0_is_not_asked_to_forward() {
    let mut script = Script::new(&["a:1"]);
    script.put(10_000);
    let (connection, _) = script.connects[0];
    script.machine.set_protocol(connection, ProtocolVersion::V2);

    let a = script.accept_connection("a:1");
    script.respond_to_status(a, NodeRole::Follower, 1, Some("b:1"));
    assert_eq!(script.forwards, []);
}

/// Lets the node at `address` report for 3 s that it knows no leader. Returns whether the client
/// stays connected.
fn stays_without_leader(address: &str) -> bool {
    let mut script = Script::new(&[address]);
    script.put(10_000);
    let connection = script.accept_connection(address);

    let mut member = MemberStatus::default();
    member.address = "a:1".to_owned();
    let mut status = NodeStatus::default();
    status.role = NodeRole::Follower;
    status.members = vec![member];

    for _ in 0..30 {
        script.advance(100);
        if let Some((id, _)) =
            script.take_request(connection, |request| matches!(request, Request::Status))
        {
            script.respond(connection, id, Ok(Reply::Status(Box::new(status.clone()))));
        }
    }
    !script.disconnects.contains(&connection)
}

#[test]
fn client_reconnects_to_a_load_balancer_if_the_node_has_no_leader() {
    assert!(!stays_without_leader("balancer:1"));
    assert!(stays_without_leader("a:1"));
}

/// A node that was cut off before its restart treats a user with a common name like this.
#[test]
fn client_reconnects_to_a_load_balancer_if_the_node_keeps_rejecting_status_requests() {
    let mut script = Script::new(&["balancer:1"]);
    script.put(10_000);
    let connection = script.accept_connection("balancer:1");

    for _ in 0..30 {
        script.advance(100);
        if let Some((id, _)) =
            script.take_request(connection, |request| matches!(request, Request::Status))
        {
            script.respond(connection, id, Err(RequestError::NotNow("later".into())));
        }
    }
    assert!(script.disconnects.contains(&connection));
}

#[test]
fn a_token_that_is_rejected_for_a_second_is_an_authentication_error() {
    let mut script = Script::new(&["a:1"]);
    let key = script.put(60_000);

    for round in 0..8 {
        assert!(
            round > 3 || !script.outcomes.contains_key(&key),
            "it may be new"
        );
        for (connection, _) in std::mem::take(&mut script.connects) {
            let rejected = EndpointState::Unidentified(String::new());
            script
                .machine
                .not_connected(script.now, connection, rejected);
        }
        script.advance(250);
    }

    let unauthenticated = Cause::Rejected(RequestError::Unauthenticated);
    assert_eq!(script.expect_not_applied(key).cause, unauthenticated);
}
