//! Tests of the leader's clock for leases.

use std::collections::VecDeque;

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::Index;
use raft_kv_api::{Access, Grant, Operation, SetAccess, TTL_MS_MAX, User};

use super::*;
use crate::{Settings, Store};

fn leases_with_ttls(all: &[(LeaseId, u64)]) -> Leases {
    let mut leases = Leases::default();
    for &(lease, ttl_ms) in all {
        leases.add(Lease::new(lease, Index(lease), ttl_ms, Bytes::new()));
    }
    leases
}

/// For how long the nodes have run at the start of a test.
const UPTIME_MS: u32 = 24 * 60 * 60 * 1000;

fn lessor() -> Lessor {
    let mut lessor = Lessor::new(Settings::default().long_ttl_ms);
    lessor.tick(None, UPTIME_MS, &Leases::default());
    lessor
}

/// A change of leader must not make a lease expire before its TTL has passed.
#[test]
fn a_new_leader_gives_short_leases_their_full_time() {
    let leases = leases_with_ttls(&[(1, 1000), (2, 3000)]);
    let mut lessor = lessor();
    assert!(lessor.tick(None, 5000, &leases).is_empty());
    assert!(lessor.tick(Some(Term(3)), 0, &leases).is_empty());
    assert_eq!(lessor.remaining_ms(1), Some(1000));
    assert!(lessor.tick(Some(Term(3)), 1009, &leases).is_empty());
    assert_eq!(lessor.tick(Some(Term(3)), 1, &leases), [[1]]);
    // In between, it led in another term. Another leader may have renewed the lease.
    assert!(lessor.tick(Some(Term(5)), 2500, &leases).is_empty());
    assert_eq!(lessor.remaining_ms(2), Some(3000));
}

/// A node reads its clock in whole steps at the start of a round. The lease is granted or renewed
/// later in the round, which may be long.
#[test]
fn lease_never_expires_before_its_ttl_has_passed() {
    const TTL_MS: u64 = 1003;
    let leases = leases_with_ttls(&[(1, TTL_MS)]);
    let step = |ms: u64| ms / CLOCK_STEP_MS * CLOCK_STEP_MS;
    for (granted_ms, every_ms) in (5000..5040).flat_map(|at| [(at, 1), (at, 7), (at, 50)]) {
        for kept_alive in [false, true] {
            let mut lessor = lessor();
            // The last time that the node read before the grant.
            let mut read_ms = 5000;
            lessor.tick(Some(Term(1)), read_ms as u32, &Leases::default());
            lessor.on_lease_granted(1, TTL_MS);
            if kept_alive {
                lessor.tick(Some(Term(1)), 0, &leases);
                assert!(lessor.keep_alive(1, leases.get(1).unwrap()).is_ok());
            }
            let mut now_ms = granted_ms;
            let ended_ms = loop {
                now_ms += every_ms;
                let elapsed_ms = step(now_ms) - read_ms;
                read_ms += elapsed_ms;
                if elapsed_ms > 0
                    && !lessor
                        .tick(Some(Term(1)), elapsed_ms as u32, &leases)
                        .is_empty()
                {
                    break now_ms;
                }
            };
            let lived_ms = ended_ms - granted_ms;
            assert!(lived_ms >= TTL_MS, "it lived {lived_ms} ms of {TTL_MS}");
            let most_ms = TTL_MS + 3 * CLOCK_STEP_MS + 2 * every_ms;
            assert!(lived_ms <= most_ms, "it lived {lived_ms} ms of {TTL_MS}");
        }
    }
}

#[test]
fn lease_cannot_be_renewed_after_its_expiry_was_proposed() {
    let leases = leases_with_ttls(&[(1, 1000), (2, 1000)]);
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    lessor.tick(Some(Term(1)), 600, &leases);
    let lease = leases.get(1).unwrap();
    assert!(lessor.keep_alive(1, lease).is_ok());
    assert!(lessor.keep_alive(7, lease).is_err());
    assert_eq!(lessor.tick(Some(Term(1)), 410, &leases), [[2]]);
    assert!(lessor.keep_alive(2, lease).is_err());
    assert_eq!(lessor.remaining_ms(2), Some(0));
    assert_eq!(lessor.remaining_ms(1), Some(1000));
    lessor.tick(Some(Term(1)), 400, &leases);
    assert_eq!(lessor.remaining_ms(1), Some(600));
}

#[test]
fn lease_expiry_is_proposed_again_until_applied() {
    let leases = leases_with_ttls(&[(1, 1000)]);
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    assert_eq!(lessor.tick(Some(Term(1)), 1010, &leases), [[1]]);
    assert!(lessor.tick(Some(Term(1)), 999, &leases).is_empty());
    assert_eq!(lessor.tick(Some(Term(1)), 1, &leases), [[1]]);
    lessor.on_lease_ended(1);
    assert!(lessor.tick(Some(Term(1)), 9999, &leases).is_empty());
}

#[test]
fn only_the_leader_tracks_lease_deadlines() {
    let leases = leases_with_ttls(&[(1, 1000)]);
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    assert!(lessor.tick(None, 9999, &leases).is_empty());
    assert_eq!(lessor.remaining_ms(1), None);
    assert!(lessor.keep_alive(1, leases.get(1).unwrap()).is_err());
    lessor.on_lease_granted(2, 1000);
    assert_eq!(lessor.remaining_ms(2), None);
}

#[test]
fn many_expired_leases_are_ended_by_several_commands() {
    let all: Vec<_> = (1..=600).map(|lease| (lease, 1000)).collect();
    let leases = leases_with_ttls(&all);
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    let due = lessor.tick(Some(Term(1)), 1010, &leases);
    assert_eq!(due.iter().map(Vec::len).collect::<Vec<_>>(), [256, 256, 88]);
}

/// Otherwise, commands of clients would wait until all of these keys are deleted.
#[test]
fn leases_with_many_keys_do_not_expire_in_the_same_tick() {
    let mut leases = leases_with_ttls(&[(1, 1000), (2, 1000), (3, 1000), (4, 1000)]);
    for (lease, keys) in [
        (1, EXPIRING_KEYS_MAX / 2),
        (2, EXPIRING_KEYS_MAX / 2),
        (3, EXPIRING_KEYS_MAX),
    ] {
        (0..keys).for_each(|key| leases.move_key(&key.to_le_bytes(), 0, lease));
    }
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    assert_eq!(lessor.tick(Some(Term(1)), 1010, &leases), [[1, 2]]);
    assert!(lessor.tick(Some(Term(1)), 10, &leases).is_empty());
    lessor.on_lease_ended(1);
    lessor.on_lease_ended(2);
    assert_eq!(lessor.tick(Some(Term(1)), 10, &leases), [[3, 4]]);
}

/// Otherwise, leases that were granted together would delay everything else each time.
#[test]
fn a_tick_handles_a_limited_number_of_leases() {
    let all: Vec<_> = (1..=2500).map(|lease| (lease, 300_000)).collect();
    let leases = leases_with_ttls(&all);
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    for _ in 0..30 {
        lessor.tick(Some(Term(1)), 1000, &leases);
    }
    let mut recorded = Vec::new();
    for _ in 0..4 {
        lessor.tick(Some(Term(1)), 10, &leases);
        recorded.push(lessor.awaiting_checkpoint.len());
    }
    assert_eq!(recorded, [1000, 2000, 2500, 2500]);
}

/// As many leases as possible, with ten ticks a second, would take as long.
#[test]
fn many_long_leases_keep_their_remaining_times() {
    const TTL_MS: u64 = 300_000;
    const TICK_MS: u64 = 2000;
    let all: Vec<_> = (1..=10_000).map(|lease| (lease, TTL_MS)).collect();
    let mut leases = leases_with_ttls(&all);
    let mut lessor = lessor();
    lessor.tick(Some(Term(1)), 0, &leases);
    for tick in 1..=50 {
        lessor.tick(Some(Term(1)), TICK_MS as u32, &leases);
        let left_ms = TTL_MS - tick * TICK_MS;
        let most_ms = leases
            .iter()
            .map(|(_, lease)| lease.remaining_ms)
            .max()
            .unwrap();
        assert!(
            most_ms <= left_ms + 60_000,
            "{most_ms} ms instead of {left_ms} ms"
        );
        let checkpoint = lessor.next_checkpoint(&leases).unwrap_or_default();
        checkpoint
            .leases
            .iter()
            .for_each(|&(lease, ms)| leases.set_remaining_ms(lease, ms));
        lessor.on_checkpoint_applied(&checkpoint);
    }
}

/// Two nodes that lead in turns, and a client with one lease.
struct Cluster {
    stores: [Store; 2],
    leader: usize,
    term: u64,
    now_ms: u64,
    /// Commands that are not committed yet.
    proposed: VecDeque<Operation>,
    commands: u64,
    ttl_ms: u64,
    /// When the lease was granted or last renewed.
    renewed_ms: u64,
}

const LEASE: LeaseId = 1;

impl Cluster {
    fn new(ttl_ms: u64) -> Self {
        let mut cluster = Self {
            stores: [(); 2].map(|()| Store::new(Settings::default())),
            leader: 0,
            term: 1,
            now_ms: 0,
            proposed: VecDeque::new(),
            commands: 0,
            ttl_ms,
            renewed_ms: 0,
        };
        for store in &mut cluster.stores {
            assert_eq!(store.tick(None, UPTIME_MS), []);
        }
        cluster.advance_time(0);
        cluster.proposed.push_back(Operation::Grant(Grant {
            ttl_ms,
            lease: LEASE,
        }));
        cluster.commit(1);
        cluster.advance_time(0);
        cluster
    }

    /// Lets time pass, in which no command is committed.
    fn advance_time(&mut self, ms: u32) {
        self.now_ms += u64::from(ms);
        for (node, store) in self.stores.iter_mut().enumerate() {
            let leading = (node == self.leader).then_some(Term(self.term));
            self.proposed.extend(store.tick(leading, ms));
        }
    }

    /// Commits the first `count` commands.
    fn commit(&mut self, count: usize) {
        for command in self.proposed.drain(..count.min(self.proposed.len())) {
            self.commands += 1;
            if matches!(command, Operation::Expire(_)) {
                let lived_ms = self.now_ms - self.renewed_ms;
                assert!(lived_ms >= self.ttl_ms, "it lived {lived_ms} ms");
            }
            for store in &mut self.stores {
                store.execute(Index(self.commands), &command);
            }
        }
    }

    fn advance_time_and_commit(&mut self, ms: u64) {
        for _ in 0..ms / 1000 {
            self.advance_time(1000);
            self.commit(usize::MAX);
        }
    }

    /// The other node leads. It has all committed commands, and the others are lost.
    fn change_leader(&mut self) {
        self.proposed.clear();
        self.leader = 1 - self.leader;
        self.term += 1;
        self.advance_time(0);
    }

    fn renew(&mut self) -> Result<(), RequestError> {
        let store = &mut self.stores[self.leader];
        store.keep_alive(LEASE, Term(self.term))?;
        self.renewed_ms = self.now_ms;
        Ok(())
    }

    fn remaining_ms(&self) -> Option<u64> {
        self.stores[self.leader].lessor.remaining_ms(LEASE)
    }
}

#[test]
fn a_long_lease_keeps_its_remaining_time_when_the_leader_changes() {
    const MINUTE_MS: u64 = 60_000;
    for (minutes, checkpoints_max) in [(4, 0), (5, 8), (60, 14), (24 * 60, 150)] {
        let ttl_ms = minutes * MINUTE_MS;
        let mut cluster = Cluster::new(ttl_ms);
        for parts_left in [2, 1] {
            cluster.advance_time_and_commit(ttl_ms / 3);
            cluster.change_leader();
            let left_ms = cluster.remaining_ms().unwrap();
            if checkpoints_max == 0 {
                assert_eq!(left_ms, ttl_ms);
                continue;
            }
            let least_ms = ttl_ms / 3 * parts_left;
            let most_ms = least_ms + (3 - parts_left) * MINUTE_MS.max(ttl_ms / 10);
            assert!(
                (least_ms..=most_ms + 1000).contains(&left_ms),
                "{left_ms} ms of {minutes} minutes are left"
            );
        }
        assert!(
            cluster.commands <= 1 + checkpoints_max,
            "{}",
            cluster.commands
        );
    }
}

/// `Cluster::commit` checks that the lease does not end too early.
#[test]
fn repeated_elections_at_most_triple_the_life_of_a_lease() {
    let ttls_and_terms_ms = [
        (10_000, [1000, 2000, 4000, 9000]),
        (60_000, [3000, 10_000, 25_000, 50_000]),
        (600_000, [25_000, 50_000, 200_000, 500_000]),
    ];
    for (ttl_ms, terms_ms) in ttls_and_terms_ms {
        for term_ms in terms_ms {
            for leaders_crash in [false, true] {
                let lived_ms = life_under_elections_ms(ttl_ms, term_ms, leaders_crash);
                assert!(lived_ms < 3 * ttl_ms, "{ttl_ms} ms, {term_ms} ms");
            }
        }
    }
}

fn life_under_elections_ms(ttl_ms: u64, term_ms: u64, leaders_crash: bool) -> u64 {
    let mut cluster = Cluster::new(ttl_ms);
    while cluster.remaining_ms().is_some() && cluster.now_ms < 10 * ttl_ms {
        cluster.advance_time(100);
        cluster.commit(usize::MAX);

        if cluster.now_ms.is_multiple_of(term_ms) {
            if leaders_crash {
                let restarted = Lessor::new(Settings::default().long_ttl_ms);
                cluster.stores[cluster.leader].lessor = restarted;
            }
            cluster.change_leader();
        }
    }
    cluster.now_ms
}

#[test]
fn slow_checkpoints_reach_every_lease_in_turn() {
    let all: Vec<_> = (1..=3000).map(|lease| (lease, 10_000)).collect();
    let leases = leases_with_ttls(&all);
    let mut lessor = Lessor::new(Settings::default().long_ttl_ms);
    lessor.tick(Some(Term(1)), 0, &leases);

    let mut middle_ids = Vec::new();
    for _ in 0..3 {
        for _ in 0..10 {
            lessor.tick(Some(Term(1)), 100, &leases);
        }
        let checkpoint = lessor.next_checkpoint(&leases).unwrap();
        middle_ids.push(checkpoint.leases[500].0.div_ceil(1000));
        lessor.on_checkpoint_applied(&checkpoint);
    }
    assert_eq!(middle_ids, [1, 2, 3]);
}

#[test]
fn single_election_causes_no_checkpoint_of_a_lease_that_is_renewed() {
    let mut cluster = Cluster::new(10_000);
    cluster.change_leader();
    for _ in 0..10 {
        cluster.advance_time_and_commit(4000);
        assert_eq!(cluster.renew(), Ok(()));
    }
    assert_eq!(cluster.commands, 1);
}

#[test]
fn renewal_does_not_wait_for_the_checkpoints_of_other_leases() {
    let all: Vec<_> = (1..=5000).map(|lease| (lease, 10_000)).collect();
    let mut leases = leases_with_ttls(&all);
    leases.set_remaining_ms(5000, 9000);
    let mut lessor = lessor();
    for elapsed_ms in [0, 5010, 10, 10] {
        lessor.tick(Some(Term(1)), elapsed_ms, &leases);
    }

    let renewed = lessor.keep_alive(5000, leases.get(5000).unwrap());

    assert_eq!(renewed, Err(RequestError::Busy));
    let checkpoint = lessor.next_checkpoint(&leases).unwrap();
    assert_eq!(checkpoint.leases.last(), Some(&(5000, 10_000)));
}

/// The new leader would start with the time of the checkpoint.
#[test]
fn long_lease_renewal_waits_until_a_checkpoint_records_the_full_ttl() {
    let mut cluster = Cluster::new(3_600_000);
    assert_eq!(cluster.renew(), Ok(()));
    cluster.advance_time_and_commit(1_800_000);
    assert_eq!(cluster.renew(), Err(RequestError::Busy));
    cluster.advance_time(10);
    assert_eq!(cluster.renew(), Err(RequestError::Busy));
    cluster.commit(1);
    assert_eq!(cluster.renew(), Ok(()));
    cluster.change_leader();
    assert_eq!(cluster.remaining_ms(), Some(3_600_000));
}

#[test]
fn lease_is_reported_as_gone_only_after_its_expiry_is_committed() {
    let mut cluster = Cluster::new(4000);
    cluster.advance_time(5000);
    assert_eq!(cluster.renew(), Err(RequestError::Busy));

    cluster.change_leader();
    assert_eq!(cluster.renew(), Ok(()));

    cluster.advance_time_and_commit(6000);
    assert_eq!(
        cluster.renew(),
        Err(RequestError::App(KvError::NoSuchLease))
    );
}

/// Nobody renews it any more, but others may wait for its keys.
#[test]
fn leases_of_a_removed_user_expire_within_a_minute() {
    let mut cluster = Cluster::new(TTL_MS_MAX);
    let mut access = Access::default();
    access.users.insert("web".into(), User::default());
    let set = |cluster: &mut Cluster, access: &Access| {
        let version = cluster.stores[0].rules().version();
        let set = Operation::SetAccess(SetAccess::new(version, access));
        cluster.proposed.push_back(set);
        cluster.commit(1);
        cluster.advance_time_and_commit(2000);
    };
    set(&mut cluster, &access);
    for store in &mut cluster.stores {
        store.leases.adopt(LEASE, b"web");
    }
    access.users.clear();
    access.removed.insert("web".into());
    set(&mut cluster, &access);
    assert!(cluster.remaining_ms().unwrap() <= REMOVED_USER_TTL_MS);
    cluster.change_leader();
    cluster.renewed_ms = 0;
    cluster.ttl_ms = 0;
    cluster.advance_time_and_commit(REMOVED_USER_TTL_MS + 2000);
    assert_eq!(cluster.stores.map(|store| store.lease_count()), [0, 0]);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn leader_changes_never_expire_a_lease_early(
        ttl_ms in prop::sample::select(vec![60_000, Settings::default().long_ttl_ms]),
        steps in prop::collection::vec((0..10_u8, 0..100_u32), 1..100),
    ) {
        let mut cluster = Cluster::new(ttl_ms);
        for (step, number) in steps {
            match step {
                0..=4 => (0..number).for_each(|_| cluster.advance_time(1000)),
                5 | 6 => cluster.commit(number as usize % 3),
                7 | 8 => {
                    let _ = cluster.renew();
                }
                _ => cluster.change_leader(),
            }
        }
        cluster.advance_time_and_commit(2 * cluster.ttl_ms);
        prop_assert_eq!(cluster.remaining_ms(), None);
    }
}
