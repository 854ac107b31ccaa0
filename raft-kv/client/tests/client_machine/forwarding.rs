//! A client that reaches only one node, or only a load balancer.

use raft_kv_api::wire::ProtocolVersion;

use super::*;

impl Script {
    /// The addresses of the pending connections that the machine wants forwarded, each with its
    /// forwarder.
    fn forwarded(&self) -> Vec<(&str, &str)> {
        let with_address = self.forwards.iter().filter_map(|(forwarded, via)| {
            let (_, address) = self
                .connects
                .iter()
                .find(|(connection, _)| connection == forwarded)?;
            Some((address.as_str(), via.as_str()))
        });
        with_address.collect()
    }

    fn up_forwarded(&mut self, address: &str) -> ConnectionId {
        let (connection, _) = *self.connects.iter().find(|(_, at)| at == address).unwrap();
        self.machine.set_forwarded(connection);
        self.up(address)
    }

    fn ask_status(&mut self, address: &str) {
        let address = address.to_owned();
        self.submit(Ask::Status { address }, 10_000);
    }
}

#[test]
fn only_the_connection_to_the_leader_is_forwarded_and_only_once() {
    let mut script = Script::new(&["a:1", "b:1", "c:1"]);
    let key = script.put(10_000);
    let a = script.up("a:1");
    assert_eq!(script.forwarded(), []);

    for _ in 0..3 {
        script.say(a, NodeRole::Follower, 1, Some("b:1"));
        script.advance(250);
    }
    assert_eq!(script.forwarded(), [("b:1", "a:1")]);

    let b = script.up_forwarded("b:1");
    script.say(b, NodeRole::Leader, 1, None);
    script.register(b, 77);
    let (id, _) = script.take_write(b);
    script.answer(b, id, applied(1));
    assert!(matches!(script.end(key), End::Replied { .. }));
}

#[test]
fn a_forwarded_connection_is_no_way_to_the_next_leader() {
    let mut script = Script::new(&["balancer:1"]);
    script.put(10_000);
    let balancer = script.up("balancer:1");
    script.say(balancer, NodeRole::Follower, 1, Some("b:1"));

    let b = script.up_forwarded("b:1");
    script.say(b, NodeRole::Follower, 2, Some("c:1"));
    assert_eq!(script.forwarded(), [("c:1", "balancer:1")]);
}

#[test]
fn a_request_for_one_node_is_forwarded_as_soon_as_another_node_is_reached() {
    let mut script = Script::new(&["a:1", "b:1"]);
    script.ask_status("a:1");
    script.ask_status("b:1");
    assert_eq!(script.forwarded(), []);

    script.up("a:1");
    script.ask_status("c:1");
    assert_eq!(script.forwarded(), [("b:1", "a:1"), ("c:1", "a:1")]);
}

#[test]
fn a_node_of_0_1_0_is_not_asked_to_forward() {
    let mut script = Script::new(&["a:1"]);
    script.put(10_000);
    let (connection, _) = script.connects[0];
    script.machine.set_protocol(connection, ProtocolVersion::V2);

    let a = script.up("a:1");
    script.say(a, NodeRole::Follower, 1, Some("b:1"));
    assert_eq!(script.forwards, []);
}

/// Lets the node at `address` report for 3 s that it knows no leader. Returns whether the client
/// stays connected.
fn stays_without_leader(address: &str) -> bool {
    let mut script = Script::new(&[address]);
    script.put(10_000);
    let connection = script.up(address);

    let mut member = MemberStatus::default();
    member.address = "a:1".to_owned();
    let mut status = NodeStatus::default();
    status.role = NodeRole::Follower;
    status.members = vec![member];

    for _ in 0..30 {
        script.advance(100);
        if let Some((id, _)) = script.take(connection, |request| matches!(request, Request::Status))
        {
            script.answer(connection, id, Ok(Reply::Status(Box::new(status.clone()))));
        }
    }
    !script.disconnects.contains(&connection)
}

#[test]
fn a_client_lets_a_load_balancer_choose_again_if_its_node_is_cut_off() {
    assert!(!stays_without_leader("balancer:1"));
    assert!(stays_without_leader("a:1"));
}

/// A node that was cut off before its restart treats a user with a common name like this.
#[test]
fn a_client_lets_a_load_balancer_choose_again_if_its_node_keeps_refusing_its_status() {
    let mut script = Script::new(&["balancer:1"]);
    script.put(10_000);
    let connection = script.up("balancer:1");

    for _ in 0..30 {
        script.advance(100);
        if let Some((id, _)) = script.take(connection, |request| matches!(request, Request::Status))
        {
            script.answer(connection, id, Err(RequestError::NotNow("later".into())));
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
            round > 3 || !script.ends.contains_key(&key),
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

    let unauthenticated = Cause::Refused(RequestError::Unauthenticated);
    assert_eq!(script.not_applied(key).cause, unauthenticated);
}
