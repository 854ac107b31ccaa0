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
use raft_kv_client::raw::lock_queue::{EnqueueOutcome, LockStatus, Position};
use raft_kv_client::raw::machine::{
    Machine, Read, RequestOutcome, Submission, WatchKey, WatchMessage,
};

use super::held_leases::{HeldLease, HoldPeriod};
use super::lock_requests::{LOCKS, lease_request};
use super::lock_watches::QueueWatches;
use super::user::NewRequest;
use crate::event_queue::Time;
use crate::random::random_delay;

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
pub(super) struct AcquiredLock {
    pub(super) lock: Bytes,
    pub(super) key: Bytes,
    pub(super) token: Token,
}

/// A client that holds leases and locks.
pub(super) struct LockUser {
    pub(super) number: usize,
    pub(super) rng: Rng,
    /// The speed of the client's clock, in thousandths.
    clock_rate: u32,
    pause: Duration,
    next_at: Time,
    pub(super) stage: Stage,
    pub(super) lock: Bytes,
    /// The maximum number of holders that the client allows for its lock. With `None`, it behaves
    /// like a client of etcd.
    pub(super) limit: Option<usize>,
    pub(super) held_lease: Option<HeldLease>,
    /// The client's previous leases.
    former_leases: Vec<HeldLease>,
    /// When the client sent the request of the current step. The next step waits for the reply.
    awaited_request_at: Option<Time>,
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
    renew_at: Time,
    is_renewing: bool,
    /// Whether the client has stopped renewing its lease, and waits until the lease expires.
    pub(super) lets_lease_expire: bool,
    release_at: Time,
    pub(super) request_count: u64,
    hold_periods: Vec<HoldPeriod>,
    /// The lock that the client holds, or held last.
    pub(super) last_acquired: Option<AcquiredLock>,
}

impl LockUser {
    pub(super) fn new(number: usize, mut rng: Rng) -> Self {
        Self {
            number,
            clock_rate: rng.u32(985..=1015),
            pause: Duration::from_millis(rng.u64(80..400)),
            next_at: Time::ZERO,
            stage: Stage::Idle,
            lock: Bytes::from_static(LOCKS[0].as_bytes()),
            limit: Some(1),
            held_lease: None,
            former_leases: Vec::new(),
            awaited_request_at: None,
            urgent: Vec::new(),
            position: None,
            positions_read: Vec::new(),
            waiters_read: rng.u64(1..=3),
            watches: QueueWatches::default(),
            renew_at: Time::ZERO,
            is_renewing: false,
            lets_lease_expire: false,
            release_at: Time::ZERO,
            request_count: 0,
            hold_periods: Vec::new(),
            last_acquired: None,
            rng,
        }
    }

    /// Returns the periods in which the client believed that it held a lock.
    pub(super) fn hold_periods(&self) -> &[HoldPeriod] {
        &self.hold_periods
    }

    /// Returns all leases that the client ever had.
    pub(super) fn leases(&self) -> impl Iterator<Item = &HeldLease> {
        self.former_leases.iter().chain(&self.held_lease)
    }

    pub(super) fn next_at(&self) -> Time {
        if !self.urgent.is_empty() {
            return Time::ZERO;
        }

        let step = self.awaited_request_at.is_none().then_some(self.next_at);
        let held = self.held_lease.as_ref();
        let keep = held.filter(|_| !self.is_renewing && !self.lets_lease_expire);
        let times = [
            step,
            keep.map(|_| self.renew_at),
            held.map(HeldLease::valid_until),
        ];
        times.into_iter().flatten().min().unwrap_or(Time::MAX)
    }

    pub(super) fn next_requests(&mut self, now: Time, machine: &mut Machine) -> Vec<NewRequest> {
        // A step must not begin at the same time: `awaited_request_at` tells requests apart by
        // their time.
        if !self.urgent.is_empty() {
            return std::mem::take(&mut self.urgent);
        }

        let mut requests = Vec::new();
        if self
            .held_lease
            .as_ref()
            .is_some_and(|held| held.valid_until() <= now)
        {
            // A process that was suspended writes before it looks at the clock.
            if self.stage == Stage::Holding
                && let Some(won) = self.last_acquired.clone()
                && self.rng.bool()
            {
                requests.push(NewRequest::of(self.guarded_put(&won)));
            }
            self.abandon_lease(now, machine);
        }

        if let Some(held) = &self.held_lease
            && !self.is_renewing
            && !self.lets_lease_expire
            && now >= self.renew_at
        {
            let lease = held.lease;
            self.is_renewing = true;
            requests.push(NewRequest {
                ask: lease_request(LeaseRequest::KeepAlive { lease }),
                timeout: held.ttl / 3,
            });
        }

        if self.awaited_request_at.is_none() && now >= self.next_at {
            self.next_at = now + random_delay(&mut self.rng, self.pause);
            if self.stage == Stage::Holding && now >= self.release_at {
                requests.extend(self.release_lock(now, machine));
            } else if let Some(request) = self.next_request(now, machine) {
                self.awaited_request_at = Some(now);
                requests.push(request);
            }
        }

        requests
    }

    /// Releases the lock in one of several ways.
    fn release_lock(&mut self, now: Time, machine: &mut Machine) -> Option<NewRequest> {
        let held = self.held_lease.as_ref()?;
        let operation = match self.rng.u8(0..4) {
            0 | 1 => self.position.as_ref()?.leave_operation(),
            2 => Operation::Revoke(Revoke { lease: held.lease }),
            _ => {
                self.lets_lease_expire = true;
                self.release_at = Time::MAX;
                return None;
            }
        };

        self.give_up(now, machine);
        self.awaited_request_at = Some(now);
        Some(NewRequest::of(Submission::Write(operation)))
    }

    /// Leaves the queue and gives up the lock.
    pub(super) fn give_up(&mut self, now: Time, machine: &mut Machine) {
        self.watches.stop(now, machine);
        self.position = None;

        if let Some(belief) = self.hold_periods.last_mut() {
            belief.given_up_at.get_or_insert(now);
        }
        if self.held_lease.is_some() {
            self.stage = Stage::Leased;
        }
    }

    /// Gives up the lease, which has ended or may have.
    fn abandon_lease(&mut self, now: Time, machine: &mut Machine) {
        self.give_up(now, machine);
        self.former_leases.extend(self.held_lease.take());

        self.stage = Stage::Idle;
        self.lets_lease_expire = false;
        self.is_renewing = false;
        self.awaited_request_at = None;
        self.next_at = now + random_delay(&mut self.rng, self.pause);
    }

    /// Handles a key in the queue that was deleted or replaced, or lost its lease. The client
    /// revokes the lease, or dies first. Then the lease expires.
    fn on_key_lost(&mut self, now: Time, machine: &mut Machine) {
        if self.rng.bool() {
            let lease = self.lease();
            let revoke = Operation::Revoke(Revoke { lease });
            self.urgent.push(NewRequest::of(Submission::Write(revoke)));
        }

        self.abandon_lease(now, machine);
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
            self.act_on_position(now, machine);
        }
    }

    /// Starts to watch the queue from the position that the client has just entered or read.
    fn watch_queue(&mut self, position: Position, now: Time, machine: &mut Machine) {
        self.watches.start(now, &position, machine);
        self.positions_read
            .push((self.lock.clone(), position.clone()));
        self.position = Some(position);
        self.act_on_position(now, machine);
    }

    /// Acts on the current position in the queue: acquires the lock, keeps waiting, or gives up.
    fn act_on_position(&mut self, now: Time, machine: &mut Machine) {
        let (Some(held), Some(position)) = (&self.held_lease, &self.position) else {
            return;
        };

        match position.lock_status(held.valid_until().saturating_sub(now)) {
            LockStatus::Lost if position.is_gone() => self.on_key_lost(now, machine),
            // The lease may have expired. `next_requests` notices that.
            LockStatus::Lost => {}
            LockStatus::Waiting if position.query().is_some() => {
                self.watches.stop(now, machine);
                self.next_at = now;
            }
            LockStatus::Acquired if self.stage == Stage::Waiting => {
                let token = position.own_kv().create_revision;
                let key = position.own_kv().key.clone();
                self.stage = Stage::Holding;
                self.last_acquired = Some(AcquiredLock {
                    lock: self.lock.clone(),
                    key: key.clone(),
                    token,
                });

                self.release_at = now + random_delay(&mut self.rng, Duration::from_millis(1500));
                self.hold_periods.push(HoldPeriod {
                    client: self.number,
                    lock: self.lock.clone(),
                    key,
                    limit: self.own_limit(),
                    token,
                    from: now,
                    given_up_at: None,
                    lease: held.lease,
                });
            }
            LockStatus::Waiting | LockStatus::Acquired => {}
        }
    }

    /// Handles the outcome of the request to enter the queue.
    fn on_enter_outcome(&mut self, end: &RequestOutcome, now: Time, machine: &mut Machine) {
        let entered = match command_reply(end) {
            Some(CommandReply::Transaction(reply)) => self.entry().parse_reply(reply),
            _ => None,
        };

        match entered {
            Some(EnqueueOutcome::Created(position)) => {
                self.stage = Stage::Waiting;
                self.watch_queue(position, now, machine);
            }
            Some(EnqueueOutcome::Taken { .. } | EnqueueOutcome::OtherLimit { .. }) => {}
            // Without a reply, the client may still enter the queue later. So it needs another
            // lease.
            Some(EnqueueOutcome::AlreadyQueued { .. }) | None => self.abandon_lease(now, machine),
        }
    }

    /// Handles the outcome of a request that the client sent at `sent_at`.
    pub(super) fn on_request_ended(
        &mut self,
        ask: &Submission,
        sent_at: Time,
        end: &RequestOutcome,
        now: Time,
        machine: &mut Machine,
    ) {
        if let Submission::Read {
            read: Read::Lease(LeaseRequest::KeepAlive { lease }),
            ..
        } = ask
        {
            return self.on_renewal_outcome(*lease, sent_at, end, now, machine);
        }

        // After the client has lost a lease, it starts again. Replies to older requests do not
        // matter then.
        if self
            .awaited_request_at
            .take_if(|awaited| *awaited == sent_at)
            .is_none()
        {
            return;
        }

        match ask {
            Submission::Write(Operation::Grant(Grant { ttl_ms, .. })) => {
                if let Some(CommandReply::Granted(GrantReply { lease })) = command_reply(end) {
                    let ttl = Duration::from_millis(*ttl_ms);
                    let held = HeldLease::new(*lease, ttl, self.clock_rate, sent_at, now);
                    self.renew_at = sent_at + ttl / 3;
                    if held.valid_until() > now {
                        self.held_lease = Some(held);
                        self.stage = Stage::Leased;
                    } else {
                        // The reply came so late that the lease may have expired.
                        self.former_leases.push(held);
                    }
                }
            }
            // The reply to a guarded transaction says nothing about the queue.
            Submission::Write(Operation::Transaction(_)) if self.stage == Stage::Leased => {
                self.on_enter_outcome(end, now, machine);
            }
            Submission::Read {
                read: Read::Query(_),
                ..
            } => {
                if let RequestOutcome::Replied {
                    header,
                    reply: Reply::App(KvReply::Query(found)),
                } = end
                    && let Some(mut position) = self.position.take()
                {
                    position.on_read(found, header.revision);
                    self.watch_queue(position, now, machine);
                }
            }
            Submission::Write(Operation::Revoke(Revoke { lease })) if self.has_lease(*lease) => {
                self.abandon_lease(now, machine);
            }
            Submission::Write(Operation::Delete(
                Delete {
                    keys: KeyRange::Key(_),
                    ..
                },
                _,
            )) => match command_reply(end) {
                Some(CommandReply::Deleted(_)) if self.held_lease.is_some() => {
                    self.stage = Stage::Leased;
                }
                // After a rejection, as during an alarm, the key keeps its token. Without a reply,
                // it may be deleted later, even if it is in the queue again by then.
                _ => self.abandon_lease(now, machine),
            },
            _ => {}
        }
    }

    fn on_renewal_outcome(
        &mut self,
        lease: u64,
        sent_at: Time,
        end: &RequestOutcome,
        now: Time,
        machine: &mut Machine,
    ) {
        let Some(held) = self.held_lease.as_mut().filter(|held| held.lease == lease) else {
            return;
        };

        self.is_renewing = false;
        let ended = matches!(end, RequestOutcome::NotApplied(failure)
            if failure.cause == Cause::Rejected(RequestError::App(KvError::NoSuchLease)));
        match lease_reply(end) {
            Some(LeaseReply::KeptAlive { .. }) => {
                let in_time = held.valid_until() > now;
                held.record_renewal(self.clock_rate, sent_at, now);
                self.renew_at = sent_at + held.ttl / 3;
                if !in_time {
                    self.abandon_lease(now, machine);
                }
            }
            _ if ended => self.abandon_lease(now, machine),
            // Retry soon, before the lease expires.
            _ => self.renew_at = now + held.ttl / 10,
        }
    }

    /// Returns the id of the client's lease, or 0.
    pub(super) fn lease(&self) -> u64 {
        self.held_lease.as_ref().map_or(0, |held| held.lease)
    }

    fn has_lease(&self, lease: u64) -> bool {
        self.held_lease
            .as_ref()
            .is_some_and(|held| held.lease == lease)
    }
}

fn command_reply(end: &RequestOutcome) -> Option<&CommandReply> {
    match end {
        RequestOutcome::Replied {
            reply: Reply::Command(reply),
            ..
        } => Some(reply),
        _ => None,
    }
}

fn lease_reply(end: &RequestOutcome) -> Option<&LeaseReply> {
    match end {
        RequestOutcome::Replied {
            reply: Reply::App(KvReply::Lease(reply)),
            ..
        } => Some(reply),
        _ => None,
    }
}
