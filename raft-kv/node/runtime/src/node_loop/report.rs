//! Collects a node's status, its metrics, and its problems with other nodes.

use raft_core::{Index, MemberId, NodeId, Raft, RoleName, Term};
use raft_node_protocol::{NodeStatus, Problem, ProblemKind, Readability, Reply, days_until};
use raft_node_replica::ticks::tick_times;
use raft_node_replica::unstarted::{UNSTARTED, started_members};
use raft_node_replica::{Backend, Defragmentation, ReadRequest, WithSessions, convert, standbys};

use super::NodeLoop;
use super::failures::Task;
use super::problems::slow_member;
use crate::clients::requests::{ClientRead, ClientWrite, StatusRequest};
use crate::monitoring::status::{Inspection, status_of_node};
use crate::monitoring::{LogTail, MonitorRequest, NodeMetrics, NodeState, PeerMetrics};
use crate::port::handshake::is_duplicate_process;
use crate::service::{ProtocolOf, Service, Viewer};

/// A node warns that it is unreachable after this many election timeouts without a message,
/// although it is connected to a member.
const UNHEARD_TIMEOUTS: u64 = 3;

/// The number of newest entries whose terms `/status.json` shows.
const RECENT_ENTRIES: u64 = 32;

impl<S: Service> NodeLoop<S> {
    /// Runs the periodic monitoring and maintenance, after the clock has advanced by `elapsed`
    /// ticks.
    pub(super) fn on_tick(&mut self, elapsed: u32) {
        let ticks = self.parts.replica.ticks();
        self.silent_ticks = match self.reached_member() {
            // The time in which the process was paused does not count.
            Some(_) => {
                let awake = elapsed.min(self.parts.replica.sleep_ticks_max());
                self.silent_ticks + u64::from(awake)
            }
            None => 0,
        };

        if self.parts.replica.is_forming() && self.parts.peers.is_refused_by_cluster() {
            self.parts.replica.on_refused_by_cluster();
        }

        let what_for = self
            .parts
            .replica
            .waits_for()
            .map(|problem| self.in_words(problem));
        let in_vain = self.waits_in_vain().map(|problem| self.in_words(problem));
        self.problems.waits_for(what_for, in_vain, ticks);
        self.problems.survey_wait(self.survey_wait(), ticks);
        let unheard = self.unheard();
        self.problems.record_unreachable(unheard);
        self.problems.record_quorum_wiped(self.quorum_wiped());
        let replica = &self.parts.replica;
        self.problems
            .record_lost_entries(replica.raft(), replica.not_found(), ticks);
        let of_backend = self.parts.replica.state_problems();
        self.problems.record_backend_problems(of_backend);

        self.watch_disk(elapsed);
        self.poll_damage();
        self.poll_checks();
        self.note_failures();
        self.sample();

        let wait = self.parts.processor.wait();
        self.parts.replica.set_processor_wait(wait);

        self.poll_inbound_peers();
        for node in self.parts.peers.connected_without_cluster() {
            let replica = &mut self.parts.replica;
            replica.on_node_without_cluster(node.member, node.boot, node.release);
        }
        self.bind_started_nodes();
    }

    /// Formats a problem together with the application's hint on how to fix it.
    fn in_words(&self, problem: Problem) -> String {
        self.parts.advisor.advise(problem).to_string()
    }

    /// Records failed writes of small files, which no event reports, and clears expired task
    /// failures.
    fn note_failures(&mut self) {
        let now = self.parts.replica.ticks();
        if let Some(why) = self.parts.files.take_failure() {
            self.failures.add(Task::Files, why, now);
        }
        self.failures.expire(self.parts.replica.raft(), now);
    }

    /// Once a second, samples the values that are too expensive to compute on each tick or for each
    /// status request.
    fn sample(&mut self) {
        let now = self.parts.replica.ticks();
        if self.load.is_due(now) {
            self.parts.processor.watch_this_thread();
            self.parts
                .replica
                .set_connected(self.parts.peers.connected().collect());

            self.parts.peers.save_resolved_names();

            let clients = &self.parts.clients;
            let size = self
                .parts
                .service
                .metrics(self.parts.replica.backend())
                .size;
            self.state_size = size;
            self.problems
                .record_state_size(size.bytes, size.bytes_max, size.share_percent);

            self.load.sample(
                now,
                &clients.traffic.metrics(),
                &self.parts.reader.counters(),
            );
            self.problems.sync_time(self.load.sync_time());

            self.parts.port.security.check_certificate();
            let unusable = self.parts.port.security.unusable();
            self.parts.replica.set_unusable(unusable.is_some());
            self.problems.record_unusable(unusable);
            self.problems
                .record_tls_mismatch(self.parts.peers.has_tls_mismatch());
        }
    }

    /// Collects the inputs of the node's status. Clients may poll the status in a tight loop, so
    /// this method must take only microseconds.
    fn inspection(&self) -> Inspection<'_, S::Backend, ClientWrite<ProtocolOf<S>>, ClientRead<S>> {
        let problems = self
            .problems
            .problems()
            .chain(self.peer_problems())
            .chain(self.parts.port.problems())
            .chain(self.damage.problems())
            .chain(self.parts.replica.state_problems())
            .chain(self.watchdog.problem())
            .chain(self.failures.problems());

        Inspection {
            replica: &self.parts.replica,
            counters: self.parts.reader.counters(),
            problems: problems.collect(),
            activity: self.load.activity(),
            certificate_days: self
                .parts
                .port
                .security
                .certificate_expiry()
                .map(days_until),
            takes_plain: self.parts.port.security.takes_plain(),
            share_percent: self.state_size.share_percent,
        }
    }

    /// Serves a monitoring request from the HTTP server or from a handle.
    pub(super) fn on_ask(&mut self, ask: MonitorRequest) {
        match ask {
            // Skip abandoned requests, of which the queue may have many after the process was
            // paused.
            MonitorRequest::State(answer) if answer.is_closed() => {}
            MonitorRequest::Metrics(answer) if answer.is_closed() => {}
            MonitorRequest::Read(_, answer) if answer.is_closed() => {}
            MonitorRequest::State(answer) => {
                let _ = answer.send(self.node_state());
            }
            MonitorRequest::Metrics(answer) => {
                let _ = answer.send(self.metrics());
            }
            MonitorRequest::LogTail(answer) => {
                let _ = answer.send(LogTail::new(self.parts.reader.clone()));
            }
            MonitorRequest::Read(freshness, answer) => self.parts.replica.read(vec![ReadRequest {
                freshness,
                min_applied: Index::ZERO,
                waiter: ClientRead::notify(answer),
            }]),
            MonitorRequest::Defragment(from, answer) => {
                self.parts.replica.defragment(from);
                self.defragmenting.retain(|answer| !answer.is_closed());
                self.defragmenting.push(answer);
            }
        }
    }

    /// Replies to the pending defragmentation requests, if the defragmentation has finished.
    pub(super) fn report_defragmentation(&mut self) {
        let is_done = match self.parts.replica.defragmentation() {
            Defragmentation::Done => true,
            Defragmentation::Failed => false,
            Defragmentation::Wanted(_) | Defragmentation::Begun(_) => return,
        };
        for answer in self.defragmenting.drain(..) {
            let _ = answer.send(is_done);
        }
    }

    /// Responds to a client's status requests.
    pub(super) fn report_status(&self, request: StatusRequest<S>) {
        let viewer = Viewer {
            user: &request.user,
            has_caught_up: self.parts.clients.observed().has_caught_up,
        };
        let node = self.status_for(Some(viewer), request.disk_bytes);

        let header = self.header();
        for responder in request.responders {
            responder.send(header, Ok(Reply::Status(Box::new(node.clone()))));
        }
    }

    /// Returns the unfiltered status, without the size of the data directory.
    fn status(&self) -> NodeStatus {
        self.status_for(None, 0)
    }

    fn status_for(&self, viewer: Option<Viewer<'_>>, disk_bytes: u64) -> NodeStatus {
        let mut node = status_of_node(&self.inspection());
        let backend = self.parts.replica.backend();
        node.disk_bytes = disk_bytes;
        self.parts.service.add_status(&mut node, backend, viewer);

        // Report the overridden addresses, because clients dial them. If this node runs on a copied
        // data directory, the membership has the addresses of the original cluster.
        for member in &mut node.members {
            if let Some(address) = self.parts.peers.moved_nodes().get(&NodeId(member.id)) {
                member.address.clone_from(address);
            }
        }

        for problem in node.problems.iter_mut().chain(&mut node.replacements) {
            problem.advice = self.parts.advisor.advice(&problem.kind);
        }
        node
    }

    /// The node's state for health checks and `/status.json`.
    fn node_state(&self) -> NodeState {
        let replica = &self.parts.replica;
        let status = replica.status();
        let election_in = status.as_ref().and_then(|status| status.election_in_ticks);
        let is_removed = replica.readability() == Readability::Removed;
        let member = status.filter(|status| status.member_role.is_some() && !is_removed);
        let behind_for = self.health.behind_for(replica.ticks());

        // Hide the keys in problems, because permission to monitor a node does not imply permission
        // to read keys.
        let mut node = self.status();
        if self.parts.clients.is_closed() != Some(false) {
            node.problems.iter_mut().for_each(Problem::hide_keys);
        }

        NodeState {
            node,
            election_in: election_in.map(|ticks| tick_times(ticks.into())),
            recent: replica.raft().map(recent_terms).unwrap_or_default(),
            member_by: member.map(|status| status.membership_at.index.0),
            cluster: replica.identity().cluster,
            waits_for: replica.waits_for().map(|problem| self.in_words(problem)),
            leaders: self.health.leaders(replica.ticks()),
            same_leader_for: self.health.same_leader_for(replica.ticks()),
            behind_for: replica.has_caught_up().then_some(behind_for),
            is_applying: replica.backend().status().is_applying
                || self.health.makes_progress(replica.ticks()),
            is_blocked: replica.backend().status().is_blocked,
            is_outvoted: replica
                .divergence()
                .is_some_and(|divergence| divergence.is_outvoted),
            readability: replica.readability(),
            voter_yet_to_connect: self.voter_yet_to_connect(),
            stopping: self.is_stopping,
        }
    }

    /// Collects the current values of all metrics.
    fn metrics(&self) -> NodeMetrics {
        let replica = &self.parts.replica;
        let status = replica.status();
        let peers = self.parts.peers.sent().map(|(node, sent)| {
            // Only the leader tracks the peers' progress.
            let known = status.as_ref().and_then(|status| {
                let peer = status.peers.iter().find(|peer| peer.member.node == node)?;
                Some(status.last.index.0.saturating_sub(peer.match_index.0))
            });
            PeerMetrics {
                node: node.0,
                sent_bytes: sent.bytes,
                dropped_frames: sent.dropped_frames,
                received_bytes: self.parts.port.connections.received_bytes(node.0),
                round_trips: self.counts.round_trips(node),
                lag: known,
            }
        });

        NodeMetrics {
            node: self.status(),
            cluster: replica.identity().cluster,
            leader_changes: self.counts.leaders,
            proposals_failed: self.counts.failed,
            replacements: self.counts.replacements,
            ready_standbys: replica.ready_standbys(),
            proposals_pending: status.as_ref().map_or(0, |status| status.open_proposals),
            log: self.parts.reader.counters(),
            peers: peers.collect(),
            slow_members: replica
                .raft()
                .into_iter()
                .flat_map(Raft::slow_members)
                .collect(),
            processor_wait_percent: self.parts.processor.wait().time_percent,
            connections: self.parts.port.connections.count(),
            plain_connections: self.parts.port.connections.plain(),
            certificate_expiry: self.parts.port.security.certificate_expiry(),
            renewal_deadline: self.parts.port.security.renewal_deadline(),
            certificates_failed: self.parts.port.security.has_unused_certificates(),
            unusable: self.parts.port.security.unusable().is_some(),
            repaired: self.damage.found() > 0,
            repairs: self.damage.repairs(),
            damaged_files: self.damage.unrepaired_count(),
            hanging_seconds: self.watchdog.hanging_seconds(),
            tasks: self.failures.metrics(&self.damage),
            diverged_members: replica
                .divergence()
                .map_or(0, |divergence| divergence.members.len().max(1)),
            compared_index: replica.states_compared().0,
            is_comparable: replica.is_comparable(),
            lacks_entries: replica.raft().and_then(Raft::claim).is_some(),
            sessions: replica.backend().session_count(),
            traffic: self.parts.clients.traffic.metrics(),
            budgets: self.parts.clients.budgets.metrics(),
            gauges: self.parts.service.metrics(replica.backend()).gauges,
        }
    }

    /// Returns a problem if so many voters have lost their data that no leader can ever be elected.
    fn quorum_wiped(&self) -> Option<Problem> {
        let replica = &self.parts.replica;
        let voters = replica.raft()?.membership().voters();
        let wiped = replica
            .wiped()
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
        let replica = &self.parts.replica;
        if replica.readability() == Readability::Removed {
            return vec![Problem::other(
                "this node was removed from the cluster; stop it",
            )];
        }
        // A duplicate process explains all other problems, whose hints would mislead.
        if let Some(duplicate) = self.duplicate_process() {
            return vec![duplicate];
        }

        let known = |node| {
            let member = replica.raft()?.membership().member(node)?;
            Some(member.incarnation)
        };
        // A node that has just joined has no membership yet, but it knows addresses of members.
        let known_members = |raft: &Raft| started_members(raft.membership()).count();
        let members = replica.raft().map_or(0, known_members);
        let matters = |node| members == 0 || known(node).is_some();
        let is_standby = |node| {
            replica
                .raft()
                .is_some_and(|raft| standbys(raft.membership()).any(|standby| standby.node == node))
        };

        let expected = |node| known(node).filter(|known| *known != UNSTARTED);
        let mut problems = self.parts.peers.problems(matters, expected, is_standby);
        if members > 1 && self.parts.peers.connected_member(|_| true).is_none() {
            let me = replica.identity().member.node;
            problems.push(ProblemKind::Isolated.with_text(format!(
                "no other member answers; if they have moved, start node {me} with their new addresses"
            )));
        }
        problems.extend(self.unverified_processes());
        problems.extend(self.quorum_wiped());
        problems.extend(self.replication_stall());
        problems.extend(self.survey_wait());
        problems.extend(self.waits_in_vain().or_else(|| self.unheard()));
        problems.extend(self.slow_members());

        let contradictions = self.problems.contradictions_at(replica.ticks());
        problems.extend(contradictions.map(Problem::other));

        for now in replica.wiped() {
            let trouble = self
                .parts
                .peers
                .describe_wiped(now.node, is_standby(now.node));
            // If the member itself is connected, a second node was started with its id.
            let is_there = known(now.node).is_some_and(|incarnation| {
                let node = now.node;
                self.parts
                    .peers
                    .is_connected(MemberId { node, incarnation })
            });
            if !is_there && !problems.contains(&trouble) {
                problems.push(trouble);
            }
        }
        problems
    }

    /// Returns a problem if this node leads, but its entries reach no quorum.
    fn replication_stall(&self) -> Option<Problem> {
        if !self.parts.replica.raft()?.is_replication_stalled() {
            return None;
        }
        Some(ProblemKind::ReplicationStalled.with_text(
            "the leader's heartbeats arrive, but its entries reach no quorum; check its network, especially the MTU",
        ))
    }

    /// Returns a problem that names the voters for whose survey responses this restarted node
    /// waits.
    fn survey_wait(&self) -> Option<Problem> {
        let awaited = self.parts.replica.raft()?.awaited_voters();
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
    fn slow_members(&self) -> impl Iterator<Item = Problem> {
        let replica = &self.parts.replica;
        let slow = replica.raft().into_iter().flat_map(Raft::slow_members);
        slow.map(|(node, why)| {
            // A slow leader keeps its leadership if transfers have not helped, or if its own
            // transfer has failed.
            let leads = node == replica.identity().member.node;
            let kind = if leads {
                ProblemKind::SlowLeader
            } else {
                ProblemKind::Other
            };
            kind.with_text(slow_member(node, why))
        })
    }

    /// Returns a problem if the members refuse this node because they have verified another process
    /// with its id.
    fn duplicate_process(&self) -> Option<Problem> {
        if self.parts.replica.leader().is_some() {
            return None;
        }

        let peer = self.parts.peers.refusing(is_duplicate_process).next()?;
        let me = self.parts.replica.identity().member.node;
        Some(ProblemKind::DuplicateProcess.with_text(format!(
            "node {peer} reports that another process already runs as node {me}; if this one is a copy or has a wrong id, stop it"
        )))
    }

    /// Returns a likely reason why the cluster that this node waits for will never form.
    fn waits_in_vain(&self) -> Option<Problem> {
        if !self.parts.replica.is_forming() {
            return None;
        }
        self.parts.peers.why_bootstrap_waits()
    }

    /// Returns a connected member from which this node can expect Raft messages.
    fn reached_member(&self) -> Option<MemberId> {
        let raft = self.parts.replica.raft()?;
        let membership = raft.membership();
        // Learners respond only to the leader.
        let leads = raft.role() == RoleName::Leader;
        self.parts.peers.connected_member(|member| {
            membership.is_voter(member) || (leads && membership.contains(member))
        })
    }

    /// Returns a problem if no member reaches this node, although this node reaches others. The
    /// node may have been started at another address than the one in the membership.
    fn unheard(&self) -> Option<Problem> {
        let timeout = UNHEARD_TIMEOUTS * u64::from(self.parts.replica.election_timeout_ticks());
        if self.silent_ticks < timeout {
            return None;
        }

        let other = self.reached_member()?.node;
        let raft = self.parts.replica.raft()?;
        // A removed node receives no messages, so its silence is expected.
        raft.status().member_role?;
        let me = self.parts.replica.identity().member;
        let (_, context) = raft
            .membership()
            .members()
            .find(|(member, _)| *member == me)?;
        let address = convert::address(context)?;

        Some(ProblemKind::Unheard { node: me.node.0 }.with_text(format!(
            "node {other} is connected, but no member can reach this node at {address}, its address in the membership; if this node runs on a copy of a data directory, stop it"
        )))
    }
}

/// The first entry of each term among the newest entries, as index and term.
fn recent_terms(raft: &Raft) -> Vec<(u64, u64)> {
    let last = raft.last().index.0;
    let mut recent: Vec<(u64, u64)> = Vec::new();

    for index in last.saturating_sub(RECENT_ENTRIES - 1).max(1)..=last {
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
