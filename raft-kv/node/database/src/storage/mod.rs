//! The decisions about the database. Like the replica, this code does no I/O: it starts jobs, and
//! gets their results.

mod applying;
mod job;
mod offers;
mod replacement;

use std::sync::Arc;
use std::{fmt, iter};

use raft_core::{ClusterId, Entries, Entry, Index, LogId, MemberId};
use raft_node_machine::EntryReply;
use raft_node_replica::fetch::Download;
use raft_node_replica::{Context, ObjectToRead, StateOfSnapshot, Storage, Turn};

use crate::engine::Failure;
use crate::files::DATABASE_DIR;
use crate::objects::Name;
use crate::records::Position;
use crate::{Fault, Host, Proxy};
use applying::Applying;
pub(crate) use job::{Done, Step, StepDone, Work};
pub use job::{Job, JobResult};
pub use offers::Object;
use offers::Offers;
pub(crate) use offers::{Offered, Readable};
use replacement::Replacement;

/// The number of hashes that a node keeps for comparisons.
const HASHES_MAX: usize = 4;

/// The staged files of a failed replacement stay for this number of election timeouts.
const STAGED_TIMEOUTS: u64 = 60;

/// The storage of a node whose state is a database.
pub struct DatabaseStorage {
    host: Arc<Host>,
    /// None while the database is closed.
    position: Option<Position>,
    /// Whether it is open and intact, and has the state of this cluster after all entries that the
    /// replica has passed.
    is_usable: bool,
    /// The database is durable at least up to this entry.
    synced: Index,
    /// Whether a thread syncs or opens the database.
    is_busy: bool,
    applying: Applying,
    offers: Offers,
    replacement: Option<Replacement>,
    /// The number of replacements that have begun.
    attempts: usize,
    /// Whether the last one has asked the members that have a snapshot.
    was_for_snapshot: bool,
    /// Rises while a replacement makes progress. The leader keeps its log for this node meanwhile.
    steps: u64,
    /// Why the database was not synced, opened or replaced, and when to try again.
    setback: Option<(Failure, u64)>,
    /// When to remove the files that an attempt has left, unless another one begins.
    tidy_at: Option<u64>,
    /// The time of the last round, in ticks. 0 until the node belongs to a cluster.
    now: u64,
    /// Hashes that the proxy does not have yet.
    new_hashes: Vec<(Index, u64)>,
}

type Replica<'a> = Context<'a, DatabaseStorage>;

impl DatabaseStorage {
    /// The storage for a database that is not open yet.
    #[must_use]
    pub fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            position: None,
            is_usable: false,
            synced: Index::ZERO,
            is_busy: false,
            applying: Applying::default(),
            offers: Offers::default(),
            replacement: None,
            attempts: 0,
            was_for_snapshot: false,
            steps: 0,
            setback: None,
            tidy_at: None,
            now: 0,
            new_hashes: Vec::new(),
        }
    }

    /// The database was opened, or closed.
    pub(crate) fn set_position(&mut self, position: Option<Position>) {
        self.position = position;
        self.synced = Index::ZERO;
        self.applying.forget_results();
    }

    pub(crate) fn damage(&self) -> Option<String> {
        self.host.damage()
    }

    /// Whether the database waits for space.
    pub(crate) fn is_full(&self) -> bool {
        self.why_full().is_some()
    }

    /// Why the last batch did not fit on the disk, or the attempt to open or replace the database.
    fn why_full(&self) -> Option<&str> {
        match &self.setback {
            Some((failure, _)) if failure.fault == Fault::Full && !self.is_usable => {
                Some(&failure.why)
            }
            _ => self.applying.full(),
        }
    }

    /// The position of a usable database.
    fn usable(&self) -> Option<Position> {
        self.position.filter(|_| self.is_usable)
    }

    fn update_usable(&mut self, replica: &Replica<'_>) {
        let passed = replica.applied();
        let has_state = |position: Position| {
            let applied = position.applied.index;
            // A new or restored database learns its cluster with the next entry. A restored one
            // does not fit if its node has joined another cluster instead.
            if position.cluster == ClusterId::UNKNOWN {
                applied == passed
            } else {
                applied >= passed
            }
        };

        let was_usable = self.is_usable;
        self.is_usable = self.position.is_some_and(has_state) && self.damage().is_none();
        if self.is_usable != was_usable {
            self.applying.wake();
        }
    }

    fn update_proxy(&mut self, proxy: &mut Proxy) {
        proxy.is_usable = self.is_usable;
        if let Some(position) = self.position {
            proxy.version = position.version;
            proxy.session_count = position.session_count;
        }

        proxy.hashes.extend(self.new_hashes.drain(..));
        let excess = proxy.hashes.len().saturating_sub(HASHES_MAX);
        proxy.hashes.drain(..excess);
    }

    /// The failure that keeps the next attempt waiting.
    fn pause(&self) -> Option<&Failure> {
        let setback = self.setback.as_ref();
        setback.and_then(|(failure, until)| (self.now < *until).then_some(failure))
    }

    fn on_setback(&mut self, failure: Failure, replica: &Replica<'_>) {
        self.setback = Some((failure, replica.ticks() + replica.timeouts(1)));
    }

    /// Begins what gives the database the state that the replica needs: the one after the entries
    /// that it has passed, and that of the snapshot that it is receiving.
    fn provide_state(&mut self, replica: &mut Replica<'_>) {
        let snapshot = replica.receiving().map(|(last, _)| last.index);
        let needed = replica.applied().max(snapshot.unwrap_or_default());
        let has_state = self.usable().is_some_and(|it| it.applied.index >= needed);

        // The log may have brought the state meanwhile. An older image would lose entries then.
        self.replacement.take_if(|it| has_state && !it.has_closed());
        if let Some(replacement) = &mut self.replacement {
            return replacement.require(needed);
        }
        if self.is_busy {
            return;
        }

        // A failed replacement has left it closed, or the disk was full at the start.
        let is_closed = self.position.is_none() && self.damage().is_none();
        let is_full = self.pause().is_some_and(|it| it.fault == Fault::Full);
        if is_closed && !is_full {
            self.is_busy = true;
            Work::Open(replica.cluster()).start(replica);
        } else if has_state {
            self.make_durable(snapshot.unwrap_or_default(), replica);
        } else if !is_closed {
            self.begin_replacement(needed, replica);
        }
    }

    /// Syncs the database, unless it is durable up to `needed`.
    fn make_durable(&mut self, needed: Index, replica: &mut Replica<'_>) {
        if needed <= self.synced {
            self.setback = None;
        } else if self.pause().is_none() {
            self.is_busy = true;
            Work::Sync.start(replica);
        }
    }

    /// Begins to fetch an image that has the entry `needed`, unless an attempt has just failed.
    fn begin_replacement(&mut self, needed: Index, replica: &Replica<'_>) {
        // A snapshot comes with its own sources, so the last failure says nothing about them.
        let is_for_snapshot = replica.receiving().is_some();
        let has_new_sources = is_for_snapshot && !self.was_for_snapshot;
        if has_new_sources {
            self.setback = None;
        }
        if self.pause().is_some() {
            return;
        }

        let sources = self.sources(replica);
        self.attempts += 1;
        self.was_for_snapshot = is_for_snapshot;
        self.replacement = Some(Replacement::new(needed, sources));
    }

    /// The members to ask for an image. Each attempt begins with another one, because the image of
    /// the last one may be damaged.
    fn sources(&self, replica: &Replica<'_>) -> Vec<MemberId> {
        let mut sources = match replica.receiving() {
            Some((_, sources)) => sources.to_vec(),
            None => replica.sources(),
        };
        sources.retain(|member| *member != replica.me());

        let first = self.attempts.checked_rem(sources.len()).unwrap_or(0);
        sources.rotate_left(first);
        sources
    }

    fn poll_replacement(&mut self, replica: &mut Replica<'_>) {
        let Some(replacement) = &mut self.replacement else {
            return;
        };

        let may_close = !self.applying.is_running();
        match replacement.poll(may_close, &mut self.steps, replica) {
            Ok(()) if replacement.has_closed() && self.position.is_some() => {
                self.set_position(None);
                self.update_usable(replica);
            }
            Ok(()) => {}
            Err(failure) => self.give_up_replacement(failure, replica),
        }
    }

    fn on_step(&mut self, done: Result<StepDone, Failure>, replica: &mut Replica<'_>) {
        self.steps += 1;
        let Some(replacement) = &mut self.replacement else {
            return;
        };

        match done.and_then(|done| replacement.on_step(done)) {
            Ok(None) => {}
            Ok(Some(position)) => {
                self.replacement = None;
                self.attempts = 0;
                self.setback = None;
                self.set_position(Some(position));
                self.synced = position.applied.index;
            }
            Err(failure) => self.give_up_replacement(failure, replica),
        }
    }

    fn give_up_replacement(&mut self, failure: Failure, replica: &mut Replica<'_>) {
        self.replacement = None;
        Work::EndReplacement.start(replica);
        self.keep_staged(replica);
        self.on_setback(failure.during("cannot replace the database"), replica);
    }

    fn keep_staged(&mut self, replica: &Replica<'_>) {
        self.tidy_at = Some(replica.ticks() + replica.timeouts(STAGED_TIMEOUTS));
    }

    fn remove_staged(&mut self, replica: &mut Replica<'_>) {
        let is_needed = self.replacement.is_some() || !self.is_usable;
        if self
            .tidy_at
            .take_if(|at| !is_needed && *at <= self.now)
            .is_some()
        {
            Work::RemoveStaged.start(replica);
        }
    }
}

impl Storage for DatabaseStorage {
    type Machine = Proxy;
    type Output = EntryReply;
    /// A snapshot contains nothing of the database.
    type Image = ();
    type Job = Job;
    type JobResult = JobResult;
    type Object = Object;
    type Base = ();

    const APPLIES_IN_BACKGROUND: bool = true;

    fn has_files(_: &Proxy) -> bool {
        true
    }

    fn adopt(&mut self, proxy: &mut Proxy) {
        self.update_proxy(proxy);
        self.applying.wake();
    }

    fn on_result(&mut self, JobResult(done): JobResult, replica: &mut Replica<'_>) {
        match done {
            Done::Applied(applied) => {
                self.position = Some(applied.position);
                self.applying.on_applied(*applied, replica);
            }
            Done::NotApplied { position, full } => {
                self.position = position;
                self.applying.on_not_applied(full, replica);
            }
            Done::Hashed(hash) => {
                self.applying.on_hashed();
                self.new_hashes.extend(hash);
            }
            Done::Synced(synced) => {
                self.is_busy = false;
                match synced {
                    Ok(synced) => self.synced = synced,
                    Err(failure) => self.on_setback(failure, replica),
                }
            }
            Done::Opened(opened) => {
                self.is_busy = false;
                match opened {
                    Ok(position) => self.set_position(Some(position)),
                    Err(failure) => self.on_setback(failure, replica),
                }
            }
            Done::Offered(offered) => self.offers.on_offered(offered, replica),
            Done::Step(done) => self.on_step(done, replica),
        }
        self.update_usable(replica);
    }

    // Requests.

    fn is_blocked(&self) -> bool {
        self.is_full() || (!self.is_usable && self.now > 0)
    }

    fn is_applying(&self) -> bool {
        self.applying.is_running()
    }

    fn problem(&self, _: &Proxy, _: Index) -> Option<String> {
        if let Some(why) = self.why_full() {
            return Some(format!(
                "the disk of the database is full, so this node applies no commands: {why}; free some space"
            ));
        }
        if self.is_usable || self.now == 0 {
            return None;
        }

        let state = match (self.damage(), &self.setback) {
            (Some(_), _) => "is damaged",
            (None, None) if self.replacement.is_some() => "is behind",
            (None, _) => "is not usable",
        };
        Some(match &self.setback {
            None => format!("the database {state}, so this node fetches that of another member"),
            Some((Failure { why, .. }, _)) => format!(
                "the database {state}: {why}. If no member has an intact one, keep a copy of the \
                 directory `{DATABASE_DIR}`, and restore a backup"
            ),
        })
    }

    // Applying.

    fn on_committed(&mut self, entries: &Entries) {
        self.applying.push(entries.clone());
    }

    fn delays_apply(&self, _: u64) -> bool {
        self.applying.is_awaited()
    }

    fn prepare_entry(
        &mut self,
        entry: &Entry,
        proxy: &mut Proxy,
        _: &mut Replica<'_>,
    ) -> Turn<EntryReply> {
        let usable = self.usable();
        if let Some(position) = usable {
            proxy.version = position.version;
        }
        self.applying.turn(entry.id, usable.map(|it| it.applied))
    }

    // Snapshots.

    fn image(_: &Proxy) {}

    fn state_of_snapshot(&self, last: LogId) -> StateOfSnapshot {
        if self.is_usable && last.index <= self.synced {
            return StateOfSnapshot::Present;
        }

        match self.pause() {
            Some(failure) => StateOfSnapshot::Unavailable {
                why: failure.why.clone(),
                is_full: failure.fault == Fault::Full,
            },
            None => StateOfSnapshot::Coming(self.steps),
        }
    }

    // Fetching.

    fn object_to_read(&mut self, name: &[u8], _: &Proxy) -> Option<ObjectToRead<Object>> {
        let usable = self.usable();
        let object = Name::decode(name).and_then(|name| self.offers.object(name, usable, self.now));
        Some(object.map_or(ObjectToRead::Unknown, ObjectToRead::Storage))
    }

    fn downloads(
        &mut self,
    ) -> (
        impl Iterator<Item = &mut Download>,
        impl Iterator<Item = &mut Download>,
    ) {
        let replacement = self.replacement.iter_mut();
        (iter::empty(), replacement.filter_map(Replacement::download))
    }

    // The end of a round.

    fn poll(&mut self, proxy: &mut Proxy, replica: &mut Replica<'_>) {
        // After a crash, the log would not know the cluster that the database names.
        if !replica.is_cluster_durable() {
            return;
        }
        // A crash may have interrupted a replacement.
        if self.now == 0 {
            self.keep_staged(replica);
        }
        self.now = replica.ticks().max(1);
        self.update_usable(replica);

        self.provide_state(replica);
        self.poll_replacement(replica);
        self.applying.poll(self.usable(), replica);
        self.offers.poll(self.is_usable, replica);
        self.remove_staged(replica);

        self.update_proxy(proxy);
        replica.set_unusable(self.is_blocked());
    }
}

impl fmt::Debug for DatabaseStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseStorage")
            .field("position", &self.position)
            .field("is_usable", &self.is_usable)
            .finish_non_exhaustive()
    }
}
