//! The limit on the connections of clients, which all protocols of a node share.
//!
//! A full node still accepts every connection, but it *waits*: it gets no stream and no lease, and a
//! newer one may displace it. So operators always get in. A waiting client that renews a lease takes
//! the slot of the newest client without one, so no crowd can take a lock from its holder, even after
//! a restart. For that to work, a full node gives no lease to further clients once there are as many
//! leases as slots.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Notify;
use tracing::warn;

use crate::access::is_within_fair_share;
use crate::{Problem, ProblemKind, Protocol, Request};

/// The minimum time between two warnings about the limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What a request means for the slot of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The request is always served, because it ends soon.
    Ordinary,
    /// The request opens a stream, which needs a slot.
    Stream,
    /// An operator's request, which is always served. Its connection must last until it is done.
    Operator,
    /// The request is for a new lease.
    Grant,
    /// The request renews a lease, and is always served.
    Renewal,
}

impl Priority {
    /// The priority of a request, if the protocol has no leases.
    pub fn of<P: Protocol>(request: &Request<P>) -> Self {
        match request {
            Request::Admin(_) | Request::Backup { .. } => Self::Operator,
            _ => Self::Ordinary,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    /// The connection has a slot, but may lose it to a holder.
    Ordinary,
    /// The connection has a slot, and its client has used a lease.
    Holder,
    /// The connection waits, and has been refused a request.
    Refused,
    /// The connection waits, and may yet turn out to be a holder's.
    Quiet,
    /// The connection waits, but is served like a holder's, because its client renews a lease.
    Renewing,
    /// The connection has no slot, and only another operator can displace it.
    Operator,
}

impl Class {
    /// The waiting connections, in the order in which they make room for new ones.
    const WAITING: [Self; 3] = [Self::Refused, Self::Quiet, Self::Renewing];

    fn has_slot(self) -> bool {
        matches!(self, Self::Ordinary | Self::Holder)
    }
}

/// Hands out the slots for connections.
#[derive(Debug)]
pub struct ConnectionLimit {
    slots_max: usize,
    waiting_max: usize,
    operators_max: usize,
    /// The number of leases in the node's state.
    leases: AtomicUsize,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The connections of each class by their numbers, which rise.
    classes: [BTreeMap<u64, Entry>; 6],
    slots_by_user: BTreeMap<Bytes, usize>,
    last_number: u64,
    last_warning_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    user: Bytes,
    displaced: Arc<Notify>,
}

/// A connection's place within the limit. Dropping it frees that place.
#[derive(Debug)]
pub struct Place {
    limit: Arc<ConnectionLimit>,
    number: u64,
    user: Bytes,
    /// Copies of the connection's class, so that most requests need no lock.
    has_slot: AtomicBool,
    is_holder: AtomicBool,
}

impl ConnectionLimit {
    /// Creates a limit of `slots_max` connections. Besides them, `waiting_max` may wait, and
    /// `operators_max` may belong to operators.
    #[must_use]
    pub fn new(slots_max: usize, waiting_max: usize, operators_max: usize) -> Arc<Self> {
        Arc::new(Self {
            slots_max,
            waiting_max,
            operators_max,
            leases: AtomicUsize::new(0),
            table: Mutex::default(),
        })
    }

    /// The number of slots.
    pub fn slots_max(&self) -> usize {
        self.slots_max
    }

    /// The limit on the connections of operators that have no slot.
    pub fn operators_max(&self) -> usize {
        self.operators_max
    }

    /// The number of slots in use, and of connections without one.
    pub fn usage(&self) -> (usize, usize) {
        let table = self.table();
        let without_slot = table.waiting() + table.count(Class::Operator);
        (table.used_slots(), without_slot)
    }

    /// Reports the number of leases in the node's state.
    pub fn set_lease_count(&self, count: usize) {
        self.leases.store(count, Ordering::Relaxed);
    }

    /// Admits a new connection, which waits if there is no slot. If too many wait, it displaces one
    /// of them, because only its requests can tell whether it is a holder's. `displaced` is notified
    /// when the new connection must close in turn.
    pub fn admit(self: &Arc<Self>, user: Bytes, displaced: Arc<Notify>) -> Place {
        let mut table = self.table();
        if self.has_room(&table, &user) {
            return self.add(&mut table, Class::Ordinary, user, displaced);
        }

        if table.is_warning_due() {
            warn!("{}", self.refusal(&table, &user));
        }
        let oldest = |class| table.of(class).keys().next().copied();
        if table.waiting() >= self.waiting_max
            && let Some(number) = Class::WAITING.into_iter().find_map(oldest)
        {
            table.displace(number);
        }
        self.add(&mut table, Class::Quiet, user, displaced)
    }

    /// Takes a slot for a socket that this node opens for a user, which may carry renewals. None if
    /// there is no room.
    pub fn reserve(self: &Arc<Self>, user: Bytes) -> Option<Place> {
        let mut table = self.table();
        let has_room = self.make_room(&mut table, &user);
        has_room.then(|| self.add(&mut table, Class::Holder, user, Arc::default()))
    }

    /// The problem for the node's status, if it is full, or if a user has reached its share.
    pub fn problem(&self) -> Option<Problem> {
        let table = self.table();
        if table.used_slots() >= self.slots_max {
            return Some(self.refusal(&table, b""));
        }

        let (_, newest) = table.of(Class::Refused).last_key_value()?;
        let is_refused = !self.has_room(&table, &newest.user);
        let text = "a user has reached its share of the connections; the log names it";
        is_refused.then(|| ProblemKind::TooManyUserConnections.with_text(text))
    }

    fn add(
        self: &Arc<Self>,
        table: &mut Table,
        class: Class,
        user: Bytes,
        displaced: Arc<Notify>,
    ) -> Place {
        table.last_number += 1;
        let number = table.last_number;
        let entry = Entry {
            user: user.clone(),
            displaced,
        };
        table.insert(class, number, entry);

        Place {
            limit: self.clone(),
            number,
            user,
            has_slot: class.has_slot().into(),
            is_holder: AtomicBool::new(false),
        }
    }

    fn has_room(&self, table: &Table, user: &[u8]) -> bool {
        let free = self.slots_max.saturating_sub(table.used_slots());
        free > 0 && is_within_fair_share(user, table.slots_of(user), free)
    }

    /// Describes why a user gets no slot.
    fn refusal(&self, table: &Table, user: &[u8]) -> Problem {
        if table.used_slots() >= self.slots_max {
            return ProblemKind::TooManyConnections.with_text(format!(
                "this node has reached its limit of {} client connections, so further clients must wait",
                self.slots_max
            ));
        }
        ProblemKind::TooManyUserConnections.with_text(format!(
            "user {} has reached its share of this node's connections, which is {}",
            String::from_utf8_lossy(user),
            table.slots_of(user)
        ))
    }

    /// Whether every client with a lease could still get a slot, if this user got one more lease.
    fn has_room_for_lease(&self, table: &Table, user: &[u8]) -> bool {
        let slots = if table.used_slots() >= self.slots_max {
            self.slots_max
        } else {
            table.slots_of(user)
        };
        self.has_room(table, user) || self.leases.load(Ordering::Relaxed) < slots
    }

    /// Frees a slot for a holder. A user who has its share can displace only its own clients.
    fn make_room(&self, table: &mut Table, user: &[u8]) -> bool {
        if self.has_room(table, user) {
            return true;
        }

        let is_below_share = is_within_fair_share(user, table.slots_of(user), self.slots_max / 2)
            && table.used_slots() >= self.slots_max;
        let mut newest_first = table.of(Class::Ordinary).iter().rev();
        let found = newest_first.find(|(_, entry)| is_below_share || entry.user == user);
        let Some((&number, _)) = found else {
            return false;
        };
        table.displace(number);
        true
    }

    /// Locks the table. The lock is never poisoned, because no holder panics.
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    /// Whether the priority of a request can still matter.
    pub fn needs_check(&self) -> bool {
        !self.is_holder.load(Ordering::Relaxed)
    }

    /// Decides whether a request of this connection is served, and gives the connection a slot if it
    /// can have one now.
    ///
    /// # Errors
    /// Why the client must wait.
    pub fn check(&self, priority: Priority) -> Result<(), Problem> {
        let has_slot = self.has_slot.load(Ordering::Relaxed);
        let is_ordinary = matches!(priority, Priority::Ordinary | Priority::Stream);
        if !self.needs_check() || (has_slot && is_ordinary) {
            return Ok(());
        }

        let (limit, user) = (&self.limit, &self.user);
        let mut table = limit.table();
        let has_room = has_slot || limit.has_room(&table, user);
        let renews = table.of(Class::Renewing).contains_key(&self.number);
        let class = match priority {
            Priority::Ordinary | Priority::Stream if renews => return Ok(()),
            Priority::Ordinary | Priority::Stream if has_room => Class::Ordinary,
            Priority::Ordinary => return Ok(()),
            Priority::Grant if has_room && limit.has_room_for_lease(&table, user) => Class::Holder,
            Priority::Stream | Priority::Grant => {
                if table.of(Class::Quiet).contains_key(&self.number) {
                    self.move_to(&mut table, Class::Refused);
                }
                return Err(limit.refusal(&table, user));
            }
            Priority::Renewal if has_room || limit.make_room(&mut table, user) => Class::Holder,
            Priority::Renewal => Class::Renewing,
            Priority::Operator if has_room => Class::Holder,
            Priority::Operator => Class::Operator,
        };
        self.move_to(&mut table, class);
        Ok(())
    }

    fn move_to(&self, table: &mut Table, class: Class) {
        // A connection that was displaced meanwhile is about to close.
        let Some(entry) = table.remove(self.number) else {
            return;
        };

        if class == Class::Operator && table.count(class) >= self.limit.operators_max {
            // A user with many such connections displaces only its own.
            let oldest_first = table.of(class).iter();
            let found = oldest_first.min_by_key(|(_, other)| other.user != self.user);
            if let Some((&number, _)) = found {
                table.displace(number);
            }
        }

        table.insert(class, self.number, entry);
        self.has_slot.store(class.has_slot(), Ordering::Relaxed);
        self.is_holder
            .store(class == Class::Holder, Ordering::Relaxed);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.limit.table().remove(self.number);
    }
}

impl Table {
    fn of(&self, class: Class) -> &BTreeMap<u64, Entry> {
        let entries = self.classes.get(class as usize);
        entries.expect("each class has a map")
    }

    fn count(&self, class: Class) -> usize {
        self.of(class).len()
    }

    fn waiting(&self) -> usize {
        Class::WAITING.map(|class| self.count(class)).iter().sum()
    }

    fn used_slots(&self) -> usize {
        self.count(Class::Ordinary) + self.count(Class::Holder)
    }

    fn slots_of(&self, user: &[u8]) -> usize {
        self.slots_by_user.get(user).copied().unwrap_or(0)
    }

    fn insert(&mut self, class: Class, number: u64, entry: Entry) {
        if class.has_slot() {
            *self.slots_by_user.entry(entry.user.clone()).or_default() += 1;
        }
        let entries = self.classes.get_mut(class as usize);
        entries.expect("each class has a map").insert(number, entry);
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        let used_slots = self.used_slots();
        let entry = self
            .classes
            .iter_mut()
            .find_map(|entries| entries.remove(&number))?;

        if self.used_slots() < used_slots
            && let Some(count) = self.slots_by_user.get_mut(&entry.user)
        {
            *count -= 1;
            if *count == 0 {
                self.slots_by_user.remove(&entry.user);
            }
        }
        Some(entry)
    }

    fn displace(&mut self, number: u64) {
        if let Some(entry) = self.remove(number) {
            entry.displaced.notify_one();
        }
    }

    fn is_warning_due(&mut self) -> bool {
        let last = self.last_warning_at;
        let is_due = last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.last_warning_at = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests;
