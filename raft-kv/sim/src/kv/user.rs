//! The users of the simulated clients. They generate requests and handle the replies.

use std::time::Duration;

use fastrand::Rng;
use raft_kv_client::raw::machine::{
    Config, Machine, RequestOutcome, Submission, WatchKey, WatchMessage,
};

use super::lock_user::LockUser;
use super::single_key_user::SingleKeyUser;
use super::transaction_user::TransactionUser;
use super::watch_user::{WatchRecord, WatchUser};
use crate::event_queue::Time;
use crate::random::{Purpose, rng_stream};
use crate::setup::{Coordination, Setup};

/// The timeout of an operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(8);

/// A request with its timeout.
pub(super) struct NewRequest {
    pub(super) ask: Submission,
    /// The timeout.
    pub(super) timeout: Duration,
}

impl NewRequest {
    pub(super) fn of(ask: Submission) -> Self {
        let timeout = OPERATION_TIMEOUT;
        Self { ask, timeout }
    }
}

/// One of the four kinds of users.
pub(super) enum User {
    SingleKey(SingleKeyUser),
    Transaction(TransactionUser),
    Lock(Box<LockUser>),
    Watch(Box<WatchUser>),
}

impl User {
    /// Creates the user of a client. `rng` belongs to the client.
    pub(super) fn new(setup: &Setup, number: usize, rng: &mut Rng) -> Self {
        if number < setup.clients {
            return Self::SingleKey(SingleKeyUser::new(
                number,
                setup.tuning.has_large_values,
                rng,
            ));
        }

        let own = rng_stream(setup.seed, Purpose::Coordination, 100 + number as u64);
        let Coordination {
            transactors,
            lockers,
            ..
        } = setup.coordination;
        let other = number - setup.clients;
        if other < transactors {
            Self::Transaction(TransactionUser::new(setup, number, own))
        } else if other < transactors + lockers {
            Self::Lock(Box::new(LockUser::new(number, own)))
        } else {
            Self::Watch(Box::new(WatchUser::new(own)))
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
            Self::SingleKey(user) => user.next_requests(now, open, rng),
            Self::Transaction(user) => user.next_requests(now, open),
            Self::Lock(user) => return user.next_requests(now, machine),
            Self::Watch(_) => return Vec::new(),
        };

        asks.into_iter().map(NewRequest::of).collect()
    }

    /// Returns when the user acts next. While the clients are paused, most users have nothing to
    /// do.
    pub(super) fn next_at(&self, is_paused: bool) -> Option<Time> {
        let next = match self {
            Self::Watch(user) => return Some(user.next_at(is_paused)),
            Self::SingleKey(user) => user.next_at(),
            Self::Transaction(user) => user.next_at(),
            Self::Lock(user) => user.next_at(),
        };
        (!is_paused).then_some(next)
    }

    /// Returns the settings of the user's request machine. Watches leave silent nodes sooner than
    /// by default.
    pub(super) fn config(&self) -> Config {
        let mut config = Config::default();
        if let Self::Watch(user) = self {
            config.stream_bytes_max = user.bytes_max();
        }

        config.stream_check = Duration::from_millis(200);
        config.stream_silence = Duration::from_secs(8);
        config
    }

    /// Returns the user's watches, with everything that they received.
    pub(super) fn streams(&self) -> &[WatchRecord] {
        match self {
            Self::Lock(user) => user.watches.streams(),
            Self::Watch(user) => user.streams(),
            Self::SingleKey(_) | Self::Transaction(_) => &[],
        }
    }

    /// Records that the request machine has sent a watch request to a node.
    pub(super) fn on_watch_requested(&mut self, now: Time, key: WatchKey, address: &str) {
        match self {
            Self::Lock(user) => user.watches.on_watch_requested(now, key, address),
            Self::Watch(user) => user.on_watch_requested(now, key, address),
            Self::SingleKey(_) | Self::Transaction(_) => {}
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
            Self::Lock(user) => user.on_watch_message(now, key, message, machine),
            Self::Watch(user) => user.on_watch_message(now, key, message),
            Self::SingleKey(_) | Self::Transaction(_) => {}
        }
    }

    /// Handles the outcome of a request that the user sent at `sent_at`.
    pub(super) fn on_request_ended(
        &mut self,
        ask: &Submission,
        sent_at: Time,
        end: &RequestOutcome,
        now: Time,
        machine: &mut Machine,
    ) {
        match self {
            Self::SingleKey(user) => user.on_request_ended(end),
            Self::Transaction(user) => user.on_request_ended(end),
            Self::Lock(user) => user.on_request_ended(ask, sent_at, end, now, machine),
            Self::Watch(_) => {}
        }
    }
}
