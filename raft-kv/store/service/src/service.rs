//! `KvService`: connects the store's reads, writes and watches to the node loop.

use std::borrow::Borrow;
use std::marker::PhantomData;
use std::sync::OnceLock;

use raft_core::RoleName;
use raft_kv_api::{Kv, KvReply, NodeStatus, Reply, RequestError};
use raft_kv_files::data::DataConfig;
use raft_kv_files::history::HistoryConfig;
use raft_kv_files::{HoldsStore, StoreBackend, StoreFiles};
use raft_kv_state::access::required_permissions::Requirement;
use raft_kv_state::{CLOCK_STEP_MS, Settings, Store, with_sessions};
use raft_node_disk::WatchedFiles;
use raft_node_machine::{EntryReply, Sessions};
use raft_node_protocol::access::Caller;
use raft_node_replica::ticks::TICK;
use raft_node_replica::{NodeView, NotApplied, WriteFailure};
use raft_node_runtime::monitoring::StateSize;
use raft_node_runtime::{
    AccessControlState, Application, Context, NodePermission, PendingRead, PollOutcome, Scheduler,
    ServeHttp, Service, ServiceMetrics, StatusViewer, StreamRequest, Write, not_applied_error,
};
use tokio::time::Instant;

use crate::admission::{KvRules, WatchRequest};
use crate::config::StoreConfig;
use crate::evicted_value_reads::{EvictedRead, EvictedReads};
use crate::initial_access::InitialAccess;
use crate::long_running_reads::LongReads;
use crate::long_running_writes::LongWrites;
use crate::metrics::StoreMetrics;
use crate::reads;
use crate::status::{self, header};
use crate::storage_quota::enforce_storage_quota;
use crate::watch_streams::{ConnectionWatches, WATCH_ENDED, WatchStreams};
use crate::watchers::WatchLimits;

// Assert that a tick is no longer than the clock error that the store allows for when it expires
// leases.
const _: () = assert!(TICK.as_millis() <= CLOCK_STEP_MS as u128);

/// Serves the clients of the key-value store on one node. `M` is the state machine, which the
/// simulator wraps.
pub struct KvService<M = Sessions<Store>> {
    /// The storage quota in bytes, which this node enforces while it is the leader; 0 for none.
    state_max: u64,
    watch_streams: WatchStreams,
    long_reads: LongReads,
    evicted_reads: EvictedReads,
    long_writes: LongWrites,
    initial_access: InitialAccess,
    machine: PhantomData<M>,
}

impl KvService {
    /// Returns the service and the backend with which a node runs the store. The settings must be
    /// [valid](StoreConfig::validate). Set [`Application::supports_http2`] if the HTTP server speaks HTTP/2.
    pub fn application(config: &StoreConfig, http: Option<ServeHttp<Self>>) -> Application<Self> {
        let progress_every_ms = config.watch_progress_notify_interval.as_millis();
        let limits = WatchLimits {
            progress_every_ms: u64::try_from(progress_every_ms).unwrap_or(u64::MAX),
            ..WatchLimits::default()
        };

        let data = DataConfig::new(config.value_memory);
        Application {
            service: Self::new(config.state_max, limits),
            backend: StoreBackend::new(
                with_sessions(Settings::default()),
                HistoryConfig::new(config.history_max),
                data,
            ),
            // Report no build, because the store's behaviour changes only with its cluster version.
            build: None,
            open_files_max: config.open_files_max(),
            http,
            supports_http2: false,
        }
    }
}

impl<M: HoldsStore> KvService<M> {
    /// Creates the service with a [storage quota](StoreConfig::state_max) and limits for watchers.
    pub fn new(state_max: u64, limits: WatchLimits) -> Self {
        Self {
            state_max,
            watch_streams: WatchStreams::new(limits),
            long_reads: LongReads::default(),
            evicted_reads: EvictedReads::default(),
            long_writes: LongWrites::default(),
            initial_access: InitialAccess::new(),
            machine: PhantomData,
        }
    }

    /// Serves a read from memory, or passes it to a background thread. Returns the read if it must
    /// wait, which happens only to a renewal after a checkpoint: the state must first record the
    /// lease's full time.
    pub(crate) fn serve_or_defer_read(
        &self,
        pending: PendingRead<KvRules>,
        backend: &mut StoreBackend<M>,
        view: NodeView,
        scheduler: &Scheduler,
        deadline: Instant,
    ) -> Option<PendingRead<KvRules>> {
        let (store, archive) = backend.store_and_archive();

        // A follower may have learned only while the read waited that the token was revoked.
        if let Err(error) = store.rules().check_credentials(&pending.caller) {
            let header = header(&view, store);
            pending.responder.send(header, Err(error));
            return None;
        }

        if pending
            .request
            .is_long_running(store, || scheduler.now() < deadline)
        {
            self.long_reads.enqueue_read(pending);
            return None;
        }

        let (body, evicted) = reads::read_from_memory(&pending, view.term, store, archive);
        let header = header(&view, store);
        match body {
            Err(RequestError::Busy) => return Some(pending),
            Ok(KvReply::Query(reply)) if !evicted.is_empty() => {
                let read = EvictedRead {
                    pending,
                    header,
                    reply,
                    evicted,
                };
                self.evicted_reads.enqueue_read(read, scheduler);
            }
            // The evicted values may decide which branch is executed, so a thread runs the whole
            // transaction again.
            Ok(KvReply::Transaction(_)) if !evicted.is_empty() => {
                self.long_reads.enqueue_read(pending);
            }
            body => pending.responder.send(header, body.map(Reply::App)),
        }
        None
    }
}

impl<M> Service for KvService<M>
where
    M: HoldsStore<Output = EntryReply> + Borrow<Sessions<Store>>,
{
    type Backend = StoreBackend<M>;
    type Files = StoreFiles<WatchedFiles, M>;
    type Rules = KvRules;
    /// The watches of one connection. Empty until its first watch request.
    type Streams = OnceLock<ConnectionWatches>;

    fn revision(backend: &Self::Backend) -> u64 {
        backend.store().revision()
    }

    fn authorize(
        backend: &Self::Backend,
        caller: &Caller,
        permission: NodePermission,
    ) -> Result<(), RequestError> {
        let store = backend.store();
        store.rules().check_credentials(caller)?;

        let required = match permission {
            NodePermission::User if store.rules().has_no_access_control() => return Ok(()),
            NodePermission::User => Requirement::KnownUser,
            // While authentication is disabled, denials are only counted, and admission has already
            // counted this one.
            NodePermission::Backup | NodePermission::Admin if !store.rules().is_auth_enabled() => {
                return Ok(());
            }
            NodePermission::Backup => Requirement::Backup,
            NodePermission::Admin => Requirement::Admin,
        };
        Ok(store.authorize(&caller.user, |check| check(required))?)
    }

    fn select_writes(&mut self, batch: &mut Vec<Write<Kv>>, context: &Context<'_, Self>) {
        let store: &Sessions<Store> = context.backend().machine.borrow();
        // Fair queueing adds long writes of earlier rounds, so it must run before the quota check.
        self.long_writes.schedule_batch(batch, store);
        if store.may_reach_quota(self.state_max) {
            enforce_storage_quota(batch, store, &context.view(), self.state_max);
        }
        if awaits_initial_access(context) {
            self.initial_access.propose(batch, &context.view());
        }
    }

    fn serve_read(
        &mut self,
        pending: PendingRead<KvRules>,
        context: &mut Context<'_, Self>,
    ) -> Option<PendingRead<KvRules>> {
        let view = context.view();
        // The state would still say that authentication is disabled.
        if view.role == RoleName::Leader && awaits_initial_access(context) {
            return Some(pending);
        }

        let scheduler = context.scheduler;
        let deadline = context.deadline;
        self.serve_or_defer_read(pending, context.backend_mut(), view, scheduler, deadline)
    }

    fn on_stream_request(&mut self, stream: StreamRequest<Self>, context: &mut Context<'_, Self>) {
        // Ignore the request if its connection has closed meanwhile, so that no watch is left
        // behind.
        let Some(watches) = stream.streams.upgrade() else {
            return;
        };
        let responder = stream.responder;
        let connect = || {
            self.watch_streams
                .register_connection(responder.response_sender(), context.scheduler)
        };
        let watches = watches.get_or_init(connect);

        let header = context.header();
        let (watch, omission) = match stream.request {
            WatchRequest::Begin(watch, omission) => (watch, omission),
            WatchRequest::End { request } => return watches.end_watch(request, responder, header),
            WatchRequest::Progress { request, revision } => {
                return watches.request_progress(request, revision);
            }
        };

        // Reject the watch if the state may be stale, because a watch "from now" would begin in the
        // past. Before bootstrap, the state may come from a backup, and the client may still belong
        // to the old cluster.
        if let Some(reason) = context.stale_read_rejection() {
            return responder.send(header, Err(not_applied_error(reason)));
        }
        if context.must_end_streams() {
            return responder.send(header, Ok(WATCH_ENDED));
        }

        let store = context.backend().store();
        watches.start_watch(responder, &stream.caller, watch, omission, store, header);

        // Protect the new watcher's history now, and not only in `poll`, because this round may
        // still apply a compaction.
        let watched_from = self.watch_streams.oldest_needed_revision();
        context
            .backend_mut()
            .keep_history_for_watchers(watched_from);
    }

    fn poll(&mut self, context: &mut Context<'_, Self>) -> PollOutcome<KvRules> {
        let scheduler = context.scheduler;
        let view = context.view();
        let store = context.backend().store();
        let archive = context.backend().archive();
        let rules = if awaits_initial_access(context) {
            &self.initial_access.rules
        } else {
            store.rules()
        };
        self.long_reads
            .start_thread_if_idle(store, archive, view, scheduler);

        // Without a leader, this node may not know which users were removed. So it ends all
        // watches, and clients resume them on other nodes.
        let may_have_stale_permissions = rules.is_auth_enabled() && !view.has_live_leader;
        let header = header(&view, store);
        if may_have_stale_permissions || context.must_end_streams() {
            self.watch_streams.end_all_watches(header);
        }
        let has_more_changes = self
            .watch_streams
            .send_notifications(store, archive, header, scheduler);

        let polled = PollOutcome {
            rules: KvRules(rules.clone()),
            access: AccessControlState {
                version: rules.version(),
                is_auth_enabled: rules.is_auth_enabled(),
            },
            is_established_leader: store.is_established_leader(),
            lease_count: store.lease_count(),
            has_work: has_more_changes || self.long_writes.can_propose_next_write(),
        };

        let watched_from = self.watch_streams.oldest_needed_revision();
        context
            .backend_mut()
            .keep_history_for_watchers(watched_from);
        polled
    }

    fn stop(&mut self, context: &Context<'_, Self>) {
        let header = context.header();
        self.long_reads.reject_all(header);
        for (_, waiter) in self.long_writes.drain() {
            waiter.complete(header, Err(WriteFailure::NotApplied(NotApplied::Stopping)));
        }
    }

    fn add_status(
        &self,
        node: &mut NodeStatus,
        backend: &Self::Backend,
        viewer: Option<StatusViewer<'_>>,
    ) {
        let store = backend.store();
        status::add_store_status(
            node,
            store,
            self.state_max,
            self.watch_streams.watch_count(),
        );
        if let Some(counts) = &mut node.store {
            counts.undo_bytes_max = backend.history().undo_bytes_max(store);
        }
        status::add_expiring_tokens(node, store.rules(), viewer.map(|viewer| viewer.user));
        if let Some(viewer) = viewer {
            status::hide_secrets(node, store.rules(), viewer.user, viewer.has_caught_up);
        }
    }

    fn metrics(&self, backend: &Self::Backend) -> ServiceMetrics {
        let store = backend.store();
        let size = StateSize {
            bytes: store.used_bytes(self.state_max),
            bytes_max: self.state_max,
            user_quota_percent: store.share_percent_max(self.state_max),
        };

        let gauges =
            StoreMetrics::collect(backend, size, self.watch_streams.watch_count()).gauges();
        ServiceMetrics { size, gauges }
    }
}

/// Whether the cluster is new, and has yet to enable authentication. A store that was used without
/// it keeps that setting: its first leader accepted plaintext, or ran an older release.
fn awaits_initial_access<M: HoldsStore, S: Service<Backend = StoreBackend<M>>>(
    context: &Context<'_, S>,
) -> bool {
    context.is_new_tls_cluster && context.backend().store().is_unused()
}
