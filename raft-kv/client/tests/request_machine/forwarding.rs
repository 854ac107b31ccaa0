//! A client that reaches only one node, or only a load balancer.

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
fn client_reconnects_to_a_load_balancer_if_the_node_has_no_leader() {
    let mut member = MemberStatus::default();
    member.address = "a:1".to_owned();
    let mut status = NodeStatus::default();
    status.role = NodeRole::Follower;
    status.members = vec![member];
    let leaderless = Ok(Reply::Status(Box::new(status)));

    let disconnects = |address| disconnects_in_a_minute(Script::new(&[address]), &[1], &leaderless);
    assert!(disconnects("balancer:1") >= 30);
    assert_eq!(disconnects("a:1"), 0);
}

/// Lets nodes reject all status requests, as they do for a user with a common name until they have
/// caught up. Returns the result of [`disconnects_in_a_minute`].
fn disconnects_while_status_is_rejected(script: Script, nodes: &[u64]) -> usize {
    let rejection = Err(RequestError::NotNow("not caught up".into()));
    disconnects_in_a_minute(script, nodes, &rejection)
}

/// Returns how often the client disconnects while all its status requests get this response. Each
/// connection leads to the next of `nodes`.
fn disconnects_in_a_minute(
    mut script: Script,
    nodes: &[u64],
    status: &Result<Reply, RequestError>,
) -> usize {
    script.put(120_000);
    let mut nodes = nodes.iter().copied().cycle();
    let mut header = Header::default();

    for _ in 0..600 {
        if let Some((_, address)) = script.connects.first().cloned() {
            script.accept_connection(&address);
            header.node = nodes.next().unwrap();
        }
        for (connection, id, _) in std::mem::take(&mut script.sent) {
            let body = status.clone();
            let response = Response { header, body };
            script
                .machine
                .on_response(script.now, connection, id, response);
        }
        script.collect_outputs();
        script.advance(100);
    }
    script.disconnects.len()
}

#[test]
fn client_reconnects_to_a_load_balancer_if_the_node_keeps_rejecting_status_requests() {
    let disconnects = disconnects_while_status_is_rejected(Script::new(&["balancer:1"]), &[1, 2]);
    assert!(disconnects >= 30, "{disconnects}");
}

#[test]
fn client_reconnects_rarely_if_it_always_reaches_the_same_cut_off_node() {
    let disconnects = disconnects_while_status_is_rejected(Script::new(&["a:1"]), &[1]);
    assert!((5..=10).contains(&disconnects), "{disconnects}");
}

#[test]
fn client_stays_connected_to_a_known_member_that_rejects_status_requests() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    script.announce_addresses(a, CLUSTER, 1, &["a:1".to_owned()]);
    script.break_connection(a);

    assert_eq!(disconnects_while_status_is_rejected(script, &[1]), 0);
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
