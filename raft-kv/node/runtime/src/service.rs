//! What a node asks of the application that it runs.
//!
//! The node loop owns the [`Service`] and the state. After each round, the service publishes
//! immutable rules, which implement [`Admit`]. A connection checks each request with the newest
//! rules. Then the node loop passes it to the service.

use std::fmt::Debug;

use raft_node_disk::BackendFiles;
use raft_node_protocol::access::Caller;
use raft_node_protocol::{
    Command, Header, NodeStatus, Protocol, Readability, Request, RequestError,
};
use raft_node_replica::{NotApplied, Replica, View, WithSessions};
use tokio::time::Instant;

use crate::clients::admission::{Admitted, Observed};
use crate::clients::requests::{ClientRead, ClientWrite, PendingRead, StreamRequest, Write};
use crate::clients::response::header;
use crate::monitoring::{Gauge, StateSize};
use crate::scheduler::Scheduler;

/// The replicated state of a node.
pub type BackendOf<S> = <S as Service>::Backend;
/// What the clients of a node send and receive.
pub type ProtocolOf<S> = <<S as Service>::Rules as Admit>::Protocol;
/// The replica of a node.
pub type ReplicaOf<S> = Replica<BackendOf<S>, ClientWrite<ProtocolOf<S>>, ClientRead<S>>;
/// Why a request to a node has failed.
pub type ErrorOf<S> = RequestError<<ProtocolOf<S> as Protocol>::Error>;
/// Why rules do not admit a request.
pub type AdmitError<A> = RequestError<<<A as Admit>::Protocol as Protocol>::Error>;

/// The rules by which connections check requests. Cloning and comparing them must be cheap.
pub trait Admit: Clone + PartialEq + Debug + Send + Sync + 'static {
    /// What clients send and receive.
    type Protocol: Protocol;
    /// A valid request that is answered from the state.
    type Read: Debug + Send;
    /// A valid request about a stream of responses.
    type Stream: Debug + Send;

    /// Whether the state defines users. Then a node that is behind may lack some.
    const HAS_USERS: bool;

    /// Checks who a caller is. Only the connection of a known one stays open.
    fn authenticate(&self, caller: &Caller) -> Authentication;

    /// Checks whether the caller may send a request. A command names the user of the connection.
    fn authorize(
        &self,
        caller: &Caller,
        observed: &Observed,
        request: &Request<Self::Protocol>,
    ) -> Result<(), AdmitError<Self>>;

    /// Checks the numbers and the operation of a command. Its size and its version are valid.
    fn validate(
        &self,
        command: &Command<<Self::Protocol as Protocol>::Operation>,
    ) -> Result<(), AdmitError<Self>>;

    /// Checks a request of the application. Returns a read, or a request about a stream.
    fn admit(
        request: <Self::Protocol as Protocol>::Request,
    ) -> Result<Admitted<Self>, AdmitError<Self>>;
}

/// How an application serves clients. All methods run in the node loop, and must not wait.
pub trait Service: Send + Sized + 'static {
    /// The replicated state.
    type Backend: WithSessions;
    /// What it keeps in the data directory.
    type Files: BackendFiles<Backend = Self::Backend>;
    /// What connections know of the state, such as the rights of users.
    type Rules: Admit;
    /// The streams of one connection. The connection owns them, so they end with it.
    type Streams: Default + Send + Sync;

    /// The revision in the header of every response.
    fn revision(backend: &Self::Backend) -> u64;

    /// Checks a right in this state, for a request that the node answers itself. The rights may
    /// have changed since its admission.
    fn authorize(
        backend: &Self::Backend,
        caller: &Caller,
        right: Right,
    ) -> Result<(), ErrorOf<Self>>;

    /// Decides which writes this round proposes. It may answer writes of the batch, hold them back,
    /// and add earlier ones.
    fn select_writes(
        &mut self,
        batch: &mut Vec<Write<ProtocolOf<Self>>>,
        context: &Context<'_, Self>,
    );

    /// Answers a read from the current state, now or in the background. Returns the read if it has
    /// to wait for the next entry.
    fn answer_read(
        &mut self,
        read: PendingRead<Self::Rules>,
        context: &mut Context<'_, Self>,
    ) -> Option<PendingRead<Self::Rules>>;

    /// Begins, changes or ends a stream. The requests of a connection arrive in order.
    fn change_stream(&mut self, request: StreamRequest<Self>, context: &mut Context<'_, Self>);

    /// Continues streams and other work at the end of each round.
    fn poll(&mut self, context: &mut Context<'_, Self>) -> Polled<Self::Rules>;

    /// Refuses the requests that it still holds, after the last round.
    fn stop(&mut self, context: &Context<'_, Self>);

    /// Completes the status of the node, and removes what the viewer may not see. There is none if
    /// the node itself asks. Clients may ask without a pause, so it must be fast.
    fn add_status(
        &self,
        node: &mut NodeStatus,
        backend: &Self::Backend,
        viewer: Option<Viewer<'_>>,
    );

    /// Measures the state. Called once a second, and for each request for the metrics.
    fn metrics(&self, backend: &Self::Backend) -> ServiceMetrics;
}

/// The node, as its service sees it in a round.
pub struct Context<'a, S: Service> {
    replica: &'a mut ReplicaOf<S>,
    pub scheduler: &'a Scheduler,
    /// When the round's time for clients ends.
    pub deadline: Instant,
}

impl<'a, S: Service> Context<'a, S> {
    /// The context for a round whose time for clients ends at `deadline`.
    pub fn new(replica: &'a mut ReplicaOf<S>, scheduler: &'a Scheduler, deadline: Instant) -> Self {
        Self {
            replica,
            scheduler,
            deadline,
        }
    }

    /// The state, which has applied everything up to [`View::applied`].
    pub fn backend(&self) -> &S::Backend {
        self.replica.backend()
    }

    /// The state, for changes to what is not replicated.
    pub fn backend_mut(&mut self) -> &mut S::Backend {
        self.replica.backend_mut()
    }

    /// The role, term and progress of the node.
    pub fn view(&self) -> View {
        self.replica.view()
    }

    /// Why the node serves no stale reads or watches now, if so.
    pub fn reason_not_to_show(&self) -> Option<NotApplied> {
        self.replica.reason_not_to_show()
    }

    /// Whether the node shuts down, or was removed from the cluster.
    pub fn is_leaving(&self) -> bool {
        self.replica.is_shutting_down() || self.replica.readability() == Readability::Removed
    }

    /// The header of a response at this moment.
    pub fn header(&self) -> Header {
        header::<S>(&self.view(), self.backend())
    }
}

/// What rules say about a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authentication {
    /// The user is known, and its proof is valid.
    Known,
    /// The rules lack the user. It may be so new that this node has not heard of it.
    Unknown,
    /// The proof is not valid, or the user was removed.
    Rejected,
}

/// What a caller needs for a request that every node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// To be a user of the cluster.
    User,
    /// To save a backup.
    Backup,
    /// To administer the cluster.
    Admin,
}

/// A service at the end of a round.
#[derive(Debug)]
pub struct Polled<A> {
    /// The rules in force.
    pub rules: A,
    pub access: Access,
    /// See [`Observed::leads`].
    pub leads: bool,
    /// Whether the next round should follow soon, even if nothing happens.
    pub has_work: bool,
}

/// Whether an application checks the rights of its users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// How often the rights were changed. With 0, nobody has ever defined a user.
    pub version: u64,
    /// Whether only known users may do anything. Then connections need TLS.
    pub is_closed: bool,
}

/// A client that asks for the status.
#[derive(Clone, Copy, Debug)]
pub struct Viewer<'a> {
    pub user: &'a [u8],
    /// See [`Observed::has_caught_up`].
    pub has_caught_up: bool,
}

/// What a service has measured.
#[derive(Debug, Default)]
pub struct ServiceMetrics {
    pub size: StateSize,
    pub gauges: Vec<Gauge>,
}
