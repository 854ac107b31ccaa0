//! The limit on the connections of clients, which each protocol of a node has.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

use crate::access::is_within_fair_share;

/// The minimum time between two warnings about one limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Hands out the slots for connections, and logs a warning when it refuses one.
#[derive(Debug)]
pub struct ConnectionLimit {
    protocol: &'static str,
    max: usize,
    free_slots: Arc<Semaphore>,
    last_warning_at: Mutex<Option<Instant>>,
}

impl ConnectionLimit {
    /// Creates a limit of `max` connections. `protocol` is its name in the log.
    #[must_use]
    pub fn new(protocol: &'static str, max: usize) -> Self {
        Self {
            protocol,
            max,
            free_slots: Arc::new(Semaphore::new(max)),
            last_warning_at: Mutex::default(),
        }
    }

    /// Takes a slot, which is freed when the result is dropped. None if the limit is reached.
    pub fn try_take_slot(&self) -> Option<OwnedSemaphorePermit> {
        let slot = self.free_slots.clone().try_acquire_owned().ok();
        if slot.is_none() && self.is_warning_due() {
            warn!(
                protocol = self.protocol,
                limit = self.max,
                "this node has reached its limit on connections, and refuses further clients; \
                 check its limit on open files, which may lower it"
            );
        }
        slot
    }

    /// Whether a user who has `held` connections already may keep one more, whose slot is taken.
    pub fn admits_user(&self, user: &[u8], held: usize) -> bool {
        let free = self.free_slots.available_permits() + 1;
        let is_fair = is_within_fair_share(user, held, free);
        if !is_fair && self.is_warning_due() {
            warn!(
                protocol = self.protocol,
                limit = self.max,
                user = %String::from_utf8_lossy(user),
                held,
                "a user has reached its share of the connections, which is half of what other \
                 users leave free, and further ones are refused; give some clients another user"
            );
        }
        is_fair
    }

    fn is_warning_due(&self) -> bool {
        let last = self.last_warning_at.lock();
        let mut last = last.unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}
