//! The traits `Service` and `Admit`, through which an application plugs into the runtime.
//!
//! The node loop owns the [`Service`] and the state. After each round, the service publishes
//! immutable rules, which implement [`Admit`]. A connection checks each request with the newest
//! rules. Then the node loop passes it to the service.

use std::fmt::Debug;

use raft_node_disk::BackendFiles;
use raft_node_protocol::access::Caller;
use raft_node_protocol::{
    Availability, Command, Header, NodeStatus, Protocol, Request, RequestError,
};
use raft_node_replica::{NodeView, NotApplied, Replica, SessionBackend};
use tokio::time::Instant;

use crate::clients::admission::{Admitted, ObservedState};
use crate::clients::node_loop_requests::{
    PendingRead, ReadWaiter, StreamRequest, Write, WriteWaiter,
};
use crate::clients::response::response_header;
use crate::monitoring::{Gauge, StateSize};
use crate::scheduler::Scheduler;

/// The backend of a service, which holds its replicated state.
pub type BackendOf<S> = <S as Service>::Backend;
/// The client protocol of a service: its requests, replies and errors.
pub type ProtocolOf<S> = <<S as Service>::Rules as Admit>::Protocol;
/// The replica type of a node that runs the service `S`.
pub type ReplicaOf<S> = Replica<BackendOf<S>, WriteWaiter<ProtocolOf<S>>, ReadWaiter<S>>;
/// The error of a client request to the service `S`.
pub type ErrorOf<S> = RequestError<<ProtocolOf<S> as Protocol>::Error>;
/// The error with which the admission rules `A` reject a request.
pub type AdmitError<A> = RequestError<<<A as Admit>::Protocol as Protocol>::Error>;

/// The admission rules with which connections authenticate, authorize and validate requests.
/// Cloning and comparing the rules must be cheap.
pub trait Admit: Clone + PartialEq + Debug + Send + Sync + 'static {
    /// The client protocol: the types of requests, replies and errors.
    type Protocol: Protocol;
    /// A validated read request, which is served from the state.
    type Read: Debug + Send;
    /// A validated request that opens, changes or closes a response stream, such as a watch.
    type Stream: Debug + Send;

    /// Whether the replicated state defines users. If so, a lagging node may not know all of them.
    const HAS_USERS: bool;

    /// Authenticates a caller. Only the connection of a known caller stays open.
    fn authenticate(&self, caller: &Caller) -> Authentication;

    /// Checks whether the caller may send a request. A command names the user of the connection.
    fn authorize(
        &self,
        caller: &Caller,
        observed: &ObservedState,
        request: &Request<Self::Protocol>,
    ) -> Result<(), AdmitError<Self>>;

    /// Validates the sequence numbers and the operation of a command. Its size and its version are
    /// already checked.
    fn validate(
        &self,
        command: &Command<<Self::Protocol as Protocol>::Operation>,
    ) -> Result<(), AdmitError<Self>>;

    /// Validates an application-specific request, and classifies it as a read or a stream request.
    fn admit(
        request: <Self::Protocol as Protocol>::Request,
    ) -> Result<Admitted<Self>, AdmitError<Self>>;
}

/// The part of an application that serves client requests. All methods run in the node loop, and
/// must not block.
pub trait Service: Send + Sized + 'static {
    /// The backend that holds the replicated state.
    type Backend: SessionBackend;
    /// The files that the backend keeps in the data directory.
    type Files: BackendFiles<Backend = Self::Backend>;
    /// The admission rules: the part of the state that connections need, such as users'
    /// permissions.
    type Rules: Admit;
    /// The response streams of one connection. The connection owns them, so they close with it.
    type Streams: Default + Send + Sync;

    /// The revision in the header of every response.
    fn revision(backend: &Self::Backend) -> u64;

    /// Checks a permission against the current state, for a request that the runtime serves itself.
    /// Permissions may have changed since the request was admitted.
    fn authorize(
        backend: &Self::Backend,
        caller: &Caller,
        permission: NodePermission,
    ) -> Result<(), ErrorOf<Self>>;

    /// Decides which writes this round proposes. The service may reply to writes of the batch,
    /// defer them, and add writes that it deferred earlier.
    fn select_writes(
        &mut self,
        batch: &mut Vec<Write<ProtocolOf<Self>>>,
        context: &Context<'_, Self>,
    );

    /// Serves a read from the current state, now or in the background. Returns the read if it has
    /// to wait for the next entry.
    fn serve_read(
        &mut self,
        read: PendingRead<Self::Rules>,
        context: &mut Context<'_, Self>,
    ) -> Option<PendingRead<Self::Rules>>;

    /// Opens, changes or closes a response stream. The requests of a connection arrive in order.
    fn on_stream_request(&mut self, request: StreamRequest<Self>, context: &mut Context<'_, Self>);

    /// Continues streams and other work at the end of each round.
    fn poll(&mut self, context: &mut Context<'_, Self>) -> PollOutcome<Self::Rules>;

    /// Rejects the requests that the service still holds, after the node loop's last round.
    fn stop(&mut self, context: &Context<'_, Self>);

    /// Adds the service's fields to the node's status, and removes those that `viewer` may not see.
    /// `viewer` is `None` for the node's own use. Clients may poll the status in a tight loop, so
    /// this method must be fast.
    fn add_status(
        &self,
        node: &mut NodeStatus,
        backend: &Self::Backend,
        viewer: Option<StatusViewer<'_>>,
    );

    /// Returns the state's size and the service's gauges. Called once a second, and for each
    /// metrics request.
    fn metrics(&self, backend: &Self::Backend) -> ServiceMetrics;
}

/// A service's access to the replica and the scheduler during one round of the node loop.
pub struct Context<'a, S: Service> {
    replica: &'a mut ReplicaOf<S>,
    pub scheduler: &'a Scheduler,
    /// The time at which this round must stop working on client requests.
    pub deadline: Instant,
    /// Whether this node has bootstrapped its cluster with TLS. A service with users must then
    /// enable authentication. False from the round after it has, or has found the state in use.
    pub is_new_tls_cluster: bool,
}

impl<'a, S: Service> Context<'a, S> {
    /// Creates the context for a round that works on client requests until `deadline`.
    pub fn new(replica: &'a mut ReplicaOf<S>, scheduler: &'a Scheduler, deadline: Instant) -> Self {
        Self {
            replica,
            scheduler,
            deadline,
            is_new_tls_cluster: false,
        }
    }

    /// Returns the backend, which has applied all entries up to [`NodeView::applied`].
    pub fn backend(&self) -> &S::Backend {
        self.replica.backend()
    }

    /// Returns the backend mutably, for changes to its local, non-replicated parts.
    pub fn backend_mut(&mut self) -> &mut S::Backend {
        self.replica.backend_mut()
    }

    /// The role, term and progress of the node.
    pub fn view(&self) -> NodeView {
        self.replica.view()
    }

    /// Returns why the node currently serves no stale reads or watches, or `None` if it serves
    /// them.
    pub fn stale_read_rejection(&self) -> Option<NotApplied> {
        self.replica.local_read_rejection()
    }

    /// Whether the node must end its streams, because it shuts down or no longer serves its state.
    pub fn must_end_streams(&self) -> bool {
        self.replica.is_shutting_down() || self.replica.availability() != Availability::Serving
    }

    /// Returns a response header for the node's current state.
    pub fn header(&self) -> Header {
        response_header::<S>(&self.view(), self.backend())
    }
}

/// The result of authenticating a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authentication {
    /// The user exists, and its credentials are valid.
    Known,
    /// The user is not in the admission rules. It may be so new that this node has not applied its
    /// creation.
    Unknown,
    /// The credentials are invalid, or the user was removed.
    Rejected,
}

/// The permission that a built-in request requires, whatever service the node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodePermission {
    /// The caller must be a user of the cluster.
    User,
    /// The caller must be allowed to save a backup.
    Backup,
    /// The caller must be allowed to administer the cluster.
    Admin,
}

/// The state that a service reports at the end of each round of the node loop.
#[derive(Debug)]
pub struct PollOutcome<A> {
    /// The current admission rules.
    pub rules: A,
    pub access: AccessControlState,
    /// Whether the node is the leader, and has applied an entry of its term. See
    /// [`ObservedState::is_established_leader`].
    pub is_established_leader: bool,
    /// The number of leases, whose holders a full node must still be able to admit.
    pub lease_count: usize,
    /// Whether the next round should follow soon, even if nothing happens.
    pub has_work: bool,
}

/// The state of an application's access control: its version, and whether it is enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccessControlState {
    /// The number of changes to the permissions. 0 means that no user was ever defined.
    pub version: u64,
    /// Whether authentication is enabled. If so, only known users have access, and connections need
    /// TLS.
    pub is_auth_enabled: bool,
}

/// The client that requests the node's status. Its permissions decide what the status shows.
#[derive(Clone, Copy, Debug)]
pub struct StatusViewer<'a> {
    pub user: &'a [u8],
    /// Whether the node has caught up since its start. See [`ObservedState::has_caught_up`].
    pub has_caught_up: bool,
}

/// The metrics of a service: the size of its state, and its own gauges.
#[derive(Debug, Default)]
pub struct ServiceMetrics {
    pub size: StateSize,
    pub gauges: Vec<Gauge>,
}
