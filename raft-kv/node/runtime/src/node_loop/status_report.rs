//! Collects a node's status, its metrics, and its problems with other nodes.

use raft_core::{Index, MemberId, Raft, RoleName, Term, health, repair};
use raft_node_protocol::{
    Availability, Exclusion, NodeStatus, Problem, ProblemKind, Reply, days_until,
};
use raft_node_replica::ticks::ticks_to_duration;
use raft_node_replica::unstarted_members::{UNSTARTED, started_members};
use raft_node_replica::{
    Backend, Defragmentation, ReadRequest, SessionBackend, standbys, type_conversions,
};

use super::NodeLoop;
use super::problems::describe_slow_member;
use super::task_failures::BackgroundTask;
use crate::clients::node_loop_requests::{ReadWaiter, StatusRequest, WriteWaiter};
use crate::monitoring::status::{StatusInputs, status_of_node};
use crate::monitoring::{LogTail, MonitorRequest, NodeMetrics, NodeState, PeerMetrics};
use crate::port::handshake::is_duplicate_process_refusal;
use crate::service::{ProtocolOf, Service, StatusViewer};

/// A node warns that it is unreachable after this many election timeouts without a message,
/// although it is connected to a member.
const UNREACHABLE_AFTER_TIMEOUTS: u64 = 3;

/// The number of newest entries whose terms `/status.json` shows.
const RECENT_ENTRIES_IN_STATUS: u64 = 32;

impl<S: Service> NodeLoop<S> {
    /// Records and logs the current problems, after the clock has advanced by `elapsed` ticks.
    pub(super) fn update_problems(&mut self, elapsed: u32) {
        let ticks = self.node.replica.ticks();
        self.silent_ticks = match self.member_expected_to_respond() {
            // Add the elapsed ticks, but not the time in which the process was paused.
            Some(_) => {
                let awake_ticks = elapsed.min(self.node.replica.sleep_ticks_max());
                self.silent_ticks + u64::from(awake_ticks)
            }
            None => 0,
        };

        let waits_for = self
            .node
            .replica
            .cluster_wait_reason()
            .map(|problem| self.format_with_advice(problem));
        let obstacle = self
            .bootstrap_obstacle()
            .map(|problem| self.format_with_advice(problem));
        self.problems
            .record_formation_wait(waits_for, obstacle, ticks);
        self.problems
            .record_voter_survey_wait(self.voter_survey_wait_problem(), ticks);
        let unreachable = self.unreachable_problem();
        self.problems.record_unreachable_by_peers(unreachable);
        self.problems
            .record_majority_data_loss(self.majority_data_loss_problem());
        let replica = &self.node.replica;
        self.problems
            .record_lost_entries(replica.raft(), replica.missing_repair_data(), ticks);
        let backend_problems = self.node.replica.state_problems();
        self.problems.record_backend_problems(backend_problems);
        let rejection = self.node.replica.join_rejection();
        self.problems
            .record_join_rejection(rejection.map(str::to_owned));

        self.poll_inbound_peers();
        self.update_task_failures();
    }

    /// Formats a problem together with the application's hint on how to fix it.
    fn format_with_advice(&self, problem: Problem) -> String {
        self.node.advisor.advise(problem).to_string()
    }

    /// Records failed writes of small files, which no event reports, and clears expired task
    /// failures.
    fn update_task_failures(&mut self) {
        let now = self.node.replica.ticks();
        if let Some(reason) = self.node.files.take_failure() {
            self.task_failures
                .add(BackgroundTask::UpdateFiles, reason, now);
        }
        self.task_failures.expire(self.node.replica.raft(), now);
    }

    /// Once a second, samples the values that are too expensive to compute on each tick or for each
    /// status request.
    pub(super) fn sample_once_per_second(&mut self) {
        let now = self.node.replica.ticks();
        if self.client_load.is_sample_due(now) {
            self.node.cpu_monitor.watch_this_thread();
            self.node.peers.save_resolved_names();

            let clients = &self.node.clients;
            let size = self.node.service.metrics(self.node.replica.backend()).size;
            self.state_size = size;
            self.problems
                .record_state_size(size.bytes, size.bytes_max, size.user_quota_percent);

            self.client_load.sample(
                now,
                &clients.traffic.metrics(),
                &self.node.log_reader.counters(),
            );
            self.problems
                .record_sync_time(self.client_load.mean_sync_time());

            self.node.port.security.check_certificates();
            let unusable = self.node.port.security.client_access_problem();
            self.node
                .replica
                .set_client_port_unusable(unusable.is_some());
            self.problems.record_unusable_for_clients(unusable);
            self.problems
                .record_tls_mismatch(self.node.peers.has_tls_mismatch());
        }
    }

    /// Collects the inputs of the node's status. Clients may poll the status in a tight loop, so
    /// this method must take only microseconds.
    fn status_inputs(
        &self,
    ) -> StatusInputs<'_, S::Backend, WriteWaiter<ProtocolOf<S>>, ReadWaiter<S>> {
        let problems = self
            .problems
            .for_status()
            .chain(self.peer_problems())
            .chain(self.node.port.problems())
            .chain(self.corrupt_files.problems())
            .chain(self.node.replica.state_problems())
            .chain(self.disk_watchdog.problem())
            .chain(self.node.clients.connection_limit.problem())
            .chain(self.task_failures.problems());

        StatusInputs {
            replica: &self.node.replica,
            log_counters: self.node.log_reader.counters(),
            problems: problems.collect(),
            activity: self.client_load.activity(),
            certificate_days: self.node.port.security.certificate_expiry().map(days_until),
            accepts_plaintext: self.node.port.security.accepts_plaintext(),
            user_quota_percent: self.state_size.user_quota_percent,
        }
    }

    /// Serves a monitoring request from the HTTP server or from a handle.
    pub(super) fn on_monitor_request(&mut self, request: MonitorRequest) {
        match request {
            // Skip abandoned requests, of which the queue may have many after the process was
            // paused.
            MonitorRequest::State(reply_to) if reply_to.is_closed() => {}
            MonitorRequest::Metrics(reply_to) if reply_to.is_closed() => {}
            MonitorRequest::Read(_, reply_to) if reply_to.is_closed() => {}
            MonitorRequest::State(reply_to) => {
                let _ = reply_to.send(self.node_state());
            }
            MonitorRequest::Metrics(reply_to) => {
                let _ = reply_to.send(self.metrics());
            }
            MonitorRequest::LogTail(reply_to) => {
                let _ = reply_to.send(LogTail::new(self.node.log_reader.clone()));
            }
            MonitorRequest::Read(freshness, reply_to) => {
                self.node.replica.read(vec![ReadRequest {
                    freshness,
                    min_applied: Index::ZERO,
                    waiter: ReadWaiter::notify(reply_to),
                }]);
            }
            MonitorRequest::Defragment(from, reply_to) => {
                self.node.replica.defragment(from);
                self.defragment_waiters
                    .retain(|reply_to| !reply_to.is_closed());
                self.defragment_waiters.push(reply_to);
            }
        }
    }

    /// Replies to the pending defragmentation requests, if the defragmentation has finished.
    pub(super) fn report_defragmentation(&mut self) {
        let is_done = match self.node.replica.defragmentation() {
            Defragmentation::Done => true,
            Defragmentation::Failed => false,
            Defragmentation::Requested(_) | Defragmentation::InProgress(_) => return,
        };
        for reply_to in self.defragment_waiters.drain(..) {
            let _ = reply_to.send(is_done);
        }
    }

    /// Responds to a client's status requests.
    pub(super) fn report_status(&self, request: StatusRequest<S>) {
        let viewer = StatusViewer {
            user: &request.user,
            has_caught_up: self.node.clients.observed().has_caught_up,
        };
        let node = self.status_for(Some(viewer), request.disk_bytes);

        let header = self.response_header();
        for responder in request.responders {
            responder.send(header, Ok(Reply::Status(Box::new(node.clone()))));
        }
    }

    /// Returns the unfiltered status, without the size of the data directory.
    fn status(&self) -> NodeStatus {
        self.status_for(None, 0)
    }

    fn status_for(&self, viewer: Option<StatusViewer<'_>>, disk_bytes: u64) -> NodeStatus {
        let mut node = status_of_node(&self.status_inputs());
        let backend = self.node.replica.backend();
        node.disk_bytes = disk_bytes;
        node.security = Some(self.node.port.security.settings());
        self.node.service.add_status(&mut node, backend, viewer);

        for problem in node.problems.iter_mut().chain(&mut node.replacements) {
            problem.advice = self.node.advisor.advice(&problem.kind);
        }
        node
    }

    /// The node's state for health checks and `/status.json`.
    fn node_state(&self) -> NodeState {
        let replica = &self.node.replica;
        let status = replica.status();
        let election_in = status.as_ref().and_then(|status| status.election_in_ticks);
        let role = status.as_ref().map(|status| status.role);
        let is_removed = replica.availability() == Availability::Excluded(Exclusion::Removed);
        let member = status.filter(|status| status.member_role.is_some() && !is_removed);
        let apply_lag = self.health.apply_lag(replica.ticks());

        // Hide the keys in problems, because permission to monitor a node does not imply permission
        // to read keys.
        let mut node = self.status();
        if self.node.clients.is_auth_enabled() != Some(false) {
            node.problems.iter_mut().for_each(Problem::hide_keys);
        }

        NodeState {
            node,
            election_in: election_in.map(|ticks| ticks_to_duration(ticks.into())),
            is_pre_candidate: role == Some(RoleName::PreCandidate),
            recent_terms: replica.raft().map(recent_terms).unwrap_or_default(),
            membership_index: member.map(|status| status.membership_at.index.0),
            cluster: replica.identity().cluster,
            waits_for: replica
                .cluster_wait_reason()
                .map(|problem| self.format_with_advice(problem)),
            recent_leaders: self.health.recent_leaders(replica.ticks()),
            since_last_commit: self.health.time_since_last_commit(replica.ticks()),
            same_leader_for: self.health.time_since_leader_change(replica.ticks()),
            apply_lag: replica.has_caught_up().then_some(apply_lag),
            is_applying: replica.backend().status().is_applying
                || self.health.has_applied_recently(replica.ticks()),
            is_apply_blocked: replica.backend().status().is_blocked,
            is_outvoted: replica.is_outvoted(),
            availability: replica.availability(),
            voter_yet_to_connect: self.voter_yet_to_connect(),
            is_stopping: self.is_stopping,
        }
    }

    /// Collects the current values of all metrics.
    fn metrics(&self) -> NodeMetrics {
        let replica = &self.node.replica;
        let status = replica.status();
        let peers = self.node.peers.sent_traffic().map(|(node, sent)| {
            // Only the leader tracks the peers' progress.
            let lag = status.as_ref().and_then(|status| {
                let peer = status.peers.iter().find(|peer| peer.member.node == node)?;
                Some(status.last.index.0.saturating_sub(peer.match_index.0))
            });
            PeerMetrics {
                node: node.0,
                sent_bytes: sent.bytes,
                dropped_frames: sent.dropped_frames,
                received_bytes: self.node.port.connections.received_bytes(node.0),
                round_trips: self.loop_metrics.round_trips(node),
                lag,
            }
        });

        NodeMetrics {
            node: self.status(),
            cluster: replica.identity().cluster,
            leader_changes: self.loop_metrics.leader_changes,
            proposals_failed: self.loop_metrics.proposals_failed,
            voter_replacements: self.loop_metrics.voter_replacements,
            ready_standbys: replica.ready_standby_count(),
            proposals_pending: status.as_ref().map_or(0, |status| status.open_proposals),
            log: self.node.log_reader.counters(),
            peers: peers.collect(),
            slow_members: replica
                .raft()
                .into_iter()
                .flat_map(health::slow_members)
                .collect(),
            cpu_wait_percent: self.node.cpu_monitor.cpu_wait().time_percent,
            connections: self.node.port.connections.open_connections_by_role(),
            client_slots_max: self.node.clients.connection_limit.slots_max(),
            client_slot_usage: self.node.clients.connection_limit.usage(),
            plaintext_connections: self.node.port.connections.plaintext(),
            certificate_expiry: self.node.port.security.certificate_expiry(),
            renewal_deadline: self.node.port.security.renewal_deadline(),
            has_certificate_reload_failed: self.node.port.security.has_certificate_reload_failed(),
            is_unusable_for_clients: self.node.port.security.client_access_problem().is_some(),
            has_found_corruption: self.corrupt_files.found_count() > 0,
            repairs: self.corrupt_files.repairs(),
            corrupt_files: self.corrupt_files.unrepaired_count(),
            disk_hang_seconds: self.disk_watchdog.hanging_seconds(),
            tasks: self.task_failures.metrics(&self.corrupt_files),
            diverged_members: match replica.divergence() {
                Some(divergence) => divergence.members.len().max(1),
                None => usize::from(replica.verdict().is_some()),
            },
            compared_index: replica.last_compared_index().0,
            is_state_comparable: replica.is_state_comparable(),
            lacks_entries: replica.raft().and_then(repair::claim).is_some(),
            sessions: replica.backend().session_count(),
            traffic: self.node.clients.traffic.metrics(),
            budgets: self.node.clients.budgets.metrics(),
            gauges: self.node.service.metrics(replica.backend()).gauges,
        }
    }

    /// Returns a problem if so many voters have lost their data that no leader can ever be elected.
    fn majority_data_loss_problem(&self) -> Option<Problem> {
        let replica = &self.node.replica;
        let voters = replica.raft()?.membership().voters();
        let wiped = replica
            .wiped_members()
            .filter(|member| voters.contains(&member.node))
            .count();
        if wiped == 0 || voters.len() - wiped > voters.len() / 2 || replica.leader().is_some() {
            return None;
        }

        Some(ProblemKind::QuorumWiped.with_text(format!(
            "{wiped} of {} voters have new data directories, so the quorum is lost unless their old ones return",
            voters.len()
        )))
    }

    /// Collects the problems with other members, ignoring former members.
    fn peer_problems(&self) -> Vec<Problem> {
        let replica = &self.node.replica;
        if replica.availability() == Availability::Excluded(Exclusion::Removed) {
            return vec![Problem::other(
                "this node was removed from the cluster; stop it",
            )];
        }
        // Report only a duplicate process, because it explains all other problems, whose hints
        // would mislead.
        if let Some(duplicate) = self.duplicate_process_problem() {
            return vec![duplicate];
        }

        let incarnation_of = |node| {
            let member = replica.raft()?.membership().member(node)?;
            Some(member.incarnation)
        };
        // Treat all peers as relevant on a node that has just joined: it knows addresses of
        // members, but has no membership yet.
        let known_members = |raft: &Raft| started_members(raft.membership()).count();
        let members = replica.raft().map_or(0, known_members);
        let is_relevant = |node| members == 0 || incarnation_of(node).is_some();
        let is_standby = |node| {
            replica
                .raft()
                .is_some_and(|raft| standbys(raft.membership()).any(|standby| standby.node == node))
        };

        let expected =
            |node| incarnation_of(node).filter(|incarnation_of| *incarnation_of != UNSTARTED);
        let mut problems = self.node.peers.problems(is_relevant, expected, is_standby);
        if members > 1 && self.node.peers.find_connected_member(|_| true).is_none() {
            let me = replica.identity().member.node;
            problems.push(ProblemKind::Isolated.with_text(format!(
                "no other member answers; if they have moved, start node {me} with their new addresses"
            )));
        }
        problems.extend(self.unverified_process_problems());
        problems.extend(self.majority_data_loss_problem());
        problems.extend(self.voter_survey_wait_problem());
        problems.extend(
            self.bootstrap_obstacle()
                .or_else(|| self.unreachable_problem()),
        );
        problems.extend(self.slow_member_problems());

        let contradictions = self.problems.recent_data_contradictions(replica.ticks());
        problems.extend(contradictions.map(Problem::other));

        for wiped in replica.wiped_members() {
            let problem = self
                .node
                .peers
                .describe_wiped_member(wiped.node, is_standby(wiped.node));
            // Skip the problem if the original member is connected: a second node was started with
            // its id.
            let is_original_connected = incarnation_of(wiped.node).is_some_and(|incarnation| {
                let node = wiped.node;
                self.node.peers.is_connected(MemberId { node, incarnation })
            });
            if !is_original_connected && !problems.contains(&problem) {
                problems.push(problem);
            }
        }
        problems
    }

    /// Returns a problem that names the voters for whose survey responses this restarted node
    /// waits.
    fn voter_survey_wait_problem(&self) -> Option<Problem> {
        let awaited = repair::awaited_voters(self.node.replica.raft()?);
        if awaited.is_empty() {
            return None;
        }

        let nodes: Vec<_> = awaited
            .iter()
            .map(|voter| format!("node {}", voter.node))
            .collect();
        Some(ProblemKind::AwaitsVoters.with_text(format!(
            "this node has restarted, and waits for {}, in case its own disk has lost writes",
            nodes.join(" and ")
        )))
    }

    /// On the leader: describes the members that are much slower than a quorum.
    fn slow_member_problems(&self) -> impl Iterator<Item = Problem> {
        let replica = &self.node.replica;
        let slow = replica.raft().into_iter().flat_map(health::slow_members);
        slow.map(|(node, reason)| {
            // The slow member may be this leader itself, which stays the leader if transfers have
            // not helped, or if its own transfer has failed.
            let is_leader = node == replica.identity().member.node;
            let kind = if is_leader {
                ProblemKind::SlowLeader
            } else {
                ProblemKind::Other
            };
            kind.with_text(describe_slow_member(node, reason))
        })
    }

    /// Returns a problem if the members refuse this node because they have verified another process
    /// with its id.
    fn duplicate_process_problem(&self) -> Option<Problem> {
        if self.node.replica.leader().is_some() {
            return None;
        }

        let peer = self
            .node
            .peers
            .refusing_peers(is_duplicate_process_refusal)
            .next()?;
        let me = self.node.replica.identity().member.node;
        Some(ProblemKind::DuplicateProcess.with_text(format!(
            "node {peer} reports that another process already runs as node {me}; if this one is a copy or has a wrong id, stop it"
        )))
    }

    /// Returns a likely reason why the cluster that this node waits for will never form.
    fn bootstrap_obstacle(&self) -> Option<Problem> {
        if !self.node.replica.is_bootstrapping() {
            return None;
        }
        self.node.peers.bootstrap_problem()
    }

    /// Returns a connected member from which this node can expect Raft messages.
    fn member_expected_to_respond(&self) -> Option<MemberId> {
        let raft = self.node.replica.raft()?;
        let membership = raft.membership();
        // Expect messages from learners only on the leader, because they respond to no other node.
        let is_leader = raft.role() == RoleName::Leader;
        self.node.peers.find_connected_member(|member| {
            membership.is_voter(member) || (is_leader && membership.contains(member))
        })
    }

    /// Returns a problem if no member reaches this node, although this node reaches others. The
    /// node may have been started at another address than the one in the membership.
    fn unreachable_problem(&self) -> Option<Problem> {
        let timeout =
            UNREACHABLE_AFTER_TIMEOUTS * u64::from(self.node.replica.election_timeout_ticks());
        if self.silent_ticks < timeout {
            return None;
        }

        let other = self.member_expected_to_respond()?.node;
        let raft = self.node.replica.raft()?;
        // Report nothing on a removed node, which is expected to receive no messages.
        raft.status().member_role?;
        let me = self.node.replica.identity().member;
        let (_, context) = raft
            .membership()
            .members()
            .find(|(member, _)| *member == me)?;
        let address = type_conversions::member_address(context)?;

        Some(ProblemKind::UnreachableAtAddress { node: me.node.0 }.with_text(format!(
            "node {other} is connected, but no member can reach this node at {address}, its address in the membership; if this node runs on a copy of a data directory, stop it"
        )))
    }
}

/// The first entry of each term among the newest entries, as index and term.
fn recent_terms(raft: &Raft) -> Vec<(u64, u64)> {
    let last = raft.last().index.0;
    let mut recent: Vec<(u64, u64)> = Vec::new();

    for index in last.saturating_sub(RECENT_ENTRIES_IN_STATUS - 1).max(1)..=last {
        // A compacted entry has no known term.
        let Some(Term(term)) = raft.term_at(Index(index)) else {
            continue;
        };
        if recent.last().is_none_or(|(_, before)| *before != term) {
            recent.push((index, term));
        }
    }
    recent
}
