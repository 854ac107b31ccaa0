//! How a node starts: what a disk may contain, what follows from it, and which settings are
//! invalid.

use crate::harness::{identity, member, membership};
use raft_core::tuning::DiskSummary;
use raft_core::{
    Boot, ClusterId, Config, ConfigError, Effect, HardState, Identity, Index, LogId, Raft,
    RecoverError, RoleName, Snapshot, SnapshotPolicy, StartError, Term,
};

use super::{command, config, recovered};

fn log(disk: &mut DiskSummary, runs: &[(u64, u64)], last: u64) {
    disk.runs = runs.iter().map(|&(i, t)| (Index(i), Term(t))).collect();
    disk.last = Index(last);
    disk.memberships = vec![(LogId::new(1, 1), membership(1..=3))];
    disk.hard_state = HardState {
        term: Term(runs.last().map_or(1, |run| run.1)),
        ..HardState::default()
    };
}

/// The stored commit index is only a hint. Everything that was applied is committed, even if the
/// hint is older.
#[test]
fn recovered_commit_index_covers_the_applied_index() {
    for (hint, applied, commit) in [(7, 10, 10), (10, 7, 10), (0, 0, 0), (12, 12, 12)] {
        let raft = recovered(|disk| {
            log(disk, &[(1, 1), (4, 2)], 12);
            disk.hard_state.commit = Index(hint);
            disk.applied = Index(applied);
        });
        let status = raft.unwrap().status();
        assert_eq!((status.commit.0, status.applied.0), (commit, applied));
    }
}

/// A recovered node has nothing to write. It surveys the voters, and asks once for the entries that
/// are committed and not applied.
#[test]
fn restarted_node_only_queries_voters_and_applies_entries() {
    let mut raft = recovered(|disk| {
        log(disk, &[(1, 1)], 2);
        disk.hard_state.commit = Index(1);
        disk.hard_state.voted_for = Some(member(2));
    })
    .unwrap();
    for voter in [2, 3] {
        let Some(Effect::Send(envelope)) = raft.next_effect() else {
            panic!("it has to ask node {voter}");
        };
        assert_eq!(envelope.to, member(voter));
        assert!(matches!(
            envelope.message,
            raft_core::Message::SurveyRequest { .. }
        ));
    }

    let effect = raft.next_effect();
    assert!(
        matches!(&effect, Some(Effect::FetchLog(job)) if (job.from, job.to) == (Index(1), Index(1))),
        "{effect:?}"
    );
    assert_eq!(raft.next_effect(), None);
    let status = raft.status();
    assert_eq!((status.role, status.term), (RoleName::Follower, Term(1)));
    assert_eq!(status.voted_for, Some(member(2)));
}

/// The core cannot distinguish an empty fetch result from a broken log. It asks again, but not all
/// the time.
#[test]
fn empty_log_fetch_is_retried_after_a_delay() {
    let mut raft = recovered(|disk| {
        log(disk, &[(1, 1)], 1);
        disk.hard_state.commit = Index(1);
    })
    .unwrap();
    let next_fetch = |raft: &mut raft_core::Raft| {
        std::iter::from_fn(|| raft.next_effect()).find_map(|effect| match effect {
            Effect::FetchLog(job) => Some(job),
            _ => None,
        })
    };

    for _ in 0..5 {
        let job = next_fetch(&mut raft).expect("it has to read entry 1");
        raft.fetched(job.id, Vec::new());
        for _ in 1..config().heartbeat_ticks {
            assert_eq!(next_fetch(&mut raft), None);
            raft.tick(1);
        }
        assert_eq!(next_fetch(&mut raft), None);
        raft.tick(1);
    }
}

/// Disk content that no node could have written is rejected, with a reason.
#[test]
fn recovery_rejects_impossible_disk_contents() {
    type Spoil = fn(&mut DiskSummary);
    let spoils: [(Spoil, RecoverError); 9] = [
        (
            |disk| disk.identity.cluster = ClusterId::UNKNOWN,
            RecoverError::NoCluster,
        ),
        (
            |disk| disk.runs.clear(),
            RecoverError::BadRuns {
                at: Index(12),
                before: Index(0),
            },
        ),
        (
            |disk| disk.hard_state.term = Term(1),
            RecoverError::TermBehindLog {
                stored: Term(1),
                last: LogId::new(12, 2),
            },
        ),
        (
            |disk| disk.hard_state.commit = Index(13),
            RecoverError::BeyondLog {
                index: Index(13),
                last: LogId::new(12, 2),
            },
        ),
        (
            |disk| disk.applied = Index(13),
            RecoverError::BeyondLog {
                index: Index(13),
                last: LogId::new(12, 2),
            },
        ),
        // The start of the log is missing, and there is no snapshot.
        (
            |disk| {
                disk.base = LogId::new(3, 1);
                disk.runs = vec![(Index(4), Term(2))];
                disk.memberships.clear();
            },
            RecoverError::BadSnapshot(LogId::ZERO),
        ),
        // There is a snapshot, but it was not loaded.
        (
            |disk| {
                disk.base = LogId::new(3, 1);
                disk.runs = vec![(Index(4), Term(2))];
                let (membership_at, membership) = disk.memberships.remove(0);
                disk.snapshot = Some(Snapshot {
                    last: disk.base,
                    membership,
                    membership_at,
                });
            },
            RecoverError::AppliedBehindLog {
                applied: Index(0),
                base: LogId::new(3, 1),
            },
        ),
        (
            |disk| disk.memberships[0].0 = LogId::new(1, 2),
            RecoverError::BadMembership(LogId::new(1, 2)),
        ),
        (|disk| disk.memberships.clear(), RecoverError::NoMembership),
    ];
    for (spoil, why) in spoils {
        let raft = recovered(|disk| {
            log(disk, &[(1, 1), (4, 2)], 12);
            spoil(disk);
        });
        assert_eq!(raft.err(), Some(why));
    }
}

/// A snapshot with a membership from after its end is rejected, and so is one without voters.
#[test]
fn recovery_rejects_an_invalid_snapshot() {
    let last = LogId::new(10, 2);
    let nobody = Raft::join(config(), identity(4))
        .unwrap()
        .membership()
        .clone();
    let rejected = Some(RecoverError::BadSnapshot(last));
    for (membership, membership_at, error) in [
        (membership(1..=2), last, None),
        (membership(1..=2), LogId::new(50, 2), rejected),
        (nobody, last, rejected),
    ] {
        let raft = recovered(|disk| {
            disk.hard_state.term = Term(3);
            disk.hard_state.commit = last.index;
            disk.base = last;
            disk.last = last.index;
            disk.applied = last.index;
            disk.snapshot = Some(Snapshot {
                last,
                membership,
                membership_at,
            });
        });
        assert_eq!(raft.err(), error);
    }
}

#[test]
fn recovery_rejects_a_snapshot_whose_membership_contradicts_the_log() {
    let membership_at = LogId::new(1, 2);

    let raft = recovered(|disk| {
        log(disk, &[(1, 1), (4, 2)], 12);
        disk.snapshot = Some(Snapshot {
            last: LogId::new(5, 2),
            membership: disk.memberships.remove(0).1,
            membership_at,
        });
    });

    assert_eq!(raft.err(), Some(RecoverError::BadMembership(membership_at)));
}

/// With equal election timeouts, one host would lead all Raft groups.
#[test]
fn groups_on_the_same_hosts_draw_different_timeouts() {
    let ticks_until_campaign = |group: u128, node| {
        let identity = Identity {
            cluster: ClusterId(group.to_le_bytes()),
            ..identity(node)
        };
        let mut raft = Raft::bootstrap(Config::new(1), identity, membership(1..=3)).unwrap();
        while let Some(effect) = raft.next_effect() {
            if let Effect::Persist(job) = effect {
                raft.persisted(job.id).unwrap();
            }
        }
        (1..1000).find(|_| {
            raft.tick(1);
            raft.role() != RoleName::Follower
        })
    };

    for shift in [0, 64] {
        let first_to_campaign =
            |group: u128| (1..=3).min_by_key(|node| ticks_until_campaign(group << shift, *node));
        let hosts: std::collections::BTreeSet<_> = (1..=30).map(first_to_campaign).collect();
        assert_eq!(hosts.len(), 3);
    }
}

/// A node without a cluster id could accept no message, so it does not start.
#[test]
fn node_does_not_start_without_a_cluster_id() {
    let identity = Identity {
        cluster: ClusterId::UNKNOWN,
        member: member(1),
        boot: Boot(1),
    };
    let founded = Raft::bootstrap(config(), identity, membership(1..=3));
    assert_eq!(founded.err(), Some(StartError::NoCluster));
    let joined = Raft::join(config(), identity);
    assert_eq!(joined.err(), Some(StartError::NoCluster));
}

/// Invalid settings are rejected at the start: an election timeout below three heartbeat intervals,
/// and limits of 0.
#[test]
fn invalid_config_is_rejected_at_startup() {
    type Spoil = fn(&mut Config);
    let zeros: [Spoil; 13] = [
        |c| c.election_timeout_ticks = 0,
        |c| c.heartbeat_ticks = 0,
        |c| c.batch_bytes_max = 0,
        |c| c.inflight_appends_max = 0,
        |c| c.inflight_bytes_max = 0,
        |c| c.apply_bytes_max = 0,
        |c| c.uncommitted_bytes_max = 0,
        |c| c.command_bytes_max = 0,
        |c| c.log_cache_bytes_max = 0,
        |c| c.reads_max = 0,
        |c| c.disk_stall_ticks = 0,
        |c| {
            let mut policy = SnapshotPolicy::new();
            policy.entries_max = 0;
            c.snapshots = Some(policy);
        },
        |c| {
            let mut policy = SnapshotPolicy::new();
            policy.bytes_max = 0;
            c.snapshots = Some(policy);
        },
    ];
    for spoil in zeros {
        let mut config = Config::new(1);
        assert_eq!(config.validate(), Ok(()));
        spoil(&mut config);
        assert!(matches!(config.validate(), Err(ConfigError::Zero(_))));
    }
    for (election_timeout_ticks, heartbeat_ticks, good) in [
        (30, 10, true),
        (29, 10, false),
        (10, 10, false),
        (3, 1, true),
        (2, 1, false),
    ] {
        let mut config = Config::new(1);
        config.election_timeout_ticks = election_timeout_ticks;
        config.heartbeat_ticks = heartbeat_ticks;
        assert_eq!(
            config.validate().is_ok(),
            good,
            "{election_timeout_ticks}/{heartbeat_ticks}"
        );
    }
}

/// A single voter with a slow state machine. Apply jobs follow each other without waiting, up to
/// the limit in bytes. Each completed job allows more, and no entry is handed out twice.
#[test]
fn apply_jobs_respect_the_byte_limit_and_never_repeat_an_entry() {
    let mut config = config();
    config.batch_bytes_max = 1;
    config.apply_bytes_max = 3 * (1 + raft_core::Entry::OVERHEAD_BYTES);
    let mut raft = Raft::bootstrap(config, identity(1), membership([1])).unwrap();
    let mut handed: Vec<Index> = Vec::new();
    let drain = |raft: &mut Raft, handed: &mut Vec<Index>| {
        while let Some(effect) = raft.next_effect() {
            match effect {
                Effect::Persist(job) => raft.persisted(job.id).unwrap(),
                Effect::Apply(job) => handed.extend(job.entries.iter().map(|e| e.id.index)),
                _ => {}
            }
        }
    };
    while raft.status().role != RoleName::Leader {
        raft.tick(1);
        drain(&mut raft, &mut handed);
    }
    raft.applied(*handed.last().unwrap()).unwrap();
    drain(&mut raft, &mut handed);
    let before = handed.len();
    raft.propose(vec![command("x"); 10]).unwrap();
    drain(&mut raft, &mut handed);
    assert_eq!(handed.len() - before, 3, "as many as the window takes");
    while handed.len() < before + 10 {
        let had = handed.len();
        raft.applied(*handed.last().unwrap()).unwrap();
        drain(&mut raft, &mut handed);
        assert!(handed.len() > had && handed.len() - had <= 3);
    }
    let all: Vec<Index> = (1..=handed.len() as u64).map(Index).collect();
    assert_eq!(handed, all);
    assert!(raft.applied(Index(99)).is_err());
}
