//! `DatabaseBackend`: decides when to apply entries to the database, and when to sync, offer or
//! replace it. Like the replica, this code does no I/O: it starts jobs, and receives their results.
//!
//! [`DatabaseState`] says what the database can do, and [`Task`] what is being done to it. After a
//! failure, `backoff` delays the next task. Threads record corruption at any time, so the
//! [`Health`] is computed once for each round and job result, and all decisions in between agree.

mod applier;
mod image_offers;
mod job;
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
    Applied, Backend, BackendReport, BackendStatus, Corruption, DownloadPriority, Fatal, HashEvent,
    IncomingSnapshot, ObjectToRead, SessionBackend, SnapshotReceiveError, SnapshotRequest,
    SnapshotStateStatus,
};

use crate::corruption::{DatabaseCorruption, UsageLevel};
use crate::erased_database::Failure;
use crate::files::DATABASE_DIR;
use crate::image_transfer::{ObjectName, OfferResponse};
use crate::records::{AppliedPosition, upgrade_command};
use crate::{DatabaseHost, Fault, ReadAccess};
use applier::Applier;
use image_offers::ImageOffers;
pub use image_offers::Object;
pub(crate) use image_offers::{ObjectKind, OfferedImage};
pub use job::{Job, JobResult};
pub(crate) use job::{JobKind, JobOutcome, ReplacementStep, StepOutcome};
use replacement::Replacement;
use state::{DatabaseState, DatabaseTask, Health};

/// How long the staged files of a failed replacement are kept, in election timeouts.
const STAGED_FILES_RETENTION_TIMEOUTS: u64 = 60;
/// The longest backoff after fetching a corrupt image, in election timeouts.
const CORRUPT_IMAGE_BACKOFF_TIMEOUTS_MAX: u64 = 30;

/// A function that writes the state for a backup, with at least the entry at the given index.
type WriteBackup = dyn Fn(Index, &mut dyn io::Write) -> io::Result<()> + Send + Sync;

/// The backend of a node whose state is a database.
pub struct DatabaseBackend {
    pub(crate) host: Arc<DatabaseHost>,
    /// Writes a backup. `None` until the files are attached.
    pub(crate) write_backup: Option<Arc<WriteBackup>>,
    /// The replica's applied index. The database may be ahead of it.
    replica_applied: Index,
    /// The cluster version and the toolkit version that were active when the database was last
    /// open.
    versions: FormatVersions,
    database: DatabaseState,
    task: DatabaseTask,
    /// Whether the last round has found that the node needs the image of another member. Even a
    /// healthy database needs one if it is behind the snapshot that the node receives.
    needs_image: bool,
    /// The index up to which the database is known to be durable.
    synced_index: Index,
    /// The applied index at which the database was copied from another member, as of when it was
    /// last open.
    copied_at: Index,
    applier: Applier,
    offers: ImageOffers,
    replacements: ReplacementHistory,
    backoff: Option<Backoff>,
    /// Whether the disk has recorded that the node belongs to a cluster.
    has_cluster: bool,
    /// The time of the last `poll`, in ticks. It advances only once the node belongs to a cluster.
    now_ticks: u64,
}

/// The state that is kept across attempts to replace the database with another member's image.
#[derive(Default)]
struct ReplacementHistory {
    /// The number of attempts that have begun since the last successful one.
    attempts: usize,
    /// The number of attempts since the last successful one that have fetched a corrupt image.
    corrupt_images: u64,
    /// The members that have no intact database either, according to their latest responses.
    unhealthy_members: BTreeSet<MemberId>,
    /// The other members that may have an intact database. Updated while this database is corrupt.
    possible_sources: Vec<MemberId>,
    /// Whether the last attempt has failed because no member has offered an intact image.
    found_no_intact_image: bool,
    /// Whether the last attempt has asked the sources of an incoming snapshot.
    was_for_snapshot: bool,
    /// A counter that increases while an attempt makes progress. The leader keeps its log for this
    /// node meanwhile.
    progress_counter: u64,
    /// The tick at which to remove the staged files of an attempt, unless another attempt begins.
    remove_staged_at_ticks: Option<u64>,
}

/// The delay before a retry, after a failure to write, sync, open or replace the database.
struct Backoff {
    cause: Failure,
    retry_at_ticks: u64,
}

type Context<'a> = raft_node_replica::Context<'a, DatabaseBackend>;

impl DatabaseBackend {
    /// Creates the backend for a database that is not open yet.
    #[must_use]
    pub fn new(host: Arc<DatabaseHost>) -> Self {
        Self {
            host,
            write_backup: None,
            replica_applied: Index::ZERO,
            versions: FormatVersions::FIRST,
            database: DatabaseState::Closed,
            task: DatabaseTask::Idle,
            needs_image: false,
            synced_index: Index::ZERO,
            copied_at: Index::ZERO,
            applier: Applier::default(),
            offers: ImageOffers::default(),
            replacements: ReplacementHistory::default(),
            backoff: None,
            has_cluster: false,
            now_ticks: 0,
        }
    }

    /// Returns a handle with which a thread reads the database, at or after the replica's current
    /// applied index. Returns `None` while the database is being replaced.
    #[must_use]
    pub fn read_access(&self) -> Option<ReadAccess> {
        self.database.is_readable().then(|| ReadAccess {
            host: self.host.clone(),
            needed_index: self.replica_applied,
        })
    }

    fn update_versions(&mut self) {
        if let Some(position) = self.database.position() {
            self.versions = position.versions;
        }
    }

    /// Resets the backend after the database was opened at `position`, or closed (`None`).
    pub(crate) fn set_position(&mut self, position: Option<AppliedPosition>) {
        self.database = DatabaseState::from_position(position);
        self.synced_index = Index::ZERO;
        self.update_versions();
        self.applier.discard_results();
    }

    fn corruption(&self) -> Option<DatabaseCorruption> {
        self.host.corruption()
    }

    /// Whether the database waits for free disk space.
    fn is_disk_full(&self) -> bool {
        self.disk_full_reason().is_some()
    }

    /// Returns the error message if a full disk has failed the last batch, or the last attempt to
    /// open or replace the database.
    fn disk_full_reason(&self) -> Option<&str> {
        match &self.backoff {
            Some(Backoff { cause, .. })
                if cause.fault == Fault::Full && !self.database.is_writable() =>
            {
                Some(&cause.reason)
            }
            _ => self.applier.disk_full(),
        }
    }

    /// Decides whether a corrupt database may still serve reads or apply commands, based on whether
    /// other members have an intact copy, and tells the host.
    fn update_allowed_usage(&mut self, context: &Context<'_>) {
        let ReplacementHistory {
            unhealthy_members,
            possible_sources,
            found_no_intact_image,
            ..
        } = &mut self.replacements;
        if self.host.corruption().is_none() {
            unhealthy_members.clear();
            *found_no_intact_image = false;
            return;
        }

        *possible_sources = context.fetch_sources();
        let knows_members = !possible_sources.is_empty();
        possible_sources
            .retain(|member| *member != context.me() && !unhealthy_members.contains(member));

        self.host
            .set_allowed_usage(if knows_members && possible_sources.is_empty() {
                UsageLevel::Commands
            } else if *found_no_intact_image {
                UsageLevel::Reads
            } else {
                UsageLevel::Nothing
            });
    }

    fn update_health(&mut self, context: &Context<'_>) {
        self.update_allowed_usage(context);
        let Some(position) = self.database.position() else {
            return;
        };
        self.copied_at = position.copied_at;

        let was_writable = self.database.is_writable();
        let health = self.health_at(position, context.applied());
        self.database = DatabaseState::Open { position, health };
        if self.database.is_writable() != was_writable {
            self.applier.wake_replica();
        }
    }

    /// Returns the health of the open database, given the replica's applied index `passed`.
    fn health_at(&self, position: AppliedPosition, passed: Index) -> Health {
        let applied = position.applied.index;
        // A new or restored database learns its cluster with the next entry. A restored database
        // has the wrong state if its node has joined another cluster instead.
        let has_state = if position.cluster == ClusterId::UNKNOWN {
            applied == passed
        } else {
            applied >= passed
        };
        if !has_state {
            return Health::Unreadable;
        }

        match self.host.usage_level() {
            UsageLevel::Nothing => Health::Unreadable,
            UsageLevel::Reads => Health::ReadOnly,
            UsageLevel::Commands if self.corruption().is_some() => Health::Degraded,
            UsageLevel::Commands => Health::Healthy,
        }
    }

    fn is_blocked(&self) -> bool {
        self.is_disk_full() || (self.has_cluster && !self.database.is_writable())
    }

    fn problem(&self) -> Option<Problem> {
        if let Some(reason) = self.disk_full_reason() {
            return Some(ProblemKind::DiskFull.with_text(format!(
                "the disk of the database is full, so this node applies no commands: {reason}; free some space"
            )));
        }
        if self.database.is_healthy() || !self.has_cluster {
            return None;
        }

        let possible_sources: Vec<_> = self
            .replacements
            .possible_sources
            .iter()
            .map(|member| format!("node {}", member.node))
            .collect();
        let state = match (self.corruption(), &self.backoff) {
            (Some(_), Some(_)) if self.database.is_writable() => "is corrupt, but stays in use",
            (Some(_), Some(_)) if self.database.is_readable() && !possible_sources.is_empty() => {
                &format!(
                    "is corrupt, and serves only reads while {} may have an intact one",
                    possible_sources.join(" or ")
                )
            }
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
                cause: Failure { reason, .. },
                ..
            }) => format!(
                "the database {state}: {reason}. If no member has an intact one, keep a copy of the \
                 directory `{DATABASE_DIR}`, and restore a backup"
            ),
        }))
    }

    /// Returns the failure that has caused the backoff, until the backoff expires.
    fn active_backoff_cause(&self) -> Option<&Failure> {
        let backoff = self.backoff.as_ref()?;
        (self.now_ticks < backoff.retry_at_ticks).then_some(&backoff.cause)
    }

    fn back_off(&mut self, failure: Failure, context: &Context<'_>) {
        self.backoff = Some(Backoff {
            cause: failure,
            retry_at_ticks: context.ticks() + context.election_timeouts_to_ticks(1),
        });
    }

    /// Starts to open, sync or replace the database, if it lacks the state that the replica needs:
    /// the state at the replica's applied index, and at the snapshot that the node is receiving.
    fn ensure_needed_state(&mut self, context: &mut Context<'_>) {
        let snapshot_index = context
            .incoming_snapshot()
            .map(|incoming| incoming.file.last.index);
        let needed_index = context.applied().max(snapshot_index.unwrap_or_default());
        let healthy = self.database.healthy_position();
        let has_state = healthy.is_some_and(|position| position.applied.index >= needed_index);
        self.needs_image = !has_state && (self.database.is_open() || self.corruption().is_some());

        // Cancel the replacement if the database has caught up from the log meanwhile. Installing
        // an older image would lose entries.
        let can_cancel = matches!(&self.task, DatabaseTask::Replacing(attempt) if !attempt.has_closed_database());
        if has_state && can_cancel {
            self.task = DatabaseTask::Idle;
        }
        match &mut self.task {
            DatabaseTask::Replacing(replacement) => {
                return replacement.raise_needed_index(needed_index);
            }
            DatabaseTask::Opening | DatabaseTask::Syncing => return,
            DatabaseTask::Idle => {}
        }

        // Reopen a closed database, unless it is too corrupt to open. It is closed after a failed
        // replacement, or if the disk was full at startup.
        let can_open = self
            .corruption()
            .is_none_or(|corruption| corruption.possible_usage > UsageLevel::Nothing);
        let is_closed = !self.database.is_open() && can_open;
        let is_full = self
            .active_backoff_cause()
            .is_some_and(|failure| failure.fault == Fault::Full);
        if is_closed && !is_full {
            self.task = DatabaseTask::Opening;
            JobKind::Open(context.cluster()).start(context);
        } else if has_state {
            self.sync_database_up_to(snapshot_index.unwrap_or_default(), context);
        } else if !is_closed {
            self.begin_replacement(needed_index, context);
        }
    }

    /// Starts a sync of the database, unless it is durable up to `needed_index`.
    fn sync_database_up_to(&mut self, needed_index: Index, context: &mut Context<'_>) {
        if needed_index <= self.synced_index {
            self.backoff = None;
        } else if self.active_backoff_cause().is_none() {
            self.task = DatabaseTask::Syncing;
            JobKind::Sync.start(context);
        }
    }

    /// Begins to fetch an image that has applied `needed_index`, unless an attempt has just failed.
    fn begin_replacement(&mut self, needed_index: Index, context: &Context<'_>) {
        if self.has_untried_snapshot_sources(context) {
            self.backoff = None;
        }
        if self.active_backoff_cause().is_some() {
            return;
        }

        let sources = self.image_sources(context);
        self.replacements.attempts += 1;
        self.replacements.was_for_snapshot = context.incoming_snapshot().is_some();
        self.task = DatabaseTask::Replacing(Box::new(Replacement::new(needed_index, sources)));
    }

    /// Whether the node receives a snapshot, and the last attempt began without one. A snapshot
    /// comes with its own sources, so the failure of that attempt says nothing about them.
    fn has_untried_snapshot_sources(&self, context: &Context<'_>) -> bool {
        context.incoming_snapshot().is_some() && !self.replacements.was_for_snapshot
    }

    /// Returns the members to ask for an image. Each attempt begins with a different member,
    /// because the image of the previous one may be corrupt.
    fn image_sources(&self, context: &Context<'_>) -> Vec<MemberId> {
        let mut sources = match context.incoming_snapshot() {
            Some(snapshot) => snapshot.sources.clone(),
            None => context.fetch_sources(),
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
        let DatabaseTask::Replacing(replacement) = &mut self.task else {
            return;
        };

        let may_close = !self.applier.is_running();
        let progress_counter = &mut self.replacements.progress_counter;
        match replacement.poll(
            may_close,
            progress_counter,
            &mut self.replacements.unhealthy_members,
            context,
        ) {
            Ok(()) if replacement.has_closed_database() && self.database.is_open() => {
                self.set_position(None);
                self.update_health(context);
            }
            Ok(()) => {}
            Err(failure) => self.abort_replacement(failure, context),
        }
    }

    fn on_replacement_step(
        &mut self,
        done: Result<StepOutcome, Failure>,
        context: &mut Context<'_>,
    ) -> Option<HashEvent<Job>> {
        self.replacements.progress_counter += 1;
        let DatabaseTask::Replacing(replacement) = &mut self.task else {
            unreachable!("a replacement does not end while a step runs");
        };

        match done.and_then(|done| replacement.on_step_outcome(done)) {
            Ok(None) => None,
            Ok(Some(position)) => {
                self.task = DatabaseTask::Idle;
                self.replacements.attempts = 0;
                self.replacements.corrupt_images = 0;
                self.backoff = None;
                self.set_position(Some(position));
                self.synced_index = position.applied.index;
                Some(HashEvent::StateReplaced)
            }
            Err(failure) => {
                self.abort_replacement(failure, context);
                None
            }
        }
    }

    fn abort_replacement(&mut self, failure: Failure, context: &mut Context<'_>) {
        let DatabaseTask::Replacing(replacement) = mem::replace(&mut self.task, DatabaseTask::Idle)
        else {
            unreachable!("only a running replacement fails");
        };
        self.replacements.found_no_intact_image =
            !replacement.has_closed_database() || failure.fault == Fault::Corrupt;
        JobKind::EndReplacement.start(context);
        self.schedule_staged_files_removal(context);

        // Back off for longer after each corrupt image: its source may not have detected the
        // corruption yet, and each attempt closes this node's database.
        let mut timeouts = 1;
        if failure.fault == Fault::Corrupt && self.corruption().is_some() {
            self.replacements.corrupt_images += 1;
            timeouts = self
                .replacements
                .corrupt_images
                .min(CORRUPT_IMAGE_BACKOFF_TIMEOUTS_MAX);
        }
        // Retry at once with the sources of an incoming snapshot. A backoff would abort the
        // snapshot transfer before they are asked.
        if self.has_untried_snapshot_sources(context) && failure.fault != Fault::Full {
            timeouts = 0;
        }
        self.backoff = Some(Backoff {
            cause: failure.context("cannot replace the database"),
            retry_at_ticks: context.ticks() + context.election_timeouts_to_ticks(timeouts),
        });
    }

    fn check_invariants(&self) {
        if matches!(&self.task, DatabaseTask::Replacing(attempt) if attempt.has_closed_database()) {
            let is_open = self.database.is_open();
            assert!(!is_open, "only its replacement opens the database again");
            assert!(
                !self.applier.is_running(),
                "a batch runs although the database is closed"
            );
        }
    }

    fn schedule_staged_files_removal(&mut self, context: &Context<'_>) {
        self.replacements.remove_staged_at_ticks = Some(
            context.ticks() + context.election_timeouts_to_ticks(STAGED_FILES_RETENTION_TIMEOUTS),
        );
    }

    fn remove_expired_staged_files(&mut self, context: &mut Context<'_>) {
        let is_needed = self.task.is_replacing() || !self.database.is_writable();
        if !is_needed
            && self
                .replacements
                .remove_staged_at_ticks
                .is_some_and(|at| at <= self.now_ticks)
        {
            self.replacements.remove_staged_at_ticks = None;
            JobKind::RemoveStaged.start(context);
        }
    }
}

impl Backend for DatabaseBackend {
    type Output = EntryReply;
    /// Empty, because a snapshot file holds none of the database's content.
    type Image = ();
    /// The state of a snapshot is only an index, up to which the database has applied all entries.
    type State = Index;
    type Job = Job;
    type JobResult = JobResult;
    type Object = Object;
    /// The backend lists no files, because only the storage engine knows them.
    type FileList = ();

    const HAS_EXACT_STATE_HASH: bool = false;

    fn release(&self) -> Release {
        self.host.release.clone()
    }

    fn status(&self) -> BackendStatus {
        let is_blocked = self.is_blocked();
        BackendStatus {
            versions: self.versions,
            is_waiting_for_job: self.applier.is_replica_waiting(),
            is_applying: self.applier.is_running(),
            applies_on_thread: true,
            // Report no backlog, because the Raft core already limits the entries that wait for the
            // database.
            has_write_backlog: false,
            is_blocked,
            is_unusable: self.has_cluster && (is_blocked || !self.database.is_healthy()),
            reuses_state: true,
            copied_at: self.copied_at,
        }
    }

    fn report(&self) -> BackendReport {
        let to_corruption = |DatabaseCorruption { reason, .. }| {
            let what = format!("the directory `{DATABASE_DIR}`: {reason}");
            Corruption::new(FileKind::Database, Path::new(DATABASE_DIR), what)
        };
        BackendReport {
            problems: Vec::from_iter(self.problem()),
            corrupt_files: Vec::from_iter(self.corruption().map(to_corruption)),
            is_file_list_complete: true,
            awaited_lanes: Vec::new(),
            garbage_since: None,
            snapshot_interval_factor: 1,
            // Use the application's version as the hash format, because another version may hash
            // the same content differently.
            hash_format: self.host.release.version_max.into(),
            defers_snapshots: false,
            compacts_after_upgrade: true,
        }
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Accepts every command. A corrupt database is replaced as a whole, so corruption never
    /// affects only single commands.
    fn check_command(&self, _: &Bytes) -> Result<(), String> {
        Ok(())
    }

    fn apply(
        &mut self,
        entry: &Entry,
        _: &[Entry],
        _: &mut Context<'_>,
    ) -> Poll<Result<Applied<EntryReply>, Fatal>> {
        let writable = self.database.writable_position();
        let applied = writable.map(|position| position.applied);
        let reply = ready!(self.applier.reply(entry.id, applied))?;
        self.replica_applied = entry.id.index;
        self.update_versions();
        Poll::Ready(Ok(reply))
    }

    fn tick(&mut self, _: Option<Term>, _: u32) -> Vec<Bytes> {
        Vec::new()
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        Some(upgrade_command(self.versions.cluster, version))
    }

    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_>) {
        context.write_snapshot(request, ());
    }

    /// Reports whether the database has the snapshot's state. `poll` has already begun to sync or
    /// fetch it, which needs only the snapshot's last index.
    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_>,
    ) -> SnapshotStateStatus {
        if snapshot.parts.is_some() {
            return context.reject_snapshot_with_parts(snapshot);
        }
        if self.database.is_writable() && snapshot.file.last.index <= self.synced_index {
            return SnapshotStateStatus::Present;
        }

        match self.active_backoff_cause() {
            Some(Failure { reason, fault }) => {
                let is_full = *fault == Fault::Full;
                SnapshotStateStatus::Unavailable(SnapshotReceiveError::not_stored(
                    reason.clone(),
                    is_full,
                ))
            }
            None => SnapshotStateStatus::Fetching(self.replacements.progress_counter),
        }
    }

    fn empty_state(&self) -> Index {
        Index::ZERO
    }

    fn install(&mut self, last: Index) -> Index {
        self.applier.wake_replica();
        mem::replace(&mut self.replica_applied, last)
    }

    fn object_to_read(&mut self, name: &[u8]) -> Option<ObjectToRead<Object>> {
        let healthy = self.database.healthy_position();
        let object = ObjectName::decode(name).and_then(|name| {
            match self.offers.requested_object(name, healthy, self.now_ticks) {
                // Respond `Unhealthy` if this node needs an image itself. It will not catch up, so
                // other members must not wait for it.
                None | Some(Object(ObjectKind::OfferResponse(OfferResponse::Behind(_))))
                    if self.needs_image && matches!(name, ObjectName::Offer { .. }) =>
                {
                    Some(Object(ObjectKind::OfferResponse(OfferResponse::Unhealthy)))
                }
                object => object,
            }
        });
        Some(object.map_or(ObjectToRead::Unknown, ObjectToRead::Backend))
    }

    fn downloads(&mut self, priority: DownloadPriority) -> impl Iterator<Item = &mut Download> {
        let download = match (priority, &mut self.task) {
            (DownloadPriority::Low, DatabaseTask::Replacing(replacement)) => {
                replacement.current_download()
            }
            _ => None,
        };
        download.into_iter()
    }

    fn file_list(&self) {}

    fn on_job_result(
        &mut self,
        JobResult(done): JobResult,
        context: &mut Context<'_>,
    ) -> Option<HashEvent<Self::Job>> {
        if let Some(notice) = done.notice() {
            context.notify(notice);
        }

        let mut event = None;
        match done {
            JobOutcome::Applied(applied) => {
                self.database = DatabaseState::from_position(Some(applied.position));
                let scan = self.applier.on_applied(*applied);
                event = scan.map(HashEvent::ScanPrepared);
            }
            JobOutcome::NotApplied {
                position,
                disk_full,
            } => {
                self.database = DatabaseState::from_position(position);
                self.applier.on_not_applied(disk_full, context);
            }
            JobOutcome::Hashed(at, scanned) => event = Some(HashEvent::ScanEnded(at, scanned)),
            JobOutcome::Synced(synced) => {
                self.task = DatabaseTask::Idle;
                match synced {
                    Ok(synced) => self.synced_index = synced,
                    Err(failure) => self.back_off(failure, context),
                }
            }
            JobOutcome::Opened(opened) => {
                self.task = DatabaseTask::Idle;
                match opened {
                    Ok(position) => self.set_position(Some(position)),
                    Err(failure) => self.back_off(failure, context),
                }
            }
            JobOutcome::OfferPrepared(offered) => self.offers.on_offer_prepared(offered, context),
            JobOutcome::ReplacementStep(done) => event = self.on_replacement_step(done, context),
        }
        self.update_health(context);
        event
    }

    fn poll(&mut self, context: &mut Context<'_>) {
        // Wait until the cluster id is durable. Otherwise, after a crash, the database could name a
        // cluster that the log does not know.
        if !context.is_cluster_durable() {
            return;
        }
        // On the first poll, schedule the removal of staged files that a crash during a replacement
        // may have left.
        if !self.has_cluster {
            self.has_cluster = true;
            self.schedule_staged_files_removal(context);
        }
        self.now_ticks = context.ticks();
        self.update_health(context);

        self.ensure_needed_state(context);
        self.poll_replacement(context);
        let writable = self.database.writable_position();
        self.applier.poll(writable, context);
        self.offers.poll(self.database.is_healthy(), context);
        self.remove_expired_staged_files(context);

        self.update_versions();
        self.check_invariants();
    }
}

impl SessionBackend for DatabaseBackend {
    fn session_count(&self) -> usize {
        self.database
            .position()
            .map_or(0, |position| position.session_count)
    }

    /// Returns a writer for a backup. The image is created only when the writer runs, so it may
    /// contain later entries.
    fn backup(&self, _: LogId) -> StateSnapshot {
        let access = self.read_access();
        let write = self.write_backup.clone().expect("the files are attached");
        StateSnapshot::new(move |out| {
            let being_replaced = || io::Error::other("the database is being replaced");
            write(access.ok_or_else(being_replaced)?.needed_index, out)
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
