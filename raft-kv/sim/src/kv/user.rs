//! The users of the simulated clients. They generate requests and handle the replies.

use std::time::Duration;

use fastrand::Rng;
use raft_kv_client::raw::machine::{Ask, Config, End, Machine, WatchKey, WatchMessage};

use super::locker::Locker;
use super::plain::Plain;
use super::transactor::Transactor;
use super::watcher::{Stream, Watcher};
use crate::event_queue::Time;
use crate::random::{Purpose, stream};
use crate::setup::{Coordination, Setup};

/// The timeout of an operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(8);

/// A request with its timeout.
pub(super) struct NewRequest {
    pub(super) ask: Ask,
    /// The timeout.
    pub(super) timeout: Duration,
}

impl NewRequest {
    pub(super) fn of(ask: Ask) -> Self {
        let timeout = OPERATION_TIMEOUT;
        Self { ask, timeout }
    }
}

/// One of the four kinds of users.
pub(super) enum User {
    Plain(Plain),
    Transactor(Transactor),
    Locker(Box<Locker>),
    Watcher(Box<Watcher>),
}

impl User {
    /// Creates the user of a client. `rng` belongs to the client.
    pub(super) fn new(setup: &Setup, number: usize, rng: &mut Rng) -> Self {
        if number < setup.clients {
            return Self::Plain(Plain::new(number, setup.tuning.has_large_values, rng));
        }

        let own = stream(setup.seed, Purpose::Coordination, 100 + number as u64);
        let Coordination {
            transactors,
            lockers,
            ..
        } = setup.coordination;
        let other = number - setup.clients;
        if other < transactors {
            Self::Transactor(Transactor::new(setup, number, own))
        } else if other < transactors + lockers {
            Self::Locker(Box::new(Locker::new(number, own)))
        } else {
            Self::Watcher(Box::new(Watcher::new(own)))
        }
    }

    /// Returns the user's next requests. Clients that use single keys share `rng`. The others have
    /// their own.
    pub(super) fn next_requests(
        &mut self,
        now: Time,
        open: usize,
        rng: &mut Rng,
        machine: &mut Machine,
    ) -> Vec<NewRequest> {
        let asks = match self {
            Self::Plain(user) => user.next_requests(now, open, rng),
            Self::Transactor(user) => user.next_requests(now, open),
            Self::Locker(user) => return user.next_requests(now, machine),
            Self::Watcher(_) => return Vec::new(),
        };

        asks.into_iter().map(NewRequest::of).collect()
    }

    /// Returns when the user acts next. While the clients are paused, most users have nothing to
    /// do.
    pub(super) fn next_at(&self, resting: bool) -> Option<Time> {
        let next = match self {
            Self::Watcher(user) => return Some(user.next_at(resting)),
            Self::Plain(user) => user.next_at(),
            Self::Transactor(user) => user.next_at(),
            Self::Locker(user) => user.next_at(),
        };
        (!resting).then_some(next)
    }

    /// Returns the settings of the user's request machine. Watches leave silent nodes sooner than
    /// by default.
    pub(super) fn config(&self) -> Config {
        let mut config = Config::default();
        if let Self::Watcher(user) = self {
            config.stream_bytes_max = user.bytes_max();
        }

        config.stream_check = Duration::from_millis(200);
        config.stream_silence = Duration::from_secs(8);
        config
    }

    /// Returns the user's watches, with everything that they received.
    pub(super) fn streams(&self) -> &[Stream] {
        match self {
            Self::Locker(user) => user.watches.streams(),
            Self::Watcher(user) => user.streams(),
            Self::Plain(_) | Self::Transactor(_) => &[],
        }
    }

    /// Records that the request machine has sent a watch request to a node.
    pub(super) fn sent(&mut self, now: Time, key: WatchKey, address: &str) {
        match self {
            Self::Locker(user) => user.watches.sent(now, key, address),
            Self::Watcher(user) => user.sent(now, key, address),
            Self::Plain(_) | Self::Transactor(_) => {}
        }
    }

    /// Handles a watch message from the request machine.
    pub(super) fn on_watch_message(
        &mut self,
        now: Time,
        key: WatchKey,
        message: WatchMessage,
        machine: &mut Machine,
    ) {
        match self {
            Self::Locker(user) => user.on_watch_message(now, key, message, machine),
            Self::Watcher(user) => user.on_watch_message(now, key, message),
            Self::Plain(_) | Self::Transactor(_) => {}
        }
    }

    /// Handles the outcome of a request that the user sent at `sent_at`.
    pub(super) fn ended(
        &mut self,
        ask: &Ask,
        asked: Time,
        end: &End,
        now: Time,
        machine: &mut Machine,
    ) {
        match self {
            Self::Plain(user) => user.ended(end),
            Self::Transactor(user) => user.ended(end),
            Self::Locker(user) => user.ended(ask, asked, end, now, machine),
            Self::Watcher(_) => {}
        }
    }
}
