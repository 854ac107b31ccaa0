//! Executes the requests of a stream concurrently, and returns their results in order.
//!
//! So requests that wait for a quorum's confirmation share it, instead of taking a round trip each.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use prost::Message;
use raft_node_protocol::budget::Permit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Call;
use crate::error::Status;
use crate::request_body::RequestReader;

/// The most requests that the streams of a connection have in progress, besides one of each stream.
/// Other connections wait for at most that many.
pub(crate) const PIPELINED_REQUESTS_MAX: usize = 4096;

/// Executes the requests of one stream concurrently. `start` creates the future for a request,
/// and is told how many others are in progress.
pub(crate) struct Pipeline<R, S, F: Future> {
    requests: RequestReader,
    start: S,
    running: FuturesOrdered<F>,
    /// The connection's slots for requests in progress. See [`PIPELINED_REQUESTS_MAX`].
    connection_slots: Arc<Semaphore>,
    /// The slot and the memory of each running request. None for one that started alone, which the
    /// stream's own reservation covers.
    reservations: VecDeque<Option<(OwnedSemaphorePermit, Permit)>>,
    /// The next request, while there is no capacity for it.
    waiting_request: Option<R>,
    /// How the request stream has ended. It is reported after the results of all requests.
    end_of_requests: Option<Result<(), Status>>,
}

impl<R, S, F, T> Pipeline<R, S, F>
where
    R: Message + Default,
    S: FnMut(R, usize) -> F,
    F: Future<Output = Result<T, Status>>,
{
    pub(crate) fn new(call: &Call, requests: RequestReader, start: S) -> Self {
        Self {
            requests,
            start,
            running: FuturesOrdered::new(),
            connection_slots: call.connection.pipeline_slots.clone(),
            reservations: VecDeque::new(),
            waiting_request: None,
            end_of_requests: None,
        }
    }

    /// Returns the next result. None if the client has sent all of its requests, and has all
    /// results. Cancel safe.
    pub(crate) async fn next_result(&mut self) -> Result<Option<T>, Status> {
        let result = loop {
            self.try_start_waiting_request();

            if self.waiting_request.is_some() || self.end_of_requests.is_some() {
                match self
                    .requests
                    .buffer_while_awaiting(self.running.next())
                    .await
                {
                    Some(result) => break result,
                    None => {
                        return self
                            .end_of_requests
                            .clone()
                            .unwrap_or(Ok(()))
                            .map(|()| None);
                    }
                }
            }

            tokio::select! {
                biased;
                Some(result) = self.running.next() => break result,
                request = self.requests.next_stream_message() => match request {
                    Ok(Some(request)) => self.waiting_request = Some(request),
                    Ok(None) => self.end_of_requests = Some(Ok(())),
                    Err(error) => self.end_of_requests = Some(Err(error)),
                },
            }
        };

        self.reservations.pop_front();
        result.map(Some)
    }

    /// Awaits `other`, and buffers the requests that arrive meanwhile.
    pub(crate) async fn buffer_while_awaiting<U>(&mut self, other: impl Future<Output = U>) -> U {
        self.requests.buffer_while_awaiting(other).await
    }

    fn try_start_waiting_request(&mut self) {
        let Some(request) = self.waiting_request.take() else {
            return;
        };

        let is_first = self.running.is_empty();
        let mut reservation = None;
        if !is_first
            && let Some(slot) = try_take_request_slot(&self.connection_slots, self.running.len())
        {
            let bytes = size_of::<F>() + request.encoded_len();
            reservation = Some(slot).zip(self.requests.account().try_take(bytes));
        }

        if is_first || reservation.is_some() {
            self.reservations.push_back(reservation);
            let future = (self.start)(request, self.running.len());
            self.running.push_back(future);
        } else {
            self.waiting_request = Some(request);
        }
    }
}

/// Takes a slot of a connection, for a stream that has `running` requests in progress.
fn try_take_request_slot(
    connection_slots: &Arc<Semaphore>,
    running: usize,
) -> Option<OwnedSemaphorePermit> {
    // A stream whose client does not read keeps its slots, so it must leave some for others.
    if running >= PIPELINED_REQUESTS_MAX / 2 {
        return None;
    }
    connection_slots.clone().try_acquire_owned().ok()
}

#[cfg(test)]
mod tests {
    use raft_net_tcp::Security;
    use raft_node_protocol::budget::Budgets;
    use tokio::sync::watch;

    use super::*;
    use crate::{ClientConnection, ConnectionSlot, EtcdBudgets};

    #[test]
    fn a_stream_leaves_slots_for_other_streams_and_connections() {
        let budgets = EtcdBudgets::new(&Budgets::default());
        let [busy, bystander] = [(); 2].map(|()| {
            let shutdown = watch::channel(()).1;
            let group = ConnectionSlot::default();
            ClientConnection::new(
                Security::default(),
                shutdown,
                Arc::default(),
                group,
                &budgets,
            )
        });

        // The first request of a stream needs no slot.
        let streams = [&busy, &busy, &busy, &bystander].map(|connection| {
            let take = |running| try_take_request_slot(&connection.pipeline_slots, running);
            Vec::from_iter((1..10_000).map_while(take))
        });

        assert_eq!(streams.map(|slots| 1 + slots.len()), [2048, 2048, 3, 2048]);
    }
}
