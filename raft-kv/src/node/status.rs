//! The status of a node, for clients and for HTTP.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use raft_core::{PeerStatus, RoleName, Status};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::config::TICK;
use super::disk;
use super::inbox::Inspection;
use super::server::{access_state, response};
use super::{Sessions, StateMachine};
use crate::api::{Header, LeaderHint, MemberStatus, NodeStatus};
use crate::convert;
use crate::store::Store;
use crate::wire::Encoded;

/// How long a measurement is used.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for a measurement. A disk that hangs must not hide the rest of the status.
const MEASURE_MAX: Duration = Duration::from_millis(200);

/// The size of the data directory, measured at most once a second. After an election, all clients
/// ask for the status at the same time to find the leader, and that must not read every file each
/// time.
#[derive(Debug)]
pub(crate) struct DiskUse {
    dir: PathBuf,
    measured: Cached<DiskSpace>,
    /// The result of the last measurement.
    last: Arc<Mutex<DiskSpace>>,
    /// Held by a running measurement. On a disk that hangs, a second one would only block another
    /// thread.
    idle: Arc<Semaphore>,
}

/// Disk space of the data directory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskSpace {
    /// Size of the data directory.
    pub used_bytes: u64,
    /// Free space in its file system.
    pub free_bytes: u64,
}

impl DiskUse {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            measured: Cached::new(MEASURE_EVERY),
            last: Arc::default(),
            idle: Arc::new(Semaphore::new(1)),
        }
    }

    /// The space in use, and the free space. If the disk does not answer in time, the result of the
    /// last measurement.
    pub(crate) async fn space(&self) -> DiskSpace {
        let (dir, last, idle) = (self.dir.clone(), self.last.clone(), self.idle.clone());
        let measure = || async move {
            // Only one measurement at a time. If the disk hangs, threads must not pile up.
            if let Ok(running) = idle.try_acquire_owned() {
                let measured = last.clone();
                let measurement = tokio::task::spawn_blocking(move || {
                    let space = disk::space(&dir);
                    *measured.lock().unwrap_or_else(PoisonError::into_inner) = space;
                    drop(running);
                });
                let _ = timeout(MEASURE_MAX, measurement).await;
            }
            *last.lock().unwrap_or_else(PoisonError::into_inner)
        };
        let measured = self.measured.get(Handle::current(), measure).await;
        measured.unwrap_or_default()
    }

    pub(crate) async fn bytes(&self) -> u64 {
        self.space().await.used_bytes
    }
}

/// The status of a node, without the parts for its state machine and its data directory.
pub(crate) fn of_node<S: StateMachine, W, R>(inspection: &Inspection<'_, S, W, R>) -> NodeStatus {
    let replica = inspection.replica;
    let view = replica.view();
    let identity = replica.identity();
    let mut node = NodeStatus {
        id: identity.member.node.0,
        incarnation: identity.member.incarnation.0,
        boot: identity.boot.0,
        leader: replica.leader().map(|(node, address)| LeaderHint {
            node: node.0,
            address: address.to_owned(),
        }),
        term: view.term.0,
        applied: view.applied.0,
        syncs: inspection.counters.syncs,
        version: replica.release().name.clone(),
        cluster_version: replica.machine().version(),
        cluster_version_max: replica.release().version_max,
        held_back: replica.holds_version_back().unwrap_or_default(),
        election_timeout_ms: millis(replica.election_timeout_ticks().into()),
        activity: inspection.activity,
        certificate_days: inspection.certificate_days,
        takes_plain: inspection.takes_plain,
        share_percent: inspection.share_percent,
        ..NodeStatus::default()
    };
    let problems = &inspection.problems;
    match replica.status() {
        Some(status) => {
            node.role = role(status.role).into();
            node.commit = status.commit.0;
            node.first = status.first.0;
            node.last = status.last.index.0;
            node.members = members(&status);
            node.error = problems.join("\n");
        }
        None => {
            node.role = "forming".into();
            let waits_for = replica.waits_for().unwrap_or_default();
            // Without a cluster, the problems explain what the node waits for.
            node.error = if problems.is_empty() {
                waits_for
            } else {
                format!("{waits_for} ({})", problems.join("; "))
            };
        }
    }
    node
}

/// The answer to a status request. `sessions` are those of the node's state machine, and `store` is
/// this machine, if it is the key-value store.
pub fn of_machine<S: StateMachine, W, R, M: StateMachine<Output = Encoded> + ?Sized>(
    inspection: &Inspection<'_, S, W, R>,
    sessions: &Sessions<M>,
    store: Option<&Store>,
    disk_bytes: u64,
    state_max: u64,
) -> (Header, NodeStatus) {
    let header = response::header(&inspection.replica.view(), store);
    let mut node = NodeStatus {
        disk_bytes,
        ..of_node(inspection)
    };
    add_machine(&mut node, sessions, store, state_max);
    (header, node)
}

fn millis(ticks: u64) -> u64 {
    let tick_ms = u64::try_from(TICK.as_millis()).unwrap_or(u64::MAX);
    ticks.saturating_mul(tick_ms)
}

/// Adds the state machine's part to the status.
pub(crate) fn add_machine<M: StateMachine<Output = Encoded> + ?Sized>(
    node: &mut NodeStatus,
    sessions: &Sessions<M>,
    store: Option<&Store>,
    state_max: u64,
) {
    node.hashes = sessions.hashes().map(|(at, hash)| (at.0, hash)).collect();
    let Some(store) = store else {
        return;
    };
    node.keys = Some(store.key_count() as u64);
    node.state_bytes = store.state_bytes();
    node.state_max = state_max;
    let rules = store.rules();
    // Version 0 means that nobody has set an access document.
    if rules.version() > 0 {
        node.access = access_state(rules).into();
    }
    if let Some(problem) = node.state_warning() {
        let others = std::mem::take(&mut node.error);
        let all = [others, problem].into_iter();
        node.error = all
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join("\n");
    }
}

fn role(role: RoleName) -> &'static str {
    match role {
        // Operators only need to know that the node asks for votes.
        RoleName::PreCandidate => RoleName::Candidate.as_str(),
        role => role.as_str(),
    }
}

pub(crate) fn members(status: &Status) -> Vec<MemberStatus> {
    let me = status.identity.member;
    status
        .membership
        .members()
        .map(|(member, context)| {
            let peer: Option<&PeerStatus> = status.peers.iter().find(|peer| peer.member == member);
            let (match_index, silent_ms) = match peer {
                Some(peer) => (peer.match_index.0, peer.silent_ticks.map(millis)),
                // A leader sends no messages to itself.
                None if member == me && status.role == RoleName::Leader => {
                    (status.durable.0, Some(0))
                }
                None => (0, None),
            };
            MemberStatus {
                id: member.node.0,
                incarnation: member.incarnation.0,
                address: convert::address(context).unwrap_or_default(),
                voter: status.membership.is_voter(member),
                promotable: status
                    .membership
                    .member(member.node)
                    .is_some_and(|member| member.promote),
                match_index,
                silent_ms,
            }
        })
        .collect()
}

/// A value that several callers share while it is new enough.
#[derive(Debug)]
pub(crate) struct Cached<T> {
    fresh: Duration,
    /// When the last value was begun, and the value as soon as there is one.
    last: Mutex<Option<(Instant, watch::Receiver<Option<T>>)>>,
}

impl<T: Clone + Send + Sync + 'static> Cached<T> {
    /// `fresh` is how long a value is shared.
    pub(crate) fn new(fresh: Duration) -> Self {
        Self {
            fresh,
            last: Mutex::new(None),
        }
    }

    /// The value, which `make` makes in a task of its own if there is no new one. So `make` runs
    /// at most once in this time, also if callers do not wait for its result. None if the runtime
    /// has ended.
    pub(crate) async fn get<F>(&self, runtime: Handle, make: impl FnOnce() -> F) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut value = {
            // Never poisoned, because no code panics while it holds the lock.
            let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
            let usable = last
                .take()
                .filter(|(begun, value)| match value.has_changed() {
                    // It is not ready yet.
                    Ok(_) => true,
                    Err(_) => value.borrow().is_some() && begun.elapsed() < self.fresh,
                });
            let (_, value) = last.insert(usable.unwrap_or_else(|| {
                let (ready, value) = watch::channel(None);
                let making = make();
                runtime.spawn(async move { ready.send_replace(Some(making.await)) });
                (Instant::now(), value)
            }));
            value.clone()
        };
        value.wait_for(Option::is_some).await.ok()?.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::yield_now;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_directory_is_measured_once_a_second() {
        let dir = tempfile::tempdir().unwrap();
        let disk_use = DiskUse::new(dir.path().into());
        std::fs::write(dir.path().join("a"), [0; 100]).unwrap();
        assert_eq!(disk_use.bytes().await, 100);
        std::fs::write(dir.path().join("b"), [0; 11]).unwrap();
        assert_eq!(disk_use.bytes().await, 100);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(disk_use.bytes().await, 111);
    }

    /// A client can cancel its requests as fast as it sends them.
    #[tokio::test(start_paused = true)]
    async fn callers_that_leave_cause_no_more_work() {
        let made = Arc::new(AtomicUsize::new(0));
        let cached = Cached::new(Duration::from_millis(100));
        let get = || {
            let made = made.clone();
            cached.get(Handle::current(), || async move {
                sleep(Duration::from_millis(50)).await;
                made.fetch_add(1, Ordering::Relaxed) + 1
            })
        };
        for _ in 0..10 {
            tokio::select! {
                biased;
                made = get() => panic!("{made:?} is too early"),
                () = yield_now() => {}
            }
        }
        assert_eq!((get().await, get().await), (Some(1), Some(1)));
        sleep(Duration::from_millis(100)).await;
        assert_eq!(get().await, Some(2));
    }
}
