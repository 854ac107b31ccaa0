//! The service for the state machine of any program. Clients can only send it commands.
//!
//! It has no users of its own. It is open to its own nodes, and to everyone without TLS. With TLS,
//! only `admin` may use it.

use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use raft_node_disk::{BackendFiles, MemoryFiles};
use raft_node_machine::{AnyMachine, EntryReply, SessionSettings, Sessions, Validator};
use raft_node_protocol::access::{ADMIN, Caller};
use raft_node_protocol::wire::Encoded;
use raft_node_protocol::{
    Command, Custom, Header, Never, Opaque, Request, RequestError, SessionReply, validate_numbers,
};
use raft_node_replica::{MemoryBackend, WithSessions};

use crate::clients::admission::{Admission, Admitted};
use crate::clients::requests::{Context, PendingRead};
use crate::clients::responder::{Outlet, Responder};
use crate::clients::response::{PreparedResponse, for_applied};
use crate::launch::Application;
use crate::service::{Access, Admit, BackendOf, ReplicaOf, Service};

/// Limit on the output of a command, in bytes.
const OUTPUT_BYTES_MAX: usize = 2 << 20;

/// Runs a boxed state machine or database, so that a node is compiled only once for all of them.
pub struct AnyService<T = MemoryFiles<Sessions<AnyMachine>>> {
    /// Connections check commands with it, because only the node loop has the state machine.
    validator: Arc<Validator>,
    files: PhantomData<fn(&T)>,
}

impl<T> fmt::Debug for AnyService<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AnyService")
    }
}

impl AnyService {
    /// A state machine in memory as the application of a node, without HTTP.
    pub fn application(machine: AnyMachine) -> Application<Self> {
        let validator = machine.validator();
        let machine = Sessions::new(machine, SessionSettings::default());
        Self::with_backend(MemoryBackend { machine }, validator)
    }
}

impl<T> AnyService<T>
where
    T: BackendFiles<Backend: WithSessions>,
{
    /// Like [`application`](AnyService::application), with any backend.
    pub fn with_backend(backend: T::Backend, validator: Validator) -> Application<Self> {
        let service = Self {
            validator: Arc::new(validator),
            files: PhantomData,
        };
        Application {
            service: Arc::new(service),
            backend,
            open_files: 0,
            http: None,
            http2: false,
        }
    }
}

fn has_no_user(caller: &Caller) -> bool {
    caller.is_node || caller.user.is_empty()
}

impl<T: 'static> Admit for AnyService<T> {
    type Protocol = Opaque;
    type Rules = Validator;
    type Read = Infallible;
    type Stream = Infallible;

    fn access(_: &Validator) -> Option<Access> {
        None
    }

    fn knows(rules: &Validator, caller: &Caller) -> bool {
        has_no_user(caller) || (Self::may_know(rules, caller) && caller.user == ADMIN)
    }

    fn may_know(_: &Validator, caller: &Caller) -> bool {
        // Nobody has issued any tokens.
        caller.token.is_none()
    }

    fn authorize(admission: &Admission<'_, Self>, _: &Request<Opaque>) -> Result<(), RequestError> {
        let Admission { caller, rules, .. } = admission;
        if Self::knows(rules, caller) {
            Ok(())
        } else if Self::may_know(rules, caller) {
            let user = String::from_utf8_lossy(&caller.user);
            Err(RequestError::UnknownUser(user.into_owned()))
        } else {
            Err(RequestError::Unauthenticated)
        }
    }

    fn validate(validator: &Validator, command: &Command<Custom>) -> Result<(), RequestError> {
        validate_numbers(command)?;
        match &command.operation {
            Some(custom) => validator(&custom.command).map_err(RequestError::Invalid),
            None => Ok(()),
        }
    }

    fn admit(request: Never) -> Result<Admitted<Self>, RequestError> {
        match request {}
    }

    fn read_bytes(read: &Infallible) -> usize {
        match *read {}
    }
}

impl<T> Service for AnyService<T>
where
    T: BackendFiles<Backend: WithSessions>,
{
    type Backend = T::Backend;
    type Files = T;
    type Connection = ();
    type StreamChange = Infallible;
    type InFlight = Infallible;
    type Writes = ();
    type Turn = Infallible;

    fn rules<'a>(&'a self, _: &'a BackendOf<Self>) -> &'a Arc<Validator> {
        &self.validator
    }

    fn revision(_: &BackendOf<Self>) -> u64 {
        0
    }

    fn leads(_: &BackendOf<Self>) -> bool {
        false
    }

    fn authorize_admin(_: &BackendOf<Self>, _: &Caller) -> Result<(), RequestError> {
        // The rights never change, so those that admission has checked are in force.
        Ok(())
    }

    fn respond(header: Header, output: Encoded) -> PreparedResponse<Opaque> {
        // A larger output fits into no frame, and no retry would change that.
        if output.byte_count() > OUTPUT_BYTES_MAX {
            return for_applied::<Self>(header, EntryReply::Session(SessionReply::Forgotten));
        }
        PreparedResponse::Applied(header, output)
    }

    fn answer_read(
        &self,
        read: PendingRead<Self>,
        _: &mut Context<'_, Self::Backend>,
        _: impl FnOnce() -> bool,
    ) -> Option<PendingRead<Self>> {
        match read.request {}
    }

    fn content_bytes(reply: &Never) -> usize {
        match *reply {}
    }

    fn connect(&self, _: Outlet<Self>) {}

    fn request_stream((): &(), _: Caller, request: Infallible, _: Responder<Self>) -> Infallible {
        request
    }

    fn change_stream(&self, change: Infallible, _: Header, _: &ReplicaOf<Self>) {
        match change {}
    }
}
