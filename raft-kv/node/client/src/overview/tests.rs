//! Tests how responses are merged, and what an overview concludes from them.

use raft_node_protocol::{Advisor, NodeRole};

use super::collect::is_listed_member;
use super::merge::merge_responses;
use super::*;

type Overview = super::Overview;

fn node_status(id: u64, role: NodeRole, term: u64) -> NodeStatus {
    let members = (1..=3)
        .map(|id| {
            let mut member = MemberStatus::default();
            member.id = id;
            member.incarnation = id * 10;
            member.address = format!("n{id}:1");
            member.voter = true;
            member.silent_ms =
                (role == NodeRole::Leader).then_some(if id == 3 { 5_000 } else { 80 });
            member
        })
        .collect();
    let mut status = NodeStatus::default();
    status.id = id;
    status.incarnation = id * 10;
    status.role = role;
    status.term = term;
    status.members = members;
    status.election_timeout_ms = 1_000;
    status
}

#[test]
fn overview_has_one_row_per_member() {
    let responses = vec![
        (
            "proxy:1".to_owned(),
            Ok(node_status(1, NodeRole::Leader, 4)),
        ),
        ("n1:1".to_owned(), Ok(node_status(1, NodeRole::Leader, 4))),
        ("n3:1".to_owned(), Err(EndpointState::Silent)),
        ("n2:1".to_owned(), Ok(node_status(2, NodeRole::Follower, 4))),
        (
            "x:1".to_owned(),
            Err(EndpointState::Unreachable("refused".into())),
        ),
    ];
    let overview = Overview {
        members: merge_responses(responses),
    };
    let rows: Vec<_> = overview
        .members
        .iter()
        .map(|m| (m.id, m.address.as_str(), m.status.is_ok()))
        .collect();
    assert_eq!(
        rows,
        [
            (Some(1), "proxy:1", true),
            (Some(2), "n2:1", true),
            (Some(3), "n3:1", false),
            (None, "x:1", false)
        ]
    );
    assert_eq!(overview.voter_counts(), Some((3, 2)));
    assert_eq!(overview.leader().map(|status| status.id), Some(1));
}

#[test]
fn split_brain_is_detected_when_a_copy_of_a_follower_leads() {
    let responses = vec![
        ("n1:1".to_owned(), Ok(node_status(1, NodeRole::Follower, 4))),
        ("n2:1".to_owned(), Ok(node_status(2, NodeRole::Leader, 4))),
        ("copy:1".to_owned(), Ok(node_status(1, NodeRole::Leader, 4))),
    ];
    let overview = Overview::from_iter(merge_responses(responses));
    assert!(overview.split_brain().is_some());
}

#[test]
fn another_cluster_at_the_old_address_of_a_member_is_a_split_brain() {
    let responses = vec![
        (
            "moved:1".to_owned(),
            Ok(node_status(1, NodeRole::Leader, 4)),
        ),
        ("n1:1".to_owned(), Err(EndpointState::OtherCluster)),
    ];
    assert_eq!(
        Overview::from_iter(merge_responses(responses))
            .split_brain()
            .unwrap(),
        "split brain: one cluster answers at moved:1, and another at n1:1"
    );
}

#[test]
fn a_sole_voter_beside_a_leader_is_a_split_brain_unless_the_cluster_has_shrunk() {
    let is_split = |id, term, last| {
        let mut leader = node_status(1, NodeRole::Leader, 4);
        leader.commit = 50;
        let mut sole = node_status(id, NodeRole::Leader, term);
        sole.members.retain(|member| member.id == id);
        sole.last = last;

        let responses = vec![("a:1".into(), Ok(leader)), ("b:1".into(), Ok(sole))];
        Overview::from_iter(merge_responses(responses))
            .split_brain()
            .is_some()
    };

    // With id 1, the sole voter is a copy of the leader.
    for id in [1, 2] {
        assert!(is_split(id, 3, 60));
        assert!(is_split(id, 4, 60));
        assert!(is_split(id, 5, 40));
    }
    assert!(!is_split(2, 5, 60));
    // The leader hears node 2, and so has a quorum without node 3.
    assert!(is_split(3, 5, 60));
}

#[test]
fn copy_of_a_sole_voter_is_not_mistaken_for_the_original_member() {
    let follower = node_status(2, NodeRole::Follower, 4);
    let mut first = node_status(1, NodeRole::Leader, 4);
    assert!(is_listed_member(&first, &follower.members[0], &follower));

    first.members.truncate(1);
    assert!(!is_listed_member(&first, &follower.members[0], &follower));
}

/// A node that is partitioned from the others may still respond to clients.
#[test]
fn only_voters_that_respond_to_the_leader_count_as_reached() {
    let responses = vec![
        ("n1:1".to_owned(), Ok(node_status(1, NodeRole::Leader, 4))),
        ("n2:1".to_owned(), Ok(node_status(2, NodeRole::Follower, 4))),
        (
            "n3:1".to_owned(),
            Ok(node_status(3, NodeRole::Candidate, 4)),
        ),
    ];
    let mut overview = Overview {
        members: merge_responses(responses),
    };
    assert_eq!(overview.voter_counts(), Some((3, 2)));
    overview.members.remove(0);
    assert_eq!(overview.voter_counts(), Some((3, 2)), "nobody leads");
}

/// The old server of a replaced member was switched on again.
#[test]
fn overview_lists_an_impostor_separately_from_the_real_member() {
    let refused = || Err(EndpointState::Unreachable("refused".into()));
    let old = |role| {
        let mut status = node_status(3, role, 4);
        status.incarnation = 31;
        status
    };
    let mut leader = node_status(1, NodeRole::Leader, 4);
    leader.members[2].silent_ms = Some(80);
    let rows = |leader: &NodeStatus, member| {
        let responses = vec![
            ("old:1".to_owned(), Ok(old(NodeRole::Candidate))),
            ("n1:1".to_owned(), Ok(leader.clone())),
            ("n3:1".to_owned(), member),
        ];
        Overview {
            members: merge_responses(responses),
        }
    };
    let named = |overview: &Overview| {
        let members = overview.members.iter();
        let name = |member: &Member| (member.id, member.address.clone());
        members.map(name).collect::<Vec<_>>()
    };
    let two = [
        (Some(1), "n1:1".to_owned()),
        (Some(3), "n3:1".to_owned()),
        (None, "old:1".to_owned()),
    ];
    let overview = rows(&leader, Ok(node_status(3, NodeRole::Follower, 4)));
    assert_eq!(named(&overview), two);
    assert_eq!(
        overview.notes(Advisor::default()),
        ["old:1: it has the id of member 3, but is not a member; stop this node"]
    );
    assert_eq!(overview.info::<u64>().nodes[&3].role, NodeRole::Follower);
    // The member responds to the leader, but not to this client.
    assert_eq!(named(&rows(&leader, refused())), two);
    // If the member is gone, the node may have lost its disk.
    leader.members[2].silent_ms = None;
    let one = [(Some(1), "n1:1".to_owned()), (Some(3), "old:1".to_owned())];
    assert_eq!(named(&rows(&leader, refused())), one);
}

#[test]
fn a_removed_node_that_still_runs_is_not_a_member() {
    let mut leader = node_status(1, NodeRole::Leader, 4);
    leader.members.retain(|member| member.id != 3);
    let responses = vec![
        ("n1:1".to_owned(), Ok(leader)),
        ("n2:1".to_owned(), Ok(node_status(2, NodeRole::Follower, 4))),
        ("n3:1".to_owned(), Ok(node_status(3, NodeRole::Learner, 4))),
        ("n4:1".to_owned(), Err(EndpointState::Silent)),
    ];
    let overview = Overview {
        members: merge_responses(responses),
    };
    let members = overview.members.iter();
    let memberships: Vec<_> = members.map(|member| overview.is_member(member)).collect();
    assert_eq!(memberships, [Some(true), Some(true), Some(false), None]);

    let info = overview.info::<u64>();
    assert_eq!(info.leader, Some(1));
    assert!(info.nodes.keys().eq(&[1, 2]));
    assert_eq!(info.unreachable, ["n4:1"]);
}

#[test]
fn a_cluster_without_a_membership_has_no_voters() {
    let forming = |id| {
        let mut status = NodeStatus::default();
        status.id = id;
        status.role = NodeRole::Forming;
        status
    };
    let responses = vec![
        ("n1:1".to_owned(), Ok(forming(1))),
        ("n2:1".to_owned(), Ok(forming(2))),
    ];
    let overview = Overview {
        members: merge_responses(responses),
    };
    assert_eq!(overview.voter_counts(), None);
    assert_eq!(overview.forming_nodes().count(), 2);
}

#[test]
fn overview_picks_the_leader_of_the_later_term_and_ignores_a_wiped_voter() {
    let mut wiped = node_status(3, NodeRole::Learner, 0);
    wiped.incarnation = 99;
    let responses = vec![
        ("n1:1".to_owned(), Ok(node_status(1, NodeRole::Leader, 4))),
        ("n2:1".to_owned(), Ok(node_status(2, NodeRole::Leader, 5))),
        ("n3:1".to_owned(), Ok(wiped)),
    ];
    let overview = Overview {
        members: merge_responses(responses),
    };
    assert_eq!(overview.leader().map(|status| status.id), Some(2));
    assert_eq!(overview.voter_counts(), Some((3, 2)));
    assert_eq!(Overview::default().voter_counts(), None);
}
