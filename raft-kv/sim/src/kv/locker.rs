//! A client that holds leases and locks. It enters the queue, waits for the lock, writes as the
//! holder, and releases the lock in every possible way, also too late. Sometimes it changes the key
//! of another client. It follows the recipe of the client library, `lock_queue`. Its clock runs at
//! its own pace, within the margin of the library.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_kv_api::{
    CommandReply, Delete, Grant, GrantReply, KeyRange, KvError, KvReply, LeaseReply, LeaseRequest,
    Operation, Reply, RequestError, Revoke, Token,
};
use raft_kv_client::Cause;
use raft_kv_client::raw::lock_queue::{Entered, Position, Turn};
use raft_kv_client::raw::machine::{Ask, End, Machine, Read, WatchKey, WatchMessage};

use super::held_leases::{Belief, HeldLease};
use super::lock_requests::{LOCKS, lease_request};
use super::lock_watches::QueueWatches;
use super::user::NewRequest;
use crate::event_queue::Time;
use crate::random::until_next;

/// The progress of a client with its lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The client has no lease.
    Idle,
    /// The client has a lease, but no key in the queue.
    Leased,
    /// The client's key is in the queue, and does not hold the lock yet.
    Waiting,
    /// The client's key holds the lock.
    Holding,
}

/// A lock that the client got, with the client's key and token.
#[derive(Clone)]
pub(super) struct Won {
    pub(super) lock: Bytes,
    pub(super) key: Bytes,
    pub(super) token: Token,
}

/// A client that holds leases and locks.
pub(super) struct Locker {
    pub(super) number: usize,
    pub(super) rng: Rng,
    /// The speed of the client's clock, in thousandths.
    pace: u32,
    pause: Duration,
    next_at: Time,
    pub(super) stage: Stage,
    pub(super) lock: Bytes,
    /// The maximum number of holders that the client allows for its lock. With `None`, it behaves
    /// like a client of etcd.
    pub(super) limit: Option<usize>,
    pub(super) held: Option<HeldLease>,
    /// The client's previous leases.
    former: Vec<HeldLease>,
    /// When the client sent the request of the current step. The next step waits for the reply.
    awaits: Option<Time>,
    /// Requests to send at once, besides the steps.
    urgent: Vec<NewRequest>,
    /// The client's position in the queue, while it waits or holds the lock.
    pub(super) position: Option<Position>,
    /// Each queue position that the client has got from a reply.
    pub(super) positions_read: Vec<(Bytes, Position)>,
    /// How many keys beyond its limit the client reads from the queue. With fewer than usual, a
    /// short queue has a back too.
    pub(super) waiters_read: u64,
    pub(super) watches: QueueWatches,
    keep_at: Time,
    keeping: bool,
    /// Whether the client has stopped renewing its lease, and waits until the lease expires.
    pub(super) forsakes: bool,
    let_go_at: Time,
    pub(super) asked: u64,
    beliefs: Vec<Belief>,
    /// The lock that the client holds, or held last.
    pub(super) won: Option<Won>,
}

impl Locker {
    pub(super) fn new(number: usize, mut rng: Rng) -> Self {
        Self {
            number,
            pace: rng.u32(985..=1015),
            pause: Duration::from_millis(rng.u64(80..400)),
            next_at: Time::ZERO,
            stage: Stage::Idle,
            lock: Bytes::from_static(LOCKS[0].as_bytes()),
            limit: Some(1),
            held: None,
            former: Vec::new(),
            awaits: None,
            urgent: Vec::new(),
            position: None,
            positions_read: Vec::new(),
            waiters_read: rng.u64(1..=3),
            watches: QueueWatches::default(),
            keep_at: Time::ZERO,
            keeping: false,
            forsakes: false,
            let_go_at: Time::ZERO,
            asked: 0,
            beliefs: Vec::new(),
            won: None,
            rng,
        }
    }

    /// Returns the periods in which the client believed that it held a lock.
    pub(super) fn beliefs(&self) -> &[Belief] {
        &self.beliefs
    }

    /// Returns all leases that the client ever had.
    pub(super) fn leases(&self) -> impl Iterator<Item = &HeldLease> {
        self.former.iter().chain(&self.held)
    }

    pub(super) fn next_at(&self) -> Time {
        if !self.urgent.is_empty() {
            return Time::ZERO;
        }

        let step = self.awaits.is_none().then_some(self.next_at);
        let held = self.held.as_ref();
        let keep = held.filter(|_| !self.keeping && !self.forsakes);
        let times = [step, keep.map(|_| self.keep_at), held.map(HeldLease::until)];
        times.into_iter().flatten().min().unwrap_or(Time::MAX)
    }

    pub(super) fn next_requests(&mut self, now: Time, machine: &mut Machine) -> Vec<NewRequest> {
        // A step must not begin at the same time: `awaited_request_at` tells requests apart by
        // their time.
        if !self.urgent.is_empty() {
            return std::mem::take(&mut self.urgent);
        }

        let mut wishes = Vec::new();
        if self.held.as_ref().is_some_and(|held| held.until() <= now) {
            // A process that was suspended writes before it looks at the clock.
            if self.stage == Stage::Holding
                && let Some(won) = self.won.clone()
                && self.rng.bool()
            {
                wishes.push(NewRequest::of(self.guarded_put(&won)));
            }
            self.lose(now, machine);
        }

        if let Some(held) = &self.held
            && !self.keeping
            && !self.forsakes
            && now >= self.keep_at
        {
            let lease = held.lease;
            self.keeping = true;
            wishes.push(NewRequest {
                ask: lease_request(LeaseRequest::KeepAlive { lease }),
                timeout: held.ttl / 3,
            });
        }

        if self.awaits.is_none() && now >= self.next_at {
            self.next_at = now + until_next(&mut self.rng, self.pause);
            if self.stage == Stage::Holding && now >= self.let_go_at {
                wishes.extend(self.let_go(now, machine));
            } else if let Some(wish) = self.step(now, machine) {
                self.awaits = Some(now);
                wishes.push(wish);
            }
        }

        wishes
    }

    /// Releases the lock in one of several ways.
    fn let_go(&mut self, now: Time, machine: &mut Machine) -> Option<NewRequest> {
        let held = self.held.as_ref()?;
        let operation = match self.rng.u8(0..4) {
            0 | 1 => self.position.as_ref()?.leave(),
            2 => Operation::Revoke(Revoke { lease: held.lease }),
            _ => {
                self.forsakes = true;
                self.let_go_at = Time::MAX;
                return None;
            }
        };

        self.give_up(now, machine);
        self.awaits = Some(now);
        Some(NewRequest::of(Ask::Write(operation)))
    }

    /// Leaves the queue and gives up the lock.
    pub(super) fn give_up(&mut self, now: Time, machine: &mut Machine) {
        self.watches.stop(now, machine);
        self.position = None;

        if let Some(belief) = self.beliefs.last_mut() {
            belief.given_up.get_or_insert(now);
        }
        if self.held.is_some() {
            self.stage = Stage::Leased;
        }
    }

    /// Gives up the lease, which has ended or may have.
    fn lose(&mut self, now: Time, machine: &mut Machine) {
        self.give_up(now, machine);
        self.former.extend(self.held.take());

        self.stage = Stage::Idle;
        self.forsakes = false;
        self.keeping = false;
        self.awaits = None;
        self.next_at = now + until_next(&mut self.rng, self.pause);
    }

    /// Handles a key in the queue that was deleted or replaced, or lost its lease. The client
    /// revokes the lease, or dies first. Then the lease expires.
    fn lose_key(&mut self, now: Time, machine: &mut Machine) {
        if self.rng.bool() {
            let lease = self.lease();
            let revoke = Operation::Revoke(Revoke { lease });
            self.urgent.push(NewRequest::of(Ask::Write(revoke)));
        }

        self.lose(now, machine);
    }

    /// Handles a message from a watch on the lock's queue.
    pub(super) fn on_watch_message(
        &mut self,
        now: Time,
        key: WatchKey,
        message: WatchMessage,
        machine: &mut Machine,
    ) {
        if let Some(position) = &mut self.position {
            self.watches.on_watch_message(now, key, message, position);
            self.decide(now, machine);
        }
    }

    /// Starts to watch the queue from the position that the client has just entered or read.
    fn follow(&mut self, position: Position, now: Time, machine: &mut Machine) {
        self.watches.start(now, &position, machine);
        self.positions_read
            .push((self.lock.clone(), position.clone()));
        self.position = Some(position);
        self.decide(now, machine);
    }

    /// Acts on the current position in the queue: acquires the lock, keeps waiting, or gives up.
    fn decide(&mut self, now: Time, machine: &mut Machine) {
        let (Some(held), Some(position)) = (&self.held, &self.position) else {
            return;
        };

        match position.turn(held.until().saturating_sub(now)) {
            Turn::Lost if position.is_gone() => self.lose_key(now, machine),
            // The lease may have expired. `next_requests` notices that.
            Turn::Lost => {}
            Turn::Waiting if position.query().is_some() => {
                self.watches.stop(now, machine);
                self.next_at = now;
            }
            Turn::Acquired if self.stage == Stage::Waiting => {
                let token = position.own().create_revision;
                let key = position.own().key.clone();
                self.stage = Stage::Holding;
                self.won = Some(Won {
                    lock: self.lock.clone(),
                    key: key.clone(),
                    token,
                });

                self.let_go_at = now + until_next(&mut self.rng, Duration::from_millis(1500));
                self.beliefs.push(Belief {
                    client: self.number,
                    lock: self.lock.clone(),
                    key,
                    limit: self.own_limit(),
                    token,
                    from: now,
                    given_up: None,
                    lease: held.lease,
                });
            }
            Turn::Waiting | Turn::Acquired => {}
        }
    }

    /// Handles the outcome of the request to enter the queue.
    fn entered(&mut self, end: &End, now: Time, machine: &mut Machine) {
        let entered = match command(end) {
            Some(CommandReply::Transaction(reply)) => self.entry().entered(reply),
            _ => None,
        };

        match entered {
            Some(Entered::Created(position)) => {
                self.stage = Stage::Waiting;
                self.follow(position, now, machine);
            }
            Some(Entered::Taken { .. } | Entered::OtherLimit { .. }) => {}
            // Without a reply, the client may still enter the queue later. So it needs another
            // lease.
            Some(Entered::Found { .. }) | None => self.lose(now, machine),
        }
    }

    /// Handles the outcome of a request that the client sent at `sent_at`.
    pub(super) fn ended(
        &mut self,
        ask: &Ask,
        asked: Time,
        end: &End,
        now: Time,
        machine: &mut Machine,
    ) {
        if let Ask::Read {
            read: Read::Lease(LeaseRequest::KeepAlive { lease }),
            ..
        } = ask
        {
            return self.kept(*lease, asked, end, now, machine);
        }

        // After the client has lost a lease, it starts again. Replies to older requests do not
        // matter then.
        if self.awaits.take_if(|awaited| *awaited == asked).is_none() {
            return;
        }

        match ask {
            Ask::Write(Operation::Grant(Grant { ttl_ms, .. })) => {
                if let Some(CommandReply::Granted(GrantReply { lease })) = command(end) {
                    let ttl = Duration::from_millis(*ttl_ms);
                    let held = HeldLease::new(*lease, ttl, self.pace, asked, now);
                    self.keep_at = asked + ttl / 3;
                    if held.until() > now {
                        self.held = Some(held);
                        self.stage = Stage::Leased;
                    } else {
                        // The reply came so late that the lease may have expired.
                        self.former.push(held);
                    }
                }
            }
            // The reply to a guarded transaction says nothing about the queue.
            Ask::Write(Operation::Transaction(_)) if self.stage == Stage::Leased => {
                self.entered(end, now, machine);
            }
            Ask::Read {
                read: Read::Query(_),
                ..
            } => {
                if let End::Replied {
                    header,
                    reply: Reply::App(KvReply::Query(found)),
                } = end
                    && let Some(mut position) = self.position.take()
                {
                    position.on_read(found, header.revision);
                    self.follow(position, now, machine);
                }
            }
            Ask::Write(Operation::Revoke(Revoke { lease })) if self.holds(*lease) => {
                self.lose(now, machine);
            }
            Ask::Write(Operation::Delete(
                Delete {
                    keys: KeyRange::Key(_),
                    ..
                },
                _,
            )) => match command(end) {
                Some(CommandReply::Deleted(_)) if self.held.is_some() => self.stage = Stage::Leased,
                // After a rejection, as during an alarm, the key keeps its token. Without a reply,
                // it may be deleted later, even if it is in the queue again by then.
                _ => self.lose(now, machine),
            },
            _ => {}
        }
    }

    fn kept(&mut self, lease: u64, asked: Time, end: &End, now: Time, machine: &mut Machine) {
        let Some(held) = self.held.as_mut().filter(|held| held.lease == lease) else {
            return;
        };

        self.keeping = false;
        let ended = matches!(end, End::NotApplied(failure)
            if failure.cause == Cause::Refused(RequestError::App(KvError::NoSuchLease)));
        match answer(end) {
            Some(LeaseReply::KeptAlive { .. }) => {
                let in_time = held.until() > now;
                held.promise(self.pace, asked, now);
                self.keep_at = asked + held.ttl / 3;
                if !in_time {
                    self.lose(now, machine);
                }
            }
            _ if ended => self.lose(now, machine),
            // Retry soon, before the lease expires.
            _ => self.keep_at = now + held.ttl / 10,
        }
    }

    /// Returns the id of the client's lease, or 0.
    pub(super) fn lease(&self) -> u64 {
        self.held.as_ref().map_or(0, |held| held.lease)
    }

    fn holds(&self, lease: u64) -> bool {
        self.held.as_ref().is_some_and(|held| held.lease == lease)
    }
}

fn command(end: &End) -> Option<&CommandReply> {
    match end {
        End::Replied {
            reply: Reply::Command(reply),
            ..
        } => Some(reply),
        _ => None,
    }
}

fn answer(end: &End) -> Option<&LeaseReply> {
    match end {
        End::Replied {
            reply: Reply::App(KvReply::Lease(answer)),
            ..
        } => Some(answer),
        _ => None,
    }
}
