//! Problems of this node that an operator has to solve. Each is logged once, and shown in the
//! status while it lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::health::Slowness;
use raft_core::{Index, MemberId, NodeId, Raft, repair};
use raft_node_protocol::{Advisor, NodeStatus, Problem, ProblemKind, state_percent};
use raft_node_replica::repair::MissingLogData;
use tracing::{info, warn};

/// A node that waits this long for its cluster to form logs the reason. Most clusters form
/// immediately.
const FORMATION_INFO_AFTER_TICKS: u64 = 100;
/// A node that waits this long for its cluster to form logs a warning. Starting all nodes by hand
/// may take half a minute.
const FORMATION_WARN_AFTER_TICKS: u64 = 3_000;

/// A node that has lost entries logs a warning after this long without a leader.
const LOST_ENTRIES_WARN_AFTER_TICKS: u64 = 500;

/// The log sync time from which the disk counts as slow. Typical disks need up to 20 ms.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(200);

/// A restarted node logs its survey of the other voters if it takes this long. A survey usually
/// takes a few milliseconds.
const VOTER_SURVEY_LOG_AFTER_TICKS: u64 = 100;

/// How long the status shows a member's contradicting data after it was last observed.
const DATA_CONTRADICTION_TTL_TICKS: u64 = 1_000;

/// The node's current problems, with the state that keeps each from being logged twice.
#[derive(Debug, Default)]
pub(super) struct Problems {
    advisor: Advisor,
    is_disk_full: bool,
    /// The average log sync time, while the disk counts as slow.
    slow_sync_time: Option<Duration>,
    formation_wait: Option<FormationWait>,
    has_logged_survey: bool,
    is_unreachable: bool,
    is_quorum_wiped: bool,
    is_unusable: bool,
    has_tls_mismatch: bool,
    /// Describes the entries that this node has lost to corruption, and has not received again.
    lost_entries: Option<Problem>,
    /// The tick since which the node has waited for its lost entries without a leader, and whether
    /// that wait was logged.
    lost_entries_wait: Option<(u64, bool)>,
    /// The backend's problems that are already logged. The status gets them from the backend
    /// directly.
    logged_backend_problems: Vec<Problem>,
    /// Why the leader rejects the node that has started at the address of an unstarted member.
    join_rejection: Option<String>,
    state_quota_level: QuotaLevel,
    /// Like `state_quota_level`, but for the user who is closest to their storage quota.
    user_quota_level: QuotaLevel,
    /// The members whose data contradicts this node's, each with a description and the tick at
    /// which it was last observed.
    contradictions: BTreeMap<MemberId, (String, u64)>,
}

/// How close a size is to its storage quota, such as `--state-max`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum QuotaLevel {
    #[default]
    Normal,
    NearLimit,
    AtLimit,
}

/// A node's wait for its cluster to form: the reason, its start, and how it was logged.
#[derive(Debug)]
struct FormationWait {
    waits_for: String,
    since_ticks: u64,
    logged_level: LogLevel,
}

/// The highest level at which the wait for the cluster has been logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogLevel {
    Nothing,
    Info,
    Warning,
}

impl QuotaLevel {
    /// Returns the level for a new usage in percent. A level ends only 5 % below its start, so that
    /// a size near a threshold does not flap.
    fn next_level(self, percent: u128) -> Self {
        match (percent, self) {
            (100.., _) | (95.., Self::AtLimit) => Self::AtLimit,
            (80.., _) | (75.., Self::NearLimit | Self::AtLimit) => Self::NearLimit,
            _ => Self::Normal,
        }
    }
}

impl Problems {
    pub(super) fn new(advisor: Advisor) -> Self {
        Self {
            advisor,
            ..Self::default()
        }
    }

    fn warn(&self, problem: Problem) {
        warn!("{}", self.advisor.advise(problem));
    }

    /// Records whether the disk has no space for the log.
    pub(super) fn record_disk_full(&mut self, full: bool) {
        match (std::mem::replace(&mut self.is_disk_full, full), full) {
            (false, true) => warn!("the disk is full; writes are refused until there is space"),
            (true, false) => info!("the disk has space again; accepting writes"),
            _ => {}
        }
    }

    /// Records the average log sync time, or nothing if there were too few syncs.
    pub(super) fn record_sync_time(&mut self, time: Option<Duration>) {
        let Some(time) = time else { return };

        // Halve the limit while the disk is slow, so that a sync time near the limit does not flap.
        let limit = match self.slow_sync_time {
            Some(_) => SLOW_SYNC_THRESHOLD / 2,
            None => SLOW_SYNC_THRESHOLD,
        };
        let now = (time >= limit).then_some(time);

        match (std::mem::replace(&mut self.slow_sync_time, now), now) {
            (None, Some(time)) => warn!("{}", describe_slow_disk(time)),
            (Some(_), None) => info!("the disk is no longer slow"),
            _ => {}
        }
    }

    /// Records whether a TLS mismatch prevents a connection to a peer. The transport logs the
    /// details, but gives no hint on how to fix it.
    pub(super) fn record_tls_mismatch(&mut self, has_mismatch: bool) {
        if has_mismatch && !self.has_tls_mismatch {
            self.warn(ProblemKind::TlsMismatch.with_text("cannot agree on TLS with a peer"));
        }
        self.has_tls_mismatch = has_mismatch;
    }

    /// Records why clients cannot connect to this node, if they cannot.
    pub(super) fn record_unusable_for_clients(&mut self, reason: Option<Problem>) {
        match (
            std::mem::replace(&mut self.is_unusable, reason.is_some()),
            reason,
        ) {
            (false, Some(reason)) => self.warn(reason),
            (true, None) => info!("clients can connect to this node again"),
            _ => {}
        }
    }

    /// Records the size of the state and its quota, where 0 means no quota. `share_percent` is the
    /// highest usage of any user's quota, as in [`NodeStatus`].
    pub(super) fn record_state_size(
        &mut self,
        state_bytes: u64,
        state_max: u64,
        share_percent: u64,
    ) {
        let before = (self.state_quota_level, self.user_quota_level);
        self.state_quota_level = before.0.next_level(state_percent(state_bytes, state_max));
        self.user_quota_level = before.1.next_level(share_percent.into());

        let mut status = NodeStatus::default();
        status.state_bytes = state_bytes;
        status.state_max = state_max;
        status.share_percent = share_percent;
        // The size is recorded every second, so only a higher level is logged.
        if (self.state_quota_level > before.0 || self.user_quota_level > before.1)
            && let Some(warning) = status.state_warning()
        {
            warn!(state_bytes, state_max, "{}", self.advisor.advise(warning));
        }
    }

    /// Logs once which voters a restarted node waits for, if its survey is slow.
    pub(super) fn record_voter_survey_wait(&mut self, wait: Option<Problem>, now_ticks: u64) {
        if let Some(wait) = wait
            && now_ticks >= VOTER_SURVEY_LOG_AFTER_TICKS
            && !self.has_logged_survey
        {
            self.has_logged_survey = true;
            info!("{}", self.advisor.advise(wait));
        }
    }

    /// Records whether no member can reach this node, and logs the problem when it begins.
    pub(super) fn record_unreachable_by_peers(&mut self, reason: Option<Problem>) {
        let before = std::mem::replace(&mut self.is_unreachable, reason.is_some());
        if let (false, Some(reason)) = (before, reason) {
            self.warn(reason);
        }
    }

    /// Records whether a majority of the voters has lost its data.
    pub(super) fn record_majority_data_loss(&mut self, reason: Option<Problem>) {
        let before = std::mem::replace(&mut self.is_quorum_wiped, reason.is_some());
        if let (false, Some(reason)) = (before, reason) {
            self.warn(reason);
        }
    }

    /// Records whether this node lacks entries that it has lost to corruption. `not_found`
    /// describes the entries that the other nodes could not supply.
    pub(super) fn record_lost_entries(
        &mut self,
        raft: Option<&Raft>,
        not_found: Option<&MissingLogData>,
        now_ticks: u64,
    ) {
        let Some((raft, claim)) = raft.and_then(|raft| Some((raft, repair::claim(raft)?))) else {
            self.lost_entries = None;
            self.lost_entries_wait = None;
            return;
        };

        let first = raft.last().index.next();
        let lost = match claim.index {
            // The index of the last lost entry is unknown, because the end of the log was lost too.
            Index::ZERO => format!("after corruption, this node lacks the entries from {first} on"),
            _ => format!(
                "after corruption, this node lacks the entries {first} to {}",
                claim.index
            ),
        };

        if raft.leader().is_some() {
            self.lost_entries = Some(Problem::other(format!(
                "{lost}; the leader is sending them"
            )));
            self.lost_entries_wait = None;
            return;
        }
        let Some(not_found) = not_found else {
            self.lost_entries = Some(Problem::other(format!(
                "{lost}; it is asking the other nodes for them"
            )));
            return;
        };

        let (kind, responses) = match &not_found.silent_nodes[..] {
            [] => (ProblemKind::EntriesLost, "all nodes have answered".into()),
            silent => {
                let nodes: Vec<_> = silent.iter().map(|node| format!("node {node}")).collect();
                (
                    ProblemKind::Other,
                    format!("waiting for {}", nodes.join(" and ")),
                )
            }
        };
        let problem = kind.with_text(format!(
            "{lost}, there is no leader, and {}; {responses}",
            not_found.description
        ));

        let (since, is_logged) = self.lost_entries_wait.get_or_insert((now_ticks, false));
        if now_ticks - *since >= LOST_ENTRIES_WARN_AFTER_TICKS
            && !std::mem::replace(is_logged, true)
        {
            self.warn(problem.clone());
        }
        self.lost_entries = Some(problem);
    }

    /// Records the backend's current problems, and logs the new ones.
    pub(super) fn record_backend_problems(&mut self, problems: Vec<Problem>) {
        for new in problems
            .iter()
            .filter(|problem| !self.logged_backend_problems.contains(problem))
        {
            self.warn(new.clone());
        }
        self.logged_backend_problems = problems;
    }

    /// Records why the leader rejects the node of an unstarted member, and logs a new reason.
    pub(super) fn record_join_rejection(&mut self, problem: Option<String>) {
        if let Some(new) = &problem
            && problem != self.join_rejection
        {
            warn!("{new}");
        }
        self.join_rejection = problem;
    }

    /// Records that a member's data contradicts this node's. Repeated reports in quick succession
    /// are logged only once.
    pub(super) fn record_data_contradiction(
        &mut self,
        member: MemberId,
        description: String,
        now_ticks: u64,
    ) {
        // Remove expired entries, because a peer can reconnect with ever new incarnations.
        self.contradictions
            .retain(|_, (_, seen)| now_ticks - *seen < DATA_CONTRADICTION_TTL_TICKS);
        if !self.contradictions.contains_key(&member) {
            warn!("{description}");
        }
        self.contradictions.insert(member, (description, now_ticks));
    }

    /// Describes the recent contradictions between members' data and this node's.
    pub(super) fn recent_data_contradictions(
        &self,
        now_ticks: u64,
    ) -> impl Iterator<Item = &String> {
        self.contradictions
            .values()
            .filter(move |(_, seen)| now_ticks - seen < DATA_CONTRADICTION_TTL_TICKS)
            .map(|(description, _)| description)
    }

    /// Records and logs the node's wait for its cluster to form. `waits_for` is `None` once the
    /// cluster is formed. `obstacle` says why the cluster may never form, if that is known.
    pub(super) fn record_formation_wait(
        &mut self,
        waits_for: Option<String>,
        obstacle: Option<String>,
        now_ticks: u64,
    ) {
        let Some(waits_for) = waits_for else {
            self.formation_wait = None;
            return;
        };

        match &mut self.formation_wait {
            Some(waiting) if waiting.waits_for == waits_for => {
                let waited = now_ticks - waiting.since_ticks;
                // Log nothing during the normal short wait after a start, or if the warning was
                // already logged.
                if waited < FORMATION_INFO_AFTER_TICKS || waiting.logged_level == LogLevel::Warning
                {
                    return;
                }
                if let Some(reason) = obstacle {
                    waiting.logged_level = LogLevel::Warning;
                    warn!("this node has not joined a cluster yet: {waits_for} ({reason})");
                } else if waited >= FORMATION_WARN_AFTER_TICKS {
                    waiting.logged_level = LogLevel::Warning;
                    warn!("this node has still not joined a cluster: {waits_for}");
                } else if waiting.logged_level == LogLevel::Nothing {
                    waiting.logged_level = LogLevel::Info;
                    info!("this node has not joined a cluster yet: {waits_for}");
                }
            }
            // The reason for the wait is new, so restart the timer.
            _ => {
                self.formation_wait = Some(FormationWait {
                    waits_for,
                    since_ticks: now_ticks,
                    logged_level: LogLevel::Nothing,
                });
            }
        }
    }

    /// Returns the problems that the status shows.
    pub(super) fn for_status(&self) -> impl Iterator<Item = Problem> {
        let full = self
            .is_disk_full
            .then(|| ProblemKind::DiskFull.with_text("the disk is full"));
        let slow = self.slow_sync_time.map(describe_slow_disk);
        full.into_iter()
            .chain(slow)
            .chain(self.lost_entries.clone())
            .chain(self.join_rejection.clone().map(Problem::other))
    }
}

fn describe_slow_disk(sync_time: Duration) -> Problem {
    ProblemKind::DiskSlow.with_text(format!(
        "the disk is slow: a sync takes {} ms; move the data directory to a faster disk",
        sync_time.as_millis()
    ))
}

/// Describes a member that is much slower than a majority, and suggests a fix.
pub(super) fn describe_slow_member(node: NodeId, reason: Slowness) -> String {
    let reason = match reason {
        Slowness::Disk { sync_micros } => format!(
            "a sync takes {} ms; move its data directory to a faster disk",
            sync_micros / 1000
        ),
        Slowness::Cpu { time_percent } => {
            format!("it waits for a CPU {time_percent} % of the time; give it more CPU time")
        }
    };
    format!("node {node} is much slower than most members: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_reported_until_there_is_space_again() {
        let mut problems = Problems::default();
        problems.record_disk_full(false);
        assert_eq!(problems.for_status().count(), 0);
        problems.record_disk_full(true);
        assert_eq!(
            problems.for_status().collect::<Vec<_>>(),
            [ProblemKind::DiskFull.with_text("the disk is full")]
        );
        problems.record_disk_full(false);
        assert_eq!(problems.for_status().count(), 0);
    }

    #[test]
    fn slow_disk_is_reported_until_syncs_are_fast_again() {
        let mut problems = Problems::default();
        let mut problem = |millis: Option<u64>| {
            problems.record_sync_time(millis.map(Duration::from_millis));
            problems.for_status().next().unwrap_or_default().text
        };
        assert_eq!(problem(Some(199)), "");
        assert!(problem(Some(400)).contains("a sync takes 400 ms"));
        assert!(
            problem(None).contains("400 ms"),
            "without new syncs, the problem stays"
        );
        assert!(problem(Some(120)).contains("120 ms"));
        assert_eq!(problem(Some(99)), "");
    }

    #[test]
    fn quota_level_does_not_flap_near_a_threshold() {
        use QuotaLevel::{AtLimit, NearLimit, Normal};
        let mut problems = Problems::default();
        let mut levels = |sizes: &[u64]| {
            let level = |size: &u64| {
                problems.record_state_size(*size, 1000, 0);
                problems.state_quota_level
            };
            sizes.iter().map(level).collect::<Vec<_>>()
        };
        assert_eq!(
            levels(&[799, 800, 760, 810]),
            [Normal, NearLimit, NearLimit, NearLimit]
        );
        assert_eq!(
            levels(&[1000, 950, 1001, 949]),
            [AtLimit, AtLimit, AtLimit, NearLimit]
        );
        assert_eq!(levels(&[1000, 0, 790]), [AtLimit, Normal, Normal]);
        problems.record_state_size(u64::MAX, 0, 0);
        assert_eq!(problems.state_quota_level, Normal, "there is no limit");
    }

    #[test]
    fn wait_for_cluster_formation_is_logged_as_info_and_later_as_a_warning() {
        let mut problems = Problems::default();
        let mut logged = |waits_for: Option<&str>, ticks| {
            problems.record_formation_wait(waits_for.map(str::to_owned), None, ticks);
            problems
                .formation_wait
                .as_ref()
                .map(|waiting| waiting.logged_level)
        };
        assert_eq!(logged(Some("n2"), 0), Some(LogLevel::Nothing));
        assert_eq!(logged(Some("n2"), 99), Some(LogLevel::Nothing));
        assert_eq!(logged(Some("n2"), 100), Some(LogLevel::Info));
        assert_eq!(
            logged(Some("n3"), 150),
            Some(LogLevel::Nothing),
            "a new reason restarts the timer"
        );
        assert_eq!(logged(Some("n3"), 250), Some(LogLevel::Info));
        assert_eq!(logged(Some("n3"), 3149), Some(LogLevel::Info));
        assert_eq!(logged(Some("n3"), 3150), Some(LogLevel::Warning));
        assert_eq!(logged(None, 3160), None);
    }
}
