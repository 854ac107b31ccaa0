//! Replication stalls: the leader's heartbeats arrive, but its entries do not.

use raft_core::{ChangeStep, Config, Event, Message, NodeId, health};

use crate::harness::{Cluster, member};

/// The default election timeout, in ticks.
const TIMEOUT: u64 = 100;

/// A cluster of three, and its leader, which has just proposed a command.
fn cluster_with_pending_entry(seed: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::bootstrap_voters(Config::new(seed), 3).without_trace();
    let leader = cluster.run_until_leader();
    cluster.run(20);
    cluster.propose(leader, &["large"]).unwrap();
    (cluster, leader)
}

/// Runs for two election timeouts, in which no entries arrive on the `stalled` links.
fn run_without_entries(cluster: &mut Cluster, stalled: &[(u64, u64)]) {
    for _ in 0..2 * TIMEOUT {
        while let Some(envelope) = cluster.in_flight.pop_front() {
            let link = (envelope.from.member.node.0, envelope.to.node.0);
            let is_append = matches!(envelope.message, Message::AppendEntries { .. });
            if !(is_append && stalled.contains(&link)) {
                cluster.deliver(envelope);
            }
        }
        for id in cluster.ids() {
            if cluster.is_up(id) {
                cluster.tick(id, 1);
            }
        }
    }
}

/// Lets the connections on the `stalled` links time out this many times.
fn time_out_connections(cluster: &mut Cluster, stalled: &[(u64, u64)], times: u32) {
    for _ in 0..times {
        run_without_entries(cluster, stalled);
        for &(from, to) in stalled {
            health::bulk_connection_lost(cluster.raft(from), NodeId(to));
        }
    }
}

fn links_from(node: u64) -> [(u64, u64); 2] {
    [(node, node % 3 + 1), (node, (node + 1) % 3 + 1)]
}

fn count_step_downs(cluster: &Cluster) -> usize {
    let events = cluster.nodes.values().flat_map(|node| &node.events);
    events
        .filter(|event| matches!(event, Event::ReplicationStalled { .. }))
        .count()
}

#[test]
fn another_voter_replaces_a_leader_whose_entries_do_not_arrive() {
    for seed in 0..10 {
        let (mut cluster, old) = cluster_with_pending_entry(seed);
        time_out_connections(&mut cluster, &links_from(old), 2);
        assert!(health::is_replication_stalled(cluster.raft(old)));

        time_out_connections(&mut cluster, &links_from(old), 2);
        assert_ne!(cluster.leader().unwrap(), old, "seed {seed}");
        assert_eq!(count_step_downs(&cluster), 1, "seed {seed}");
    }
}

#[test]
fn leader_stays_after_one_connection_reset_on_a_slow_link() {
    let (mut cluster, leader) = cluster_with_pending_entry(1);
    time_out_connections(&mut cluster, &links_from(leader), 1);
    for _ in 0..5 {
        run_without_entries(&mut cluster, &links_from(leader));
    }
    assert_eq!(count_step_downs(&cluster), 0);
}

#[test]
fn acknowledged_entry_ends_a_replication_stall() {
    let (mut cluster, leader) = cluster_with_pending_entry(1);
    for _ in 0..3 {
        time_out_connections(&mut cluster, &links_from(leader), 1);
        run_without_entries(&mut cluster, &[]);
        cluster.propose(leader, &["next"]).unwrap();
        assert!(!health::is_replication_stalled(cluster.raft(leader)));
    }
}

#[test]
fn leader_stays_if_only_one_follower_is_stalled() {
    let (mut cluster, leader) = cluster_with_pending_entry(1);
    time_out_connections(&mut cluster, &links_from(leader)[..1], 4);
    cluster.propose(leader, &["next"]).unwrap();
    cluster.tick(leader, 1);
    assert_eq!(count_step_downs(&cluster), 0);
}

#[test]
fn a_stalled_leader_stays_if_the_others_are_no_quorum() {
    let (mut cluster, leader) = cluster_with_pending_entry(1);
    cluster.crash(leader % 3 + 1, 0);
    time_out_connections(&mut cluster, &links_from(leader), 4);
    assert!(health::is_replication_stalled(cluster.raft(leader)));
    assert_eq!(count_step_downs(&cluster), 0);
}

#[test]
fn leaders_step_down_less_often_if_no_voter_can_replicate() {
    let (mut cluster, _) = cluster_with_pending_entry(1);
    let all_links = [1, 2, 3].map(links_from).concat();
    time_out_connections(&mut cluster, &all_links, 50);
    let early = count_step_downs(&cluster);
    time_out_connections(&mut cluster, &all_links, 50);
    let late = count_step_downs(&cluster) - early;
    assert!(late > 0 && late < early * 2 / 3, "{early}, then {late}");
}

#[test]
fn a_priority_does_not_return_leadership_to_a_node_that_could_not_replicate() {
    let (mut cluster, old) = cluster_with_pending_entry(1);
    time_out_connections(&mut cluster, &links_from(old), 4);

    let leader = cluster.leader().unwrap();
    let prefer_old = ChangeStep::Priority(member(old), 1);
    cluster
        .change_membership(leader, vec![prefer_old], None)
        .unwrap();
    cluster.run(100);
    assert!(cluster.raft(leader).membership().has_priorities());
    assert_eq!(health::preferred_leaders(cluster.raft(leader)).count(), 0);
}

#[test]
fn stalled_leader_steps_down_without_backoff_long_after_its_last_stall() {
    let (mut cluster, old) = cluster_with_pending_entry(1);
    time_out_connections(&mut cluster, &links_from(old), 4);
    cluster.run(300 * TIMEOUT as u32);

    let leader = cluster.leader().unwrap();
    let transfer = cluster.raft(leader).transfer_leadership(Some(NodeId(old)));
    transfer.unwrap();
    cluster.run(20);
    cluster.propose(old, &["large"]).unwrap();
    time_out_connections(&mut cluster, &links_from(old), 2);
    cluster.tick(old, 1);
    assert_eq!(count_step_downs(&cluster), 2);
}
