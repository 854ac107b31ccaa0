//! Admission of requests. Checks them before they reach the node loop, so that the loop and all
//! replicas only see valid requests within the limits.

use std::any::Any;

use bytes::Bytes;
use raft_core::Index;

use super::backup::CHUNK_BYTES;
use super::reads::StoreRead;
use super::response::REPLY_BYTES_MAX;
use crate::access::need::{self, Need};
use crate::access::{Caller, Rules};
use crate::api::{Admin, Command, Header, Operation, Request, RequestError, Revision, Watch};
use crate::node::StateMachine;
use crate::node::config::COMMAND_BYTES_MAX;
use crate::node::replica::Freshness;
use crate::store::{
    Store, at_most, validate_command, validate_numbers, validate_query, validate_range,
};
use crate::wire::{self, DecodeError};

/// Limit on the memory for the reply to a range read. Small key-values take up to twice the memory
/// that is counted for them.
const RANGE_REPLY_BYTES: usize = 2 * REPLY_BYTES_MAX;

/// What a read counts while it waits until this node has applied an entry. This limits how many
/// reads wait, in total and for each user.
const WAITING_READ_BYTES: usize = 4 << 10;

/// Limit on the memory for the status of a node, which names all members and problems.
const STATUS_BYTES: usize = 4 << 10;

/// A valid request.
pub enum Admitted {
    Write(Bytes),
    Read {
        request: StoreRead,
        freshness: Freshness,
        min_applied: Index,
    },
    Status,
    Admin(Admin),
    Backup {
        id: u64,
        offset: u64,
        base: Revision,
    },
    Watch(Watch),
    Unwatch {
        request: u64,
    },
    WatchProgress {
        request: u64,
        revision: Revision,
    },
}

impl Admitted {
    fn read(request: StoreRead, stale: bool, min_applied: u64) -> Self {
        let freshness = if stale {
            Freshness::Stale
        } else {
            Freshness::Linearizable
        };
        Self::Read {
            request,
            freshness,
            min_applied: Index(min_applied),
        }
    }

    /// Limit on the memory for the reply, in addition to what every reply takes. The size of other
    /// large replies is counted when they exist: those to commands, and the value of a single key.
    pub fn reply_bytes(&self) -> usize {
        match self {
            Self::Read { request, .. } if request.has_large_reply() => RANGE_REPLY_BYTES,
            Self::Read { min_applied, .. } if *min_applied > Index::ZERO => WAITING_READ_BYTES,
            Self::Backup { .. } => CHUNK_BYTES,
            Self::Status => STATUS_BYTES,
            _ => 0,
        }
    }
}

/// Decodes a request.
pub fn decode(body: &Bytes) -> Result<Request, RequestError> {
    wire::decode_request(body.clone()).map_err(unreadable)
}

/// What the admission of a request depends on, besides the request.
#[derive(Clone, Copy)]
pub struct Admission<'a> {
    /// Who sends it.
    pub caller: &'a Caller,
    /// The rules that this node knows.
    pub rules: &'a Rules,
    /// The node after the last round of its loop.
    pub observed: Observed,
    /// The node's state machine.
    pub machine: MachineKind,
}

/// The state of a node that admission and responses use. It is from the last round of the node's
/// loop, so that connections need not ask the loop.
#[derive(Clone, Copy, Debug)]
pub struct Observed {
    pub header: Header,
    pub cluster_version: u16,
    /// Whether the node leads and has applied an entry of its term. Then it knows all rights in
    /// force.
    pub leads: bool,
    /// Whether the node hears a leader. If not, it may not know yet which rights were taken away.
    pub hears_leader: bool,
    /// Whether the node has once applied everything that was committed, since its start. If not,
    /// its rules may be from long ago, and open although access is closed. Always true without
    /// certificates, and true after the replay if the node has never known any user.
    pub has_caught_up: bool,
}

impl Admission<'_> {
    /// Checks a request. `encoded` is the command in it, if there is one. Everything that
    /// the state machine does not answer is refused.
    pub fn admit(&self, encoded: Bytes, request: Request) -> Result<Admitted, RequestError> {
        // First, so that a user without the right learns nothing from other errors.
        self.authorize(&request)?;
        match request {
            Request::Write(command) => {
                let in_force = self.observed.cluster_version;
                check_command(self.machine, in_force, &encoded, &command)?;
                Ok(Admitted::Write(encoded))
            }
            Request::Read {
                query,
                stale,
                min_applied,
            } => {
                // Health checks ask for the number of keys. Without a store, it is 0.
                if !query.count_only {
                    needs_store(self.machine)?;
                }
                validate_query(&query)?;
                Ok(Admitted::read(StoreRead::Query(query), stale, min_applied))
            }
            Request::ReadTransaction {
                transaction,
                stale,
                min_applied,
            } => {
                needs_store(self.machine)?;
                transaction.validate_read()?;
                let request = StoreRead::Transaction(transaction);
                Ok(Admitted::read(request, stale, min_applied))
            }
            Request::Status => Ok(Admitted::Status),
            Request::Admin(admin) => Ok(Admitted::Admin(admin)),
            Request::Backup { id, offset, base } => Ok(Admitted::Backup { id, offset, base }),
            Request::Lease(request) => self.linearizable(StoreRead::Lease(request)),
            Request::Access => self.linearizable(StoreRead::Access),
            Request::Watch(watch) => {
                needs_store(self.machine)?;
                validate_range(&watch.keys)?;
                Ok(Admitted::Watch(watch))
            }
            Request::Unwatch { request } => Ok(Admitted::Unwatch { request }),
            Request::WatchProgress { request, revision } => {
                Ok(Admitted::WatchProgress { request, revision })
            }
        }
    }

    /// Checks whether the user may send a request. The node's loop checks reads and watches against
    /// the state that answers them, and every replica checks commands when it applies them.
    pub(crate) fn authorize(&self, request: &Request) -> Result<(), RequestError> {
        let Self {
            caller,
            rules,
            observed,
            machine,
        } = *self;
        // The replicas check the rights of the user that the command names.
        if let Request::Write(command) = request
            && command.principal != caller.principal()
        {
            return Err(RequestError::Invalid(
                "the command names another user than the connection".into(),
            ));
        }
        if !machine.is_store() && has_no_user(caller) {
            return Ok(());
        }
        rules.admit(caller)?;
        // Whether the user owns a lease is checked later, against the state.
        let owns = |_| true;
        // Validating an access document is slow, so first check that the user may change access.
        if let Request::Write(command) = request
            && let Some(Operation::SetAccess(_)) = command.operation
        {
            rules.authorize(&caller.user, &owns, |check| check(Need::ChangeAccess))?;
        }
        if machine.is_store() && !self.knows_rights() && needs_current_rights(request) {
            let why = "this node may not know all changes of the rights yet";
            return Err(RequestError::NotNow(why.into()));
        }
        // Reads of a removed user must not keep the leader busy.
        if observed.leads && rules.is_closed() && !matches!(request, Request::Write(_)) {
            rules.authorize(&caller.user, &owns, |check| check(Need::KnownUser))?;
        }
        // Commands of a node's own client have no user, and need one while access is closed.
        let user = match request {
            Request::Write(command) if machine.is_store() => &command.principal,
            _ => &caller.user,
        };
        if self.decides(request) && !rules.is_idle() {
            rules.authorize(user, &owns, |check| need::of_request(request, check))?;
        }
        Ok(())
    }

    /// Whether this node knows the rights in force, or that everyone may do everything.
    fn knows_rights(&self) -> bool {
        self.observed.has_caught_up && (self.observed.hears_leader || !self.rules.is_closed())
    }

    /// Whether the rights for this request are checked here. Otherwise, the state that answers it
    /// is checked.
    fn decides(&self, request: &Request) -> bool {
        match request {
            _ if !self.machine.is_store() => true,
            // Refuse it early, so that a removed user cannot fill the log.
            Request::Write(_) => self.observed.leads && self.rules.is_closed(),
            Request::Status | Request::Admin(_) | Request::Backup { .. } => true,
            Request::Read { .. }
            | Request::ReadTransaction { .. }
            | Request::Lease(_)
            | Request::Watch(_)
            | Request::Unwatch { .. }
            | Request::WatchProgress { .. }
            | Request::Access => false,
        }
    }

    fn linearizable(&self, request: StoreRead) -> Result<Admitted, RequestError> {
        needs_store(self.machine)?;
        Ok(Admitted::Read {
            request,
            freshness: Freshness::Linearizable,
            min_applied: Index::ZERO,
        })
    }
}

/// Whether only this node's rules protect the data from a user whose rights were taken away.
fn needs_current_rights(request: &Request) -> bool {
    matches!(
        request,
        Request::Read { stale: true, .. }
            | Request::ReadTransaction { stale: true, .. }
            | Request::Watch(_)
            | Request::Admin(_)
            | Request::Backup { id: 0, .. }
    )
}

/// Whether the caller has no user to check, if the state machine is not the store. Only the store
/// has an access document. Other state machines are open to their own nodes, and to everyone
/// without TLS.
pub(super) fn has_no_user(caller: &Caller) -> bool {
    caller.is_node || caller.user.is_empty()
}

/// Refuses a request that only the key-value store can answer, if the state machine is another one.
fn needs_store(machine: MachineKind) -> Result<(), RequestError> {
    match machine {
        MachineKind::Store => Ok(()),
        MachineKind::Custom { .. } => Err(RequestError::Invalid(
            "this cluster runs the state machine of another program, not the key-value store; use that program to read and write".into(),
        )),
    }
}

/// Checks a command. `payload` is its encoded form.
fn check_command(
    machine: MachineKind,
    in_force: u16,
    payload: &Bytes,
    command: &Command,
) -> Result<(), RequestError> {
    // A command of a later version would stop every node that applies it, so it must not reach the
    // log.
    let needed = wire::command_header(payload)
        .map_err(unreadable)?
        .cluster_version;
    if needed > in_force {
        // A new leader may still have to apply the upgrade, so the client tries again.
        return Err(RequestError::NotNow(format!(
            "the command needs cluster version {needed}, but version {in_force} is in force; upgrade every node first"
        )));
    }
    at_most("the request", payload.len(), COMMAND_BYTES_MAX)?;
    match (&command.operation, machine) {
        (Some(Operation::Custom(custom)), MachineKind::Custom { validate }) => {
            validate_numbers(command)?;
            validate(&custom.command).map_err(RequestError::Invalid)
        }
        (Some(_), _) => {
            needs_store(machine)?;
            validate_command(command)
        }
        (None, _) => validate_numbers(command),
    }
}

fn unreadable(error: DecodeError) -> RequestError {
    RequestError::Invalid(format!("cannot decode the request: {error}"))
}

/// Which requests of clients the state machine supports. Connections check this, because only the
/// node loop can access the state machine itself.
#[derive(Clone, Copy, Debug)]
pub enum MachineKind {
    /// The key-value store.
    Store,
    /// Another state machine. Clients can only send it commands.
    Custom {
        /// Checks a command: [`StateMachine::validate`].
        validate: fn(&[u8]) -> Result<(), String>,
    },
}

impl MachineKind {
    pub(crate) fn of<M: StateMachine>(machine: &M) -> Self {
        if (machine as &dyn Any).is::<Store>() {
            Self::Store
        } else {
            Self::Custom {
                validate: M::validate,
            }
        }
    }

    pub(crate) fn is_store(self) -> bool {
        matches!(self, Self::Store)
    }
}
