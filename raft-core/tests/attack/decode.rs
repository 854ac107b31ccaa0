//! Turns bytes into inputs, for the fuzzer and the property tests. All bytes are valid, and small
//! changes of them cause small changes of the inputs.
//!
//! After a change to this file, the inputs in `raft-core/fuzz/corpus` describe different runs.
//! Together they must still reach each event that `raft-core/tests/hostile.rs` lists. If they do
//! not, make a new corpus with `cargo +nightly fuzz run attack -- -max_len=600` and
//! `cargo +nightly fuzz cmin attack`.

use bytes::Bytes;
use raft_core::*;

use super::{CLUSTER, Fetched, Input, member};

/// The most inputs in a run, so that it stays short.
const INPUTS_MAX: usize = 400;

/// The remaining bytes, followed by zeros.
struct FuzzBytes<'a>(&'a [u8]);

impl FuzzBytes<'_> {
    fn byte(&mut self) -> u8 {
        let (first, rest) = self.0.split_first().unwrap_or((&0, &[]));
        self.0 = rest;
        *first
    }

    fn below(&mut self, bound: u8) -> u8 {
        self.byte() % bound
    }

    /// Usually returns a small number, so that numbers repeat. Rarely returns a huge one.
    fn number(&mut self) -> u64 {
        match self.byte() {
            255 => u64::MAX,
            254 => 1 << 62,
            253 => (1 << 62) - 1,
            small => u64::from(small % 14),
        }
    }

    fn index(&mut self) -> Index {
        Index(self.number())
    }

    fn log_id(&mut self) -> LogId {
        LogId::new(self.number(), self.number())
    }

    fn member(&mut self) -> MemberId {
        let node = u64::from(self.below(6));
        let incarnation = if self.below(6) == 0 { 9 } else { node };
        member(node, incarnation)
    }

    fn membership(&mut self) -> Membership {
        let set = self.byte();
        let nodes = (1..=5).filter(|node| set >> (node - 1) & 1 == 1);
        let voters: Vec<NodeId> = nodes.map(NodeId).collect();
        let outgoing = self.byte();
        let half: Vec<NodeId> = if outgoing < 128 {
            Vec::new()
        } else {
            (1..=5)
                .filter(|node| outgoing >> (node - 1) & 1 == 1)
                .map(NodeId)
                .collect()
        };
        let demoted = half
            .iter()
            .filter(|node| !voters.contains(node))
            .take(self.below(3).into())
            .copied()
            .collect();
        // The other bits of the set add promotable learners, a replaced voter and a removed node.
        let [promotes, replaces, removes] = [5, 6, 7].map(|bit| set >> bit & 1 == 1);
        let learns = |node| !voters.contains(&NodeId(node)) && !half.contains(&NodeId(node));
        let described = |node| Member {
            promote: promotes && learns(node),
            ..Member::new(Incarnation(node), Bytes::new())
        };
        let replaced = voters
            .last()
            .filter(|node| replaces && !half.is_empty() && !half.contains(node));
        let parts = MembershipParts {
            members: (1..=5)
                .map(|node| (NodeId(node), described(node)))
                .collect(),
            replaced: Vec::from_iter(replaced.map(|node| member(node.0, 9))),
            removed: Vec::from_iter(removes.then_some(NodeId(6))),
            voters,
            outgoing: half,
            demoted,
        };
        Membership::from_parts(parts).unwrap_or_else(|_| super::empty_membership())
    }

    fn payload(&mut self) -> Payload {
        match self.below(4) {
            0 => Payload::Noop,
            1 => Payload::Membership(self.membership()),
            _ => Payload::Command(Bytes::from_static(b"x")),
        }
    }

    /// Returns entries after `prev`. Sometimes they have gaps.
    fn entries(&mut self, prev: LogId) -> Vec<Entry> {
        let mut at = prev;
        let count = self.below(4);
        (0..count)
            .map(|_| {
                let shape = self.byte();
                at = match shape {
                    250.. => self.log_id(),
                    _ => LogId::new(
                        at.index.0.saturating_add(1),
                        at.term.0.saturating_add(u64::from(shape % 2)).max(1),
                    ),
                };
                let payload = self.payload();
                Entry { id: at, payload }
            })
            .collect()
    }

    fn message(&mut self) -> Message {
        let id = RequestId {
            boot: Boot(1 + u64::from(self.below(3))),
            number: u64::from(self.byte()),
        };
        let granted = self.below(2) == 1;
        match self.below(14) {
            0 => Message::PreVote {
                id,
                last: self.log_id(),
            },
            1 => Message::PreVoteResponse { id, granted },
            2 => Message::RequestVote {
                id,
                last: self.log_id(),
                transfer: granted,
            },
            3 => Message::RequestVoteResponse { id, granted },
            4..=6 => {
                let prev = self.log_id();
                Message::AppendEntries {
                    id,
                    prev,
                    entries: self.entries(prev).into(),
                    commit: self.index(),
                }
            }
            7 => Message::AppendEntriesResponse {
                id,
                result: match self.below(4) {
                    0 => AppendResult::Matched(self.index()),
                    1 => AppendResult::Full(self.index()),
                    kind => AppendResult::Conflict {
                        prev: self.index(),
                        hint: self.log_id(),
                        has_claim: kind == 3,
                    },
                },
            },
            8 => Message::Heartbeat {
                id,
                commit: self.index(),
            },
            9 => Message::HeartbeatResponse {
                id,
                match_index: self.index(),
                full: granted,
                unusable: id.number % 2 == 1,
                stalls: stalls(id.number),
                delays: delays(id.number),
            },
            10 if id.number % 4 == 3 => Message::SurveyRequest { id },
            10 => Message::ReadIndex { id },
            11 => Message::ReadIndexResponse {
                id,
                index: granted.then(|| self.index()),
            },
            12 => Message::InstallSnapshot {
                id,
                snapshot: Snapshot {
                    last: self.log_id(),
                    membership: self.membership(),
                    membership_at: self.log_id(),
                },
            },
            _ if granted => Message::NotAMember {
                id,
                at: self.log_id(),
            },
            _ => Message::TimeoutNow {
                id,
                slow: (id.number % 2 == 1).then_some(raft_core::health::SlowLeader {
                    commit_rate: u32::MAX >> (id.number % 31),
                    transfers: u8::MAX >> (id.number / 2 % 8),
                }),
            },
        }
    }

    fn envelope(&mut self) -> Envelope {
        let anomaly = self.byte();
        let sender = match anomaly {
            0..=7 => self.member(),
            _ => member(2 + u64::from(anomaly % 2), 2 + u64::from(anomaly % 2)),
        };
        Envelope {
            cluster: if anomaly == 8 {
                ClusterId::UNKNOWN
            } else {
                CLUSTER
            },
            from: Sender {
                member: sender,
                boot: Boot(if anomaly == 9 { self.number() } else { 1 }),
            },
            to: if anomaly == 10 {
                self.member()
            } else {
                member(1, 1)
            },
            term: Term(self.number()),
            message: self.message(),
        }
    }

    fn step(&mut self) -> ChangeStep {
        let id = self.member();
        let role = match self.below(3) {
            0 => MemberRole::Voter,
            1 => MemberRole::Learner,
            _ => MemberRole::Promotable,
        };
        match self.below(8) {
            0..=1 => ChangeStep::Remove(id),
            2 => ChangeStep::Role(id, role),
            3 => ChangeStep::Context(id, Bytes::from(vec![0; 1023 + usize::from(self.below(3))])),
            4 => ChangeStep::Priority(id, self.byte()),
            _ => ChangeStep::Add {
                member: id,
                context: Bytes::new(),
                role,
                priority: 0,
            },
        }
    }

    fn input(&mut self) -> Input {
        match self.below(32) {
            0..=3 => Input::Tick(u32::from(self.below(8))),
            4 => Input::Tick(u32::MAX),
            5..=6 => Input::Receive(self.envelope()),
            7..=10 => {
                let node = 2 + self.below(2);
                let ahead = self.below(4) / 3;
                Input::ReceiveFromMember(node.into(), ahead.into(), self.message())
            }
            11 => Input::Propose(self.below(4).into(), self.byte().into()),
            12 => Input::Read,
            13 => {
                let steps = (0..1 + self.below(2)).map(|_| self.step()).collect();
                let at = (self.below(8) == 0).then(|| self.log_id());
                Input::Change(steps, at)
            }
            14 => Input::Transfer((self.below(2) == 0).then(|| self.below(6).into())),
            15 => match self.below(4) {
                0 => Input::LeaderPresumedDead(self.below(4).into()),
                3 => Input::BroadcastCommit,
                full => Input::DiskFull(full == 1),
            },
            16..=18 => Input::Drain(usize::MAX),
            19 => Input::Drain(self.below(4).into()),
            20..=21 => Input::Persist(usize::MAX),
            22 => Input::Persist(self.below(3).into()),
            23 => Input::Apply(1 + usize::from(self.below(3))),
            24 => Input::Fetched(match self.below(6) {
                0 => Fetched::Nothing,
                1 => {
                    let prev = self.log_id();
                    Fetched::Arbitrary(self.entries(prev))
                }
                2 => Fetched::One,
                _ => Fetched::All,
            }),
            25 => Input::SnapshotTaken(self.below(4) > 0),
            26 => Input::SnapshotInstalled,
            27 => Input::SnapshotSent(self.below(2) == 0),
            28 => Input::PeersAccept(usize::MAX),
            29 => match self.below(4) {
                3 => Input::PeerRejects,
                count => Input::PeersAccept(count.into()),
            },
            30 => Input::UnrequestedResults(self.number()),
            _ => Input::Restart(self.below(3).into()),
        }
    }
}

/// Decodes the inputs.
pub fn decode(bytes: &[u8]) -> Vec<Input> {
    let mut source = FuzzBytes(bytes);
    let mut inputs = Vec::new();
    while !source.0.is_empty() && inputs.len() < INPUTS_MAX {
        inputs.push(source.input());
    }
    inputs
}

/// Delays of any size, up to the largest.
fn delays(number: u64) -> raft_core::health::Delays {
    raft_core::health::Delays {
        sync_micros: u32::MAX.checked_shr((number % 40) as u32),
        cpu: raft_core::health::CpuWait {
            time_percent: u8::MAX >> (number % 7),
            slowdown_percent: u16::MAX >> (number % 15),
        },
    }
}

fn stalls(number: u64) -> raft_core::health::Stalls {
    raft_core::health::Stalls {
        log_ticks: number as u32,
        driver_ticks: u32::MAX >> (number % 32),
    }
}
