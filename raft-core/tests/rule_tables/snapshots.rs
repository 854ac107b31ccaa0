//! A received snapshot replaces the membership (paper §7, thesis §5.1).

use crate::harness::{Cluster, SnapshotContent, describe_membership, request, scripted_entry};
use bytes::Bytes;
use raft_core::{
    Incarnation, LogId, Member, Membership, MembershipParts, Message, NodeId, RoleName, Snapshot,
};

use super::{config, deliver_from, status};

fn membership_of(
    voters: &[u64],
    outgoing: &[u64],
    demoted: &[u64],
    learners: &[u64],
) -> Membership {
    let ids = |list: &[u64]| list.iter().copied().map(NodeId).collect::<Vec<_>>();
    let mut members = ids(&[voters, outgoing, learners].concat());
    members.sort_unstable();
    members.dedup();
    let member = |node: NodeId| (node, Member::new(Incarnation(node.0), Bytes::new()));
    Membership::from_parts(MembershipParts {
        members: members.into_iter().map(member).collect(),
        voters: ids(voters),
        outgoing: ids(outgoing),
        demoted: ids(demoted),
        ..MembershipParts::default()
    })
    .unwrap()
}

/// Node 1 is a voter and receives a snapshot. There, it is a learner, a voter, a voter of one half
/// of a joint membership, or not a member. The node then has exactly this membership, after a
/// restart too, and campaigns only if it votes.
#[test]
fn installed_snapshot_replaces_the_membership() {
    for (membership, role, campaigns) in [
        (
            membership_of(&[1, 2, 3], &[], &[], &[4]),
            RoleName::Follower,
            true,
        ),
        (
            membership_of(&[2, 3], &[], &[], &[1]),
            RoleName::Learner,
            false,
        ),
        (
            membership_of(&[1, 2], &[2, 3], &[], &[4]),
            RoleName::Follower,
            true,
        ),
        (
            membership_of(&[2, 3], &[1, 2, 3], &[1], &[]),
            RoleName::Follower,
            true,
        ),
        (
            membership_of(&[2, 3], &[1, 2, 3], &[], &[]),
            RoleName::Follower,
            true,
        ),
        (
            membership_of(&[2, 3], &[], &[], &[]),
            RoleName::Learner,
            false,
        ),
    ] {
        let shown = describe_membership(&membership);
        let mut cluster = Cluster::scripted(config(), &vec![vec![1]; 3], &[2, 2, 2]);
        let id = request(1);
        let snapshot = Snapshot {
            last: LogId::new(6, 2),
            membership: membership.clone(),
            membership_at: LogId::new(5, 2),
        };
        let entries = (1..=6).map(|index| scripted_entry(LogId::new(index, 2)));
        cluster
            .snapshots_in_flight
            .insert((2, id), SnapshotContent::new(entries.collect()));
        deliver_from(
            &mut cluster,
            2,
            1,
            2,
            Message::InstallSnapshot { id, snapshot },
        );
        for life in 1..=2 {
            let status = status(&cluster, 1);
            assert_eq!(status.membership, membership, "{shown}, life {life}");
            assert_eq!(status.role, role, "{shown}, life {life}");
            if life == 1 {
                cluster.crash(1, 0);
                cluster.start(1);
            }
        }
        cluster.in_flight.clear();
        (0..60).for_each(|_| cluster.tick(1, 1));
        // A learner sends pre-vote requests too, to learn whether it was removed. But it never
        // campaigns.
        let campaigned = status(&cluster, 1).role == RoleName::PreCandidate;
        assert_eq!(campaigned, campaigns, "{shown}");
    }
}
