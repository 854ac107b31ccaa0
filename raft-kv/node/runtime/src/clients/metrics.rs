//! Metrics of client requests.
//!
//! Every update is a relaxed atomic addition. The clock is read once for each batch of requests and
//! for each batch of responses.

use std::sync::atomic::{AtomicU64, Ordering};

use raft_net_tcp::HEADER_BYTES;
use raft_node_protocol::{Protocol, Reply, RequestError, RequestKind, SessionReply};
use tokio::time::Instant;

use super::response::PreparedResponse;
use crate::monitoring::{AtomicHistogram, Histogram};

/// The kind and arrival time of a request. The metrics count the request when its response is sent.
#[derive(Clone, Copy, Debug)]
pub struct RequestStart {
    pub(super) kind: RequestKind,
    pub(super) received_at: Instant,
}

/// The outcome counters and the latency histogram for one kind of request.
#[derive(Debug, Default)]
struct RequestCounters {
    ok: AtomicU64,
    /// The number of requests that were invalid, or whose condition did not hold.
    rejected: AtomicU64,
    /// The number of requests that failed because the node was unavailable or not the leader.
    unavailable: AtomicU64,
    /// The number of commands that may or may not have been applied.
    unknown: AtomicU64,
    latencies: AtomicHistogram,
}

/// Counters shared by all client connections of a node.
#[derive(Debug, Default)]
pub struct ClientTraffic {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    last_backup_seconds: AtomicU64,
    read: RequestCounters,
    write: RequestCounters,
    /// The name and the counters of each request kind that the service defines.
    service_kinds: Vec<(&'static str, RequestCounters)>,
    admin: RequestCounters,
}

/// Metrics of the requests of one kind.
#[derive(Debug)]
pub struct RequestKindMetrics {
    pub kind: RequestKind,
    /// The value of the label `kind`.
    pub name: &'static str,
    pub ok: u64,
    /// The number of requests that were not allowed, or not valid.
    pub rejected: u64,
    /// The number of requests that another node, or a later attempt, may carry out.
    pub unavailable: u64,
    /// The number of requests with an unknown outcome.
    pub unknown: u64,
    pub latencies: Histogram,
}

/// The values of [`ClientTraffic`] at one moment.
#[derive(Debug)]
pub struct TrafficMetrics {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// Unix time of the last complete backup that a client fetched; 0 for none.
    pub last_backup_seconds: u64,
    pub requests: Vec<RequestKindMetrics>,
}

impl ClientTraffic {
    /// Creates the counters. `kinds` names the request kinds that the service defines.
    pub fn new(kinds: &[&'static str]) -> Self {
        Self {
            service_kinds: kinds
                .iter()
                .map(|&name| (name, RequestCounters::default()))
                .collect(),
            ..Self::default()
        }
    }

    /// Returns the label and the counters of a request kind.
    fn counters_of(&self, kind: RequestKind) -> (&'static str, &RequestCounters) {
        match kind {
            RequestKind::Read => ("read", &self.read),
            RequestKind::Write => ("write", &self.write),
            RequestKind::Service(position) => {
                let found = self.service_kinds.get(position);
                let (name, requests) = found.expect("a service lists all of its kinds");
                (name, requests)
            }
            RequestKind::Admin => ("admin", &self.admin),
        }
    }

    /// Counts received frames, given the lengths of their bodies.
    pub(super) fn record_received(&self, body_lengths: impl Iterator<Item = usize>) {
        let bytes: usize = body_lengths.map(|bytes| HEADER_BYTES + bytes).sum();
        self.received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts bytes of sent frames, headers included.
    pub(super) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a completed request by its outcome, and records its latency.
    pub(super) fn record_response<P: Protocol>(
        &self,
        start: RequestStart,
        response: &PreparedResponse<P>,
        now: Instant,
    ) {
        let (_, requests) = self.counters_of(start.kind);
        let result = match response.error() {
            None if is_rejection(response) => &requests.rejected,
            None => &requests.ok,
            Some(RequestError::Unknown) => &requests.unknown,
            Some(
                RequestError::NotLeader { .. }
                | RequestError::Busy
                | RequestError::DiskFull
                | RequestError::NotFormed(_)
                | RequestError::NotNow(_)
                | RequestError::ReadFailed,
            ) => &requests.unavailable,
            // Count all other errors as rejections, because they are caused by the request itself.
            Some(_) => &requests.rejected,
        };

        result.fetch_add(1, Ordering::Relaxed);
        requests
            .latencies
            .record(now.saturating_duration_since(start.received_at));
    }

    /// Counts a new stream. Its duration is not recorded, because a stream has no final response.
    pub(super) fn record_stream_opened(&self, kind: RequestKind) {
        let (_, requests) = self.counters_of(kind);
        requests.ok.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a client has fetched a complete backup.
    pub(super) fn record_backup(&self) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.last_backup_seconds
            .store(now.as_secs(), Ordering::Relaxed);
    }

    pub fn metrics(&self) -> TrafficMetrics {
        let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let metrics = |kind| {
            let (name, requests) = self.counters_of(kind);
            RequestKindMetrics {
                kind,
                name,
                ok: load(&requests.ok),
                rejected: load(&requests.rejected),
                unavailable: load(&requests.unavailable),
                unknown: load(&requests.unknown),
                latencies: requests.latencies.histogram(),
            }
        };

        let service_kinds = (0..self.service_kinds.len()).map(RequestKind::Service);
        let kinds = [RequestKind::Read, RequestKind::Write]
            .into_iter()
            .chain(service_kinds);
        TrafficMetrics {
            received_bytes: load(&self.received_bytes),
            sent_bytes: load(&self.sent_bytes),
            last_backup_seconds: load(&self.last_backup_seconds),
            requests: kinds.chain([RequestKind::Admin]).map(metrics).collect(),
        }
    }
}

/// Whether the state machine or the session table rejected a command.
fn is_rejection<P: Protocol>(response: &PreparedResponse<P>) -> bool {
    match response {
        PreparedResponse::Applied(_, output) => P::is_rejection(output),
        PreparedResponse::Response(response) => {
            matches!(
                response.body,
                Ok(Reply::Session(SessionReply::TooManyOutstanding))
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_node_protocol::{Header, Opaque, Response};

    /// The client retries after `NotNow`, so the request does not count as rejected.
    #[test]
    fn retryable_error_is_counted_in_the_unavailable_metric() {
        let traffic = ClientTraffic::default();
        let received_at = Instant::now();
        let response = PreparedResponse::Response(Response {
            header: Header::default(),
            body: Err(RequestError::NotNow("the rights have changed".into())),
        });
        let kind = RequestKind::Read;
        traffic.record_response::<Opaque>(
            RequestStart { kind, received_at },
            &response,
            received_at,
        );
        assert_eq!(traffic.metrics().requests[0].unavailable, 1);
    }
}
