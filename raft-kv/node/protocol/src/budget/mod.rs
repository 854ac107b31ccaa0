//! Limits the memory that a node uses for its clients, and shares it fairly among them. A
//! [`Budget`] is a fixed amount of memory for one purpose, such as replies.
//!
//! Each connection has an [`Account`] in a budget, and a [`Permit`] for the memory that it holds. A
//! connection may hold no more memory than it leaves free, so the first gets at most half of the
//! budget, and the next at most half of the rest. `docs/reference/limits.md` lists a node's
//! budgets.
//!
//! ```
//! use raft_node_protocol::budget::{Account, Budgets};
//!
//! let budget = Budgets::default().add("replies", 100 << 20);
//! let (greedy, modest) = (Account::new(&budget), Account::new(&budget));
//!
//! let held: Vec<_> = std::iter::from_fn(|| greedy.try_take(10 << 20)).collect();
//! assert_eq!(held.len(), 4);
//! assert!(modest.try_take(10 << 20).is_some());
//! ```

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;
use tracing::warn;

use crate::access::{has_limited_share, is_within_fair_share};

/// The memory that each connection may always hold, in addition to the size of the budget.
pub const CONNECTION_ALLOWANCE_BYTES: usize = 64 << 10;

/// The pseudo-user that all unauthenticated clients share. No real user has this name.
pub const UNAUTHENTICATED_USER: Bytes = Bytes::from_static(b"?");

/// The minimum time between two warnings about one budget.
const SHORTAGE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// All memory budgets of a node.
#[derive(Debug, Default)]
pub struct Budgets(Mutex<Vec<Arc<Budget>>>);

impl Budgets {
    /// Creates and registers a budget of `size_bytes`. `name` identifies the budget in metrics and
    /// warnings.
    pub fn add(&self, name: &'static str, size_bytes: usize) -> Arc<Budget> {
        let budget = Arc::new(Budget {
            name,
            size_bytes,
            state: Mutex::default(),
        });
        lock(&self.0).push(budget.clone());
        budget
    }

    /// Returns the current metrics of each budget.
    pub fn metrics(&self) -> Vec<BudgetMetrics> {
        let metrics = |budget: &Arc<Budget>| {
            let state = lock(&budget.state);
            BudgetMetrics {
                name: budget.name,
                size_bytes: budget.size_bytes as u64,
                used_bytes: state.used_bytes as u64,
                shortages: state.shortages,
            }
        };
        lock(&self.0).iter().map(metrics).collect()
    }
}

/// The size and usage of a memory budget at one moment.
#[derive(Clone, Copy, Debug)]
pub struct BudgetMetrics {
    /// The name that was given to [`Budgets::add`].
    pub name: &'static str,
    /// The maximum memory that connections can hold beyond their allowances.
    pub size_bytes: u64,
    /// The memory that connections currently hold beyond their allowances.
    pub used_bytes: u64,
    /// How often a request for memory was rejected or had to wait.
    pub shortages: u64,
}

/// A fixed amount of memory that all client connections share for one purpose, such as replies.
#[derive(Debug)]
pub struct Budget {
    name: &'static str,
    size_bytes: usize,
    state: Mutex<BudgetState>,
}

impl Budget {
    /// Returns the amount that a request for `bytes` is charged: at most a third of the budget. No
    /// connection can hold half of a budget, so a larger charge could wait forever.
    fn charged_bytes(&self, bytes: usize) -> usize {
        bytes.min(self.size_bytes / 3)
    }
}

#[derive(Debug, Default)]
struct BudgetState {
    used_bytes: usize,
    /// The bytes that each user with a limited share holds. Users that hold nothing have no entry.
    bytes_by_user: BTreeMap<Bytes, usize>,
    /// The requests that wait for memory, oldest first. Each connection has at most one here.
    waiters: Vec<Waiter>,
    shortages: u64,
    last_warning_at: Option<Instant>,
}

#[derive(Debug)]
struct Waiter {
    account: Account,
    bytes: usize,
    permit_sender: oneshot::Sender<Permit>,
}

/// Tracks the memory that one connection holds of a budget. All clones refer to the same
/// connection.
#[derive(Clone, Debug)]
pub struct Account {
    connection: Arc<ConnectionUsage>,
    /// The user whose share is charged too. `None` if the user has no limited share. The `Arc`
    /// keeps accounts small, because each request has some.
    user: Option<Arc<Bytes>>,
}

/// The memory usage of one connection. The counters change only while the budget is locked.
#[derive(Debug)]
struct ConnectionUsage {
    budget: Arc<Budget>,
    allowance_used_bytes: AtomicUsize,
    /// The memory that the connection holds beyond its allowance.
    held_bytes: AtomicUsize,
    /// Locked by the connection's one request that is in the budget's queue of waiters.
    waiter_lock: tokio::sync::Mutex<()>,
}

impl Account {
    /// Opens the account of a new connection, which belongs to no user.
    #[must_use]
    pub fn new(budget: &Arc<Budget>) -> Self {
        let connection = ConnectionUsage {
            budget: budget.clone(),
            allowance_used_bytes: AtomicUsize::new(0),
            held_bytes: AtomicUsize::new(0),
            waiter_lock: tokio::sync::Mutex::new(()),
        };
        Self {
            connection: Arc::new(connection),
            user: None,
        }
    }

    /// Returns an account of the same connection, whose requests also count towards the share of
    /// `user`.
    #[must_use]
    pub fn for_user(&self, user: Bytes) -> Self {
        Self {
            connection: self.connection.clone(),
            user: has_limited_share(&user).then(|| Arc::new(user)),
        }
    }

    /// Reserves memory without waiting. Returns `None` if the connection or its user would hold
    /// more than is left for others.
    #[must_use]
    pub fn try_take(&self, bytes: usize) -> Option<Permit> {
        let mut state = lock(&self.connection.budget.state);
        let permit = state.grant(self, bytes);
        if permit.is_none() {
            self.report_shortage(state);
        }
        permit
    }

    /// Like [`try_take`](Self::try_take), for memory that only saves work. A refusal does not count
    /// as a shortage.
    #[must_use]
    pub fn try_take_spare(&self, bytes: usize) -> Option<Permit> {
        lock(&self.connection.budget.state).grant(self, bytes)
    }

    /// Reserves memory, and waits until enough is free. Connections that hold little are served
    /// first.
    #[expect(clippy::missing_panics_doc, reason = "only if an invariant is broken")]
    pub async fn take(&self, bytes: usize) -> Permit {
        if let Some(permit) = self.try_take(bytes) {
            return permit;
        }

        let _waiter_guard = self.connection.waiter_lock.lock().await;
        let (permit_sender, permit) = oneshot::channel();
        {
            let mut state = lock(&self.connection.budget.state);
            if let Some(permit) = state.grant(self, bytes) {
                return permit;
            }

            state
                .waiters
                .retain(|waiter| !waiter.permit_sender.is_closed());
            state.waiters.push(Waiter {
                account: self.clone(),
                bytes,
                permit_sender,
            });
        }
        permit.await.expect("a waiter stays until it is served")
    }

    /// Counts a memory shortage, and logs a warning at most once per [`SHORTAGE_WARNING_INTERVAL`].
    fn report_shortage(&self, mut state: MutexGuard<'_, BudgetState>) {
        state.shortages += 1;
        if state
            .last_warning_at
            .is_some_and(|at| at.elapsed() < SHORTAGE_WARNING_INTERVAL)
        {
            return;
        }
        state.last_warning_at = Some(Instant::now());
        let used_mib = state.used_bytes >> 20;
        drop(state);

        let budget = &self.connection.budget;
        warn!(
            budget = budget.name,
            size_mib = budget.size_bytes >> 20,
            used_mib,
            connection_mib = self.held_bytes() >> 20,
            user = self
                .user
                .as_deref()
                .and_then(|user| str::from_utf8(user).ok()),
            "a client has used up its share of memory; its requests wait or are refused"
        );
    }

    fn held_bytes(&self) -> usize {
        self.connection.held_bytes.load(Relaxed)
    }
}

impl BudgetState {
    /// Reserves memory for an account, from its allowance if possible. Returns `None` if the
    /// account would exceed its fair share.
    fn grant(&mut self, account: &Account, bytes: usize) -> Option<Permit> {
        let Account { connection, user } = account;
        let size_bytes = connection.budget.size_bytes;
        let bytes = connection.budget.charged_bytes(bytes);

        let allowance_used = connection.allowance_used_bytes.load(Relaxed) + bytes;
        let is_from_allowance = allowance_used <= CONNECTION_ALLOWANCE_BYTES;
        if is_from_allowance {
            connection
                .allowance_used_bytes
                .store(allowance_used, Relaxed);
        } else {
            let free_bytes = (size_bytes - self.used_bytes).checked_sub(bytes)?;
            let connection_bytes = account.held_bytes() + bytes;
            let is_beyond_share = |user: &Bytes| {
                let user_bytes = self.bytes_by_user.get(user).copied().unwrap_or(0) + bytes;
                !is_within_fair_share(user, user_bytes, free_bytes)
            };
            if connection_bytes >= free_bytes || user.as_deref().is_some_and(is_beyond_share) {
                return None;
            }

            self.used_bytes += bytes;
            connection.held_bytes.store(connection_bytes, Relaxed);
            if let Some(user) = user.as_deref() {
                *self.bytes_by_user.entry(user.clone()).or_default() += bytes;
            }
        }

        Some(Permit {
            account: account.clone(),
            bytes,
            is_from_allowance,
        })
    }

    fn release(&mut self, permit: &Permit) {
        let Account { connection, user } = &permit.account;
        if permit.is_from_allowance {
            connection
                .allowance_used_bytes
                .fetch_sub(permit.bytes, Relaxed);
            return;
        }

        self.used_bytes -= permit.bytes;
        connection.held_bytes.fetch_sub(permit.bytes, Relaxed);
        if let Some(user) = user.as_deref()
            && let Some(user_bytes) = self.bytes_by_user.get_mut(user)
        {
            *user_bytes -= permit.bytes;
            if *user_bytes == 0 {
                self.bytes_by_user.remove(user);
            }
        }
    }

    /// Reserves memory for each waiter that fits now. Returns the permits, which the caller must
    /// send.
    fn grant_to_waiters(&mut self) -> Vec<(oneshot::Sender<Permit>, Permit)> {
        let mut waiters = std::mem::take(&mut self.waiters);
        waiters.retain(|waiter| !waiter.permit_sender.is_closed());
        waiters.sort_by_key(|waiter| waiter.account.held_bytes());

        let mut grants = Vec::new();
        for waiter in waiters {
            match self.grant(&waiter.account, waiter.bytes) {
                Some(permit) => grants.push((waiter.permit_sender, permit)),
                None => self.waiters.push(waiter),
            }
        }
        grants
    }
}

/// A reservation of memory, which the connection holds until the permit is dropped.
#[derive(Debug)]
#[must_use = "the capacity is free again as soon as the permit is dropped"]
pub struct Permit {
    account: Account,
    bytes: usize,
    is_from_allowance: bool,
}

impl Permit {
    /// Returns the account that holds this permit.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Whether this permit is large enough for `bytes`.
    #[must_use]
    pub fn covers(&self, bytes: usize) -> bool {
        self.bytes >= self.account.connection.budget.charged_bytes(bytes)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let connection = &self.account.connection;
        let mut state = lock(&connection.budget.state);
        state.release(self);

        // A released allowance can only help a waiter of the same connection.
        if state.waiters.is_empty()
            || (self.is_from_allowance && connection.waiter_lock.try_lock().is_ok())
        {
            return;
        }
        let grants = state.grant_to_waiters();
        drop(state);

        // Send the permits after unlocking. If a waiter was just cancelled, its permit is dropped
        // here, which locks the budget again.
        for (permit_sender, permit) in grants {
            let _ = permit_sender.send(permit);
        }
    }
}

/// Locks a mutex, and ignores poisoning. No code in this module panics while it holds a lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
