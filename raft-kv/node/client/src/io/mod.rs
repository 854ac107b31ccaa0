//! The client's I/O layer: connects a [`Machine`] to sockets, the clock and the callers.
//!
//! Callers, connection tasks and a timer task lock the machine, call one of its inputs, and carry
//! out its outputs. So a request needs no task between its caller and the connection.
//!
//! Nothing waits for I/O while it holds the lock. Callers are notified after it is released,
//! because they usually send the next request at once.

mod connected;
mod connecting;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use raft_node_protocol::Protocol;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use self::connected::RequestSender;
use self::connecting::Connection;
use super::client::OpenedStream;
use super::connector::Connector;
use super::failure::{Cause, Failure};
use super::machine::{
    ConnectionId, Extension, Machine, Message, Output, RequestKey, RequestOutcome, Stream,
    StreamKey, Time,
};

/// The I/O layer: a request machine with its connections, which close when the layer is dropped.
pub(super) struct ClientIo<P: Protocol, X: Extension<P>> {
    state: Mutex<IoState<P, X>>,
    start: Instant,
    connector: Connector<P>,
    /// The tokio runtime for the timer and connection tasks. Callers may run in another one.
    pub(super) runtime: Handle,
    /// Wakes the timer task before its deadline.
    wake_timer: Arc<Notify>,
    weak_self: Weak<ClientIo<P, X>>,
}

struct IoState<P: Protocol, X: Extension<P>> {
    machine: Machine<P, X>,
    connections: HashMap<ConnectionId, Connection<P>>,
    outcome_senders: HashMap<RequestKey, oneshot::Sender<RequestOutcome<P>>>,
    stream_senders: HashMap<StreamKey, futures_channel::mpsc::UnboundedSender<Message<P, X>>>,
    /// The results of completed requests. Their callers are notified after the lock is released.
    completed: Vec<(oneshot::Sender<RequestOutcome<P>>, RequestOutcome<P>)>,
    /// When the timer task wakes up next, if it does.
    timer_at: Option<Time>,
    /// The multipliers for the connect timeout, for addresses at which an attempt has timed out.
    timeout_factors: HashMap<String, u32>,
    /// Until when the nodes count as slow to connect: for twice as long as the last successful
    /// attempt took, from its end.
    slow_until: Time,
    /// Whether all requests fail: after an abort, the end of the runtime, or a panic.
    is_closed: bool,
}

impl<P: Protocol, X: Extension<P>> Drop for ClientIo<P, X> {
    fn drop(&mut self) {
        // The timer task then finds that the I/O layer is gone, and ends.
        self.wake_timer.notify_one();
    }
}

/// The error of all calls after an abort, the end of the runtime, or a panic of the machine.
pub(super) struct Closed;

impl<P: Protocol, X: Extension<P>> ClientIo<P, X> {
    /// Starts the timer task.
    pub(super) fn start(
        machine: Machine<P, X>,
        connector: Connector<P>,
        runtime: Handle,
    ) -> Arc<ClientIo<P, X>> {
        // Tasks hold only weak references, so that the I/O layer ends with the last client.
        let io = Arc::new_cyclic(|this| ClientIo {
            state: Mutex::new(IoState {
                machine,
                connections: HashMap::new(),
                outcome_senders: HashMap::new(),
                stream_senders: HashMap::new(),
                completed: Vec::new(),
                timer_at: None,
                timeout_factors: HashMap::new(),
                slow_until: Time::ZERO,
                is_closed: false,
            }),
            start: Instant::now(),
            connector,
            runtime,
            wake_timer: Arc::default(),
            weak_self: this.clone(),
        });

        let wake_timer = io.wake_timer.clone();
        io.runtime
            .spawn(run_timer(CloseOnDrop(Arc::downgrade(&io)), wake_timer));
        io
    }

    /// Passes a request to the machine with `submit`, which gets the time and the deadline. The
    /// result arrives at `deadline` at the latest.
    pub(super) fn submit_with(
        &self,
        submit: impl FnOnce(&mut Machine<P, X>, Time, Time) -> RequestKey,
        deadline: Instant,
    ) -> Result<oneshot::Receiver<RequestOutcome<P>>, Closed> {
        let (reply, outcome) = oneshot::channel();
        let deadline = deadline.saturating_duration_since(self.start);
        self.update(|state, now| {
            let key = submit(&mut state.machine, now, deadline);
            // Insert the sender before the outputs are carried out, because the request may end at
            // once.
            state.outcome_senders.insert(key, reply);
            outcome
        })
    }

    /// Opens a stream, with a channel for its messages. See [`Machine::open_stream`].
    pub(super) fn open_stream(&self, cursor: X::Stream) -> Result<OpenedStream<P, X>, Closed> {
        let (messages, receiver) = futures_channel::mpsc::unbounded();
        self.update(|state, now| {
            let key = state.machine.open_stream(now, cursor);
            state.stream_senders.insert(key, messages);
            (key, receiver)
        })
    }

    /// All known addresses, in the order of [`Machine::addresses`].
    pub(super) fn addresses(&self) -> Result<Vec<String>, Closed> {
        self.update(|state, _| state.machine.addresses())
    }

    /// See [`Machine::endpoints_of_cluster`].
    pub(super) fn endpoints_of_cluster(&self) -> Result<Vec<String>, Closed> {
        self.update(|state, _| state.machine.endpoints_of_cluster())
    }

    /// Like [`Machine::permanent_failure`], but also reports that the client is closed.
    pub(super) fn permanent_failure(&self) -> Option<Cause<P::Error>> {
        let state = self.state();
        if state.is_closed {
            return Some(Cause::Closed);
        }
        state.machine.permanent_failure()
    }

    /// Whether the client has no connection, because the nodes reject its credentials.
    pub(super) fn are_credentials_rejected(&self) -> bool {
        self.state().machine.are_credentials_rejected()
    }

    /// Builds a [`Cause::Deadline`] failure with the state of all endpoints.
    pub(super) fn deadline_failure(&self) -> Failure<P::Error> {
        self.state().machine.deadline_failure()
    }

    /// Reports that the caller has consumed this many bytes of a stream.
    pub(super) fn report_consumed(&self, key: StreamKey, bytes: usize) {
        let _ = self.update(|state, now| state.machine.report_consumed(now, key, bytes));
    }

    /// Sends a request to the node that serves a stream. See [`Machine::send_on_stream`].
    pub(super) fn send_on_stream(&self, key: StreamKey, request: impl FnOnce(u64) -> P::Request) {
        let _ = self.update(|state, now| state.machine.send_on_stream(now, key, request));
    }

    /// Ends a stream.
    pub(super) fn close_stream(&self, key: StreamKey) {
        let _ = self.update(|state, now| {
            state.stream_senders.remove(&key);
            state.machine.close_stream(now, key);
        });
    }

    fn state(&self) -> MutexGuard<'_, IoState<P, X>> {
        self.state.lock().unwrap_or_else(|poisoned| {
            // The machine has panicked, so its state may be inconsistent. Dropping the senders
            // makes all waiting callers fail.
            let mut state = poisoned.into_inner();
            state.is_closed = true;
            state.completed.clear();
            state.outcome_senders.clear();
            state.stream_senders.clear();
            state
        })
    }

    /// Calls an input of the machine, and carries out its outputs.
    fn update<T>(&self, input: impl FnOnce(&mut IoState<P, X>, Time) -> T) -> Result<T, Closed> {
        let mut state = self.state();
        if state.is_closed {
            return Err(Closed);
        }

        let now = self.start.elapsed();
        let result = input(&mut state, now);
        self.execute_outputs(&mut state, now);

        let ended = std::mem::take(&mut state.completed);
        let next = state.machine.next_deadline();
        // Only an earlier deadline matters. The timer task finds a later one by itself.
        let is_sooner = next.is_some_and(|next| state.timer_at.is_none_or(|at| next < at));
        if is_sooner {
            state.timer_at = next;
        }
        drop(state);

        if is_sooner {
            self.wake_timer.notify_one();
        }
        for (reply, outcome) in ended {
            // The caller may have stopped waiting.
            let _ = reply.send(outcome);
        }
        Ok(result)
    }

    /// Advances the machine's clock. Returns when the next tick is due.
    fn tick(&self) -> Option<Instant> {
        let tick = |state: &mut IoState<P, X>, now| {
            for (&id, connection) in &state.connections {
                let received_at = match &connection.request_sender {
                    Some(RequestSender::Socket { last_received, .. }) => {
                        last_received.at().saturating_duration_since(self.start)
                    }
                    Some(RequestSender::InProcess(_)) => now,
                    None => continue,
                };
                state.machine.received_bytes(received_at, id);
            }
            state.machine.tick(now);
        };
        self.update(tick).ok()?;

        let mut state = self.state();
        state.timer_at = state.machine.next_deadline();
        state.timer_at.map(|time| self.start + time)
    }

    fn execute_outputs(&self, state: &mut IoState<P, X>, now: Time) {
        while let Some(output) = state.machine.next_output() {
            match output {
                Output::Connect {
                    connection,
                    address,
                    cluster,
                } => {
                    let connecting =
                        self.connect(connection, state.connect_target(address, cluster));
                    state.connections.insert(connection, connecting);
                }
                Output::Forward { connection, via } => self.forward(state, now, connection, via),
                Output::Disconnect { connection } => {
                    // Dropping the connection closes it.
                    state.connections.remove(&connection);
                }
                Output::Send {
                    connection,
                    request_id,
                    request,
                } => state.send(now, connection, request_id, request),
                Output::Streamed { key, message } => {
                    let is_last_message = X::Stream::is_end_message(&message);
                    if let Some(reader) = state.stream_senders.get(&key) {
                        // The reader may have been dropped.
                        let _ = reader.unbounded_send(message);
                    }
                    if is_last_message {
                        state.stream_senders.remove(&key);
                    }
                }
                Output::Complete { key, outcome } => {
                    if let Some(reply) = state.outcome_senders.remove(&key) {
                        state.completed.push((reply, outcome));
                    }
                }
            }
        }
    }

    /// Ends all requests, streams and connections.
    pub(super) fn close(&self) {
        let _ = self.update(|state, _| {
            state.is_closed = true;
            state.machine.close();
        });
        self.state().connections.clear();
    }
}

/// Calls an input of the machine, unless the client has ended.
fn update<P: Protocol, X: Extension<P>, T: Default>(
    io: &Weak<ClientIo<P, X>>,
    input: impl FnOnce(&mut IoState<P, X>, Time) -> T,
) -> T {
    let updated = io.upgrade().and_then(|io| io.update(input).ok());
    updated.unwrap_or_default()
}

/// The timer task: ticks the machine at its deadlines, until the I/O layer is dropped.
async fn run_timer<P: Protocol, X: Extension<P>>(io: CloseOnDrop<P, X>, wake_timer: Arc<Notify>) {
    loop {
        // The I/O layer is released before the wait, so this task does not keep it alive.
        let Some(deadline) = io.0.upgrade().map(|io| io.tick()) else {
            return;
        };

        // After either event, `tick` works out what is due.
        tokio::select! {
            () = sleep_until_deadline(deadline) => {}
            () = wake_timer.notified() => {}
        }
    }
}

/// Closes the I/O layer when the timer task ends. While the I/O layer exists, that happens only
/// when the runtime ends. Without a timer, requests would never end.
struct CloseOnDrop<P: Protocol, X: Extension<P>>(Weak<ClientIo<P, X>>);

impl<P: Protocol, X: Extension<P>> Drop for CloseOnDrop<P, X> {
    fn drop(&mut self) {
        if let Some(io) = self.0.upgrade() {
            io.close();
        }
    }
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
