//! Metrics of client requests.
//!
//! Every update is a relaxed atomic addition. The clock is read once for each batch of requests and
//! for each batch of answers.

use std::sync::atomic::{AtomicU64, Ordering};

use raft_net_tcp::HEADER_BYTES;
use tokio::time::Instant;

use super::response::PreparedResponse;
use crate::api::{Operation, Request, RequestError};
use crate::node::histogram::{AtomicHistogram, Histogram};

/// The kind of a request, for the label `kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    Watch,
    Lease,
    Admin,
}

impl Kind {
    const ALL: [Self; 5] = [
        Self::Read,
        Self::Write,
        Self::Watch,
        Self::Lease,
        Self::Admin,
    ];

    pub(super) fn of(request: &Request) -> Self {
        match request {
            Request::Write(command) => match command.operation {
                Some(Operation::Grant(_) | Operation::Revoke(_)) => Self::Lease,
                _ => Self::Write,
            },
            Request::Read { .. } | Request::ReadTransaction { .. } => Self::Read,
            Request::Lease(_) => Self::Lease,
            Request::Watch(_) | Request::Unwatch { .. } | Request::WatchProgress { .. } => {
                Self::Watch
            }
            Request::Status | Request::Admin(_) | Request::Backup { .. } | Request::Access => {
                Self::Admin
            }
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Watch => "watch",
            Self::Lease => "lease",
            Self::Admin => "admin",
        }
    }
}

/// The kind of a request and the time of its arrival. It is counted when its response is sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestStart {
    pub(super) kind: Kind,
    pub(super) at: Instant,
}

#[derive(Debug, Default)]
struct Requests {
    ok: AtomicU64,
    /// The request is invalid, or its condition does not hold.
    refused: AtomicU64,
    /// The node cannot serve the request now, or is not the leader.
    unavailable: AtomicU64,
    /// The command may have been applied.
    unknown: AtomicU64,
    times: AtomicHistogram,
}

/// Counters shared by all client connections of a node.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    last_backup_seconds: AtomicU64,
    read: Requests,
    write: Requests,
    watch: Requests,
    lease: Requests,
    admin: Requests,
}

/// Metrics of the requests of one kind.
#[derive(Debug)]
pub(crate) struct KindMetrics {
    pub(crate) kind: Kind,
    /// The number of requests by result.
    pub(crate) results: [(&'static str, u64); 4],
    pub(crate) times: Histogram,
}

/// The values of [`Traffic`] at one moment.
#[derive(Debug)]
pub(crate) struct TrafficMetrics {
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// Unix time of the last complete backup that a client fetched; 0 for none.
    pub(crate) last_backup_seconds: u64,
    pub(crate) requests: Vec<KindMetrics>,
}

/// Values from the state machine and its clients. Those about keys and leases are 0 for a state
/// machine other than the key-value store.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    pub(crate) revision: u64,
    pub(crate) keys: usize,
    /// The memory of all keys and values.
    pub(crate) state_bytes: u64,
    /// The limit on `state_bytes` while this node leads; 0 for none.
    pub(crate) state_max: u64,
    /// The highest percentage of its share of the data that any user has used.
    pub(crate) share_percent: u64,
    pub(crate) leases: usize,
    pub(crate) sessions: usize,
    pub(crate) watches: usize,
    pub(crate) traffic: TrafficMetrics,
}

impl Traffic {
    fn of(&self, kind: Kind) -> &Requests {
        match kind {
            Kind::Read => &self.read,
            Kind::Write => &self.write,
            Kind::Watch => &self.watch,
            Kind::Lease => &self.lease,
            Kind::Admin => &self.admin,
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

    /// Counts an answered request, and the time that it took.
    pub(super) fn answered(&self, start: RequestStart, response: &PreparedResponse, now: Instant) {
        let requests = self.of(start.kind);
        let result = match response.error() {
            None if response.is_refusal() => &requests.refused,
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

    /// Counts a new watch. Its duration is not recorded, because a watch has no final answer.
    pub(super) fn watched(&self) {
        self.watch.ok.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a client has fetched a complete backup.
    pub(super) fn backed_up(&self) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.last_backup_seconds
            .store(now.as_secs(), Ordering::Relaxed);
    }

    pub(crate) fn metrics(&self) -> TrafficMetrics {
        let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let metrics = |kind| {
            let requests = self.of(kind);
            KindMetrics {
                kind,
                results: [
                    ("ok", load(&requests.ok)),
                    ("refused", load(&requests.refused)),
                    ("unavailable", load(&requests.unavailable)),
                    ("unknown", load(&requests.unknown)),
                ],
                times: requests.times.histogram(),
            }
        };
        TrafficMetrics {
            received_bytes: load(&self.received_bytes),
            sent_bytes: load(&self.sent_bytes),
            last_backup_seconds: load(&self.last_backup_seconds),
            requests: Kind::ALL.into_iter().map(metrics).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Header, Response};

    /// A client sends such a request again, so it was not refused.
    #[test]
    fn a_request_that_may_work_soon_counts_as_unavailable() {
        let traffic = Traffic::default();
        let at = Instant::now();
        let response = PreparedResponse::Response(Response {
            header: Header::default(),
            body: Err(RequestError::NotNow("the rights have changed".into())),
        });
        let kind = Kind::Read;
        traffic.answered(RequestStart { kind, at }, &response, at);
        let results = traffic.metrics().requests[0].results;
        assert!(results.contains(&("unavailable", 1)), "{results:?}");
    }
}
