//! What the node loop and the connections call.

use std::sync::Arc;

use raft_kv_api::{CommandReply, Header, KvReply, NodeStatus, Readability, Reply, RequestError};
use raft_kv_files::data::DataConfig;
use raft_kv_files::history::HistoryConfig;
use raft_kv_files::{StoreBackend, StoreFiles};
use raft_kv_store::access::Rules;
use raft_kv_store::access::need::Need;
use raft_kv_store::{CLOCK_STEP_MS, Settings, with_sessions};
use raft_node_disk::WatchedFiles;
use raft_node_protocol::access::Caller;
use raft_node_protocol::wire::Encoded;
use raft_node_replica::ticks::TICK;
use raft_node_runtime::monitoring::{Gauge, StateSize};
use raft_node_runtime::{
    Application, Context, Outlet, PendingRead, ReplicaOf, Responder, ServeHttp, Service, Write,
};

use crate::admission::WatchRequest;
use crate::config::StoreConfig;
use crate::data_limit::limit_data;
use crate::long_reads::LongReads;
use crate::long_writes::{LongWrites, Permit};
use crate::metrics::StoreMetrics;
use crate::reads;
use crate::status::{self, header};
use crate::value_reads::{ValueRead, ValueReads};
use crate::watch_streams::{ConnectionWatches, InFlight, WatchChange, WatchStreams};

// When the store decides whether a lease has expired, it allows for a clock that is late by one
// tick.
const _: () = assert!(TICK.as_millis() <= CLOCK_STEP_MS as u128);

/// Serves the clients of the key-value store on one node.
#[derive(Debug)]
pub struct KvService {
    /// The limit on the data while this node leads; 0 for none.
    state_max: u64,
    watch_streams: WatchStreams,
    long_reads: LongReads,
    value_reads: ValueReads,
}

impl KvService {
    /// Everything that a node needs to run the store. The settings must be
    /// [valid](StoreConfig::validate). Set [`Application::http2`] if the HTTP server speaks that.
    pub fn application(config: &StoreConfig, http: Option<ServeHttp<Self>>) -> Application<Self> {
        let service = Self {
            state_max: config.state_max,
            watch_streams: WatchStreams::new(config.watch_progress_notify_interval),
            long_reads: LongReads::default(),
            value_reads: ValueReads::default(),
        };

        let data = DataConfig::new(config.value_memory);
        Application {
            service: Arc::new(service),
            backend: StoreBackend::new(
                with_sessions(Settings::default()),
                HistoryConfig::new(config.history_max),
                data,
            ),
            open_files: config.open_files(),
            http,
            http2: false,
        }
    }
}

impl Service for KvService {
    type Backend = StoreBackend;
    type Files = StoreFiles<WatchedFiles>;
    type Connection = ConnectionWatches;
    type StreamChange = WatchChange;
    type InFlight = InFlight;
    type Writes = LongWrites;
    type Turn = Permit;

    fn rules<'a>(&'a self, backend: &'a StoreBackend) -> &'a Arc<Rules> {
        backend.store().rules()
    }

    fn revision(backend: &StoreBackend) -> u64 {
        backend.store().revision()
    }

    fn leads(backend: &StoreBackend) -> bool {
        backend.store().leads()
    }

    fn authorize_admin(backend: &StoreBackend, caller: &Caller) -> Result<(), RequestError> {
        let store = &backend.machine;
        store.rules().admit(caller)?;
        // Otherwise, admission has counted it already.
        if store.rules().is_closed() {
            store.authorize(&caller.user, |check| check(Need::Admin))?;
        }
        Ok(())
    }

    fn authorize_confirm(backend: &StoreBackend, user: &[u8]) -> Result<(), RequestError> {
        let store = &backend.machine;
        if !store.rules().is_idle() {
            store.authorize(user, |check| check(Need::KnownUser))?;
        }
        Ok(())
    }

    fn select_writes(
        &self,
        waiting: &mut LongWrites,
        batch: &mut Vec<Write<Self>>,
        replica: &ReplicaOf<Self>,
    ) {
        // This adds long writes of earlier rounds, so it must run before the data limit is checked.
        waiting.take_turns(batch, &replica.backend().machine);
        limit_data(batch, replica, self.state_max);
    }

    fn has_ready_write(waiting: &mut LongWrites) -> bool {
        waiting.is_ready()
    }

    fn end_writes(waiting: &mut LongWrites) -> Vec<Write<Self>> {
        waiting.end()
    }

    fn is_refusal(output: &Encoded) -> bool {
        CommandReply::is_refusal(output)
    }

    /// Only the renewal of a long lease has to wait, because the state must first record the full
    /// time.
    fn answer_read(
        &self,
        pending: PendingRead<Self>,
        context: &mut Context<'_, StoreBackend>,
        has_time: impl FnOnce() -> bool,
    ) -> Option<PendingRead<Self>> {
        let (store, archive) = context.backend.for_reading();

        // A follower may have learned only while the read waited that the token was revoked.
        if let Err(error) = store.rules().admit(&pending.caller) {
            let header = header(&context.view, store);
            pending.responder.send(header, Err(error));
            return None;
        }

        if pending.request.is_long(store, has_time) {
            self.long_reads.add(pending);
            return None;
        }

        let (body, evicted) = reads::read_from_memory(&pending, context.view.term, store, archive);
        let header = header(&context.view, store);
        match body {
            Err(RequestError::Busy) => return Some(pending),
            Ok(KvReply::Query(reply)) if !evicted.is_empty() => {
                self.value_reads.add(ValueRead {
                    pending,
                    header,
                    reply,
                    evicted,
                });
            }
            // The missing values may decide which branch is executed, so the thread starts again.
            Ok(KvReply::Transaction(_)) if !evicted.is_empty() => self.long_reads.add(pending),
            body => pending.responder.send(header, body.map(Reply::App)),
        }
        None
    }

    fn content_bytes(reply: &KvReply) -> usize {
        reads::content_bytes(reply)
    }

    fn connect(&self, outlet: Outlet<Self>) -> ConnectionWatches {
        self.watch_streams.connect(outlet)
    }

    fn request_stream(
        connection: &ConnectionWatches,
        caller: Caller,
        request: WatchRequest,
        responder: Responder<Self>,
    ) -> WatchChange {
        connection.request(caller, request, responder)
    }

    fn change_stream(&self, change: WatchChange, header: Header, replica: &ReplicaOf<Self>) {
        change.carry_out(header, replica);
    }

    fn observe(&self, context: &Context<'_, StoreBackend>, readability: Readability) -> bool {
        let store = context.backend.store();
        let archive = context.backend.archive();
        let header = header(&context.view, store);
        self.long_reads.begin(store, archive, context.view);

        // This node may not know yet who was removed. Clients continue their watches elsewhere.
        let may_miss_rights = store.rules().is_closed() && !context.view.hears_leader;
        if may_miss_rights || readability == Readability::Removed {
            self.watch_streams.end_all(header);
        }
        self.watch_streams.notify(store, archive, header)
    }

    async fn has_work(&self) {
        tokio::select! {
            () = self.watch_streams.has_capacity() => {}
            () = self.long_reads.ready() => {}
        }
    }

    fn stop(&self, context: &Context<'_, StoreBackend>) {
        self.watch_streams
            .stop(header(&context.view, context.backend.store()));
    }

    fn end(&self, context: &mut Context<'_, StoreBackend>) {
        self.long_reads
            .stop(header(&context.view, context.backend.store()));
    }

    fn add_status(&self, node: &mut NodeStatus, backend: &StoreBackend) {
        let store = &backend.machine;
        status::add_store(node, store, self.state_max, self.watch_streams.count());
    }

    fn hide_secrets(
        node: &mut NodeStatus,
        backend: &StoreBackend,
        user: &[u8],
        has_caught_up: bool,
    ) {
        let store = &backend.machine;
        status::hide_secrets(node, store.rules(), user, has_caught_up);
    }

    fn state_size(&self, backend: &StoreBackend) -> StateSize {
        let store = &backend.machine;
        StateSize {
            bytes: store.used_bytes(self.state_max),
            bytes_max: self.state_max,
            share_percent: store.share_percent_max(self.state_max),
        }
    }

    fn gauges(&self, replica: &ReplicaOf<Self>, size: StateSize) -> Vec<Gauge> {
        StoreMetrics::of(replica, size, self.watch_streams.count()).gauges()
    }
}
