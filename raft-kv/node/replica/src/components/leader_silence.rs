//! Presumes that the leader is dead when its machine falls silent, well before the election timeout.
//!
//! A machine that freezes, loses power or is cut off closes no connections. But a leader is also
//! silent while its node loop applies a large command, and its successor would be just as busy. So
//! a follower goes in two steps:
//!
//! 1. After an unusual silence, it opens a new connection to the leader. Another thread than the
//!    node loop answers that. If it does, only the election timeout counts.
//! 2. If the connection stays silent for as long again, plus the round trips of a handshake, the
//!    follower campaigns, and grants pre-votes. So a quorum must have come to the same conclusion.
//!
//! A silence is unusual if it is longer than all recent ones from which a leader has returned. So
//! each false alarm, and each near miss, makes this node more patient for some minutes.

use raft_core::{NodeId, RoleName};

use super::pings::Pings;
use super::{LocalNode, Outbox};
use crate::ticks::ticks_to_millis;
use crate::{Action, Notice};

/// No silence below this time is unusual, because any process may wait that long for a CPU.
const USUAL_SILENCE_MIN_MS: u64 = 150;
/// The round trips until a node has answered a new connection: TCP, TLS and the hello.
const HANDSHAKE_ROUND_TRIPS: u64 = 3;
/// How long a follower waits before it campaigns, so that the others come to the same conclusion.
const CAMPAIGN_DELAY_TICKS: u32 = 3;
/// The longest silence shrinks by one millisecond in this many: by 300 ms in ten minutes.
const FORGETTING_RATIO: u64 = 2000;

/// Watches the silence of the leader on a follower. All times are those of [`Pings::awake_ms`].
#[derive(Debug, Default)]
pub(crate) struct LeaderSilence {
    watched: Option<WatchedLeader>,
    /// The last leader whose silence was unusual, until it returns. It may no longer lead by then.
    missed: Option<Silence>,
    /// The longest recent silence from which a leader has returned, and when it did.
    longest_ms: u64,
    longest_ended_at_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct WatchedLeader {
    node: NodeId,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// A message has arrived. It counts from the next tick, because the clock may be behind.
    Heard,
    Silent {
        since_ms: u64,
    },
    /// A new connection is being opened.
    Checking {
        since_ms: u64,
    },
    /// The check has ended, with or without an answer. Nothing is due until the next message.
    Checked,
}

#[derive(Clone, Copy, Debug)]
struct Silence {
    node: NodeId,
    since_ms: u64,
}

impl LeaderSilence {
    /// Records any message from a verified peer.
    pub(crate) fn record_message(&mut self, from: NodeId, pings: &Pings, local: &LocalNode) {
        self.learn_from_return(from, pings.awake_ms, pings, local);
        if let Some(watched) = &mut self.watched
            && watched.node == from
        {
            watched.stage = Stage::Heard;
        }
    }

    /// Records that a peer has answered the connection of an [`Action::CheckProcess`].
    pub(crate) fn record_answer(&mut self, from: NodeId, pings: &Pings, local: &LocalNode) {
        // The round trips of the handshake were no silence.
        let handshake_ms = handshake_ms(from, pings).unwrap_or_default();
        let returned_at_ms = pings.awake_ms.saturating_sub(handshake_ms);
        self.learn_from_return(from, returned_at_ms, pings, local);

        if let Some(watched) = &mut self.watched
            && watched.node == from
            && matches!(watched.stage, Stage::Checking { .. })
        {
            watched.stage = Stage::Checked;
        }
    }

    /// Records that the process of a peer has ended. If it restarts soon, that was no false alarm.
    pub(crate) fn record_disconnect(&mut self, from: NodeId) {
        if self.missed.is_some_and(|missed| missed.node == from) {
            self.missed = None;
        }
        if let Some(watched) = &mut self.watched
            && watched.node == from
        {
            watched.stage = Stage::Checked;
        }
    }

    fn learn_from_return(&mut self, node: NodeId, at_ms: u64, pings: &Pings, local: &LocalNode) {
        let Some(missed) = self.missed.filter(|missed| missed.node == node) else {
            return;
        };
        self.missed = None;

        // After two election timeouts, any follower would have campaigned. That was a real failure.
        let silent_ms = at_ms.saturating_sub(missed.since_ms);
        let timeout_ms = ticks_to_millis(local.timeouts_to_ticks(1));
        if silent_ms < 2 * timeout_ms {
            // At half of the timeout, the alarm already comes no sooner than an ordinary election.
            let longest_ms = silent_ms.max(self.usual_ms(pings, local));
            self.longest_ms = longest_ms.min(timeout_ms / 2);
            self.longest_ended_at_ms = pings.awake_ms;
        }
    }

    /// Takes the step that is due. Call this after [`Pings::tick`].
    pub(crate) fn tick(&mut self, pings: &Pings, local: &mut LocalNode, out: &mut impl Outbox) {
        let Some(node) = leader_to_watch(local) else {
            self.watched = None;
            return;
        };

        let now_ms = pings.awake_ms;
        let is_due = self
            .due_at_ms(pings, local)
            .is_some_and(|at_ms| now_ms >= at_ms);
        let stage = match self.watched {
            Some(watched) if watched.node == node => watched.stage,
            _ => Stage::Heard,
        };

        let stage = match stage {
            Stage::Heard => Stage::Silent { since_ms: now_ms },
            Stage::Silent { since_ms } if is_due => {
                self.missed = Some(Silence { node, since_ms });
                out.push(Action::CheckProcess(node));
                Stage::Checking { since_ms }
            }
            Stage::Checking { since_ms } if is_due => {
                let silent_ms = now_ms - since_ms;
                out.notify(Notice::LeaderSilent { node, silent_ms });
                local.core_mut().leader_presumed_dead(CAMPAIGN_DELAY_TICKS);
                Stage::Checked
            }
            unchanged => unchanged,
        };
        self.watched = Some(WatchedLeader { node, stage });
    }

    /// The ticks until the next step is due.
    pub(crate) fn ticks_until_deadline(&self, pings: &Pings, local: &LocalNode) -> u32 {
        let Some(at_ms) = self.due_at_ms(pings, local) else {
            return u32::MAX;
        };
        let ticks = at_ms
            .saturating_sub(pings.awake_ms)
            .div_ceil(ticks_to_millis(1));
        u32::try_from(ticks).unwrap_or(u32::MAX)
    }

    fn due_at_ms(&self, pings: &Pings, local: &LocalNode) -> Option<u64> {
        let WatchedLeader { node, stage } = self.watched?;
        match stage {
            Stage::Heard => Some(pings.awake_ms),
            Stage::Silent { since_ms } => Some(since_ms + self.usual_ms(pings, local)),
            Stage::Checking { since_ms } => {
                Some(since_ms + 2 * self.usual_ms(pings, local) + handshake_ms(node, pings)?)
            }
            Stage::Checked => None,
        }
    }

    /// The longest silence of a leader that is not unusual.
    fn usual_ms(&self, pings: &Pings, local: &LocalNode) -> u64 {
        let forgotten_ms = (pings.awake_ms - self.longest_ended_at_ms) / FORGETTING_RATIO;
        let heartbeat_ms = ticks_to_millis(local.config.core.heartbeat_ticks.into());
        // Whoever raises the election timeout expects longer pauses.
        let timeout_ms = ticks_to_millis(local.timeouts_to_ticks(1));

        USUAL_SILENCE_MIN_MS
            .max(heartbeat_ms * 3 / 2)
            .max(timeout_ms * 15 / 100)
            .max(self.longest_ms.saturating_sub(forgotten_ms))
    }
}

/// How long `node` needs to answer a new connection. `None` before its first pong.
fn handshake_ms(node: NodeId, pings: &Pings) -> Option<u64> {
    Some(HANDSHAKE_ROUND_TRIPS * pings.round_trip_ms(node)?)
}

/// The leader, if this node follows one and could take part in its replacement.
fn leader_to_watch(local: &LocalNode) -> Option<NodeId> {
    let raft = local.raft()?;
    if raft.role() != RoleName::Follower || !raft.membership().is_voter(local.me()) {
        return None;
    }
    raft.leader()
}

#[cfg(test)]
mod tests {
    use raft_core::Index;

    use super::*;
    use crate::components::peer_addresses::PeerAddresses;
    use crate::components::testing::{Actions, Cluster, member};
    use crate::wire::PingMessage;

    const LEADER: NodeId = NodeId(1);

    /// Node 2, which follows node 1. Only the clock of its pings advances.
    struct Follower {
        cluster: Cluster,
        pings: Pings,
        silence: LeaderSilence,
    }

    /// After how many milliseconds of a silence the follower has taken each step.
    #[derive(Debug, Default, PartialEq)]
    struct Steps {
        check: Option<u64>,
        alarm: Option<u64>,
    }

    impl Follower {
        fn at_round_trip(round_trip_ms: u64) -> Self {
            let mut cluster = Cluster::new();
            let local = cluster.follower();
            let mut pings = Pings::default();
            let mut out = Actions::new();
            pings.send_pings(&[member(1)], Index(1), local, &mut out);

            local.now_ticks += round_trip_ms / 10;
            let pong = PingMessage::Pong {
                boot: 1,
                sent_ms: 0,
                silences: Vec::new(),
            };
            pings.receive(member(1), pong, &PeerAddresses::default(), local, &mut out);

            let mut follower = Self {
                cluster,
                pings,
                silence: LeaderSilence::default(),
            };
            follower.hear_leader();
            follower
        }

        fn hear_leader(&mut self) {
            let local = self.cluster.follower();
            self.silence.record_message(LEADER, &self.pings, local);
            self.silence.tick(&self.pings, local, &mut Actions::new());
        }

        /// Lets `ms` pass without a message. The follower wakes only at its deadlines, and for the
        /// ordinary rounds of the node loop.
        fn wait(&mut self, ms: u64) -> Steps {
            let local = self.cluster.follower();
            let began_ms = self.pings.awake_ms;
            let mut steps = Steps::default();
            while self.pings.awake_ms < began_ms + ms {
                let ticks = self.silence.ticks_until_deadline(&self.pings, local);
                self.pings.tick(ticks.clamp(1, 5), local);

                let mut out = Actions::new();
                self.silence.tick(&self.pings, local, &mut out);
                let at_ms = Some(self.pings.awake_ms - began_ms);
                match out.pop_front() {
                    Some(Action::CheckProcess(LEADER)) => steps.check = at_ms,
                    Some(Action::Notice(Notice::LeaderSilent { .. })) => steps.alarm = at_ms,
                    other => assert!(other.is_none()),
                }
            }
            steps
        }

        fn silence_and_return(&mut self, ms: u64) -> Steps {
            let steps = self.wait(ms);
            self.hear_leader();
            steps
        }
    }

    #[test]
    fn silent_leader_is_checked_and_then_presumed_dead() {
        for (round_trip_ms, alarm_ms) in [(0, 300), (100, 600), (300, 1200)] {
            let steps = Follower::at_round_trip(round_trip_ms).wait(2000);

            assert_eq!(steps.check, Some(150));
            assert_eq!(steps.alarm, Some(alarm_ms));
        }
    }

    #[test]
    fn busy_leader_that_answers_the_check_is_left_to_the_election_timeout() {
        let mut follower = Follower::at_round_trip(100);
        follower.wait(450);

        let local = follower.cluster.follower();
        (follower.silence).record_answer(LEADER, &follower.pings, local);

        assert_eq!(follower.silence_and_return(800), Steps::default());
        assert_eq!(follower.wait(1000).alarm, Some(600));
    }

    #[test]
    fn false_alarm_makes_the_follower_more_patient_for_some_minutes() {
        let mut follower = Follower::at_round_trip(0);
        assert_eq!(follower.silence_and_return(1700).alarm, Some(300));
        assert_eq!(follower.silence_and_return(400), Steps::default());

        for _ in 0..12 * 60 * 10 {
            assert_eq!(follower.silence_and_return(100), Steps::default());
        }
        assert_eq!(follower.wait(1000).alarm, Some(300));
    }

    #[test]
    fn real_failures_do_not_slow_the_next_failover() {
        let mut follower = Follower::at_round_trip(0);
        follower.silence_and_return(2000);
        assert_eq!(follower.wait(500).alarm, Some(300));

        follower.silence.record_disconnect(LEADER);
        follower.silence_and_return(500);
        assert_eq!(follower.wait(500).alarm, Some(300));
    }

    #[test]
    fn only_a_quorum_of_followers_deposes_the_leader() {
        for (suspicious, role) in [
            (&[1][..], RoleName::PreCandidate),
            (&[1, 2], RoleName::Leader),
        ] {
            let mut cluster = Cluster::new();
            cluster.dead_node = Some(LEADER);
            for &index in suspicious {
                let core = cluster.nodes[index].core_mut();
                core.leader_presumed_dead(CAMPAIGN_DELAY_TICKS);
            }

            cluster.follower().tick(CAMPAIGN_DELAY_TICKS + 1);
            cluster.settle();

            assert_eq!(cluster.follower().role(), role);
        }
    }
}
