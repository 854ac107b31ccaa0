//! Metrics of client requests.
//!
//! Every update is a relaxed atomic addition. The clock is read once for each batch of requests and
//! for each batch of responses.

use std::sync::atomic::{AtomicU64, Ordering};

use raft_net_tcp::HEADER_BYTES;
use raft_node_protocol::{Kind, Protocol, Reply, RequestError, SessionReply};
use tokio::time::Instant;

use super::response::PreparedResponse;
use crate::monitoring::{AtomicHistogram, Histogram};

/// The kind and arrival time of a request. The metrics count the request when its response is sent.
#[derive(Clone, Copy, Debug)]
pub struct RequestStart {
    pub(super) kind: Kind,
    pub(super) at: Instant,
}

/// The outcome counters and the latency histogram for one kind of request.
#[derive(Debug, Default)]
struct Requests {
    ok: AtomicU64,
    /// The number of requests that were invalid, or whose condition did not hold.
    refused: AtomicU64,
    /// The number of requests that failed because the node was unavailable or not the leader.
    unavailable: AtomicU64,
    /// The number of commands that may or may not have been applied.
    unknown: AtomicU64,
    times: AtomicHistogram,
}

/// Counters shared by all client connections of a node.
#[derive(Debug, Default)]
pub struct Traffic {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    last_backup_seconds: AtomicU64,
    read: Requests,
    write: Requests,
    /// The name and the counters of each request kind that the service defines.
    of_service: Vec<(&'static str, Requests)>,
    admin: Requests,
}

/// Metrics of the requests of one kind.
#[derive(Debug)]
pub struct KindMetrics {
    pub kind: Kind,
    /// The value of the label `kind`.
    pub name: &'static str,
    pub ok: u64,
    /// The number of requests that were not allowed, or not valid.
    pub refused: u64,
    /// The number of requests that another node, or a later attempt, may carry out.
    pub unavailable: u64,
    /// The number of requests with an unknown outcome.
    pub unknown: u64,
    pub times: Histogram,
}

/// The values of [`ClientTraffic`] at one moment.
#[derive(Debug)]
pub struct TrafficMetrics {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// Unix time of the last complete backup that a client fetched; 0 for none.
    pub last_backup_seconds: u64,
    pub requests: Vec<KindMetrics>,
}

impl Traffic {
    /// Creates the counters. `kinds` names the request kinds that the service defines.
    pub fn new(kinds: &[&'static str]) -> Self {
        Self {
            of_service: kinds
                .iter()
                .map(|&name| (name, Requests::default()))
                .collect(),
            ..Self::default()
        }
    }

    /// Returns the label and the counters of a request kind.
    fn of(&self, kind: Kind) -> (&'static str, &Requests) {
        match kind {
            Kind::Read => ("read", &self.read),
            Kind::Write => ("write", &self.write),
            Kind::Service(position) => {
                let found = self.of_service.get(position);
                let (name, requests) = found.expect("a service lists all of its kinds");
                (name, requests)
            }
            Kind::Admin => ("admin", &self.admin),
        }
    }

    /// Counts received frames, given the lengths of their bodies.
    pub(super) fn received(&self, bodies: impl Iterator<Item = usize>) {
        let bytes: usize = bodies.map(|bytes| HEADER_BYTES + bytes).sum();
        self.received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts bytes of sent frames, headers included.
    pub(super) fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a completed request by its outcome, and records its latency.
    pub(super) fn answered<P: Protocol>(
        &self,
        start: RequestStart,
        response: &PreparedResponse<P>,
        now: Instant,
    ) {
        let (_, requests) = self.of(start.kind);
        let result = match response.error() {
            None if is_refusal(response) => &requests.refused,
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
            // All other errors are about the request itself.
            Some(_) => &requests.refused,
        };

        result.fetch_add(1, Ordering::Relaxed);
        requests
            .times
            .record(now.saturating_duration_since(start.at));
    }

    /// Counts a new stream. Its duration is not recorded, because a stream has no final response.
    pub(super) fn opened_stream(&self, kind: Kind) {
        let (_, requests) = self.of(kind);
        requests.ok.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a client has fetched a complete backup.
    pub(super) fn backed_up(&self) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.last_backup_seconds
            .store(now.as_secs(), Ordering::Relaxed);
    }

    pub fn metrics(&self) -> TrafficMetrics {
        let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let metrics = |kind| {
            let (name, requests) = self.of(kind);
            KindMetrics {
                kind,
                name,
                ok: load(&requests.ok),
                refused: load(&requests.refused),
                unavailable: load(&requests.unavailable),
                unknown: load(&requests.unknown),
                times: requests.times.histogram(),
            }
        };

        let of_service = (0..self.of_service.len()).map(Kind::Service);
        let kinds = [Kind::Read, Kind::Write].into_iter().chain(of_service);
        TrafficMetrics {
            received_bytes: load(&self.received_bytes),
            sent_bytes: load(&self.sent_bytes),
            last_backup_seconds: load(&self.last_backup_seconds),
            requests: kinds.chain([Kind::Admin]).map(metrics).collect(),
        }
    }
}

/// Whether the state machine or the session table rejected a command.
fn is_refusal<P: Protocol>(response: &PreparedResponse<P>) -> bool {
    match response {
        PreparedResponse::Applied(_, output) => P::is_refusal(output),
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
    fn a_request_that_may_work_soon_counts_as_unavailable() {
        let traffic = Traffic::default();
        let at = Instant::now();
        let response = PreparedResponse::Response(Response {
            header: Header::default(),
            body: Err(RequestError::NotNow("the rights have changed".into())),
        });
        let kind = Kind::Read;
        traffic.answered::<Opaque>(RequestStart { kind, at }, &response, at);
        assert_eq!(traffic.metrics().requests[0].unavailable, 1);
    }
}
