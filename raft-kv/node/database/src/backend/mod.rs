//! The decisions about the database. Like the replica, this code does no I/O: it starts jobs, and
//! gets their results.
//!
//! [`DatabaseState`] says what the database can do, and [`Task`] what is being done to it. After a
//! failure, `backoff` delays the next task. Threads note damage at any time, so the [`Fitness`] is
//! computed once for each round and result, and all decisions in between agree.

mod applying;
mod job;
mod offers;
mod replacement;
mod state;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::{fmt, io, mem};

use bytes::Bytes;
use raft_core::{ClusterId, Entry, Index, LogId, MemberId, Term};
use raft_node_machine::{EntryReply, StateSnapshot};
use raft_node_protocol::release::{FormatVersions, Release};
use raft_node_protocol::{FileKind, Problem, ProblemKind};
use raft_node_replica::fetch::Download;
use raft_node_replica::{
    Applied, Backend, BackendReport, BackendStatus, Fatal, FoundDamage, HashEvent,
    IncomingSnapshot, NotReceived, ObjectToRead, Priority, SnapshotRequest, StateOfSnapshot,
    WithSessions,
};

use crate::damage::{Damage, Usage};
use crate::engine::Failure;
use crate::files::DATABASE_DIR;
use crate::objects::{Answer, Name};
use crate::records::{Position, raise_command};
use crate::{Fault, Host, ReadAccess};
use applying::Applying;
pub(crate) use job::{Done, Step, StepDone, Work};
pub use job::{Job, JobResult};
pub use offers::Object;
use offers::Offers;
pub(crate) use offers::{Offered, Readable};
use replacement::Replacement;
use state::{DatabaseState, Fitness, Task};

/// The staged files of a failed replacement stay for this number of election timeouts.
const STAGED_TIMEOUTS: u64 = 60;
/// The longest pause after a damaged image, in election timeouts.
const DAMAGED_IMAGE_TIMEOUTS_MAX: u64 = 30;

/// Writes the state for a backup, with at least the entry at this index.
type WriteBackup = dyn Fn(Index, &mut dyn io::Write) -> io::Result<()> + Send + Sync;

/// The backend of a node whose state is a database.
pub struct DatabaseBackend {
    pub(crate) host: Arc<Host>,
    /// None until the files are attached.
    pub(crate) write_backup: Option<Arc<WriteBackup>>,
    /// The last entry that the replica has passed. The database may be ahead.
    passed: Index,
    /// The versions that were in force when the database was last open.
    versions: FormatVersions,
    database: DatabaseState,
    task: Task,
    /// Whether the last round has found that the node needs the image of another member. Even a
    /// healthy database needs one if it is behind the snapshot that the node receives.
    needs_image: bool,
    /// The database is durable at least up to this entry.
    synced: Index,
    /// The entry up to which the database was a copy of another member's when it was last open.
    copied_at: Index,
    applying: Applying,
    offers: Offers,
    replacements: Replacements,
    backoff: Option<Backoff>,
    /// Whether the disk has recorded that the node belongs to a cluster.
    has_cluster: bool,
    /// The time of the last round since then, in ticks.
    now: u64,
}

/// The attempts to replace the database by that of another member.
#[derive(Default)]
struct Replacements {
    /// The number of those that have begun since the last success.
    attempts: usize,
    /// The number of those whose image was damaged.
    damaged_images: u64,
    /// The members that have no intact database either, by their last answers.
    unfit: BTreeSet<MemberId>,
    /// All other members, while the database is damaged.
    awaited: Vec<MemberId>,
    /// Whether the last one has failed because no member has offered an intact image.
    has_found_none: bool,
    /// Whether the last one has asked the members that have a snapshot.
    was_for_snapshot: bool,
    /// Rises while one makes progress. The leader keeps its log for this node meanwhile.
    steps: u64,
    /// When to remove the files that an attempt has left, unless another one begins.
    tidy_at: Option<u64>,
}

/// The pause after the database was not written, synced, opened or replaced.
struct Backoff {
    cause: Failure,
    retry_at_ticks: u64,
}

type Context<'a> = raft_node_replica::Context<'a, DatabaseBackend>;

impl DatabaseBackend {
    /// The backend for a database that is not open yet.
    #[must_use]
    pub fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            write_backup: None,
            passed: Index::ZERO,
            versions: FormatVersions::FIRST,
            database: DatabaseState::Closed,
            task: Task::Idle,
            needs_image: false,
            synced: Index::ZERO,
            copied_at: Index::ZERO,
            applying: Applying::default(),
            offers: Offers::default(),
            replacements: Replacements::default(),
            backoff: None,
            has_cluster: false,
            now: 0,
        }
    }

    /// Lets a thread read at least the state that the replica has now. None while the database is
    /// being replaced.
    #[must_use]
    pub fn read_access(&self) -> Option<ReadAccess> {
        self.database.is_readable().then(|| ReadAccess {
            host: self.host.clone(),
            needed: self.passed,
        })
    }

    fn update_version(&mut self) {
        if let Some(position) = self.database.position() {
            self.versions = position.versions;
        }
    }

    /// The database was opened, or closed.
    pub(crate) fn set_position(&mut self, position: Option<Position>) {
        self.database = DatabaseState::at(position);
        self.synced = Index::ZERO;
        self.update_version();
        self.applying.forget_results();
    }

    fn damage(&self) -> Option<Damage> {
        self.host.damage()
    }

    /// Whether the database waits for space.
    fn is_full(&self) -> bool {
        self.why_full().is_some()
    }

    /// Why the last batch did not fit on the disk, or the attempt to open or replace the database.
    fn why_full(&self) -> Option<&str> {
        match &self.backoff {
            Some(Backoff { cause, .. })
                if cause.fault == Fault::Full && !self.database.is_writable() =>
            {
                Some(&cause.why)
            }
            _ => self.applying.full(),
        }
    }

    /// Tells the host what the answers of the other members allow for a damaged database.
    fn update_allowed_usage(&mut self, context: &Context<'_>) {
        let Replacements {
            unfit,
            awaited,
            has_found_none,
            ..
        } = &mut self.replacements;
        if self.host.damage().is_none() {
            unfit.clear();
            *has_found_none = false;
            return;
        }

        *awaited = context.sources();
        let knows_members = !awaited.is_empty();
        awaited.retain(|it| *it != context.me() && !unfit.contains(it));

        self.host.allow(if knows_members && awaited.is_empty() {
            Usage::Commands
        } else if *has_found_none {
            Usage::Reads
        } else {
            Usage::Nothing
        });
    }

    fn update_fitness(&mut self, context: &Context<'_>) {
        self.update_allowed_usage(context);
        let Some(position) = self.database.position() else {
            return;
        };
        self.copied_at = position.copied_at;

        let was_writable = self.database.is_writable();
        let fitness = self.fitness_at(position, context.applied());
        self.database = DatabaseState::Open { position, fitness };
        if self.database.is_writable() != was_writable {
            self.applying.wake();
        }
    }

    /// What the open database can do, if the replica has passed all entries up to `passed`.
    fn fitness_at(&self, position: Position, passed: Index) -> Fitness {
        let applied = position.applied.index;
        // A new or restored database learns its cluster with the next entry. A restored one does
        // not fit if its node has joined another cluster instead.
        let has_state = if position.cluster == ClusterId::UNKNOWN {
            applied == passed
        } else {
            applied >= passed
        };
        if !has_state {
            return Fitness::Unreadable;
        }

        match self.host.usage() {
            Usage::Nothing => Fitness::Unreadable,
            Usage::Reads => Fitness::ReadOnly,
            Usage::Commands if self.damage().is_some() => Fitness::Degraded,
            Usage::Commands => Fitness::Healthy,
        }
    }

    fn is_blocked(&self) -> bool {
        self.is_full() || (self.has_cluster && !self.database.is_writable())
    }

    fn problem(&self) -> Option<Problem> {
        if let Some(why) = self.why_full() {
            return Some(ProblemKind::DiskFull.with_text(format!(
                "the disk of the database is full, so this node applies no commands: {why}; free some space"
            )));
        }
        if self.database.is_healthy() || !self.has_cluster {
            return None;
        }

        let awaited = self.replacements.awaited.iter();
        let awaited: Vec<_> = awaited.map(|it| format!("node {}", it.node)).collect();
        let state = match (self.damage(), &self.backoff) {
            (Some(_), Some(_)) if self.database.is_writable() => "is corrupt, but stays in use",
            (Some(_), Some(_)) if self.database.is_readable() && !awaited.is_empty() => &format!(
                "is corrupt, and serves only reads while {} may have an intact one",
                awaited.join(" or ")
            ),
            (Some(_), Some(_)) if self.database.is_readable() => {
                "is corrupt, and serves only reads"
            }
            (Some(_), _) => "is corrupt",
            (None, None) if self.task.is_replacing() => "is behind",
            (None, _) => "is not usable",
        };
        Some(Problem::other(match &self.backoff {
            None => {
                format!("the database {state}, so this node fetches a copy from another member")
            }
            Some(Backoff {
                cause: Failure { why, .. },
                ..
            }) => format!(
                "the database {state}: {why}. If no member has an intact one, keep a copy of the \
                 directory `{DATABASE_DIR}`, and restore a backup"
            ),
        }))
    }

    /// The failure that keeps the next attempt waiting.
    fn pause(&self) -> Option<&Failure> {
        let backoff = self.backoff.as_ref()?;
        (self.now < backoff.retry_at_ticks).then_some(&backoff.cause)
    }

    fn back_off(&mut self, failure: Failure, context: &Context<'_>) {
        self.backoff = Some(Backoff {
            cause: failure,
            retry_at_ticks: context.ticks() + context.timeouts(1),
        });
    }

    /// Begins what gives the database the state that the replica needs: the one after the entries
    /// that it has passed, and that of the snapshot that it is receiving.
    fn provide_state(&mut self, context: &mut Context<'_>) {
        let snapshot = context.receiving().map(|it| it.file.last.index);
        let needed = context.applied().max(snapshot.unwrap_or_default());
        let healthy = self.database.healthy();
        let has_state = healthy.is_some_and(|it| it.applied.index >= needed);
        self.needs_image = !has_state && (self.database.is_open() || self.damage().is_some());

        // The log may have brought the state meanwhile. An older image would lose entries then.
        let can_cancel = matches!(&self.task, Task::Replacing(it) if !it.has_closed());
        if has_state && can_cancel {
            self.task = Task::Idle;
        }
        match &mut self.task {
            Task::Replacing(replacement) => return replacement.require(needed),
            Task::Opening | Task::Syncing => return,
            Task::Idle => {}
        }

        // A failed replacement has left it closed, or the disk was full at the start.
        let can_open = self.damage().is_none_or(|it| it.possible > Usage::Nothing);
        let is_closed = !self.database.is_open() && can_open;
        let is_full = self.pause().is_some_and(|it| it.fault == Fault::Full);
        if is_closed && !is_full {
            self.task = Task::Opening;
            Work::Open(context.cluster()).start(context);
        } else if has_state {
            self.make_durable(snapshot.unwrap_or_default(), context);
        } else if !is_closed {
            self.begin_replacement(needed, context);
        }
    }

    /// Syncs the database, unless it is durable up to `needed`.
    fn make_durable(&mut self, needed: Index, context: &mut Context<'_>) {
        if needed <= self.synced {
            self.backoff = None;
        } else if self.pause().is_none() {
            self.task = Task::Syncing;
            Work::Sync.start(context);
        }
    }

    /// Begins to fetch an image that has the entry `needed`, unless an attempt has just failed.
    fn begin_replacement(&mut self, needed: Index, context: &Context<'_>) {
        if self.has_new_sources(context) {
            self.backoff = None;
        }
        if self.pause().is_some() {
            return;
        }

        let sources = self.sources(context);
        self.replacements.attempts += 1;
        self.replacements.was_for_snapshot = context.receiving().is_some();
        self.task = Task::Replacing(Box::new(Replacement::new(needed, sources)));
    }

    /// Whether the node receives a snapshot, and the last attempt began without one. A snapshot
    /// comes with its own sources, so the failure of that attempt says nothing about them.
    fn has_new_sources(&self, context: &Context<'_>) -> bool {
        context.receiving().is_some() && !self.replacements.was_for_snapshot
    }

    /// The members to ask for an image. Each attempt begins with another one, because the image of
    /// the last one may be damaged.
    fn sources(&self, context: &Context<'_>) -> Vec<MemberId> {
        let mut sources = match context.receiving() {
            Some(snapshot) => snapshot.sources.clone(),
            None => context.sources(),
        };
        sources.retain(|member| *member != context.me());

        let first = self
            .replacements
            .attempts
            .checked_rem(sources.len())
            .unwrap_or(0);
        sources.rotate_left(first);
        sources
    }

    fn poll_replacement(&mut self, context: &mut Context<'_>) {
        let Task::Replacing(replacement) = &mut self.task else {
            return;
        };

        let may_close = !self.applying.is_running();
        let steps = &mut self.replacements.steps;
        match replacement.poll(may_close, steps, &mut self.replacements.unfit, context) {
            Ok(()) if replacement.has_closed() && self.database.is_open() => {
                self.set_position(None);
                self.update_fitness(context);
            }
            Ok(()) => {}
            Err(failure) => self.give_up_replacement(failure, context),
        }
    }

    fn on_step(
        &mut self,
        done: Result<StepDone, Failure>,
        context: &mut Context<'_>,
    ) -> Option<HashEvent<Job>> {
        self.replacements.steps += 1;
        let Task::Replacing(replacement) = &mut self.task else {
            unreachable!("a replacement does not end while a step runs");
        };

        match done.and_then(|done| replacement.on_step(done)) {
            Ok(None) => None,
            Ok(Some(position)) => {
                self.task = Task::Idle;
                self.replacements.attempts = 0;
                self.replacements.damaged_images = 0;
                self.backoff = None;
                self.set_position(Some(position));
                self.synced = position.applied.index;
                Some(HashEvent::StateReplaced)
            }
            Err(failure) => {
                self.give_up_replacement(failure, context);
                None
            }
        }
    }

    fn give_up_replacement(&mut self, failure: Failure, context: &mut Context<'_>) {
        let Task::Replacing(replacement) = mem::replace(&mut self.task, Task::Idle) else {
            unreachable!("only a running replacement fails");
        };
        self.replacements.has_found_none =
            !replacement.has_closed() || failure.fault == Fault::Damaged;
        Work::EndReplacement.start(context);
        self.keep_staged(context);

        // A member may not know of its damage yet, and each attempt closes this node's database.
        let mut timeouts = 1;
        if failure.fault == Fault::Damaged && self.damage().is_some() {
            self.replacements.damaged_images += 1;
            timeouts = self
                .replacements
                .damaged_images
                .min(DAMAGED_IMAGE_TIMEOUTS_MAX);
        }
        // A pause would end the transfer of the snapshot before its sources are asked.
        if self.has_new_sources(context) && failure.fault != Fault::Full {
            timeouts = 0;
        }
        self.backoff = Some(Backoff {
            cause: failure.during("cannot replace the database"),
            retry_at_ticks: context.ticks() + context.timeouts(timeouts),
        });
    }

    fn check_invariants(&self) {
        if matches!(&self.task, Task::Replacing(it) if it.has_closed()) {
            let is_open = self.database.is_open();
            assert!(!is_open, "only its replacement opens the database again");
            assert!(!self.applying.is_running(), "a batch needs the database");
        }
    }

    fn keep_staged(&mut self, context: &Context<'_>) {
        self.replacements.tidy_at = Some(context.ticks() + context.timeouts(STAGED_TIMEOUTS));
    }

    fn remove_staged(&mut self, context: &mut Context<'_>) {
        let is_needed = self.task.is_replacing() || !self.database.is_writable();
        if !is_needed && self.replacements.tidy_at.is_some_and(|at| at <= self.now) {
            self.replacements.tidy_at = None;
            Work::RemoveStaged.start(context);
        }
    }
}

impl Backend for DatabaseBackend {
    type Output = EntryReply;
    /// A snapshot contains nothing of the database.
    type Image = ();
    /// It only says that the database has all entries up to this one.
    type State = Index;
    type Job = Job;
    type JobResult = JobResult;
    type Object = Object;
    /// The engine knows its files.
    type FileList = ();

    fn release(&self) -> Release {
        self.host.release.clone()
    }

    fn status(&self) -> BackendStatus {
        let is_blocked = self.is_blocked();
        BackendStatus {
            versions: self.versions,
            is_waiting: self.applying.is_awaited(),
            is_applying: self.applying.is_running(),
            applies_on_thread: true,
            // The core limits the entries that wait for the database.
            is_behind: false,
            is_blocked,
            is_unusable: self.has_cluster && (is_blocked || !self.database.is_healthy()),
            reuses_state: true,
            copied_at: self.copied_at,
        }
    }

    fn report(&self) -> BackendReport {
        let found = |Damage { why, .. }| {
            let what = format!("the directory `{DATABASE_DIR}`: {why}");
            FoundDamage::new(FileKind::Database, Path::new(DATABASE_DIR), what)
        };
        BackendReport {
            problems: Vec::from_iter(self.problem()),
            damaged_files: Vec::from_iter(self.damage().map(found)),
            knows_its_files: true,
            awaited_lanes: Vec::new(),
            garbage_since: None,
            snapshot_interval_factor: 1,
            // Another version may scan in another way.
            hash_format: self.host.release.version_max.into(),
            defers_snapshots: false,
        }
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// A damaged database is replaced as a whole, so no single command depends on the damage.
    fn check_command(&self, _: &Bytes) -> Result<(), String> {
        Ok(())
    }

    fn apply(
        &mut self,
        entry: &Entry,
        _: &[Entry],
        _: &mut Context<'_>,
    ) -> Poll<Result<Applied<EntryReply>, Fatal>> {
        let writable = self.database.writable();
        let applied = writable.map(|position| position.applied);
        let reply = ready!(self.applying.reply(entry.id, applied))?;
        self.passed = entry.id.index;
        self.update_version();
        Poll::Ready(Ok(reply))
    }

    fn tick(&mut self, _: Option<Term>, _: u32) -> Vec<Bytes> {
        Vec::new()
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        Some(raise_command(self.versions.cluster, version))
    }

    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_>) {
        context.write_snapshot(request, ());
    }

    /// The work has begun in `poll`, which needs only the last entry of the snapshot.
    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_>,
    ) -> StateOfSnapshot {
        if snapshot.parts.is_some() {
            return context.refuse_parts(snapshot);
        }
        if self.database.is_writable() && snapshot.file.last.index <= self.synced {
            return StateOfSnapshot::Present;
        }

        match self.pause() {
            Some(Failure { why, fault }) => {
                let is_full = *fault == Fault::Full;
                StateOfSnapshot::Unavailable(NotReceived::not_stored(why.clone(), is_full))
            }
            None => StateOfSnapshot::Coming(self.replacements.steps),
        }
    }

    fn empty_state(&self) -> Index {
        Index::ZERO
    }

    fn install(&mut self, last: Index) -> Index {
        self.applying.wake();
        mem::replace(&mut self.passed, last)
    }

    fn object(&mut self, name: &[u8]) -> Option<ObjectToRead<Object>> {
        let healthy = self.database.healthy();
        let object = Name::decode(name).and_then(|name| {
            match self.offers.object(name, healthy, self.now) {
                // A node that waits for an image does not catch up, so nobody may wait for it.
                None | Some(Object(Readable::Answer(Answer::Behind(_))))
                    if self.needs_image && matches!(name, Name::Offer { .. }) =>
                {
                    Some(Object(Readable::Answer(Answer::Unfit)))
                }
                object => object,
            }
        });
        Some(object.map_or(ObjectToRead::Unknown, ObjectToRead::Backend))
    }

    fn downloads(&mut self, priority: Priority) -> impl Iterator<Item = &mut Download> {
        let download = match (priority, &mut self.task) {
            (Priority::Low, Task::Replacing(replacement)) => replacement.download(),
            _ => None,
        };
        download.into_iter()
    }

    fn file_list(&self) {}

    fn on_result(
        &mut self,
        JobResult(done): JobResult,
        context: &mut Context<'_>,
    ) -> Option<HashEvent<Self::Job>> {
        if let Some(notice) = done.notice() {
            context.notify(notice);
        }

        let mut event = None;
        match done {
            Done::Applied(applied) => {
                self.database = DatabaseState::at(Some(applied.position));
                let scan = self.applying.on_applied(*applied);
                event = scan.map(HashEvent::ScanPrepared);
            }
            Done::NotApplied { position, full } => {
                self.database = DatabaseState::at(position);
                self.applying.on_not_applied(full, context);
            }
            Done::Hashed(at, scanned) => event = Some(HashEvent::ScanEnded(at, scanned)),
            Done::Synced(synced) => {
                self.task = Task::Idle;
                match synced {
                    Ok(synced) => self.synced = synced,
                    Err(failure) => self.back_off(failure, context),
                }
            }
            Done::Opened(opened) => {
                self.task = Task::Idle;
                match opened {
                    Ok(position) => self.set_position(Some(position)),
                    Err(failure) => self.back_off(failure, context),
                }
            }
            Done::Offered(offered) => self.offers.on_offered(offered, context),
            Done::Step(done) => event = self.on_step(done, context),
        }
        self.update_fitness(context);
        event
    }

    fn poll(&mut self, context: &mut Context<'_>) {
        // After a crash, the log would not know the cluster that the database names.
        if !context.is_cluster_durable() {
            return;
        }
        // A crash may have interrupted a replacement.
        if !self.has_cluster {
            self.has_cluster = true;
            self.keep_staged(context);
        }
        self.now = context.ticks();
        self.update_fitness(context);

        self.provide_state(context);
        self.poll_replacement(context);
        let writable = self.database.writable();
        self.applying.poll(writable, context);
        self.offers.poll(self.database.is_healthy(), context);
        self.remove_staged(context);

        self.update_version();
        self.check_invariants();
    }
}

impl WithSessions for DatabaseBackend {
    fn session_count(&self) -> usize {
        self.database
            .position()
            .map_or(0, |position| position.session_count)
    }

    /// The image is made only when the backup is written, so it may have later entries.
    fn backup(&self, _: LogId) -> StateSnapshot {
        let access = self.read_access();
        let write = self.write_backup.clone().expect("the files are attached");
        StateSnapshot::new(move |out| {
            let being_replaced = || io::Error::other("the database is being replaced");
            write(access.ok_or_else(being_replaced)?.needed, out)
        })
    }
}

impl fmt::Debug for DatabaseBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseBackend")
            .field("database", &self.database)
            .finish_non_exhaustive()
    }
}
