//! Bootstraps a cluster, with an empty state or from a backup, and responds to nodes that try to
//! bootstrap an existing cluster again.
//!
//! The node sends no message for the new cluster until the first membership and the initial state
//! are durable on its disk.

use std::time::SystemTime;

use raft_core::{Boot, Index, LogId, MemberId, Membership, Raft, Snapshot, StartError, tuning};
use raft_node_machine::cluster_creation_time::{clock_micros, without_formation_time};
use raft_node_machine::wire::{RestoredState, SnapshotHead, cluster_id};
use raft_node_protocol::release::Release;
use raft_node_protocol::{Problem, ProblemKind};

use super::Replica;
use crate::bootstrap::{BootstrapError, BootstrapMessage, Formed, Hello, Verdict};
use crate::components::Outbox;
use crate::components::local_node::{ClusterPhase, MemberState};
use crate::components::membership_announcer::{announce_to, respond_to_outdated_announcement};
use crate::components::wiped_members::wiped_member;
use crate::{Backend, Fatal, GarbagePolicy, PeerMessage};

/// The minimum time to wait for members to reconnect. They redial after at most five heartbeats, or
/// after this time if that is longer.
const RECONNECT_WAIT_TICKS_MIN: u32 = 30;

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Handles a bootstrap message. `from` is the sender according to the connection's handshake.
    pub fn receive_bootstrap(&mut self, from: MemberId, message: BootstrapMessage) {
        if self.local.is_stopped {
            return;
        }

        match (&mut self.local.phase, message) {
            (ClusterPhase::Bootstrapping(bootstrap), BootstrapMessage::Hello(hello))
                if hello.from == from =>
            {
                bootstrap.on_hello(hello);
            }
            (ClusterPhase::Bootstrapping(bootstrap), BootstrapMessage::Formed(formed)) => {
                let readmits = self.local.config.readmit_after_ticks.is_some();
                let verdict = match bootstrap.on_existing_cluster(&formed) {
                    Err(BootstrapError::OtherIncarnation { .. }) if readmits => Ok(Verdict::Join),
                    verdict => verdict,
                };
                match verdict {
                    // The other nodes have already formed the cluster, so start with their initial
                    // membership.
                    Ok(Verdict::Bootstrap(initial_membership)) => {
                        self.bootstrap(initial_membership);
                    }
                    Ok(Verdict::Wait) => {}
                    Ok(Verdict::Join) => {
                        if bootstrap.restored().is_some() {
                            // Discard the restored state, which was meant for a new cluster and not
                            // for the existing one.
                            self.replace_state(self.backend.empty_state());
                            self.local.applied = Index::ZERO;
                            self.local.hashes.begin_hash_run(Index::ZERO);
                        }
                        self.local.phase = ClusterPhase::Joining;
                        self.on_membership_announced(from, &formed);
                    }
                    Err(error) => self.fail(Fatal::CannotBootstrap(error)),
                }
            }
            (ClusterPhase::Joining | ClusterPhase::Formed(_), BootstrapMessage::Formed(formed)) => {
                self.on_membership_announced(from, &formed);
            }
            (ClusterPhase::Formed(_), BootstrapMessage::Hello(hello)) => {
                self.respond_to_hello(from, &hello);
            }
            // The sender is not the node that it names, or this node cannot respond yet.
            _ => {}
        }
    }

    /// Handles a membership announcement: a joining node learns its cluster, and a member learns
    /// addresses.
    fn on_membership_announced(&mut self, from: MemberId, formed: &Formed) {
        if !self.accepts_messages_from(from.node) {
            return;
        }
        respond_to_outdated_announcement(from, formed, &self.local, &mut self.actions);

        let MemberId { node, incarnation } = self.local.me();
        let listed = formed.current_membership.member(node);
        // Ignore a membership that lists an earlier incarnation of this node, which had another
        // disk.
        let is_for_this_incarnation =
            listed.is_some_and(|member| member.incarnation == incarnation);
        if !is_for_this_incarnation || cluster_id(&formed.initial_membership) != formed.cluster {
            return;
        }

        // A node that waits to be added learns its cluster id from the announcement.
        if matches!(self.local.phase, ClusterPhase::Joining) {
            self.local.identity.cluster = formed.cluster;
            match Raft::join(self.local.config.core.clone(), self.local.identity) {
                Ok(core) => {
                    self.local.phase = ClusterPhase::Formed(Box::new(MemberState {
                        core,
                        initial_membership: Some(formed.initial_membership.clone()),
                        is_durable: false,
                    }));
                }
                Err(error) => return self.fail(Fatal::Bootstrap(error)),
            }
        }

        // Learn addresses only from this node's own cluster, because a node never changes its
        // cluster.
        if self.local.identity.cluster == formed.cluster {
            self.addresses
                .learn_from_announcement(from, formed, &self.local, &mut self.actions);
        }
    }

    /// Delays the bootstrap until members of an existing cluster have had time to connect. Call
    /// this at the start if other machines may have such members.
    pub fn delay_bootstrap(&mut self) {
        let redial_ticks = 5 * self.local.config.core.heartbeat_ticks;
        if let ClusterPhase::Bootstrapping(bootstrap) = &mut self.local.phase {
            bootstrap.delay_start(redial_ticks.max(RECONNECT_WAIT_TICKS_MIN));
        }
    }

    /// Sets the wall clock, from which a restored cluster takes its creation time. Call this at the
    /// start, and again with each tick until the cluster exists.
    pub fn set_wall_clock(&mut self, now: SystemTime) {
        if let ClusterPhase::Bootstrapping(bootstrap) = &mut self.local.phase {
            bootstrap.set_clock(clock_micros(now));
        }
    }

    /// Aborts the bootstrap and waits to be added. Call this if an initial member has refused the
    /// connection, because it belongs to a cluster without this node.
    pub fn on_refused_by_cluster(&mut self) {
        // A node with a restored state keeps bootstrapping: it must form a new cluster, and the
        // operator may still stop the old one.
        if matches!(
            &self.local.phase,
            ClusterPhase::Bootstrapping(bootstrap) if bootstrap.restored().is_none()
        ) {
            self.local.phase = ClusterPhase::Joining;
        }
    }

    /// The status message of a node that waits to be added to a cluster.
    pub(super) fn joining_status(&self) -> Problem {
        let me = self.local.me().node;
        // Include this node's address if it is known, which is the case only after an aborted
        // bootstrap.
        match self.addresses.peers().get(&me) {
            Some(address) => {
                let kind = ProblemKind::Joining {
                    node: me.0,
                    address: address.clone(),
                    voter: true,
                };
                kind.with_text("the cluster already exists without this node; waiting to be added")
            }
            None => ProblemKind::NotAMember.with_text("waiting to be added"),
        }
    }

    /// Delays the bootstrap if a node connects that is not an initial member. That node belongs to
    /// another cluster, and soon reports whether this node is a member there.
    pub(super) fn on_node_connected(&mut self, from: MemberId) {
        let delay_ticks = 3 * self.local.config.core.election_timeout_ticks;
        if let ClusterPhase::Bootstrapping(bootstrap) = &mut self.local.phase
            && !bootstrap.initial_members().contains_key(&from.node)
        {
            bootstrap.delay_start(delay_ticks);
        }
    }

    /// Tells a node that tries to bootstrap that the cluster already exists.
    fn respond_to_hello(&mut self, from: MemberId, hello: &Hello) {
        let ClusterPhase::Formed(member) = &self.local.phase else {
            panic!("only a member responds to a hello");
        };
        // Respond only once this node's membership is durable, because a power loss could still
        // undo it.
        if hello.from != from || !member.is_durable {
            return;
        }

        let status = member.core.status();
        announce_to(
            &status,
            std::iter::once(from.node),
            &self.local,
            &mut self.actions,
        );
        self.wiped
            .report_if_wiped(from, &self.local, &mut self.actions);
    }

    /// Handles a connection to a node that belongs to no cluster. If that node is a wiped member,
    /// it is told that its cluster exists, so that it does not bootstrap another one.
    ///
    /// The wiped node's `cluster` setting may not list the other members. And if only learners are
    /// left, there is no leader or candidate that would tell it.
    pub fn on_node_without_cluster(&mut self, node: MemberId, boot: Boot, release: Release) {
        // Record the node's release, because a wiped standby is added again only if it supports the
        // active versions.
        self.record_peer_release(node, boot, release);

        if wiped_member(node, &self.local).is_some()
            && let Some(status) = self.local.status()
        {
            announce_to(
                &status,
                std::iter::once(node.node),
                &self.local,
                &mut self.actions,
            );
            // Report each new data directory only once, also if the node connects again.
            if !self.wiped.is_known_as_wiped(node) {
                self.wiped
                    .report_if_wiped(node, &self.local, &mut self.actions);
            }
        }
    }

    /// Sends this node's hello when it is due, and starts the cluster once all nodes agree.
    pub(super) fn continue_bootstrap(&mut self) {
        let ClusterPhase::Bootstrapping(bootstrap) = &mut self.local.phase else {
            panic!("the bootstrap is in progress");
        };

        if let Some(hello) = bootstrap.next_hello() {
            let me = self.local.identity.member.node;
            for &to in bootstrap
                .initial_members()
                .keys()
                .filter(|node| **node != me)
            {
                let message = BootstrapMessage::Hello(hello.clone());
                self.actions.send(to, PeerMessage::Bootstrap(message));
            }
        }

        // Start the cluster only after sending the hello, which holds the promise that the others
        // need.
        if let Verdict::Bootstrap(initial_membership) = bootstrap.verdict() {
            self.bootstrap(initial_membership);
        }
    }

    /// Starts the cluster with its first membership. The core sends nothing before that is durable.
    fn bootstrap(&mut self, initial_membership: Membership) {
        let ClusterPhase::Bootstrapping(bootstrap) = &self.local.phase else {
            panic!("a node starts at most one cluster");
        };
        let restored = bootstrap.restored();

        // All nodes get the same id, because it is a hash of the first membership.
        self.local.identity.cluster = cluster_id(&initial_membership);
        if let Some(restored) = restored {
            return self.write_restored_state(&restored, initial_membership);
        }

        let core = Raft::bootstrap(
            self.local.config.core.clone(),
            self.local.identity,
            initial_membership.clone(),
        );
        self.start_core(core, initial_membership);
    }

    fn start_core(&mut self, core: Result<Raft, StartError>, initial_membership: Membership) {
        match core {
            Ok(mut core) => {
                // The first election should come soon, but after the others have started their
                // cores.
                core.leader_presumed_dead(self.local.config.core.heartbeat_ticks);
                self.local.phase = ClusterPhase::Formed(Box::new(MemberState {
                    core,
                    initial_membership: Some(initial_membership),
                    is_durable: false,
                }));
                self.addresses.refresh(&self.local, &mut self.actions);
            }
            Err(error) => self.fail(Fatal::Bootstrap(error)),
        }
    }

    /// Writes the state of a backup, which the state machine holds, as the first snapshot of the
    /// new cluster. All nodes write the same bytes.
    fn write_restored_state(&mut self, restored: &RestoredState, initial_membership: Membership) {
        let last = restored.file.last;
        let head = SnapshotHead {
            cluster: self.local.identity.cluster,
            snapshot: Snapshot {
                last,
                membership: without_formation_time(&initial_membership),
                membership_at: last,
            },
            initial_membership,
        };

        // The core starts only when this snapshot is durable, because its log continues from it.
        self.local.phase = ClusterPhase::RestoringBackup(Box::new(head.clone()));
        self.take_snapshot(head, GarbagePolicy::RemoveSome);
    }

    /// Whether the next durable snapshot is the first one of a restored cluster.
    pub(super) fn is_restoring(&self) -> bool {
        matches!(self.local.phase, ClusterPhase::RestoringBackup(_))
    }

    /// Starts the core once the first snapshot of a restored cluster is durable. Stops the node if
    /// the snapshot could not be written.
    pub(super) fn on_restored_state_written(&mut self, last: LogId, written: bool) {
        let ClusterPhase::RestoringBackup(head) = &self.local.phase else {
            panic!("the node is writing a restored state");
        };

        let SnapshotHead {
            initial_membership,
            snapshot,
            ..
        } = (**head).clone();
        assert_eq!(snapshot.last, last, "it is the only snapshot so far");
        if !written {
            return self.fail(Fatal::NoInitialSnapshot(snapshot.last));
        }

        let core = Raft::bootstrap_from(
            self.local.config.core.clone(),
            self.local.identity,
            snapshot,
        );
        self.start_core(core, initial_membership);
    }

    /// The first membership of the cluster, once this node knows it.
    #[must_use]
    pub fn initial_membership(&self) -> Option<&Membership> {
        let ClusterPhase::Formed(member) = &self.local.phase else {
            return None;
        };
        member.initial_membership.as_ref()
    }

    /// The head of a backup of the present state. None until the node has applied an entry of its
    /// cluster.
    #[must_use]
    pub fn backup_head(&self) -> Option<SnapshotHead> {
        let ClusterPhase::Formed(member) = &self.local.phase else {
            return None;
        };
        Some(SnapshotHead {
            cluster: self.local.identity.cluster,
            initial_membership: member.initial_membership.clone()?,
            snapshot: tuning::snapshot_at(&member.core, self.local.applied)?,
        })
    }
}
