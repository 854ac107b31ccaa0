//! Pings between members, which show which members each voter can reach. The results are used for
//! [`standby`](super::standby) replacement, for leadership transfers, for the survey after a
//! restart, and for the [failure tolerance](super::voter_health).
//!
//! In Raft, followers talk only to the leader. So each voter pings the other voters, and the
//! learners that may replace one. A pong says how long each of these members has been silent for
//! the pong's sender. The leader therefore knows what the other voters see, and neither a new
//! leader nor a restarted node has to start counting again.
//!
//! Any pong shows that a member is alive. [`link_quality`] decides whether the link to it is also
//! good enough to count on.

mod link_quality;

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::{Incarnation, Index, MemberId, Membership, NodeId, repair};
use raft_node_protocol::Problem;

pub(crate) use self::link_quality::ProbeOutcome;
use self::link_quality::{LinkClock, LinkQuality};
use super::peer_addresses::PeerAddresses;
use super::peer_filter::listens_to;
use super::{LocalNode, Outbox};
use crate::ticks::{ticks_in, ticks_to_millis};
use crate::wire::{FetchMessage, PeerMessage, PingMessage};

/// The size of the padding before a probe. It is well above the MTU of Ethernet.
const PROBE_PADDING: &[u8] = &[0; 4 << 10];
/// The bit that marks the send time of a probe, and so its pong. All ticks are even milliseconds.
const PROBE_MARK: u64 = 1;

/// The reachability of the other members, as this node has learned it from pings.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    /// The time since the start, without the time in which the process was suspended. A node that
    /// could not receive must not count its peers as silent.
    pub(crate) awake_ms: u64,
    next_ping_at_ms: u64,
    peers: BTreeMap<MemberId, PingedPeer>,
    /// The last index of the log at the previous ping.
    last_index: Option<Index>,
    /// When this node last received entries or a chunk of a snapshot.
    progress_at_ms: Option<u64>,
}

/// A member that this node pings.
#[derive(Debug, Default)]
struct PingedPeer {
    /// When the member last responded, or when this node began to ping it.
    responded_at_ms: u64,
    /// The send time of the newest ping that the member has responded to. Unlike `awake_ms`, this
    /// time includes suspensions.
    acked_ping_sent_ms: Option<u64>,
    /// How long each peer has not responded to this member, according to the member's newest pong,
    /// as `(node, incarnation, silent_ms)`.
    silences: Vec<(u64, u64, u64)>,
    /// When this node began to ping the member.
    first_ping_at_ms: u64,
    link: LinkQuality,
}

impl PingedPeer {
    /// How long `member` has been silent for this peer, according to the peer's newest pong.
    fn reported_silence_ms(&self, member: MemberId) -> Option<u64> {
        let id = (member.node.0, member.incarnation.0);
        let mut silences = self.silences.iter();
        let (.., silent_ms) =
            silences.find(|(node, incarnation, _)| (*node, *incarnation) == id)?;
        Some(*silent_ms)
    }
}

impl Pings {
    /// Records that this node has received entries or snapshot data, so its repair makes progress.
    pub(crate) fn record_repair_progress(&mut self) {
        self.progress_at_ms = Some(self.awake_ms);
    }

    /// How long `member` has not responded to pings. `None` if this node does not ping it.
    pub(crate) fn silent_ms(&self, member: MemberId) -> Option<u64> {
        Some(self.awake_ms - self.peers.get(&member)?.responded_at_ms)
    }

    /// The round-trip time of the newest ping to `node`. `None` before its first pong.
    pub(crate) fn round_trip_ms(&self, node: NodeId) -> Option<u64> {
        let (_, peer) = self.peers.iter().find(|(member, _)| member.node == node)?;
        peer.acked_ping_sent_ms?;
        Some(peer.link.round_trip_ms())
    }

    /// Advances the clock, and returns whether the next pings are due.
    pub(crate) fn tick(&mut self, elapsed_ticks: u32, local: &LocalNode) -> bool {
        // Cap the time at twice the longest sleep. A sleep always ends slightly late, so only a
        // longer gap is a suspension.
        self.awake_ms += ticks_to_millis(elapsed_ticks.min(2 * local.sleep_ticks_max()).into());

        let is_due = self.awake_ms >= self.next_ping_at_ms;
        if is_due {
            self.next_ping_at_ms = self.awake_ms + ping_interval_ms(local);
        }
        is_due
    }

    /// Makes the next pings due now, so that a new member or connection is confirmed soon.
    pub(crate) fn ping_soon(&mut self) {
        self.next_ping_at_ms = self.awake_ms;
        for peer in self.peers.values_mut() {
            peer.link.probe_soon();
        }
    }

    /// Records that the connection for bulk data to `node` has broken, or has failed to open.
    pub(crate) fn record_lost_bulk_connection(&mut self, node: NodeId, local: &LocalNode) {
        let mut peers = self.peers.iter_mut();
        if let Some((_, peer)) = peers.find(|(member, _)| member.node == node) {
            peer.link
                .record_lost_connection(peer.acked_ping_sent_ms, link_clock(local));
        }
    }

    /// Pings `members`, and forgets all other members. `last_index` is the last index of the log.
    pub(crate) fn send_pings(
        &mut self,
        members: &[MemberId],
        last_index: Index,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        if (self.last_index.replace(last_index)).is_some_and(|before| before < last_index) {
            self.record_repair_progress();
        }

        self.peers.retain(|member, _| members.contains(member));

        let boot = local.identity.boot.0;
        let clock = link_clock(local);
        for &member in members {
            let peer = self.peers.entry(member).or_insert(PingedPeer {
                responded_at_ms: self.awake_ms,
                first_ping_at_ms: self.awake_ms,
                ..PingedPeer::default()
            });

            if self.awake_ms - peer.responded_at_ms >= silence_threshold_ms(local) {
                peer.link.record_silence();
            }

            let ping = |sent_ms| PingMessage::Ping { boot, sent_ms };
            out.send(member.node, PeerMessage::Ping(ping(clock.now_ms)));

            // The connection keeps the order, so the pong proves that the padding has arrived.
            if peer.link.take_due_probe(clock) {
                let padding = FetchMessage::padding(PROBE_PADDING);
                let probe = ping(clock.now_ms | PROBE_MARK);
                out.send(member.node, PeerMessage::Fetch(padding));
                out.send(member.node, PeerMessage::BulkPing(probe));
            }
        }
    }

    /// Handles a ping or a pong. `from` is the node that the connection's handshake named.
    pub(crate) fn receive(
        &mut self,
        from: MemberId,
        message: PingMessage,
        addresses: &PeerAddresses,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        match message {
            PingMessage::Ping { boot, sent_ms } => {
                self.respond_to_ping(from, boot, sent_ms, addresses, local, out);
            }
            PingMessage::Pong {
                boot,
                sent_ms,
                silences,
            } => {
                // Ignore a pong from another incarnation: a node with a new data directory does not
                // speak for the member with its id.
                let Some(peer) = self.peers.get_mut(&from) else {
                    return;
                };
                peer.responded_at_ms = self.awake_ms;

                // A pong for an earlier boot, or an overtaken one, shows only that the member is
                // alive.
                if boot != local.identity.boot.0 {
                    return;
                }
                let clock = link_clock(local);
                if sent_ms & PROBE_MARK != 0 {
                    peer.link.record_probe_response(clock);
                } else if peer.acked_ping_sent_ms.is_none_or(|at_ms| sent_ms > at_ms) {
                    let sent_ms = sent_ms.min(clock.now_ms);
                    peer.acked_ping_sent_ms = Some(sent_ms);
                    peer.link.record_pong(sent_ms, clock);
                    peer.silences = silences;
                }
            }
        }
    }

    fn respond_to_ping(
        &self,
        from: MemberId,
        boot: u64,
        sent_ms: u64,
        addresses: &PeerAddresses,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(raft) = local.raft() else {
            return;
        };

        // A corrupt node whose repair makes no progress is as useless as a dead one, so it sends no
        // pong.
        let is_recent = |at_ms| self.awake_ms - at_ms < silence_threshold_ms(local);
        let is_stuck = repair::claim(raft).is_some() && !self.progress_at_ms.is_some_and(is_recent);
        if is_stuck || local.is_stopped || !listens_to(from.node, addresses, local) {
            return;
        }

        let clock = link_clock(local);
        let is_for_leader = raft.leader() == Some(from.node);
        let silences = self.peers.iter().map(|(member, peer)| {
            // Count silence from the next ping, because no response was expected before then.
            let expected_at_ms = peer.responded_at_ms + ping_interval_ms(local);
            let mut silent_ms = self.awake_ms.saturating_sub(expected_at_ms);

            // Report just enough silence that the leader does not count on an unusable link. Only a
            // much longer one gets a member replaced. A new link first has time to prove itself.
            let is_new = self.awake_ms - peer.first_ping_at_ms < clock.election_timeout_ms;
            if is_for_leader && !is_new && !peer.link.is_usable(clock) {
                silent_ms = silent_ms.max(clock.election_timeout_ms);
            }
            (member.node.0, member.incarnation.0, silent_ms)
        });
        let message = PingMessage::Pong {
            boot,
            sent_ms,
            silences: silences.collect(),
        };
        out.send(from.node, PeerMessage::Ping(message));
    }

    /// Tells the core how long the other members have been silent for `reporter`.
    pub(crate) fn report_silent_times_to_core(&self, reporter: MemberId, local: &mut LocalNode) {
        let Some(peer) = self.peers.get(&reporter) else {
            return;
        };

        let mut silences = Vec::new();
        for &(node, incarnation, silent_ms) in &peer.silences {
            let member = MemberId {
                node: NodeId(node),
                incarnation: Incarnation(incarnation),
            };
            silences.push((member, ticks_in(Duration::from_millis(silent_ms))));
        }

        if let Some(core) = local.raft_mut() {
            repair::report_silences(core, reporter, &silences);
        }
    }

    /// Whether `member` has responded to a recent ping.
    pub(crate) fn is_responsive(&self, member: MemberId, local: &LocalNode) -> bool {
        let peer = self.peers.get(&member);
        let asked_at_ms = peer.and_then(|peer| peer.acked_ping_sent_ms);
        asked_at_ms.is_some_and(|at_ms| {
            ticks_to_millis(local.now_ticks) - at_ms < silence_threshold_ms(local)
        })
    }

    /// Whether the link from `reporter` to `member` is [usable](link_quality). This node knows that
    /// of its own links, and the leader also from a recent pong of `reporter`.
    pub(crate) fn is_link_usable(
        &self,
        reporter: MemberId,
        member: MemberId,
        local: &LocalNode,
    ) -> bool {
        let clock = link_clock(local);
        if reporter == local.me() {
            let peer = self.peers.get(&member);
            return peer.is_some_and(|peer| peer.link.is_usable(clock));
        }

        let reported_ms = self
            .peers
            .get(&reporter)
            .and_then(|peer| peer.reported_silence_ms(member));
        self.is_responsive(reporter, local)
            && reported_ms.is_some_and(|ms| ms < clock.election_timeout_ms)
    }

    /// What has become of this node's last large packets to `member`.
    pub(crate) fn last_probe(&self, member: MemberId) -> ProbeOutcome {
        let peer = self.peers.get(&member);
        peer.map_or_default(|peer| peer.link.last_probe())
    }

    /// Says why the links to members that still respond are not usable.
    pub(crate) fn link_problems(&self, local: &LocalNode) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (MemberId { node, .. }, peer) in &self.peers {
            if self.awake_ms - peer.responded_at_ms >= silence_threshold_ms(local) {
                continue;
            }

            if let Some(round_trip_ms) = peer.link.slow_round_trip_ms() {
                let max_ms = link_clock(local).round_trip_max_ms();
                problems.push(Problem::other(format!(
                    "a round trip to node {node} takes {round_trip_ms} ms, but elections are reliable only up to {max_ms} ms; fix the link, or raise the election timeout"
                )));
            } else if peer.link.loses_large_packets() {
                problems.push(Problem::other(format!(
                    "small packets reach node {node}, but large ones do not; check the MTU of the link"
                )));
            }
        }
        problems
    }

    /// How long `member` has been silent in milliseconds, as seen by each responsive voter and by
    /// this node.
    pub(crate) fn silence_reports_ms(
        &self,
        member: MemberId,
        membership: &Membership,
        local: &LocalNode,
    ) -> impl Iterator<Item = u64> {
        let peers = self.peers.iter();
        let voters = peers.filter(|(voter, _)| {
            membership.is_voter(**voter) && self.is_responsive(**voter, local)
        });
        let reported = voters.filter_map(move |(_, peer)| peer.reported_silence_ms(member));
        reported.chain(self.silent_ms(member))
    }
}

/// The time without a pong after which a member counts as silent. It spans four pings.
pub(crate) fn silence_threshold_ms(local: &LocalNode) -> u64 {
    2 * ticks_to_millis(local.timeouts_to_ticks(1))
}

fn link_clock(local: &LocalNode) -> LinkClock {
    LinkClock {
        now_ms: ticks_to_millis(local.now_ticks),
        election_timeout_ms: ticks_to_millis(local.timeouts_to_ticks(1)),
    }
}

fn ping_interval_ms(local: &LocalNode) -> u64 {
    silence_threshold_ms(local) / 4
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Action;
    use crate::components::testing::{
        Actions, ELECTION_TIMEOUT_TICKS, corrupt_node, member, node, take_action_summaries, voters,
    };

    #[test]
    fn process_suspension_does_not_count_as_peer_silence() {
        let local = node(1);
        let mut pings = Pings::default();
        pings.send_pings(&[member(2)], Index(1), &local, &mut Actions::new());

        pings.tick(100 * ELECTION_TIMEOUT_TICKS, &local);
        assert_eq!(pings.silent_ms(member(2)), Some(100));
        assert_eq!(pings.silent_ms(member(3)), None);
    }

    #[test]
    fn pong_for_an_earlier_boot_proves_liveness_but_its_silences_are_ignored() {
        let local = node(1);
        let membership = voters(&[1, 2, 3]);
        let mut pings = Pings::default();
        let mut out = Actions::new();
        pings.send_pings(&[member(2)], Index(1), &local, &mut out);
        pings.tick(5, &local);

        let mut receive_pong = |boot| {
            let pong = PingMessage::Pong {
                boot,
                sent_ms: 0,
                silences: vec![(3, 3, 700)],
            };
            pings.receive(member(2), pong, &PeerAddresses::default(), &local, &mut out);
            assert_eq!(pings.silent_ms(member(2)), Some(0));
            pings
                .silence_reports_ms(member(3), &membership, &local)
                .next()
        };
        assert_eq!(receive_pong(0), None);
        assert_eq!(receive_pong(1), Some(700));
    }

    #[test]
    fn link_is_usable_only_after_the_pong_for_a_probe() {
        let local = node(1);
        let mut pings = Pings::default();
        let mut out = Actions::new();
        pings.send_pings(&[member(2)], Index(1), &local, &mut out);

        let mut usable_after_each_pong = Vec::new();
        for action in std::mem::take(&mut out) {
            let Action::Send { message, .. } = action else {
                panic!("pings only send messages");
            };
            let (kind, body) = message.encode();
            let received = PeerMessage::decode(kind, body.concat().into()).unwrap();
            if let PeerMessage::Ping(PingMessage::Ping { boot, sent_ms }) = received {
                let pong = PingMessage::Pong {
                    boot,
                    sent_ms,
                    silences: Vec::new(),
                };
                pings.receive(member(2), pong, &PeerAddresses::default(), &local, &mut out);
                usable_after_each_pong.push(pings.is_link_usable(member(1), member(2), &local));
            }
        }
        assert_eq!(usable_after_each_pong, [false, true]);
    }

    #[test]
    fn corrupt_node_responds_to_pings_only_while_its_repair_makes_progress() {
        let local = corrupt_node(raft_core::LogId::new(5, 2));
        let mut pings = Pings::default();
        let mut out = Actions::new();

        pings.respond_to_ping(member(2), 1, 0, &PeerAddresses::default(), &local, &mut out);
        assert!(out.is_empty());

        pings.record_repair_progress();
        pings.respond_to_ping(member(2), 1, 0, &PeerAddresses::default(), &local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["send to 2"]);
    }
}
