//! Upgrades the cluster version. The leader proposes the upgrade once every member supports the
//! next version. The version never decreases.
//!
//! A leader proposes the next version only if the membership is committed and not joint, and every
//! member supports the version. It must have heard that from the member's newest boot, and the
//! member must have responded recently. A node that does not support the active version cannot be
//! added, and no node can be added while an upgrade may be pending. So only one case is left: a
//! member that is restarted with an older release at that moment. It stops before the entry (see
//! [`raft_node_machine::StateMachine::apply`]).
//!
//! An earlier leader may have appended an upgrade entry too. That entry then comes before this
//! leader's no-op, or is truncated (paper §5.3). So once an entry of its own term is applied, a
//! leader knows all upgrade entries.
//!
//! The cluster version and the toolkit version follow the same rules. One entry upgrades one of
//! them.
//!
//! Each node compacts its log after an upgrade of the cluster version. So the next release of an
//! application needs to read only the state and the commands of this one. A leader first lets its
//! followers receive the entries, because each of them would need the whole snapshot otherwise. A
//! new toolkit version needs no compaction, because the toolkit reads all of its earlier formats.
//! The same holds for a cluster version of the store.

use std::collections::BTreeMap;

use raft_core::{
    Boot, ChangeStep, Index, MemberId, Membership, MembershipChange, Outcome, ProposalId, RoleName,
    Status, tuning,
};
use raft_node_protocol::Problem;
use raft_node_protocol::release::{FormatVersions, Release, VersionGap};
use raft_node_protocol::wire::toolkit_upgrade_command;

use super::local_node::ClusterPhase;
use super::{LocalNode, Outbox};
use crate::unstarted_members::{UNSTARTED, started_members};
use crate::{Backend, NotApplied, Notice};

/// The maximum number of nodes whose release is remembered: all possible members, and some others.
const PEER_RELEASES_MAX: usize = 2 * Membership::MEMBERS_MAX;
/// How long a leader keeps the entries of an older version for followers, in election timeouts.
const COMPACTION_DELAY_TIMEOUTS_MAX: u64 = 30;

/// Tracks which release each node runs, and drives version upgrades. The methods' parameter
/// `active` holds the versions of the applied state.
#[derive(Clone, Debug)]
pub(crate) struct VersionUpgrade {
    /// The release of this node.
    own_release: Release,
    /// The release of each peer, as of its newest known boot.
    peer_releases: BTreeMap<MemberId, (Boot, Release)>,
    /// This node's pending upgrade proposal, and the versions that it sets. `None` once the
    /// proposal is applied or its outcome is unknown.
    pending_upgrade: Option<(ProposalId, FormatVersions)>,
    next_check_in_ticks: u32,
    /// The applied index when this process last saw an upgrade of the cluster version.
    upgraded_at: Index,
    /// The deadline for compacting the entries of the old version, while they are kept for
    /// followers.
    compact_by_ticks: Option<u64>,
    has_deferred_snapshot: bool,
}

impl VersionUpgrade {
    pub(crate) fn new(own_release: Release) -> Self {
        Self {
            own_release,
            peer_releases: BTreeMap::new(),
            pending_upgrade: None,
            next_check_in_ticks: 0,
            upgraded_at: Index::ZERO,
            compact_by_ticks: None,
            has_deferred_snapshot: false,
        }
    }

    pub(crate) fn tick(&mut self, elapsed_ticks: u32) {
        self.next_check_in_ticks = self.next_check_in_ticks.saturating_sub(elapsed_ticks);
    }

    /// Whether `id` is this node's pending upgrade proposal.
    pub(crate) fn is_upgrade_proposal(&self, id: ProposalId) -> bool {
        self.pending_upgrade
            .is_some_and(|(pending, _)| pending == id)
    }

    /// Handles the outcome of the upgrade proposal. A committed upgrade stays pending until it is
    /// applied.
    pub(crate) fn on_proposal_outcome(&mut self, outcome: Outcome) {
        if outcome == Outcome::Unknown {
            self.pending_upgrade = None;
        }
    }

    /// The release of this node.
    pub(crate) fn release(&self) -> &Release {
        &self.own_release
    }

    /// Records the release that a peer runs. Call this before passing any other message from the
    /// same boot of that peer.
    pub(crate) fn record_peer_release(
        &mut self,
        from: MemberId,
        boot: Boot,
        release: Release,
        local: &LocalNode,
    ) {
        let heard = &mut self.peer_releases;
        // Ignore old and impossible boot numbers. A forged one would hide the releases of real
        // boots.
        if boot > Boot::MAX || heard.get(&from).is_some_and(|(newest, _)| *newest > boot) {
            return;
        }

        // A node can connect again and again with new incarnations. When the map is full, keep only
        // the members.
        if heard.len() >= PEER_RELEASES_MAX
            && let ClusterPhase::Formed(member) = &local.phase
        {
            let membership = member.core.membership();
            heard.retain(|member, _| membership.contains(*member));
        }
        if heard.len() < PEER_RELEASES_MAX {
            heard.insert(from, (boot, release));
        }
    }

    /// Records that `boot` is the current boot of a connected peer, even if a later one was seen.
    /// The peer may have been rolled back, together with its binary.
    pub(crate) fn on_connected(&mut self, from: MemberId, boot: Boot) {
        if let Some((newest, _)) = self.peer_releases.get_mut(&from) {
            *newest = boot.min(*newest);
        }
    }

    /// Whether a member is known to run another release than this node.
    pub(crate) fn runs_other_release(&self, member: MemberId) -> bool {
        let heard = self.peer_releases.get(&member);
        heard.is_some_and(|(_, release)| *release != self.own_release)
    }

    /// Whether the leader's log may contain an upgrade entry that is not applied yet. An earlier
    /// leader may have proposed a version beyond what this release supports.
    pub(crate) fn is_upgrade_pending(&self, local: &LocalNode) -> bool {
        self.pending_upgrade.is_some() || local.applied_term != local.term()
    }

    /// Describes why an active version is lower than this node supports. `None` if no version is
    /// lower, or if this node is not the leader.
    pub(crate) fn describe_upgrade_blockers(
        &self,
        active: FormatVersions,
        local: &LocalNode,
    ) -> Option<String> {
        let required = self.own_release.supported();
        let status = local.status()?;
        if active.covers(required) || status.role != RoleName::Leader {
            return None;
        }

        // Check for a pending upgrade first, because all members support its version.
        if let Some((_, next)) = self.pending_upgrade
            && let Some(VersionGap { name, required, .. }) = active.gap_to(next)
        {
            return Some(format!("the upgrade to {name} {required} is in progress"));
        }
        if !is_membership_settled(&status) {
            return Some("a membership change is in progress".into());
        }

        let per_member = started_members(&status.membership).filter_map(|member| {
            let node = member.node;
            match (
                self.supported_version(&status, member, local),
                self.peer_releases.get(&member),
            ) {
                _ if member == local.me() => None,
                (Some(supported), Some((_, release))) => {
                    let release = describe_release(release);
                    let VersionGap { name, actual, .. } = supported.gap_to(required)?;
                    Some(format!(
                        "node {node} runs {release}, which supports up to {name} {actual}"
                    ))
                }
                _ => Some(format!("node {node} does not answer")),
            }
        });

        let blockers: Vec<String> = per_member.collect();
        Some(if blockers.is_empty() {
            "the upgrade is about to start".into()
        } else {
            blockers.join("; ")
        })
    }

    /// The ticks until a leader checks again whether it can upgrade the version.
    pub(crate) fn ticks_until_upgrade_check(
        &self,
        active: FormatVersions,
        local: &LocalNode,
    ) -> u32 {
        let is_waiting = local.role() == RoleName::Leader
            && self.pending_upgrade.is_none()
            && !active.covers(self.own_release.supported());
        if is_waiting {
            self.next_check_in_ticks
        } else {
            u32::MAX
        }
    }

    /// Proposes the next version if every member supports it.
    pub(crate) fn propose_upgrade_if_ready(
        &mut self,
        backend: &impl Backend,
        local: &mut LocalNode,
    ) {
        let active = backend.status().versions;
        if self.ticks_until_upgrade_check(active, local) > 0 {
            return;
        }
        self.next_check_in_ticks = local.config.core.heartbeat_ticks;

        let status = local.core().status();
        let Some(common) = self.common_versions(&status, local) else {
            return;
        };

        // Upgrade the cluster version before the toolkit version, because snapshots may wait for
        // it.
        let mut next = active;
        let command = if common.cluster > active.cluster
            && let Some(command) = backend.upgrade_command(common.cluster)
        {
            next.cluster = common.cluster;
            command
        } else if common.toolkit > active.toolkit {
            next.toolkit = common.toolkit;
            toolkit_upgrade_command(common.toolkit)
        } else {
            return;
        };

        if let Ok(ids) = local.core_mut().propose(vec![command]) {
            // Only one upgrade is pending at a time. `on_entries_applied` ends it.
            self.pending_upgrade = ids.iter().next().map(|id| (id, next));
        }
    }

    /// The newest versions that every member supports. `None` if a member's support is unknown, or
    /// a membership change is in progress.
    fn common_versions(&self, status: &Status, local: &LocalNode) -> Option<FormatVersions> {
        // Wait for a membership change to end, because a member that is being added may not support
        // the next version.
        if !is_membership_settled(status) {
            return None;
        }

        let mut members = started_members(&status.membership);
        members.try_fold(self.own_release.supported(), |common, member| {
            Some(common.newest_common(self.supported_version(status, member, local)?))
        })
    }

    /// The newest versions that `member` supports. `None` unless the member has responded recently,
    /// and has reported its release since its last boot.
    fn supported_version(
        &self,
        status: &Status,
        member: MemberId,
        local: &LocalNode,
    ) -> Option<FormatVersions> {
        if member == local.me() {
            return Some(self.own_release.supported());
        }

        // Require a recent response, because a silent member may be restarting with an older
        // release.
        let recent_ticks = u64::from(local.election_timeout_ticks());
        let peer = status.peers.iter().find(|peer| peer.member == member)?;
        peer.silent_ticks.filter(|ticks| *ticks <= recent_ticks)?;

        let (_, release) = self.peer_releases.get(&member)?;
        Some(release.supported())
    }

    /// Returns the rejection for a membership change that adds a node that may be unable to apply
    /// an entry of the log.
    pub(crate) fn rejection_of_new_members(
        &self,
        change: &MembershipChange,
        active: FormatVersions,
        local: &LocalNode,
    ) -> Option<NotApplied> {
        let mut added = change.steps.iter().filter_map(|step| match step {
            // Skip a member whose node has not started. Its release is checked when its incarnation
            // is recorded.
            ChangeStep::Add { member, .. } if member.incarnation != UNSTARTED => Some(*member),
            _ => None,
        });

        // Accept a change that adds no started member.
        let first = added.next()?;
        if self.is_upgrade_pending(local) {
            return Some(NotApplied::NotNow(
                "a version upgrade may be in progress; try again".into(),
            ));
        }

        [first].into_iter().chain(added).find_map(|member| {
            let heard = self.peer_releases.get(&member);
            let release = heard.map_or_else(Release::unknown, |(_, release)| release.clone());
            let VersionGap { name, actual, required } = release.supported().gap_to(active)?;
            Some(NotApplied::Rejected(format!(
                "node {} runs {}, which supports up to {name} {actual}, and {required} is in force; start {} or a later release there",
                member.node,
                describe_release(&release),
                self.own_release.name
            )))
        })
    }

    /// Requests a snapshot after an upgrade of the cluster version, to replace all entries of the
    /// older version.
    pub(crate) fn on_cluster_version_upgraded(&mut self, local: &mut LocalNode) {
        self.upgraded_at = local.applied;
        self.compact_by_ticks =
            Some(local.now_ticks + local.timeouts_to_ticks(COMPACTION_DELAY_TIMEOUTS_MAX));

        // Take the snapshot now, and delay only the compaction for followers. The next release or a
        // repair may need the snapshot.
        let core = local.core_mut();
        tuning::retry_snapshot(core);
        core.request_snapshot();
    }

    /// Returns the index up to which the log must be compacted now, once for each new version. A
    /// stopping node waits for no follower, because the next release may start on its files.
    pub(crate) fn take_due_compaction(
        &mut self,
        is_stopping: bool,
        local: &LocalNode,
    ) -> Option<Index> {
        let may_wait = local.now_ticks < self.compact_by_ticks? && !is_stopping;
        if may_wait && has_live_follower_behind(self.upgraded_at, local) {
            return None;
        }

        self.compact_by_ticks = None;
        Some(self.upgraded_at)
    }

    /// Whether the snapshot that follows a version upgrade has not been taken yet.
    pub(crate) fn awaits_snapshot(&self, local: &LocalNode) -> bool {
        let is_older = |status: Status| status.snapshot.index < self.upgraded_at;
        local.config.core.snapshots.is_some() && local.status().is_some_and(is_older)
    }

    /// Records that a due snapshot has to wait for the next cluster version.
    pub(crate) fn on_snapshot_deferred(&mut self) {
        self.has_deferred_snapshot = true;
    }

    /// Returns the status message for a deferred snapshot, if any. The deferral is no fault of the
    /// node.
    pub(crate) fn deferred_snapshot_problem(&self, active: u16) -> Option<Problem> {
        let wanted = self.own_release.version_max;
        if !self.has_deferred_snapshot || active >= wanted {
            return None;
        }
        Some(Problem::other(format!(
            "snapshots wait until all members support version {wanted}; until then, the log grows, \
             and a corrupt log or snapshot is not replaced"
        )))
    }

    /// Emits a notice if the entries that were just applied have upgraded the versions from
    /// `before`, and ends the pending upgrade once its versions are active.
    pub(crate) fn on_entries_applied(
        &mut self,
        before: FormatVersions,
        versions: FormatVersions,
        out: &mut impl Outbox,
    ) {
        if !before.covers(versions) {
            let notice = Notice::VersionUpgraded { versions };
            out.notify(notice);
        }

        // Compare versions, not proposals: an earlier leader's entry may have upgraded them too.
        let is_active = |(_, pending): &(ProposalId, FormatVersions)| versions.covers(*pending);
        if self.pending_upgrade.as_ref().is_some_and(is_active) {
            self.pending_upgrade = None;
        }
    }
}

/// Whether the membership is committed and not joint.
pub(crate) fn is_membership_settled(status: &Status) -> bool {
    status.membership_committed && !status.membership.is_joint()
}

/// Whether this node is the leader, and a member that has responded recently lacks the entry at
/// `index`.
fn has_live_follower_behind(index: Index, local: &LocalNode) -> bool {
    let is_recent = |ticks| ticks <= local.timeouts_to_ticks(1);
    let peers = local.core().status().peers;
    peers
        .iter()
        .any(|peer| peer.match_index < index && peer.silent_ticks.is_some_and(is_recent))
}

fn describe_release(release: &Release) -> String {
    match release.name.as_str() {
        "" => "an unknown release".to_owned(),
        name => format!("release {name}"),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{MemberRole, NodeId, Term};

    use super::*;
    use crate::components::testing::{
        Actions, Cluster, ELECTION_TIMEOUT_TICKS, TickRecorder, member, take_notices,
    };

    fn release(version_max: u16) -> Release {
        Release::new(format!("r{version_max}"), version_max)
    }

    fn versions(cluster: u16) -> FormatVersions {
        release(cluster).supported()
    }

    /// Creates the upgrade component of a leader that supports version 2, and knows that nodes 2
    /// and 3 support `versions`.
    fn heard(versions: [u16; 2], local: &LocalNode) -> VersionUpgrade {
        let mut upgrade = VersionUpgrade::new(release(2));
        for (from, version) in (2..).zip(versions) {
            upgrade.record_peer_release(member(from), Boot(2), release(version), local);
        }
        upgrade
    }

    #[test]
    fn cluster_version_is_upgraded_when_all_members_support_it() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut upgrade = heard([2, 2], local);
        let mut out = Actions::new();

        upgrade.propose_upgrade_if_ready(&TickRecorder::backend(), local);
        assert!(upgrade.is_upgrade_pending(local));

        upgrade.on_entries_applied(versions(1), versions(2), &mut out);
        assert_eq!(
            take_notices(&mut out),
            [Notice::VersionUpgraded {
                versions: versions(2)
            }]
        );
        assert_eq!(upgrade.pending_upgrade, None);
    }

    #[test]
    fn old_release_blocks_the_upgrade_despite_a_newer_release_in_an_earlier_boot() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut upgrade = heard([2, 1], local);
        upgrade.record_peer_release(member(3), Boot(1), release(2), local);

        upgrade.propose_upgrade_if_ready(&TickRecorder::backend(), local);
        assert_eq!(
            upgrade
                .describe_upgrade_blockers(versions(1), local)
                .unwrap(),
            "node 3 runs release r1, which supports up to cluster version 1"
        );
    }

    /// A release of the same application, built with the next toolkit.
    fn release_with_next_toolkit() -> Release {
        let mut release = release(1);
        release.toolkit_version_max += 1;
        release
    }

    #[test]
    fn member_with_an_old_toolkit_blocks_the_toolkit_upgrade() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut upgrade = VersionUpgrade::new(release_with_next_toolkit());
        upgrade.record_peer_release(member(2), Boot(2), release_with_next_toolkit(), local);
        // A newer application version does not compensate for the old toolkit.
        upgrade.record_peer_release(member(3), Boot(2), release(2), local);

        upgrade.propose_upgrade_if_ready(&TickRecorder::backend(), local);
        let why = upgrade
            .describe_upgrade_blockers(versions(1), local)
            .unwrap();
        assert!(
            why.starts_with("node 3 runs release r2, which supports up to toolkit version"),
            "{why}"
        );
    }

    #[test]
    fn node_that_lacks_the_active_toolkit_version_is_not_added() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut upgrade = VersionUpgrade::new(release_with_next_toolkit());
        upgrade.record_peer_release(member(4), Boot(1), release(1), local);
        let change =
            MembershipChange::of(ChangeStep::add(member(4), "n4".into(), MemberRole::Learner));

        let rejection = upgrade.rejection_of_new_members(
            &change,
            release_with_next_toolkit().supported(),
            local,
        );
        assert!(
            matches!(rejection, Some(NotApplied::Rejected(why)) if why.contains("toolkit version"))
        );
    }

    #[test]
    fn silent_member_blocks_the_version_upgrade() {
        let mut cluster = Cluster::new();
        cluster.dead_node = Some(NodeId(3));
        cluster.run(2 * ELECTION_TIMEOUT_TICKS);
        let local = cluster.leader();
        let mut upgrade = heard([2, 2], local);

        upgrade.propose_upgrade_if_ready(&TickRecorder::backend(), local);
        assert_eq!(
            upgrade
                .describe_upgrade_blockers(versions(1), local)
                .unwrap(),
            "node 3 does not answer"
        );
    }

    /// Creates a cluster whose leader has just applied an upgrade entry that has not reached node
    /// 3.
    fn upgraded_without_node_3() -> (Cluster, VersionUpgrade) {
        let mut cluster = Cluster::new();
        let mut upgrade = heard([2, 2], cluster.leader());
        cluster.dead_node = Some(NodeId(3));
        upgrade.propose_upgrade_if_ready(&TickRecorder::backend(), cluster.leader());
        cluster.settle();

        upgrade.on_cluster_version_upgraded(cluster.leader());
        assert_eq!(upgrade.take_due_compaction(false, cluster.leader()), None);
        (cluster, upgrade)
    }

    #[test]
    fn compaction_after_an_upgrade_waits_until_followers_catch_up_or_fall_silent() {
        for dead in [None, Some(NodeId(3))] {
            let (mut cluster, mut upgrade) = upgraded_without_node_3();
            cluster.dead_node = dead;
            cluster.run(2 * ELECTION_TIMEOUT_TICKS);

            let local = cluster.leader();
            assert_eq!(
                upgrade.take_due_compaction(false, local),
                Some(local.applied)
            );
            assert_eq!(upgrade.take_due_compaction(false, local), None);
        }
    }

    #[test]
    fn compaction_after_an_upgrade_is_forced_by_shutdown_or_the_catch_up_timeout() {
        let (mut cluster, mut upgrade) = upgraded_without_node_3();
        let local = cluster.leader();
        assert!(upgrade.clone().take_due_compaction(true, local).is_some());

        local.now_ticks += local.timeouts_to_ticks(COMPACTION_DELAY_TIMEOUTS_MAX);
        assert!(upgrade.take_due_compaction(false, local).is_some());
    }

    /// The leader may have appended the next version itself, before it was downgraded.
    #[test]
    fn leader_adds_no_node_before_applying_the_entries_of_earlier_terms() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut upgrade = VersionUpgrade::new(release(1));
        upgrade.record_peer_release(member(4), Boot(1), release(1), local);
        let change =
            MembershipChange::of(ChangeStep::add(member(4), "n4".into(), MemberRole::Learner));
        assert_eq!(
            upgrade.rejection_of_new_members(&change, versions(1), local),
            None
        );

        local.applied_term = Term::ZERO;
        let reason = upgrade.rejection_of_new_members(&change, versions(1), local);
        assert!(matches!(reason, Some(NotApplied::NotNow(_))), "{reason:?}");
    }

    #[test]
    fn node_that_lacks_the_active_cluster_version_is_not_added() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut upgrade = heard([2, 2], local);
        let change = MembershipChange::of(ChangeStep::Add {
            member: member(4),
            context: "n4".into(),
            role: MemberRole::Learner,
            priority: 0,
        });
        assert!(matches!(
            upgrade.rejection_of_new_members(&change, versions(2), local),
            Some(NotApplied::Rejected(_))
        ));

        upgrade.record_peer_release(member(4), Boot(1), release(2), local);
        assert_eq!(
            upgrade.rejection_of_new_members(&change, versions(2), local),
            None
        );
    }
}
