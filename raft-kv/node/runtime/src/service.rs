//! What a node asks of the application that it runs.
//!
//! A request passes two places. Its connection checks it with [`Admit`], from what the node loop
//! has published after its last round. Then the node loop, which owns the state, carries it out
//! with [`Service`].

use std::fmt::Debug;
use std::sync::Arc;

use raft_node_disk::BackendFiles;
use raft_node_protocol::access::Caller;
use raft_node_protocol::wire::Encoded;
use raft_node_protocol::{
    Command, Header, NodeStatus, Protocol, Readability, Request, RequestError,
};
use raft_node_replica::{Replica, WithSessions};

use crate::clients::admission::{Admission, Admitted};
use crate::clients::metrics::Kind;
use crate::clients::requests::{ClientRead, ClientWrite, Context, PendingRead, Write};
use crate::clients::responder::{Outlet, Responder};
use crate::clients::response::PreparedResponse;
use crate::monitoring::{Gauge, StateSize};

/// The replicated state of a node.
pub type BackendOf<S> = <S as Service>::Backend;
/// The replica of a node.
pub type ReplicaOf<S> = Replica<<S as Service>::Backend, ClientWrite<S>, ClientRead<S>>;
/// Why a request to a node has failed.
pub type ErrorOf<A> = RequestError<<<A as Admit>::Protocol as Protocol>::Error>;

/// Whether an application checks the rights of its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// How often the rights were changed. With 0, nobody has ever defined a user.
    pub version: u64,
    /// Whether only known users may do anything. Then connections need TLS.
    pub is_closed: bool,
}

/// Checks requests before they reach the node loop. Needs neither a running node nor tokio, so the
/// simulator runs it too.
pub trait Admit: Debug + Send + Sync + Sized + 'static {
    /// What clients send and receive.
    type Protocol: Protocol;
    /// What connections know of the state, such as the rights of users.
    type Rules: Debug + Send + Sync;
    /// A valid request that is answered from the state.
    type Read: Debug + Send;
    /// A valid request about a stream of responses.
    type Stream: Debug + Send;

    /// The names of the further kinds of requests in the metrics, see [`Kind::Service`].
    const KINDS: &'static [&'static str] = &[];

    /// None if the application has no users of its own.
    fn access(rules: &Self::Rules) -> Option<Access>;

    /// Whether the user is known, and its proof is valid. Otherwise, its connection is closed.
    fn knows(rules: &Self::Rules, caller: &Caller) -> bool;

    /// Like [`knows`](Self::knows), for a node that may not have heard of a new user yet.
    fn may_know(rules: &Self::Rules, caller: &Caller) -> bool;

    /// Checks whether the caller may send a request. A command names the user of the connection.
    fn authorize(
        admission: &Admission<'_, Self>,
        request: &Request<Self::Protocol>,
    ) -> Result<(), ErrorOf<Self>>;

    /// Checks the numbers and the operation of a command. Its size and its version are valid.
    fn validate(
        rules: &Self::Rules,
        command: &Command<<Self::Protocol as Protocol>::Operation>,
    ) -> Result<(), ErrorOf<Self>>;

    /// Checks a request of the application. Returns a read, or a request about a stream.
    fn admit(
        request: <Self::Protocol as Protocol>::Request,
    ) -> Result<Admitted<Self>, ErrorOf<Self>>;

    /// About how much memory a decoded read takes while it waits, in bytes. 0 for a small one.
    fn read_bytes(read: &Self::Read) -> usize;

    /// Whether a request opens a stream. Then the metrics count it at once, without its duration.
    fn opens_stream(_request: &Self::Stream) -> bool {
        false
    }

    /// How the metrics count a request.
    fn kind(request: &Request<Self::Protocol>) -> Kind {
        Kind::of(request)
    }
}

/// An application on a node: its state with its files, and how it serves clients.
///
/// The node loop and all connections share it. The functions that get the state run in the node
/// loop, and must not wait.
pub trait Service: Admit {
    /// The replicated state.
    type Backend: WithSessions;
    /// What it keeps in the data directory.
    type Files: BackendFiles<Backend = Self::Backend>;
    /// The streams of one connection. It is dropped when the connection ends.
    type Connection: Send + Sync;
    /// A request about a stream, on its way to the node loop.
    type StreamChange: Send;
    /// What a message of a stream keeps until it is sent.
    type InFlight: Debug + Send + Sync;
    /// The writes that have to wait. The node loop owns them.
    type Writes: Default + Send;
    /// What a write keeps until it has its result, see [`ClientWrite::Holding`].
    type Turn: Debug + Send;

    // The state, as connections see it.

    /// The rules in force. A change must replace the `Arc`.
    fn rules<'a>(&'a self, backend: &'a BackendOf<Self>) -> &'a Arc<Self::Rules>;

    /// The revision in the header of every response.
    fn revision(backend: &BackendOf<Self>) -> u64;

    /// See [`Observed::leads`](crate::Observed::leads).
    fn leads(backend: &BackendOf<Self>) -> bool;

    /// Checks whether a client may administer the cluster, according to this state.
    fn authorize_admin(backend: &BackendOf<Self>, caller: &Caller) -> Result<(), ErrorOf<Self>>;

    /// Checks whether a user may get the answer to [`Request::Confirm`], according to this state.
    fn authorize_confirm(_backend: &BackendOf<Self>, _user: &[u8]) -> Result<(), ErrorOf<Self>> {
        Ok(())
    }

    // Writes.

    /// Called in each round, before the batch is proposed. It may answer writes, hold them back in
    /// `waiting`, and add earlier ones.
    fn select_writes(
        &self,
        _waiting: &mut Self::Writes,
        _batch: &mut Vec<Write<Self>>,
        _replica: &ReplicaOf<Self>,
    ) {
    }

    /// Whether it is the turn of a waiting write.
    fn has_ready_write(_waiting: &mut Self::Writes) -> bool {
        false
    }

    /// Returns all waiting writes, because the node is stopping.
    fn end_writes(_waiting: &mut Self::Writes) -> Vec<Write<Self>> {
        Vec::new()
    }

    /// The response to a command for which the state machine has returned `output`.
    fn respond(header: Header, output: Encoded) -> PreparedResponse<Self::Protocol> {
        PreparedResponse::Applied(header, output)
    }

    /// Whether an output says that the command was refused. For the metrics.
    fn is_refusal(_output: &Encoded) -> bool {
        false
    }

    // Reads.

    /// Answers a read from the current state, now or on another thread. `has_time` tells whether
    /// the round may still work for clients. Returns the read if it has to wait for the next entry.
    fn answer_read(
        &self,
        read: PendingRead<Self>,
        context: &mut Context<'_, Self::Backend>,
        has_time: impl FnOnce() -> bool,
    ) -> Option<PendingRead<Self>>;

    /// About how much memory the content of a reply takes, in bytes.
    fn content_bytes(reply: &<Self::Protocol as Protocol>::Reply) -> usize;

    // Streams.

    /// Adds a connection. `outlet` takes the messages of its streams.
    fn connect(&self, outlet: Outlet<Self>) -> Self::Connection;

    /// Called by the connection. The node loop passes the result to
    /// [`change_stream`](Self::change_stream), so the requests of a client take effect in order.
    fn request_stream(
        connection: &Self::Connection,
        caller: Caller,
        request: Self::Stream,
        responder: Responder<Self>,
    ) -> Self::StreamChange;

    /// Begins, changes or ends a stream. `header` is from the end of the last round.
    fn change_stream(&self, change: Self::StreamChange, header: Header, replica: &ReplicaOf<Self>);

    // The rounds of the node loop.

    /// Called after each round. Returns whether it should be called again soon, even if nothing
    /// happens.
    fn observe(&self, _context: &Context<'_, Self::Backend>, _readability: Readability) -> bool {
        false
    }

    /// Waits until [`observe`](Self::observe) can continue with work that had to wait.
    fn has_work(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Called once, when the node starts to shut down. Open requests are still answered.
    fn stop(&self, _context: &Context<'_, Self::Backend>) {}

    /// Called after the last round, to refuse the requests that are left.
    fn end(&self, _context: &mut Context<'_, Self::Backend>) {}

    // Reports.

    /// Completes the status of the node. Clients may ask without a pause, so it must be fast.
    fn add_status(&self, _node: &mut NodeStatus, _backend: &BackendOf<Self>) {}

    /// Removes from the status what a user may not see. For `has_caught_up`, see
    /// [`Observed`](crate::Observed).
    fn hide_secrets(
        _node: &mut NodeStatus,
        _backend: &BackendOf<Self>,
        _user: &[u8],
        _has_caught_up: bool,
    ) {
    }

    /// How close the state is to its limits. Called once a second.
    fn state_size(&self, _backend: &BackendOf<Self>) -> StateSize {
        StateSize::default()
    }

    /// The metrics of the application. `size` is the last result of
    /// [`state_size`](Self::state_size).
    fn gauges(&self, _replica: &ReplicaOf<Self>, _size: StateSize) -> Vec<Gauge> {
        Vec::new()
    }
}
