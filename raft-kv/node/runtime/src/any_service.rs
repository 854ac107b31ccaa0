//! `AnyService`: the service for an arbitrary state machine. Clients can only send it commands.
//!
//! The service defines no users. It accepts the cluster's own nodes, and every client without TLS.
//! With TLS, the only accepted user is `admin`.

use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use raft_node_disk::{BackendFiles, MemoryFiles};
use raft_node_machine::hash::BuildInfo;
use raft_node_machine::{AnyMachine, CommandValidator, SessionSettings, Sessions};
use raft_node_protocol::access::{ADMIN, Caller};
use raft_node_protocol::{
    Command, Never, NodeStatus, Opaque, OpaqueCommand, Request, RequestError,
    validate_sequence_numbers,
};
use raft_node_replica::{MemoryBackend, SessionBackend};

use crate::clients::admission::{Admitted, ObservedState};
use crate::clients::node_loop_requests::{PendingRead, StreamRequest, Write};
use crate::launch::Application;
use crate::service::{
    AccessControlState, Admit, Authentication, Context, NodePermission, PollOutcome, Service,
    ServiceMetrics, StatusViewer,
};

/// Runs a boxed state machine or database, so that a node is compiled only once for all of them.
pub struct AnyService<T = MemoryFiles<Sessions<AnyMachine>>> {
    pub(crate) rules: AnyRules,
    files: PhantomData<fn(&T)>,
}

impl<T> fmt::Debug for AnyService<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AnyService")
    }
}

impl AnyService {
    /// Creates an application from an in-memory state machine, without an HTTP server.
    pub fn application(machine: AnyMachine) -> Application<Self> {
        let validator = machine.validator();
        let build = machine.build_info();
        let machine = Sessions::new(machine, SessionSettings::default());
        Self::with_backend(MemoryBackend { machine }, validator, build)
    }
}

impl<T> AnyService<T>
where
    T: BackendFiles<Backend: SessionBackend>,
{
    /// Like [`application`](AnyService::application), with any backend.
    pub fn with_backend(
        backend: T::Backend,
        validator: CommandValidator,
        build: BuildInfo,
    ) -> Application<Self> {
        let service = Self {
            rules: AnyRules(validator),
            files: PhantomData,
        };
        Application {
            service,
            backend,
            build: Some(build),
            open_files_max: 0,
            http: None,
            supports_http2: false,
        }
    }
}

/// The admission rules of [`AnyService`], which never change. Connections check commands with the
/// validator, because only the node loop has the state machine.
#[derive(Clone)]
pub struct AnyRules(CommandValidator);

impl fmt::Debug for AnyRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyRules").finish_non_exhaustive()
    }
}

impl AnyRules {
    pub(crate) fn validate_custom_command(
        &self,
        custom: &OpaqueCommand,
    ) -> Result<(), RequestError> {
        (self.0)(&custom.command).map_err(RequestError::Invalid)
    }
}

impl PartialEq for AnyRules {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Admit for AnyRules {
    type Protocol = Opaque;
    type Read = Infallible;
    type Stream = Infallible;

    const HAS_USERS: bool = false;

    fn authenticate(&self, caller: &Caller) -> Authentication {
        // This service issues no tokens, so every token is invalid.
        if caller.token.is_some() {
            Authentication::Rejected
        } else if caller.is_node || caller.user.is_empty() || caller.user == ADMIN {
            Authentication::Known
        } else {
            Authentication::Unknown
        }
    }

    fn authorize(
        &self,
        caller: &Caller,
        _: &ObservedState,
        _: &Request<Opaque>,
    ) -> Result<(), RequestError> {
        match self.authenticate(caller) {
            Authentication::Known => Ok(()),
            Authentication::Unknown => {
                let user = String::from_utf8_lossy(&caller.user);
                Err(RequestError::UnknownUser(user.into_owned()))
            }
            Authentication::Rejected => Err(RequestError::Unauthenticated),
        }
    }

    fn validate(&self, command: &Command<OpaqueCommand>) -> Result<(), RequestError> {
        validate_sequence_numbers(command)?;
        match &command.operation {
            Some(custom) => self.validate_custom_command(custom),
            None => Ok(()),
        }
    }

    fn admit(request: Never) -> Result<Admitted<Self>, RequestError> {
        match request {}
    }
}

impl<T> Service for AnyService<T>
where
    T: BackendFiles<Backend: SessionBackend>,
{
    type Backend = T::Backend;
    type Files = T;
    type Rules = AnyRules;
    type Streams = ();

    fn revision(_: &T::Backend) -> u64 {
        0
    }

    fn authorize(_: &T::Backend, _: &Caller, _: NodePermission) -> Result<(), RequestError> {
        // Always allow the request: permissions never change, so the check at admission still
        // holds.
        Ok(())
    }

    fn select_writes(&mut self, _: &mut Vec<Write<Opaque>>, _: &Context<'_, Self>) {}

    fn serve_read(
        &mut self,
        read: PendingRead<AnyRules>,
        _: &mut Context<'_, Self>,
    ) -> Option<PendingRead<AnyRules>> {
        match read.request {}
    }

    fn on_stream_request(&mut self, stream: StreamRequest<Self>, _: &mut Context<'_, Self>) {
        match stream.request {}
    }

    fn poll(&mut self, _: &mut Context<'_, Self>) -> PollOutcome<AnyRules> {
        PollOutcome {
            rules: self.rules.clone(),
            access: AccessControlState::default(),
            is_established_leader: false,
            lease_count: 0,
            has_work: false,
        }
    }

    fn stop(&mut self, _: &Context<'_, Self>) {}

    fn add_status(&self, _: &mut NodeStatus, _: &T::Backend, _: Option<StatusViewer<'_>>) {}

    fn metrics(&self, _: &T::Backend) -> ServiceMetrics {
        ServiceMetrics::default()
    }
}
