//! Automatically replaces a dead voter with a standby, which is a learner with a flag, or with the
//! same node on a new data directory.
//!
//! The leader swaps their roles in one joint change. So the number of voters never falls, and the
//! old voter is a standby when it returns. A minority replaces nobody, because it cannot commit.
//! With *T* for [`ReplicaConfig::replace_after_ticks`](crate::ReplicaConfig), all of this must
//! hold:
//!
//! | condition | reason |
//! | --- | --- |
//! | The voter has been silent for *T*, for the leader and for a majority ([`pings`](super::pings)) | The leader's own link may be broken |
//! | The other voters have responded and kept up for *T*/3. Of five or more, one need not | Many silent nodes mean a network problem |
//! | The standby has kept up for *T*/3, and a majority has reached it | A bad standby would make things worse |
//! | The last replacement was 4 *T* ago | No chain of replacements |
//! | There is no other change, no upgrade, and no pause | Maintenance is not a failure |
//!
//! With [`ReplicaConfig::readmit_after_ticks`](crate::ReplicaConfig) as *T*, the leader also
//! *readmits* a voter whose node has returned with a new data directory. One change removes the old
//! incarnation, and adds the new one as a learner, which is promoted when it has caught up. The
//! conditions are the same, except that the nodes may run different releases. A rolling upgrade
//! waits for that very node, so it would never end.
//!
//! The pause and the cooldown after a replacement are a [`ReplacementCountdown`] in the membership.
//! The leader records what is left of them after each *T*. So a new leader never shortens them, and
//! extends them by at most *T*. A deadline could expire far too early on a node with a wrong clock.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use raft_core::{
    ChangeStep, Index, MemberId, MemberRole, Membership, NodeId, RoleName, Status, Term,
};
use raft_node_protocol::{Problem, ProblemKind, format_duration};

use super::pings::{Pings, silence_threshold_ms};
use super::version_upgrade::{VersionUpgrade, is_membership_settled};
use super::{LocalNode, Outbox};
use crate::ticks::ticks_to_millis;
use crate::unstarted_members::{is_unstarted, started_members, steps_to_change_incarnation};
use crate::wire::{MemberContext, ReplacementCountdown};
use crate::{Notice, type_conversions};

/// The cooldown after a replacement, as a multiple of the time that a voter has to be silent.
const COOLDOWN_TO_SILENCE_RATIO: u64 = 4;

/// Decides when the leader replaces a dead voter, from the health of the members in its term. All
/// times use the clock of [`Pings`].
#[derive(Debug, Default)]
pub(crate) struct VoterReplacer {
    term: Term,
    health: BTreeMap<MemberId, MemberHealth>,
    /// The committed pause and cooldown times, and when this leader began to count them down, in
    /// milliseconds.
    countdown: (ReplacementCountdown, u64),
    /// For each dead voter, the last logged reason why it is not replaced.
    logged_obstacles: BTreeMap<MemberId, Discriminant<ReplacementObstacle>>,
}

/// Tracks whether a voter or a standby responds to pings and keeps up with the log.
#[derive(Debug, Default)]
struct MemberHealth {
    /// The index that the member must replicate next: the commit index when it reached its previous
    /// target.
    target_index: Index,
    reached_target_at_ms: u64,
    healthy_since_ms: Option<u64>,
}

/// Why a silent voter is not replaced now.
#[derive(Debug, thiserror::Error)]
enum ReplacementObstacle {
    #[error("replacements are paused")]
    Paused,
    #[error("another voter was replaced recently; the wait ends in {}", format_countdown(*.0))]
    RecentReplacement(u64),
    #[error("it may return; the wait ends in {}", format_countdown(*.0))]
    TooEarly(u64),
    #[error("no majority of the voters confirms that it is dead; check the network")]
    SilenceNotConfirmed,
    #[error("voter {0} must first answer and keep up for {time}", time = format_countdown(*.1))]
    UnhealthyVoter(NodeId, u64),
    #[error("a standby must first answer a majority and keep up for {}", format_countdown(*.0))]
    NoHealthyStandby(u64),
    #[error("a membership change or a promotion is in progress")]
    ChangeInProgress,
    #[error("an upgrade is in progress; run the same release on all nodes")]
    UpgradeInProgress,
}

/// An automatic membership change, and the notice to log if the core accepts it.
#[derive(Debug)]
pub(crate) struct AutomaticChange {
    pub(crate) steps: Vec<ChangeStep>,
    pub(crate) notice: Option<Notice>,
}

/// The state of other components that decisions about replacements depend on.
pub(crate) struct ReplacementContext<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) status: &'a Status,
    pub(crate) pings: &'a Pings,
    pub(crate) upgrade: &'a VersionUpgrade,
    /// Whether a version upgrade may be in the log. See [`VersionUpgrade::is_upgrade_pending`].
    pub(crate) is_upgrade_pending: bool,
}

impl ReplacementContext<'_> {
    /// How long a voter must be silent before it is replaced. A third of this time must be enough
    /// to detect silence.
    fn replace_after_ms(&self) -> u64 {
        ticks_to_millis(self.local.config.replace_after_ticks)
            .max(3 * silence_threshold_ms(self.local))
    }

    /// How long a wiped voter must be silent before it is readmitted. `None` if readmission is
    /// disabled.
    fn readmit_after_ms(&self) -> Option<u64> {
        let ticks = self.local.config.readmit_after_ticks?;
        Some(ticks_to_millis(ticks).max(3 * silence_threshold_ms(self.local)))
    }

    fn is_silent(&self, member: MemberId) -> bool {
        self.is_silent_for(member, silence_threshold_ms(self.local))
    }

    fn is_dead(&self, member: MemberId) -> bool {
        self.is_silent_for(member, self.replace_after_ms())
    }

    fn is_silent_for(&self, member: MemberId, time_ms: u64) -> bool {
        let silent_ms = self.pings.silent_ms(member);
        silent_ms.is_some_and(|silent_ms| silent_ms >= time_ms)
    }

    fn is_responsive(&self, member: MemberId) -> bool {
        self.pings.is_responsive(member, self.local)
    }

    fn silence_reports_ms(&self, member: MemberId) -> impl Iterator<Item = u64> {
        self.pings
            .silence_reports_ms(member, &self.status.membership, self.local)
    }
}

impl VoterReplacer {
    /// Returns the automatic membership changes that are due, most urgent first. Call this on the
    /// leader after pinging `pinged`. `wiped` lists the members that came back with a new data
    /// directory.
    pub(crate) fn due_membership_changes(
        &mut self,
        pinged: &[MemberId],
        wiped: &[MemberId],
        situation: &ReplacementContext<'_>,
        out: &mut impl Outbox,
    ) -> Vec<AutomaticChange> {
        self.update_health_and_countdown(pinged, situation);

        let changes = [
            self.readmit_voter(wiped, situation, out),
            self.replace_dead_voter(situation, out),
            self.readmit_learner(wiped, situation),
            self.due_countdown_change(situation),
        ];
        changes.into_iter().flatten().collect()
    }

    fn update_health_and_countdown(
        &mut self,
        pinged: &[MemberId],
        situation: &ReplacementContext<'_>,
    ) {
        let status = situation.status;
        let now_ms = situation.pings.awake_ms;
        let membership = &status.membership;

        if self.term != status.term {
            *self = Self::default();
            self.term = status.term;
        }

        // The cooldown begins when the replacement is complete.
        if is_membership_settled(status) && self.countdown.0 != countdown(membership) {
            self.countdown = (countdown(membership), now_ms);
        }

        self.health.retain(|member, _| pinged.contains(member));
        self.logged_obstacles
            .retain(|voter, _| situation.is_silent(*voter));

        let limit_ms = silence_threshold_ms(situation.local);
        for peer in (status.peers.iter()).filter(|peer| pinged.contains(&peer.member)) {
            let health = self.health.entry(peer.member).or_insert(MemberHealth {
                target_index: status.commit,
                ..MemberHealth::default()
            });

            // Compare with an earlier commit index, because under load no member has the newest
            // entries.
            if peer.match_index >= health.target_index {
                health.target_index = status.commit;
                health.reached_target_at_ms = now_ms;
            }

            let silences = situation.silence_reports_ms(peer.member);
            let reached_by = silences.filter(|silent_ms| *silent_ms < limit_ms).count();
            let is_healthy = situation.is_responsive(peer.member)
                && now_ms - health.reached_target_at_ms < limit_ms
                && !peer.full
                && (membership.is_voter(peer.member) || reached_by >= quorum_size(membership));
            health.healthy_since_ms = is_healthy.then(|| health.healthy_since_ms.unwrap_or(now_ms));
        }
    }

    /// Whether `member` has responded and kept up with the log for a third of `after_ms`.
    fn is_healthy(
        &self,
        member: MemberId,
        after_ms: u64,
        situation: &ReplacementContext<'_>,
    ) -> bool {
        let since_ms = self
            .health
            .get(&member)
            .and_then(|health| health.healthy_since_ms);
        let is_long = |since_ms| situation.pings.awake_ms - since_ms >= after_ms / 3;
        self.term == situation.local.term() && since_ms.is_some_and(is_long)
    }

    /// The remaining pause and cooldown times, and for how many milliseconds this leader has
    /// counted them down.
    fn remaining_countdown(
        &self,
        situation: &ReplacementContext<'_>,
    ) -> (ReplacementCountdown, u64) {
        let status = situation.status;
        let recorded = countdown(&status.membership);
        let counted_ms = if (self.term, self.countdown.0) == (status.term, recorded) {
            situation.pings.awake_ms - self.countdown.1
        } else {
            0
        };
        let left = ReplacementCountdown {
            pause_ms: recorded.pause_ms.saturating_sub(counted_ms),
            cooldown_ms: recorded.cooldown_ms.saturating_sub(counted_ms),
            ..recorded
        };
        (left, counted_ms)
    }

    /// Checks the conditions for replacing or readmitting a silent voter, with `after_ms` as the
    /// required silence (*T* in the module's documentation).
    fn check_replacement_conditions(
        &self,
        silent: MemberId,
        after_ms: u64,
        situation: &ReplacementContext<'_>,
    ) -> Result<(), ReplacementObstacle> {
        let status = situation.status;
        let membership = &status.membership;

        let (left, _) = self.remaining_countdown(situation);
        if left.pause_ms > 0 {
            return Err(ReplacementObstacle::Paused);
        }

        let silent_ms = situation
            .pings
            .silent_ms(silent)
            .expect("only a member that is pinged counts as silent");
        let early_ms = after_ms.saturating_sub(silent_ms);
        if left.cooldown_ms > early_ms {
            return Err(ReplacementObstacle::RecentReplacement(left.cooldown_ms));
        }
        if early_ms > 0 {
            return Err(ReplacementObstacle::TooEarly(early_ms));
        }

        let others =
            voters(membership).filter(|voter| ![silent, situation.local.me()].contains(voter));
        let tolerated = usize::from(membership.voters().len() >= 5);
        if let Some(unhealthy) = others
            .filter(|voter| !self.is_healthy(*voter, after_ms, situation))
            .nth(tolerated)
        {
            return Err(ReplacementObstacle::UnhealthyVoter(
                unhealthy.node,
                after_ms / 3,
            ));
        }

        let silences = situation.silence_reports_ms(silent);
        let confirmations = silences.filter(|silent_ms| *silent_ms >= after_ms).count();
        if confirmations < quorum_size(membership) {
            // The reports of the other voters lag a little, so they get more time before the leader
            // warns.
            return Err(
                match (after_ms + silence_threshold_ms(situation.local)).checked_sub(silent_ms) {
                    Some(left_ms @ 1..) => ReplacementObstacle::TooEarly(left_ms),
                    _ => ReplacementObstacle::SilenceNotConfirmed,
                },
            );
        }

        // Do not wait for the promotion of an unstarted node, because it may never start.
        let is_promoted = |node| {
            membership.member(node).is_some_and(|member| member.promote)
                && !is_unstarted(membership, node)
        };
        if !is_membership_settled(status) || membership.learners().any(is_promoted) {
            return Err(ReplacementObstacle::ChangeInProgress);
        }

        if situation.is_upgrade_pending {
            return Err(ReplacementObstacle::UpgradeInProgress);
        }
        Ok(())
    }

    /// The standby that may replace a silent voter now.
    fn choose_standby(
        &self,
        silent: MemberId,
        situation: &ReplacementContext<'_>,
    ) -> Result<MemberId, ReplacementObstacle> {
        let membership = &situation.status.membership;
        let after_ms = situation.replace_after_ms();
        self.check_replacement_conditions(silent, after_ms, situation)?;

        // Detect a rolling upgrade from the releases. The cluster version cannot show one, because
        // it stays low for as long as a dead member is missing.
        let mut responsive =
            (membership.members()).filter(|(member, _)| situation.is_responsive(*member));
        if responsive.any(|(member, _)| situation.upgrade.runs_other_release(member)) {
            return Err(ReplacementObstacle::UpgradeInProgress);
        }

        let is_healthy = |standby: &MemberId| self.is_healthy(*standby, after_ms, situation);
        let standby = standbys(membership).find(is_healthy);
        standby.ok_or(ReplacementObstacle::NoHealthyStandby(after_ms / 3))
    }

    fn replace_dead_voter(
        &mut self,
        situation: &ReplacementContext<'_>,
        out: &mut impl Outbox,
    ) -> Option<AutomaticChange> {
        let membership = &situation.status.membership;
        standbys(membership).next()?;

        for voter in voters(membership).filter(|voter| situation.is_dead(*voter)) {
            match self.choose_standby(voter, situation) {
                Ok(standby) => return Some(swap_roles(voter, standby, situation)),
                Err(obstacle) => self.log_replacement_obstacle(voter, &obstacle, out),
            }
        }
        None
    }

    fn readmit_voter(
        &mut self,
        wiped: &[MemberId],
        situation: &ReplacementContext<'_>,
        out: &mut impl Outbox,
    ) -> Option<AutomaticChange> {
        let after_ms = situation.readmit_after_ms()?;
        let membership = &situation.status.membership;

        for old in voters(membership).filter(|voter| situation.is_silent(*voter)) {
            let Some(&new) = wiped.iter().find(|new| new.node == old.node) else {
                continue;
            };
            match self.check_replacement_conditions(old, after_ms, situation) {
                Ok(()) => return Some(readmission_change(old, new, after_ms, situation.status)),
                Err(obstacle) => self.log_replacement_obstacle(old, &obstacle, out),
            }
        }
        None
    }

    fn log_replacement_obstacle(
        &mut self,
        voter: MemberId,
        obstacle: &ReplacementObstacle,
        out: &mut impl Outbox,
    ) {
        // Log nothing while the replacement timeout has not expired, because the voter may still
        // return.
        if let ReplacementObstacle::TooEarly(_) = obstacle {
            return;
        }

        // Compare only the variant: the text may contain a time that changes with every check.
        let kind = discriminant(obstacle);
        if self.logged_obstacles.insert(voter, kind) != Some(kind) {
            let reason = obstacle.to_string();
            out.notify(Notice::VoterNotReplaced { voter, reason });
        }
    }

    /// Returns the change that readmits a standby that has lost its disk, or any such learner if
    /// readmission is enabled. Unlike a voter, a learner has promised nothing that it could forget.
    /// The old member must be dead, or two nodes with one id would keep replacing each other.
    fn readmit_learner(
        &self,
        wiped: &[MemberId],
        situation: &ReplacementContext<'_>,
    ) -> Option<AutomaticChange> {
        let membership = &situation.status.membership;
        if self.remaining_countdown(situation).0.pause_ms > 0 {
            return None;
        }

        wiped.iter().find_map(|&new| {
            let member = membership.member(new.node)?;
            let old = MemberId {
                incarnation: member.incarnation,
                ..new
            };

            let (after_ms, notice) = match situation.readmit_after_ms() {
                Some(after_ms) => (after_ms, Notice::ReadmittingMember { old, new }),
                None if standbys(membership).any(|standby| standby == old) => {
                    let notice = Notice::StandbyRejoins { standby: new };
                    (situation.replace_after_ms(), notice)
                }
                None => return None,
            };
            if membership.is_voter(old) || !situation.is_silent_for(old, after_ms) {
                return None;
            }

            Some(AutomaticChange {
                steps: steps_to_change_incarnation(old, new, member),
                notice: Some(notice),
            })
        })
    }

    /// Returns the change that stores the remaining countdown in the membership, if it is due:
    /// regularly, and when the pause or the cooldown ends.
    fn due_countdown_change(&self, situation: &ReplacementContext<'_>) -> Option<AutomaticChange> {
        let status = situation.status;
        let recorded = countdown(&status.membership);
        let (left, counted_ms) = self.remaining_countdown(situation);

        let times_ms = [recorded.pause_ms, recorded.cooldown_ms].into_iter();
        let shortest_ms = times_ms.filter(|time_ms| *time_ms > 0).min();
        if shortest_ms.is_none_or(|time_ms| counted_ms < time_ms.min(situation.replace_after_ms()))
        {
            return None;
        }

        let steps = countdown_steps(status, left.pause_ms, left.cooldown_ms);
        let has_ended = recorded.pause_ms > 0 && left.pause_ms == 0;
        let notice = has_ended.then_some(Notice::ReplacementPauseEnded);
        Some(AutomaticChange { steps, notice })
    }

    /// The leader's status messages about replacements: one for a pause, one for each silent voter
    /// that says why it is not replaced yet, and one for each silent standby. Without standbys,
    /// silent voters are not named.
    pub(crate) fn replacement_problems(&self, situation: &ReplacementContext<'_>) -> Vec<Problem> {
        let status = situation.status;
        if status.role != RoleName::Leader {
            return Vec::new();
        }

        let (left, _) = self.remaining_countdown(situation);
        let pause = (left.pause_ms > 0).then(|| {
            let time = format_countdown(left.pause_ms);
            ProblemKind::ReplacementsPaused
                .with_text(format!("replacements are paused for another {time}"))
        });

        let has_standby = standbys(&status.membership).next().is_some();
        let silent =
            voters(&status.membership).filter(|voter| has_standby && situation.is_silent(*voter));
        let notes = silent.map(
            |voter| match (voter.node, self.choose_standby(voter, situation)) {
                (node, Ok(standby)) => {
                    format!("standby {} is replacing node {node} now", standby.node)
                }
                (node, Err(obstacle)) => format!("node {node} is not replaced yet: {obstacle}"),
            },
        );

        let silent = standbys(&status.membership).filter(|standby| situation.is_silent(*standby));
        let standby_notes = silent.map(|standby| {
            format!(
                "node {} is a standby, and can replace no voter until it answers",
                standby.node
            )
        });

        let others = notes.chain(standby_notes).map(Problem::other);
        pause.into_iter().chain(others).collect()
    }

    /// The number of standbys that could replace a voter now. `None` unless this node is the
    /// leader.
    pub(crate) fn ready_standby_count(&self, situation: &ReplacementContext<'_>) -> Option<usize> {
        let status = situation.status;
        if status.role != RoleName::Leader {
            return None;
        }

        let after_ms = situation.replace_after_ms();
        let ready = standbys(&status.membership)
            .filter(|standby| self.is_healthy(*standby, after_ms, situation));
        Some(ready.count())
    }
}

/// Builds the joint change that promotes `standby` to a voter, and makes `voter` a standby.
fn swap_roles(
    voter: MemberId,
    standby: MemberId,
    situation: &ReplacementContext<'_>,
) -> AutomaticChange {
    let status = situation.status;
    let wait_ms = COOLDOWN_TO_SILENCE_RATIO * situation.replace_after_ms();
    let mut steps = vec![
        ChangeStep::Role(voter, MemberRole::Learner),
        ChangeStep::Role(standby, MemberRole::Voter),
    ];
    for (member, mut context) in contexts_with_countdown(status, 0, wait_ms) {
        context.is_standby = member == voter || (context.is_standby && member != standby);
        steps.push(ChangeStep::Context(member, context.encode()));
    }

    let notice = Some(Notice::ReplacingVoter { voter, standby });
    AutomaticChange { steps, notice }
}

/// Builds the change that replaces a voter with the same node on a new data directory. The new
/// member is promoted when it has caught up.
fn readmission_change(
    old: MemberId,
    new: MemberId,
    after_ms: u64,
    status: &Status,
) -> AutomaticChange {
    let priority = status
        .membership
        .member(old.node)
        .map_or(0, |member| member.priority);
    let mut steps = vec![ChangeStep::Remove(old)];
    for (member, context) in
        contexts_with_countdown(status, 0, after_ms * COOLDOWN_TO_SILENCE_RATIO)
    {
        steps.push(if member == old {
            ChangeStep::Add {
                member: new,
                context: context.encode(),
                role: MemberRole::Promotable,
                priority,
            }
        } else {
            ChangeStep::Context(member, context.encode())
        });
    }

    let notice = Some(Notice::ReadmittingMember { old, new });
    AutomaticChange { steps, notice }
}

/// The members that this node pings, if it is a voter: the other voters and the standbys, or all
/// members if readmission is enabled.
pub(crate) fn members_to_ping(local: &LocalNode, status: &Status) -> Vec<MemberId> {
    let me = local.me();
    let membership = &status.membership;
    // Check the role as well as the membership: a removed node may know of its removal, although
    // its log does not show it.
    if status.member_role.is_none() || !membership.is_voter(me) {
        return Vec::new();
    }
    if local.config.readmit_after_ticks.is_some() {
        return started_members(membership)
            .filter(|member| *member != me)
            .collect();
    }

    let other_voters = voters(membership).filter(|voter| *voter != me);
    standbys(membership).chain(other_voters).collect()
}

/// The standbys of a membership.
pub fn standbys(membership: &Membership) -> impl Iterator<Item = MemberId> {
    let standbys = membership.members().filter(|(id, context)| {
        let is_learner = membership
            .member(id.node)
            .is_some_and(|member| !member.promote);
        is_learner
            && !membership.is_voter(*id)
            && type_conversions::member_context(context).is_standby
    });
    standbys.map(|(id, _)| id)
}

/// Whether an operator has paused automatic membership changes.
pub(crate) fn are_replacements_paused(membership: &Membership) -> bool {
    countdown(membership).pause_ms > 0
}

/// The membership change steps that pause replacements for `pause_ms`, or end a pause if it is 0.
pub fn pause_replacements(status: &Status, pause_ms: u64) -> Vec<ChangeStep> {
    match countdown(&status.membership) {
        recorded if recorded.pause_ms == 0 && pause_ms == 0 => Vec::new(),
        recorded => countdown_steps(status, pause_ms, recorded.cooldown_ms),
    }
}

fn countdown(membership: &Membership) -> ReplacementCountdown {
    let mut all = (membership.members())
        .map(|(_, context)| type_conversions::member_context(context).countdown);
    let found = all.find(|countdown| *countdown != ReplacementCountdown::default());
    found.unwrap_or_default()
}

fn countdown_steps(status: &Status, pause_ms: u64, wait_ms: u64) -> Vec<ChangeStep> {
    let contexts = contexts_with_countdown(status, pause_ms, wait_ms);
    let steps = contexts.map(|(member, context)| ChangeStep::Context(member, context.encode()));
    steps.collect()
}

/// The contexts of all members, with a new countdown. Every member stores the countdown, because
/// any member may be removed.
fn contexts_with_countdown(
    status: &Status,
    pause_ms: u64,
    cooldown_ms: u64,
) -> impl Iterator<Item = (MemberId, MemberContext)> {
    let countdown = match (pause_ms, cooldown_ms) {
        (0, 0) => ReplacementCountdown::default(),
        _ => ReplacementCountdown {
            set_after_index: status.membership_at.index.0,
            pause_ms,
            cooldown_ms,
        },
    };
    status.membership.members().map(move |(member, context)| {
        let mut context = type_conversions::member_context(context);
        context.countdown = countdown;
        (member, context)
    })
}

fn voters(membership: &Membership) -> impl Iterator<Item = MemberId> {
    let members = membership.members().map(|(member, _)| member);
    members.filter(|member| membership.is_voter(*member))
}

fn quorum_size(membership: &Membership) -> usize {
    membership.voters().len() / 2 + 1
}

/// Formats the rest of a wait. It counts whole seconds, so that the text does not change with each
/// tick.
fn format_countdown(time_ms: u64) -> String {
    format_duration(Duration::from_secs(time_ms.div_ceil(1000)))
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::release::Release;

    use super::*;
    use crate::components::peer_addresses::PeerAddresses;
    use crate::components::testing::{
        Actions, Cluster, ELECTION_TIMEOUT_TICKS, member, take_notices,
    };
    use crate::wire::PingMessage;

    /// A test leader whose cluster has the voters 1 to 3 and the standby 4. Node 3 is dead.
    struct TestLeader {
        local: LocalNode,
        status: Status,
        pings: Pings,
        standbys: VoterReplacer,
        out: Actions,
    }

    impl TestLeader {
        fn new() -> Self {
            let mut cluster = Cluster::new();
            let context = MemberContext {
                address: "n4".into(),
                is_standby: true,
                ..MemberContext::default()
            };
            cluster.change_membership(vec![ChangeStep::Add {
                member: member(4),
                context: context.encode(),
                role: MemberRole::Learner,
                priority: 0,
            }]);

            let [mut local, ..] = cluster.nodes;
            local.config.replace_after_ticks = 6 * u64::from(ELECTION_TIMEOUT_TICKS);
            let mut status = local.status().unwrap();
            for peer in &mut status.peers {
                peer.match_index = status.commit;
            }
            Self {
                local,
                status,
                pings: Pings::default(),
                standbys: VoterReplacer::default(),
                out: Actions::new(),
            }
        }

        /// Runs for `timeouts` election timeouts, or until a change is due. With `is_confirmed`,
        /// node 2 also reports node 3 as silent.
        fn run(&mut self, timeouts: u32, is_confirmed: bool) -> Option<Notice> {
            let upgrade = VersionUpgrade::new(Release::default());
            let pinged = members_to_ping(&self.local, &self.status);

            for _ in 0..timeouts * ELECTION_TIMEOUT_TICKS {
                self.local.now_ticks += 1;
                if !self.pings.tick(1, &self.local) {
                    continue;
                }
                self.pings
                    .send_pings(&pinged, Index(1), &self.local, &mut self.out);
                self.deliver_pongs(is_confirmed);

                let situation = ReplacementContext {
                    local: &self.local,
                    status: &self.status,
                    pings: &self.pings,
                    upgrade: &upgrade,
                    is_upgrade_pending: false,
                };
                let due =
                    self.standbys
                        .due_membership_changes(&pinged, &[], &situation, &mut self.out);
                if let Some(change) = due.into_iter().next() {
                    return change.notice;
                }
            }
            None
        }

        fn deliver_pongs(&mut self, is_confirmed: bool) {
            let silent_ms = if is_confirmed { self.pings.awake_ms } else { 0 };
            for from in [2, 4] {
                let pong = PingMessage::Pong {
                    boot: 1,
                    sent_ms: ticks_to_millis(self.local.now_ticks),
                    silences: vec![(3, 3, silent_ms), (4, 4, 0)],
                };
                self.pings.receive(
                    member(from),
                    pong,
                    &PeerAddresses::default(),
                    &self.local,
                    &mut self.out,
                );
            }
        }
    }

    #[test]
    fn standby_replaces_a_voter_that_is_silent_for_a_majority_long_enough() {
        let mut leader = TestLeader::new();
        assert_eq!(leader.run(6, true), None);

        let replacing = Notice::ReplacingVoter {
            voter: member(3),
            standby: member(4),
        };
        assert_eq!(leader.run(1, true), Some(replacing));
    }

    #[test]
    fn voter_reachable_by_a_follower_is_not_replaced_and_the_reason_is_logged_once() {
        let mut leader = TestLeader::new();
        assert_eq!(leader.run(30, false), None);

        let reason = ReplacementObstacle::SilenceNotConfirmed.to_string();
        assert_eq!(
            take_notices(&mut leader.out),
            [Notice::VoterNotReplaced {
                voter: member(3),
                reason
            }]
        );
    }

    #[test]
    fn lagging_standby_does_not_replace_a_dead_voter() {
        let mut leader = TestLeader::new();
        let peers = &mut leader.status.peers;
        peers
            .iter_mut()
            .find(|peer| peer.member == member(4))
            .unwrap()
            .match_index = Index::ZERO;

        assert_eq!(leader.run(30, true), None);
    }
}
