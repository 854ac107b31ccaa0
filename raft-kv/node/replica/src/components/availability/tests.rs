//! Tests of when a node serves clients, and when it announces addresses.

use raft_core::Boot;
use raft_node_protocol::release::Release;

use super::*;
use crate::NodeProcess;
use crate::components::testing::{Cluster, ELECTION_TIMEOUT_TICKS, advance_ticks, member, node};

fn connection_to(node: u64) -> ContactedNode {
    ContactedNode {
        member: member(node),
        boot: Boot(1),
        process: NodeProcess::new(member(node), node),
        release: Release::default(),
        has_cluster: true,
    }
}

/// The standing of a node that has caught up, and has lost its leader since.
fn caught_up(local: &LocalNode) -> Standing {
    let mut standing = Standing {
        has_caught_up: true,
        ..Standing::default()
    };
    standing.record_peer_message(local);
    standing
}

fn wait_in_silence(standing: &mut Standing, local: &mut LocalNode) {
    advance_ticks(local, 10 * ELECTION_TIMEOUT_TICKS);
    standing.tick(local);
}

#[test]
fn follower_serves_after_applying_up_to_the_leaders_commit_index() {
    let mut cluster = Cluster::new();
    let local = cluster.follower();
    let mut standing = Standing::default();

    standing.record_leader_commit(NodeId(3), Index::ZERO, local);
    standing.record_leader_commit(NodeId(1), local.applied.next(), local);
    standing.update(local);
    assert_eq!(standing.availability(local), Availability::CatchingUp);

    local.applied = local.applied.next();
    standing.update(local);
    assert_eq!(standing.availability(local), Availability::Serving);

    standing.record_removal();
    assert_eq!(standing.exclusion(local), Some(Exclusion::Removed));
}

#[test]
fn old_heartbeat_does_not_let_a_restarted_node_serve_less_than_its_log() {
    let mut cluster = Cluster::new();
    let local = cluster.follower();
    let mut standing = Standing::after_start(false, local);
    let last = local.core().last().index;
    local.applied = Index(last.0 - 1);

    standing.record_leader_commit(NodeId(1), local.applied, local);
    standing.update(local);
    assert_eq!(standing.availability(local), Availability::CatchingUp);

    local.applied = last;
    standing.update(local);
    assert_eq!(standing.availability(local), Availability::Serving);
}

#[test]
fn node_that_is_cut_off_keeps_serving_although_its_old_connections_linger() {
    let mut local = node(1);
    let mut standing = caught_up(&local);

    let both = [connection_to(2), connection_to(3)];
    standing.record_connections(&both, &both[..1], &local);
    wait_in_silence(&mut standing, &mut local);

    assert_eq!(standing.availability(&local), Availability::Serving);
}

#[test]
fn node_that_the_members_ignore_only_forwards_until_one_reaches_it() {
    let mut local = node(1);
    let mut standing = caught_up(&local);

    standing.record_connections(&[], &[connection_to(2)], &local);
    wait_in_silence(&mut standing, &mut local);
    standing.record_connections(&[connection_to(2)], &[], &local);
    assert_eq!(standing.availability(&local), Availability::CatchingUp);
    assert!(standing.may_announce_addresses(&local));

    standing.record_peer_message(&local);
    assert_eq!(standing.availability(&local), Availability::Serving);
}

#[test]
fn refused_copy_serves_nobody_and_never_announces_addresses() {
    let mut local = node(1);
    let mut standing = Standing::default();
    assert!(!standing.may_announce_addresses(&local));

    standing.record_refusal_as_copy(&local);
    wait_in_silence(&mut standing, &mut local);

    assert_eq!(standing.exclusion(&local), Some(Exclusion::Copy));
    assert!(!standing.may_announce_addresses(&local));
}

#[test]
fn refusal_by_one_member_does_not_count_while_another_reaches_the_node() {
    let local = node(1);
    let mut standing = caught_up(&local);

    standing.record_refusal_as_copy(&local);

    assert_eq!(standing.availability(&local), Availability::Serving);
}

#[test]
fn node_at_another_address_announces_addresses_only_once_it_is_reached() {
    for is_listed_elsewhere in [false, true] {
        let mut local = node(1);
        let mut standing = Standing::after_start(is_listed_elsewhere, &local);

        wait_in_silence(&mut standing, &mut local);
        assert_eq!(
            standing.may_announce_addresses(&local),
            !is_listed_elsewhere
        );

        standing.record_peer_message(&local);
        assert!(standing.may_announce_addresses(&local));
    }
}
