//! The memory of a node does not grow with its log. It stores terms as runs, and a limited number
//! of entries.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use allocation_counter::measure;
use bytes::Bytes;
use raft_core::*;

fn own_member_id() -> MemberId {
    MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    }
}

fn config() -> Config {
    let mut config = Config::new(1);
    config.log_cache_bytes_max = 1 << 16;
    config
}

/// A cluster of one, with this many applied entries of two terms in its log.
fn recovered(entries: u64) -> Raft {
    let membership = Membership::of_voters([(own_member_id(), Bytes::new())]).unwrap();
    let identity = Identity {
        cluster: ClusterId([1; 16]),
        member: own_member_id(),
        boot: Boot(2),
    };
    let disk = tuning::DiskSummary {
        identity,
        hard_state: HardState {
            term: Term(2),
            voted_for: None,
            commit: Index(entries),
            claim: None,
        },
        base: LogId::ZERO,
        snapshot: None,
        runs: vec![(Index(1), Term(1)), (Index(entries / 2), Term(2))],
        last: Index(entries),
        memberships: vec![(Raft::BOOTSTRAP_ENTRY, membership)],
        applied: Index(entries),
    };
    tuning::recover_from_summary(config(), disk).unwrap()
}

/// Handles all effects, and stores nothing.
fn drain(raft: &mut Raft) {
    while let Some(effect) = raft.next_effect() {
        match effect {
            Effect::Persist(job) => raft.persisted(job.id).unwrap(),
            Effect::Apply(job) => raft.applied(job.entries.last().unwrap().id.index).unwrap(),
            _ => {}
        }
    }
}

/// Proposes batches until the log has this many entries. Returns by how many bytes the memory of
/// this thread has grown.
fn memory_growth_until(raft: &mut Raft, entries: u64) -> i64 {
    let kept = measure(|| {
        while raft.status().last.index.0 < entries {
            raft.propose(vec![Bytes::from(vec![7; 64]); 500]).unwrap();
            drain(raft);
        }
    });
    kept.bytes_current
}

/// Only this thread is measured, because the test harness has others.
#[test]
fn memory_does_not_grow_with_the_log() {
    let mut small = None;
    let mut large = None;
    let small_bytes = measure(|| small = Some(recovered(10_000))).bytes_current;
    let large_bytes = measure(|| large = Some(recovered(10_000_000))).bytes_current;
    println!("10,000 entries: {small_bytes} bytes; 10,000,000 entries: {large_bytes} bytes");
    assert!(small_bytes > 0);
    assert_eq!(
        small_bytes, large_bytes,
        "a recovered log costs by its terms"
    );
    drop((small, large));

    let mut raft = recovered(4);
    while raft.role() != RoleName::Leader {
        raft.tick(1);
        drain(&mut raft);
    }
    let early = memory_growth_until(&mut raft, 10_000);
    let late = memory_growth_until(&mut raft, 300_000);
    println!("10,000 proposals: {early} bytes are kept; 290,000 more: {late} bytes");
    assert!(early > 1 << 14, "the tail is kept");
    assert!(
        late <= 1 << 14,
        "memory grows with the log: by {late} bytes"
    );
}
