//! The divergence check: compares the state hashes of all members at the same log index.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use raft_node_protocol::{
    Admin, AdminReply, AppError, Never, NodeStatus, Problem, ProblemKind, Protocol,
};
use tokio::time::{Instant, sleep};

use super::machine::Extension;
use super::overview::{is_same_incarnation, started_members};
use super::{AdminError, Cause, Client, Overview, PollPause};

/// How long to wait for a member that seems to be down: five round trips of 300 ms.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The initial time that the members get to hash their states, before the client requests new
/// hashes. A follower that received a snapshot instead of the entry has no hash, so it needs
/// another entry. The time doubles with each request.
const INITIAL_HASH_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two polls for hashes, and the pause between two attempts to request
/// them.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a divergence check: the members' state hashes after the same log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DivergenceReport<Id = u64> {
    /// The index of the log entry after which the members hashed their states.
    pub at: u64,
    /// The hash of each member that has responded, by id. Empty if the states could not be
    /// compared, but a member reports replica divergence.
    pub hashes: Vec<(Id, u64)>,
    /// The number of members that have not responded.
    pub not_compared: usize,
    /// The replica divergence that the members have detected by themselves, in their states or in
    /// the outputs of commands.
    pub reported: Vec<Problem>,
}

/// Why a divergence check could not compare the members' states.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DivergenceCheckError<E: AppError = Never> {
    /// No member has responded.
    #[error("{}", .0.no_response_message())]
    NoResponse(#[doc(hidden)] Overview<E>),
    /// Only one of several members has responded.
    #[error("only node {0} answered: a comparison needs at least two")]
    OnlyOne(u64),
    /// A member is behind, or needs more time to hash a large state.
    #[error("the members' data could not be compared at the same log entry")]
    NoCommonEntry,
    /// No leader has confirmed the request to hash the states.
    #[error("the members' data could not be compared: {0}")]
    NotStarted(AdminError<E>),
    /// The hashes differ, but so do the binaries that have computed them.
    #[error(
        "the members run different versions or types of the state, which cannot be compared until all run the same program"
    )]
    DifferentVersions,
    /// A member cannot hash its state.
    #[error("{0}")]
    NotComparable(String),
}

/// Prints the `Display` message, because an error that `main` returns is printed with `{:?}`.
impl<E: AppError> fmt::Debug for DivergenceCheckError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Converts the node ids in a divergence report to the type `Id`.
pub fn convert_report_ids<Id: From<u64>>(report: DivergenceReport) -> DivergenceReport<Id> {
    let hashes = report.hashes.into_iter();
    DivergenceReport {
        at: report.at,
        hashes: hashes.map(|(id, hash)| (id.into(), hash)).collect(),
        not_compared: report.not_compared,
        reported: report.reported,
    }
}

impl<Id> DivergenceReport<Id> {
    /// Whether all members were compared, and none differs.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        !self.has_difference() && self.not_compared == 0
    }

    /// Whether the members that have responded have different states, or report replica divergence.
    #[must_use]
    pub fn has_difference(&self) -> bool {
        !self.has_equal_states() || !self.reported.is_empty()
    }

    /// Whether all members that were compared have the same state hash.
    #[must_use]
    pub fn has_equal_states(&self) -> bool {
        let mut hashes = self.hashes.iter().map(|(_, hash)| hash);
        let first = hashes.next();
        hashes.all(|hash| Some(hash) == first)
    }
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Checks for replica divergence among the members that respond. They hash their states after
    /// the same log entry, which the leader writes for this purpose. Earlier hashes never count.
    ///
    /// # Errors
    /// See [`DivergenceCheckError`].
    pub async fn compare_states(&self) -> Result<DivergenceReport, DivergenceCheckError<P::Error>> {
        let deadline = self.deadline();
        let overview = self.overview_before(deadline).await;

        // Fail early if too few members respond. Waiting for a leader would only hide that cause.
        let result = match require_enough_responses(&overview) {
            Ok(()) => self.compare_new_hashes(deadline).await,
            Err(error) => Err(error),
        };

        // If the check has failed, return the divergence that members already report, if any.
        let reported: Vec<Problem> = overview.reported_divergence().collect();
        if result.is_err() && !reported.is_empty() {
            return Ok(DivergenceReport {
                not_compared: overview.members.len(),
                reported,
                ..DivergenceReport::default()
            });
        }
        result
    }

    /// Lets the cluster accept writes again although its members differ and no majority agrees.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn accept_divergence(&self) -> Result<(), AdminError<P::Error>> {
        self.admin(Admin::AcceptDivergence).await.map(|_| ())
    }

    async fn overview_before(&self, deadline: Instant) -> Overview<P::Error> {
        // Use half of the remaining time, but at least `RESPONSE_TIMEOUT`, so that a slow member
        // leaves time to compare the others.
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = RESPONSE_TIMEOUT.max(remaining / 2);
        self.until(deadline.min(Instant::now() + timeout))
            .overview_of_live_nodes(RESPONSE_TIMEOUT)
            .await
    }

    async fn compare_new_hashes(
        &self,
        deadline: Instant,
    ) -> Result<DivergenceReport, DivergenceCheckError<P::Error>> {
        let min_index = self.request_hashes(deadline).await?;

        let mut hash_timeout = INITIAL_HASH_TIMEOUT;
        let mut ask_again_at = Instant::now() + hash_timeout;
        let mut result = Err(DivergenceCheckError::NoCommonEntry);
        let mut pause = PollPause::up_to(POLL_INTERVAL);
        // Poll for the hashes, because the members apply the entry at different times.
        loop {
            let overview = self.overview_before(deadline).await;
            // Discard this overview after the deadline, which may have cut off some responses.
            if Instant::now() >= deadline {
                return result;
            }

            let is_late = Instant::now() >= ask_again_at;
            match compare_hashes(&overview, min_index)? {
                // Keep polling: the members may withdraw their report of divergence once they have
                // exchanged these equal hashes.
                Some(report)
                    if report.has_equal_states() && report.has_difference() && !is_late =>
                {
                    result = Ok(report);
                }
                Some(report) => return Ok(report),
                None if is_late => {
                    self.request_hashes(deadline).await?;
                    hash_timeout *= 2;
                    ask_again_at = Instant::now() + hash_timeout;
                }
                None => {}
            }
            pause.wait().await;
        }
    }

    /// Asks the leader to append an entry after which the members hash their states. Returns its
    /// index.
    async fn request_hashes(
        &self,
        deadline: Instant,
    ) -> Result<u64, DivergenceCheckError<P::Error>> {
        loop {
            let error = match self.until(deadline).admin(Admin::HashState).await {
                Ok(AdminReply::Hashing { at }) => return Ok(at),
                Ok(_) => AdminError::Unknown(Cause::Protocol.into()),
                Err(error) => error,
            };
            if matches!(error, AdminError::Rejected(_))
                || Instant::now() + POLL_INTERVAL >= deadline
            {
                return Err(DivergenceCheckError::NotStarted(error));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl<E: AppError> Overview<E> {
    /// Explains, in one line each, why members are left out of the automatic divergence check.
    pub fn divergence_check_gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        for status in statuses_to_compare(self) {
            let id = status.id;
            if let Some(problem) = status.problem(&ProblemKind::DivergenceCheckImpossible) {
                gaps.push(format!("node {id}: {problem}"));
            }
            if self
                .leader()
                .is_some_and(|leader| leader.hash_format != status.hash_format)
            {
                gaps.push(format!(
                    "node {id} is not compared with the leader, whose program has another \
                     version, other types or another build"
                ));
            }
        }
        gaps
    }

    /// The replica divergence that the members have detected by themselves.
    pub fn reported_divergence(&self) -> impl Iterator<Item = Problem> {
        statuses_to_compare(self).into_iter().filter_map(|status| {
            let mut problem = status.problem(&ProblemKind::ReplicaDivergence)?.clone();
            problem.text = format!("node {}: {}", status.id, problem.text);
            Some(problem)
        })
    }
}

/// Fails unless enough members have responded for a divergence check.
fn require_enough_responses<E: AppError>(
    overview: &Overview<E>,
) -> Result<(), DivergenceCheckError<E>> {
    let statuses = statuses_to_compare(overview);
    match statuses.as_slice() {
        [] => Err(DivergenceCheckError::NoResponse(overview.clone())),
        // A cluster of one node has nothing to compare, but that is no error.
        [only] if started_members(only).count() > 1 => Err(DivergenceCheckError::OnlyOne(only.id)),
        _ => Ok(()),
    }
}

/// Compares the members' states after the newest entry for which all of them have a hash. None if
/// there is no such entry from `min_index` on.
fn compare_hashes<E: AppError>(
    overview: &Overview<E>,
    min_index: u64,
) -> Result<Option<DivergenceReport>, DivergenceCheckError<E>> {
    require_enough_responses(overview)?;
    let statuses = statuses_to_compare(overview);
    let mut caught_up = statuses.iter().filter(|status| status.applied >= min_index);
    if let Some(problem) =
        caught_up.find_map(|status| status.problem(&ProblemKind::DivergenceCheckImpossible))
    {
        return Err(DivergenceCheckError::NotComparable(problem.text.clone()));
    }
    let Some((at, hashes)) = newest_common_hashes(&statuses).filter(|(at, _)| *at >= min_index)
    else {
        return Ok(None);
    };

    let members = overview
        .best_informed_status()
        .into_iter()
        .flat_map(started_members);
    let missing = members.filter(|member| {
        !statuses
            .iter()
            .any(|status| is_same_incarnation(member, status))
    });
    let report = DivergenceReport {
        at,
        hashes,
        not_compared: missing.count(),
        reported: overview.reported_divergence().collect(),
    };

    // Different hashes prove something only if they have the same format.
    let mut by_format = BTreeMap::new();
    let mut all = statuses.iter().zip(&report.hashes);
    let has_diverged = all
        .any(|(status, &(_, hash))| *by_format.entry(status.hash_format).or_insert(hash) != hash);
    if !has_diverged && !report.has_equal_states() {
        return Err(DivergenceCheckError::DifferentVersions);
    }
    Ok(Some(report))
}

/// The statuses of the members that take part in the divergence check. Without a leader, the
/// membership is unknown. Then a node that has applied no entry is not compared, because it may be
/// waiting to join.
fn statuses_to_compare<E: AppError>(overview: &Overview<E>) -> Vec<&NodeStatus> {
    let statuses = overview.members.iter().filter_map(|member| {
        let status = member.status.as_ref().ok()?;
        let is_member = overview.is_member(member).unwrap_or(status.applied > 0);
        is_member.then_some(status)
    });
    statuses.collect()
}

/// The last entry for which all nodes have a hash, and the hash of each node.
fn newest_common_hashes(statuses: &[&NodeStatus]) -> Option<(u64, Vec<(u64, u64)>)> {
    let hash_at = |status: &NodeStatus, index: u64| {
        let entry = status.hashes.iter().find(|(at, _)| *at == index);
        entry.map(|(_, hash)| *hash)
    };

    // Try the newest index first, because older hashes say less about the present.
    let mut indexes = statuses
        .first()?
        .hashes
        .iter()
        .rev()
        .map(|(index, _)| *index);
    let index = indexes.find(|index| {
        let mut hashes = statuses.iter().map(|status| hash_at(status, *index));
        hashes.all(|hash| hash.is_some())
    })?;

    let hashes = statuses
        .iter()
        .filter_map(|status| Some((status.id, hash_at(status, index)?)));
    Some((index, hashes.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;
    use raft_node_protocol::{MemberStatus, NodeRole};

    /// The status of one of three members, with these state hashes. Node 1 leads.
    fn status_with_hashes(id: u64, hashes: &[(u64, u64)]) -> NodeStatus {
        let mut node = NodeStatus::default();
        node.id = id;
        node.role = if id == 1 {
            NodeRole::Leader
        } else {
            NodeRole::Follower
        };
        node.applied = 600;
        node.hashes = hashes.to_vec();
        for id in 1..=3 {
            let mut member = MemberStatus::default();
            member.id = id;
            member.voter = true;
            member.silent_ms = Some(0);
            node.members.push(member);
        }
        node
    }

    fn compare_nodes(
        nodes: &[NodeStatus],
        min_index: u64,
    ) -> Result<Option<DivergenceReport>, DivergenceCheckError> {
        let member = |node: &NodeStatus| Member {
            address: format!("n{}:1", node.id),
            id: Some(node.id),
            membership_entry: None,
            status: Ok(node.clone()),
        };
        let members = nodes.iter().map(member).collect();
        compare_hashes(&Overview { members }, min_index)
    }

    /// Replicas must not diverge unnoticed.
    #[test]
    fn state_hashes_are_compared_at_the_last_common_entry() {
        let one = status_with_hashes(1, &[(256, 7), (512, 8), (600, 9)]);
        let two = status_with_hashes(2, &[(512, 8), (590, 1)]);
        let three = status_with_hashes(3, &[(256, 7), (512, 5), (600, 9)]);
        let hashes = vec![(1, 8), (2, 8), (3, 5)];
        assert_eq!(
            newest_common_hashes(&[&one, &two, &three]),
            Some((512, hashes))
        );
        let equal = vec![(1, 9), (3, 9)];
        assert_eq!(newest_common_hashes(&[&one, &three]), Some((600, equal)));
        assert_eq!(
            newest_common_hashes(&[&one, &status_with_hashes(4, &[(100, 1)])]),
            None
        );
        assert_eq!(newest_common_hashes(&[]), None);
    }

    #[test]
    fn divergence_check_ignores_hashes_from_before_its_request() {
        let nodes = [1, 2].map(|id| status_with_hashes(id, &[(5, 8)]));
        assert_eq!(compare_nodes(&nodes, 6), Ok(None));

        let fresh = compare_nodes(&nodes, 5).unwrap().unwrap();
        assert!(!fresh.has_difference() && !fresh.is_equal());
        assert_eq!(fresh.not_compared, 1);
    }

    #[test]
    fn reported_divergence_fails_the_check_despite_equal_hashes() {
        let mut nodes = [1, 2, 3].map(|id| status_with_hashes(id, &[(5, 8)]));
        nodes[2].problems = vec![ProblemKind::ReplicaDivergence.with_text("outputs differ")];

        let compared = compare_nodes(&nodes, 5).unwrap().unwrap();
        assert!(!compared.is_equal());
        assert_eq!(compared.reported[0].text, "node 3: outputs differ");
    }

    #[test]
    fn only_hashes_of_the_same_format_prove_divergence() {
        let is_equal = |hashes: [u64; 3]| {
            let mut nodes =
                [1, 2, 3].map(|id| status_with_hashes(id, &[(5, hashes[id as usize - 1])]));
            nodes[2].hash_format = 2;
            compare_nodes(&nodes, 5).map(|report| report.unwrap().is_equal())
        };
        assert_eq!(is_equal([8, 8, 8]), Ok(true));
        assert_eq!(
            is_equal([8, 8, 9]),
            Err(DivergenceCheckError::DifferentVersions)
        );
        assert_eq!(is_equal([7, 8, 9]), Ok(false));
    }
}
