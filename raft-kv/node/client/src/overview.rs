//! Collects the statuses of all nodes, and merges them into an [`Overview`] of the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_node_protocol::{
    AppError, Header, LeaderHint, MemberStatus, Never, NodeStatus, ProblemKind, Protocol, Reply,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Client;
use super::connector::LOAD_BALANCER_ATTEMPTS;
use super::failure::{Cause, EndpointState, Failure};
use super::machine::{Extension, RequestOutcome, Submission};

/// The maximum number of addresses that one overview queries.
const QUERIED_ADDRESSES_MAX: usize = 64;

/// An address with the status of its node, or the reason why there is none.
type StatusResponse<E> = (String, Result<NodeStatus, EndpointState<E>>);

/// One node in an [`Overview`]: its own status, and how the other members see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member<E: AppError = Never> {
    /// The address at which the client queried the node.
    pub address: String,
    /// The id of the node. If it did not respond, the id that other nodes know for the address.
    /// None for a node that uses the id of a member, while the member runs elsewhere.
    pub id: Option<u64>,
    /// The member as the leader sees it. Without a leader, as another node sees it. None if no node
    /// knows it as a member.
    pub membership_entry: Option<MemberStatus>,
    /// The status that the node has reported, or the reason why there is none.
    pub status: Result<NodeStatus, EndpointState<E>>,
}

impl<E: AppError> Member<E> {
    #[doc(hidden)]
    pub fn new(
        address: String,
        id: Option<u64>,
        membership_entry: Option<MemberStatus>,
        status: Result<NodeStatus, EndpointState<E>>,
    ) -> Self {
        Self {
            address,
            id,
            membership_entry,
            status,
        }
    }
}

/// The status of all known nodes, at about the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Overview<E: AppError = Never> {
    /// The nodes, sorted by id. Nodes without a known id come last.
    pub members: Vec<Member<E>>,
}

impl<E: AppError> FromIterator<Member<E>> for Overview<E> {
    fn from_iter<I: IntoIterator<Item = Member<E>>>(members: I) -> Self {
        Self {
            members: members.into_iter().collect(),
        }
    }
}

impl<E: AppError> Default for Overview<E> {
    fn default() -> Self {
        Overview {
            members: Vec::new(),
        }
    }
}

impl<E: AppError> Member<E> {
    /// The name of the role that the node reports, or else `standby`, `unstarted`, or
    /// `unreachable`.
    pub fn role(&self) -> &str {
        let is_standby = self
            .membership_entry
            .as_ref()
            .is_some_and(|seen| seen.standby);
        match &self.status {
            Ok(status) if is_standby && status.is_learner() => "standby",
            Ok(status) => status.role.name(),
            Err(_) if self.is_unstarted() => "unstarted",
            Err(_) => "unreachable",
        }
    }

    /// Whether this member was added before its node ran, and has not joined yet.
    pub fn is_unstarted(&self) -> bool {
        self.membership_entry
            .as_ref()
            .is_some_and(MemberStatus::is_unstarted)
    }
}

impl<E: AppError> Overview<E> {
    /// How many of the leader's committed entries a member has not yet applied or written to disk.
    /// None without a leader, and for a member that does not respond.
    pub fn lag(&self, member: &Member<E>) -> Option<u64> {
        let applied = member.status.as_ref().ok()?.applied;
        let leader = self.leader()?;

        // Also use the leader's match index: a member with a slow disk applies entries before
        // syncing.
        let seen = leader
            .members
            .iter()
            .find(|seen| Some(seen.id) == member.id);
        let applied_and_synced = seen.map_or(applied, |seen| applied.min(seen.match_index));
        // The member may have responded later than the leader, and be ahead of it.
        Some(leader.commit.saturating_sub(applied_and_synced))
    }

    /// The leader. If several nodes claim to lead, the one with the highest term.
    pub fn leader(&self) -> Option<&NodeStatus> {
        let is_leader =
            |member: &'_ Member<E>| matches!(&member.status, Ok(status) if status.is_leader());
        let statuses = self
            .members
            .iter()
            .filter(|member| is_leader(member))
            .filter_map(|m| m.status.as_ref().ok());
        statuses.max_by_key(|status| status.term)
    }

    /// Whether the node belongs to the leader's membership. None without a leader, and for a node
    /// that did not respond. A removed node may not know about its removal, and continue to run.
    pub fn is_member(&self, member: &Member<E>) -> Option<bool> {
        let status = member.status.as_ref().ok()?;
        let leader = self.leader()?;
        // Count the leader as a member, because it leads until its own removal is committed.
        let is_leader = (leader.id, leader.incarnation) == (status.id, status.incarnation);
        Some(
            is_leader
                || leader
                    .members
                    .iter()
                    .any(|member| is_same_incarnation(member, status)),
        )
    }

    /// The status of each node that responded.
    pub(super) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.members.iter().filter_map(|m| m.status.as_ref().ok())
    }

    /// Whether more time may complete this overview: no node has responded, or one is missing that
    /// the others consider alive.
    fn lacks_live_node(&self) -> bool {
        let is_missing = |member: &Member<E>| {
            matches!(
                member.status,
                Err(EndpointState::Connecting
                    | EndpointState::Silent
                    | EndpointState::Unreachable(_)
                    | EndpointState::Lost(_))
            )
        };
        let is_alive = |member: &Member<E>| match self.leader() {
            Some(leader) => member
                .membership_entry
                .as_ref()
                .is_some_and(|seen| leader.is_responsive(seen)),
            None => self
                .statuses()
                .filter_map(|status| status.leader.as_ref())
                .any(|leader| member.id == Some(leader.node)),
        };

        if self.members.iter().all(is_missing) {
            return true;
        }
        self.members
            .iter()
            .any(|member| is_missing(member) && is_alive(member))
    }

    /// Whether the cluster runs the key-value store, and not the state machine of another
    /// application.
    pub fn is_store(&self) -> bool {
        self.statuses().any(|status| status.store.is_some())
    }

    /// Whether any node that responded has a certificate.
    pub fn uses_tls(&self) -> bool {
        self.statuses()
            .any(|status| status.certificate_days.is_some())
    }

    /// The nodes that responded and do not belong to a cluster yet.
    pub fn forming_nodes(&self) -> impl Iterator<Item = &NodeStatus> {
        self.statuses().filter(|status| status.is_forming())
    }

    /// The node that knows the membership best: the leader, or else the one with the highest commit
    /// index.
    pub(super) fn best_informed_status(&self) -> Option<&NodeStatus> {
        let newest = || self.statuses().max_by_key(|status| status.commit);
        self.leader().or_else(newest)
    }

    /// The number of voters, and how many of them respond to the leader. Without a leader, counts
    /// the voters that responded to this client, in the membership of the node with the highest
    /// commit index. None if no node that responded belongs to a cluster.
    pub fn voter_counts(&self) -> Option<(usize, usize)> {
        if let Some(leader) = self.leader() {
            let voters = leader.members.iter().filter(|member| member.voter);
            return Some((voters.count(), leader.responsive_voters().count()));
        }

        let voters: BTreeSet<(u64, u64)> = self
            .best_informed_status()?
            .members
            .iter()
            .filter(|member| member.voter)
            // Include the incarnation, because a node with a new data directory is another member.
            .map(|member| (member.id, member.incarnation))
            .collect();

        let reached: BTreeSet<(u64, u64)> = self
            .statuses()
            .map(|status| (status.id, status.incarnation))
            .filter(|member| voters.contains(member))
            .collect();
        (!voters.is_empty()).then_some((voters.len(), reached.len()))
    }
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Asks the node at `address` for its status, without retries.
    ///
    /// # Errors
    /// The state of the endpoint, if it did not respond.
    pub async fn status(&self, address: &str) -> Result<NodeStatus, EndpointState<P::Error>> {
        let (_, status) = self.status_with_header(address).await?;
        Ok(status)
    }

    /// Like [`status`](Self::status), with the header of the response.
    pub async fn status_with_header(
        &self,
        address: &str,
    ) -> Result<(Header, NodeStatus), EndpointState<P::Error>> {
        match self
            .submit(Submission::Status {
                address: address.to_owned(),
            })
            .await
        {
            RequestOutcome::Replied {
                header,
                reply: Reply::Status(status),
            } => Ok((header, *status)),
            RequestOutcome::NotApplied(Failure {
                cause: Cause::Endpoint(state),
                ..
            }) => Err(state),
            // The node was not asked, for example because the client is closed.
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => {
                Err(EndpointState::Lost(failure.cause.to_string()))
            }
            RequestOutcome::Replied { .. } => {
                Err(EndpointState::Lost(Cause::<Never>::Protocol.to_string()))
            }
        }
    }

    /// Collects the status of all endpoints, and of every member that a status names. Returns by
    /// the client's deadline, with the statuses that have arrived by then.
    pub async fn overview(&self) -> Overview<P::Error> {
        let client = self.until(self.deadline());
        let mut overview = client.overview_with_own_status(None).await;

        let is_unreachable =
            |member: &Member<P::Error>| matches!(member.status, Err(EndpointState::Unreachable(_)));
        for _ in 1..LOAD_BALANCER_ATTEMPTS {
            if !overview.members.iter().all(is_unreachable) {
                break;
            }
            // Keep the earlier errors unless a node responds: this attempt may have run out of
            // time.
            let retried = client.overview_with_own_status(None).await;
            if retried.statuses().next().is_some() {
                overview = retried;
            }
        }
        overview
    }

    /// Like [`overview`](Self::overview), but waits only for `timeout` if the missing nodes seem to
    /// be down. If no node responds in time, or one is missing that the others consider alive, it
    /// asks again with growing timeouts, until the client's deadline.
    pub async fn overview_of_live_nodes(&self, timeout: Duration) -> Overview<P::Error> {
        let deadline = self.deadline();
        let started = Instant::now();
        let mut asked_at = started;
        let mut was_slow = false;
        let mut overview = self.until(deadline.min(started + timeout)).overview().await;

        loop {
            let now = Instant::now();
            // More time does not help after a quick failure, such as a refused connection. But
            // connecting has a timeout of its own: it may be somewhat shorter than `timeout`, or
            // outlast one attempt and end the next one early.
            let is_slow = now >= asked_at + timeout / 2;
            let needs_time = (is_slow || was_slow) && overview.lacks_live_node();
            if now >= deadline || !needs_time {
                return overview;
            }

            asked_at = now;
            was_slow = is_slow;
            let next_timeout = timeout.max(now - started);
            let retried = self
                .until(deadline.min(now + next_timeout))
                .overview()
                .await;
            // An attempt that the deadline has interrupted may say less about the members.
            if Instant::now() < deadline || retried.statuses().count() > overview.statuses().count()
            {
                overview = retried;
            }
        }
    }

    /// Like [`overview`](Self::overview), but a node can pass its own address and status in `own`,
    /// so that it need not query itself.
    pub async fn overview_with_own_status(
        &self,
        own: Option<(String, NodeStatus)>,
    ) -> Overview<P::Error> {
        // All status requests share one deadline.
        let client = self.until(self.deadline());
        let mut visited = BTreeSet::new();
        let mut requests = JoinSet::new();
        let mut responses: Vec<StatusResponse<P::Error>> = Vec::new();
        let mut to_ask: Vec<String> = client.known_addresses();

        if let Some((address, status)) = own {
            visited.insert(address.clone());
            let others = started_members(&status).filter(|m| !is_same_incarnation(m, &status));
            to_ask.extend(others.map(|member| member.address.clone()));
            responses.push((address, Ok(status)));
        }

        loop {
            for address in to_ask.drain(..) {
                // Query each address once, and limit their number, because a status can name any
                // address.
                if visited.len() < QUERIED_ADDRESSES_MAX && visited.insert(address.clone()) {
                    let client = client.clone();
                    requests.spawn(async move {
                        let status = client.status(&address).await;
                        (address, status)
                    });
                }
            }

            let Some(joined) = requests.join_next().await else {
                break;
            };
            let Ok((address, status)) = joined else {
                continue;
            };

            // After the first status, retry the unreachable addresses: this node may forward to
            // them.
            if status.is_ok() && responses.iter().all(|(_, earlier)| earlier.is_err()) {
                let is_unreachable = |(_, earlier): &mut StatusResponse<P::Error>| {
                    matches!(earlier, Err(EndpointState::Unreachable(_)))
                };
                for (address, _) in responses.extract_if(.., is_unreachable) {
                    visited.remove(&address);
                    to_ask.push(address);
                }
            }

            if let Ok(status) = &status {
                let earlier_statuses = || responses.iter().filter_map(|(_, s)| s.as_ref().ok());
                // A member that has responded at one address is not asked at another. But a
                // different node that responds with the member's id does not count.
                let has_responded = |m: &&MemberStatus| {
                    is_listed_member(status, m, status)
                        || earlier_statuses().any(|other| is_listed_member(other, m, status))
                };
                let others = started_members(status).filter(|m| !has_responded(m));
                to_ask.extend(others.map(|member| member.address.clone()));
            }
            responses.push((address, status));
        }

        Overview {
            members: merge_responses(responses),
        }
    }

    /// Finds the leader and its address. None if there is none, or if the endpoints lead to two
    /// clusters.
    pub async fn leader(&self) -> Option<LeaderHint> {
        let client = self.until(self.deadline());
        client.choose_cluster().await.ok()?;
        let overview = client.overview().await;
        let status = overview.leader()?;
        let member = overview
            .members
            .iter()
            .find(|member| member.status.as_ref().is_ok_and(|s| s == status))?;

        // Prefer the address in the membership. The address that this client used may only work
        // locally.
        let address = status
            .members
            .iter()
            .find(|known| known.id == status.id)
            .map_or_else(|| member.address.clone(), |known| known.address.clone());
        Some(LeaderHint {
            node: status.id,
            address,
        })
    }
}

/// The members in `status` whose nodes have started. The host of an unstarted member may not even
/// exist.
pub(super) fn started_members(status: &NodeStatus) -> impl Iterator<Item = &MemberStatus> {
    let members = status.members.iter();
    members.filter(|member| !member.is_unstarted())
}

/// Whether `node` is `member`: both the id and the incarnation match.
pub(super) fn is_same_incarnation(member: &MemberStatus, node: &NodeStatus) -> bool {
    (member.id, member.incarnation) == (node.id, node.incarnation)
}

/// Whether `node` is the member that the status `listed_by` lists, and not its copy from before the
/// cluster grew.
fn is_listed_member(node: &NodeStatus, member: &MemberStatus, listed_by: &NodeStatus) -> bool {
    let may_be_copy = is_sole_voter(node) && !voter_ids(listed_by).eq([node.id]);
    is_same_incarnation(member, node) && !may_be_copy && !is_duplicate_process(node)
}

/// Whether the members reject a node, because another process runs with its id.
fn is_duplicate_process(node: &NodeStatus) -> bool {
    node.problem(&ProblemKind::DuplicateProcess).is_some()
}

/// Merges the responses into one entry per node, even if it responded at two addresses or at none.
fn merge_responses<E: AppError>(responses: Vec<StatusResponse<E>>) -> Vec<Member<E>> {
    let mut listed_members: Vec<MemberStatus> = Vec::new();
    let mut statuses: Vec<&NodeStatus> = responses
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok())
        .collect();
    // Prefer the membership of the leader, then the newest one.
    statuses
        .sort_by_key(|status| std::cmp::Reverse((status.is_leader(), status.term, status.commit)));
    let leader = statuses.first().filter(|status| status.is_leader());
    for member in statuses.iter().flat_map(|status| &status.members) {
        if !listed_members.iter().any(|listed| listed.id == member.id) {
            listed_members.push(member.clone());
        }
    }

    // A node with a member's id but another incarnation may have replaced a lost disk. But if the
    // member is still running, the node is an impostor.
    let is_impostor = |status: &NodeStatus| {
        let member = listed_members.iter().find(|member| member.id == status.id);
        member.is_some_and(|member| {
            let is_running = statuses
                .iter()
                .any(|other| is_same_incarnation(member, other));
            !is_same_incarnation(member, status)
                && (is_running || leader.is_some_and(|leader| leader.is_responsive(member)))
        })
    };

    // Without a response, only the address says which member this is.
    let membership_entry = |id: Option<u64>, address: &str| {
        listed_members
            .iter()
            .find(|listed| id.map_or(listed.address == address, |id| listed.id == id))
            .cloned()
    };

    let mut members = Vec::<Member<E>>::new();
    let mut silent = Vec::<Member<E>>::new();
    for (address, status) in &responses {
        if let Ok(impostor) = status
            && (is_impostor(impostor) || is_duplicate_process(impostor))
        {
            members.push(Member {
                address: address.clone(),
                id: None,
                membership_entry: None,
                status: status.clone(),
            });
            continue;
        }

        let id = status.as_ref().ok().map(|status| status.id);
        let membership_entry = membership_entry(id, address);
        let id = id.or(membership_entry
            .as_ref()
            .map(|membership_entry| membership_entry.id));
        let member = Member {
            address: address.clone(),
            id,
            membership_entry,
            status: status.clone(),
        };

        // Silent addresses are added below, once it is known which nodes have responded.
        if member.status.is_err() {
            silent.push(member);
        } else if let Some(first) = members.iter_mut().find(|other| other.id == id) {
            // List rival leaders with one id separately: a copy of a node may run beside the
            // original.
            if matches!((&first.status, status), (Ok(a), Ok(b)) if are_rival_leaders(a, b)) {
                members.push(member);
            } else if leader_term(&member) > leader_term(first) {
                *first = member;
            }
        } else {
            members.push(member);
        }
    }

    let newest = statuses
        .first()
        .into_iter()
        .flat_map(|status| &status.members);
    silent.extend(
        newest
            .filter(|member| member.is_unstarted())
            .map(uncontacted_member),
    );
    add_silent_members(&mut members, silent);

    members.sort_by_key(|member| (member.id.is_none(), member.id));
    members
}

/// Adds the addresses that gave no status. A node that has responded at one address is not missing
/// because it is silent at another. But an address of another cluster always gets a row.
fn add_silent_members<E: AppError>(members: &mut Vec<Member<E>>, silent: Vec<Member<E>>) {
    for member in silent {
        if member.id.is_none() || !members.iter().any(|other| other.id == member.id) {
            members.push(member);
        } else if matches!(member.status, Err(EndpointState::OtherCluster)) {
            members.push(Member::new(member.address, None, None, member.status));
        }
    }
}

/// Whether both nodes lead, and neither can be a deposed leader that has not learned of that yet.
pub(super) fn are_rival_leaders(a: &NodeStatus, b: &NodeStatus) -> bool {
    if !a.is_leader() || !b.is_leader() {
        return false;
    }

    if a.term == b.term {
        // Compare the processes, and not only the ids: one node may have responded at two
        // addresses, and a copy of a node has its id and incarnation too.
        let process_identity =
            |node: &NodeStatus| (node.id, node.incarnation, node.boot, is_sole_voter(node));
        return process_identity(a) != process_identity(b);
    }

    // Nobody can depose a sole voter. But a cluster may have shrunk to one voter after deposing the
    // earlier leader. That voter then has all committed entries, and the others follow nobody.
    let (earlier, later) = if a.term < b.term { (a, b) } else { (b, a) };
    let followers = earlier
        .responsive_voters()
        .filter(|voter| voter.id != later.id);
    let has_own_quorum = followers.count() > voter_ids(earlier).count() / 2;
    let may_have_shrunk = later.last >= earlier.commit && !has_own_quorum;
    is_sole_voter(earlier) || (is_sole_voter(later) && !may_have_shrunk)
}

/// Whether a node is the only voter in its own membership.
fn is_sole_voter(status: &NodeStatus) -> bool {
    voter_ids(status).eq([status.id])
}

/// The voters in a node's own membership.
fn voter_ids(status: &NodeStatus) -> impl Iterator<Item = u64> {
    let voters = status.members.iter().filter(|member| member.voter);
    voters.map(|member| member.id)
}

/// The term that a member says it leads. Returns `None`, which sorts first, for any other member.
fn leader_term<E: AppError>(member: &Member<E>) -> Option<u64> {
    match &member.status {
        Ok(status) if status.is_leader() => Some(status.term),
        _ => None,
    }
}

fn uncontacted_member<E: AppError>(member: &MemberStatus) -> Member<E> {
    Member {
        address: member.address.clone(),
        id: Some(member.id),
        membership_entry: Some(member.clone()),
        status: Err(EndpointState::NotAsked),
    }
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::{Advisor, NodeRole};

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
}
