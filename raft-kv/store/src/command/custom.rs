//! Custom: the command of a state machine other than the store.

use bytes::Bytes;

use super::{CommandReply, Execute, Origin, Refusal};
use crate::Store;
use crate::api::RequestError;

/// A command that a program has defined for [its own state machine](crate::StateMachine). The
/// store refuses it.
///
/// In the log, these bytes follow the numbers of the session without any encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Custom {
    /// The lowest version of the program that knows the command.
    pub version: u16,
    /// The command.
    pub command: Bytes,
}

impl Execute for Custom {
    fn name(&self) -> &'static str {
        "custom"
    }

    fn validate(&self) -> Result<(), RequestError> {
        Err(RequestError::Invalid(Refusal::NotForStore.to_string()))
    }

    fn execute(&self, _: &mut Store, _: Origin<'_>) -> CommandReply {
        CommandReply::Refused(Refusal::NotForStore)
    }

    fn cluster_version(&self) -> u16 {
        self.version
    }

    fn bytes(&self) -> usize {
        self.command.len()
    }
}
