//! The model of the key-value store.
//!
//! It is written from the documentation of [`raft_kv_api`], not from the code of
//! [`raft_kv_state`] that it checks.

mod conditions;
mod format;
mod state;
mod transactions_and_leases;

use raft_kv_api::{
    self as api, CommandReply, LeaseReply, LeaseRequest, Query, QueryReply, Revision, SessionReply,
};

use super::Model;

pub(crate) use conditions::satisfies_relation;
pub use state::StoreState;

/// A request to the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// Execute a command.
    Write(api::Operation),
    /// Serve a linearizable query.
    Read(Query),
    /// Serve a request about leases.
    Lease(LeaseRequest),
}

/// A reply of the store.
///
/// Some errors leave the outcome of a write unknown. These are [`SessionReply::Expired`], and a
/// [`RequestError`](api::RequestError) after an attempt that may have been applied. Record no
/// output for them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// The reply to a write.
    Write(CommandReply),
    /// The reply to a write, if its session gave it instead of the store.
    Session(SessionReply),
    /// The reply to a query.
    Read {
        /// The key-values.
        reply: QueryReply,
        /// The revision in the [header](api::Header) of the response, if it is known.
        revision: Option<Revision>,
    },
    /// The rejection of a renewal, because the lease does not exist.
    NoSuchLease,
    /// The reply to a request about leases.
    Lease {
        /// The reply.
        lease_reply: LeaseReply,
        /// The revision in the header of the response, if it is known.
        revision: Option<Revision>,
    },
}

/// A history of clients of the key-value store.
pub type History = super::History<Input, Output>;

/// The model of an initially empty store: its keys, leases and revision. The cost of a step is
/// proportional to the number of keys.
#[derive(Clone, Copy, Debug)]
pub struct StoreModel;

impl Model for StoreModel {
    type Input = Input;
    type Output = Output;
    type State = StoreState;
    type Next = Option<StoreState>;

    fn initial(&self) -> StoreState {
        StoreState::default()
    }

    fn step(
        &self,
        state: &StoreState,
        input: &Input,
        output: Option<&Output>,
    ) -> Option<StoreState> {
        let is_current =
            |revision: Option<Revision>| revision.is_none_or(|revision| revision == state.revision);

        let mut next = state.clone();
        let fits = match (input, output) {
            // The store did not execute the command.
            (Input::Write(_), Some(Output::Session(SessionReply::TooManyOutstanding))) => true,
            // The reply is unknown in both cases.
            (Input::Write(operation), None | Some(Output::Session(SessionReply::Forgotten))) => {
                write(&mut next, operation, None)
            }
            (Input::Write(operation), Some(Output::Write(reply))) => {
                write(&mut next, operation, Some(reply))
            }
            (Input::Read(query), Some(Output::Read { reply, revision })) => {
                is_current(*revision) && state.is_correct_reply(query, reply)
            }
            (
                Input::Lease(request),
                Some(Output::Lease {
                    lease_reply,
                    revision,
                }),
            ) => is_current(*revision) && state.is_correct_lease_reply(request, lease_reply),
            (Input::Lease(LeaseRequest::KeepAlive { lease }), Some(Output::NoSuchLease)) => {
                !state.contains_lease(*lease)
            }
            (Input::Read(_) | Input::Lease(_), None) => true,
            // The reply is of another kind than the request.
            (_, Some(_)) => false,
        };

        fits.then_some(next)
    }

    fn describe(&self, input: &Input, output: Option<&Output>) -> String {
        format::describe(input, output)
    }
}

/// Executes a write, and returns whether the reply that the client got is correct.
fn write(state: &mut StoreState, operation: &api::Operation, reply: Option<&CommandReply>) -> bool {
    let Some(expected) = state.execute(operation) else {
        return true;
    };

    reply.is_none_or(|reply| *reply == expected)
}
