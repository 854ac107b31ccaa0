//! Refuses commands that add data if there is no room for it, or if their user has used its share.

use bytes::Bytes;
use raft_core::RoleName;

use super::{ClientRead, ClientWrite, Service, response};
use crate::api::{Command, RequestError};
use crate::node::NodeMachine;
use crate::node::replica::Replica;
use crate::store::Store;
use crate::wire;

/// There is no room for a command.
struct Refused {
    error: RequestError,
    /// The command that makes the store full, if the refused one would have crossed the limit.
    set_full: Option<Bytes>,
}

impl Service {
    /// Takes the commands for which there is no room out of a batch, and refuses them. Only the
    /// leader does that, because other nodes redirect the client to it.
    pub(in crate::node) fn limit_data(
        &self,
        batch: &mut Vec<(Bytes, ClientWrite)>,
        replica: &Replica<NodeMachine, ClientWrite, ClientRead>,
    ) {
        let machine = replica.machine();
        let store = machine.store();
        let store = store.filter(|store| store.limits_data(self.state_max));
        let (Some(store), RoleName::Leader) = (store, replica.view().role) else {
            return;
        };
        let header = self.observed().header;
        for (command, waiter) in std::mem::take(batch) {
            let Err(Refused { error, set_full }) = self.check_capacity(store, &command) else {
                batch.push((command, waiter));
                continue;
            };
            let responder = match waiter.into_client() {
                Ok(responder) => responder,
                // Commands of the node itself are never refused.
                Err(process) => {
                    batch.push((command, process));
                    continue;
                }
            };
            // If it is a retry and was applied before, the client gets the first reply.
            let sender = wire::split_command(&command).map(|(sender, _)| sender);
            let known = sender.ok().and_then(|sender| machine.known(sender));
            match (known, set_full) {
                (Some(outcome), _) => responder.respond(response::for_applied(header, outcome)),
                (None, Some(set_full)) => batch.push((set_full, ClientWrite::NoSpace(responder))),
                (None, None) => responder.send(header, Err(error)),
            }
        }
    }

    fn check_capacity(&self, store: &Store, command: &Bytes) -> Result<(), Refused> {
        // Admission has decoded it before.
        let Ok(Command {
            principal,
            operation: Some(operation),
            ..
        }) = wire::decode_command(command.clone())
        else {
            return Ok(());
        };
        let Err(error) = store.check_capacity(&principal, &operation, self.state_max) else {
            return Ok(());
        };

        let set_full = match error {
            RequestError::StateFull => store.full_after(&operation, self.state_max),
            _ => None,
        };
        // The leader's own commands have neither a session nor a user.
        let set_full = set_full.map(|operation| {
            wire::encode_command(&Command {
                operation: Some(operation),
                ..Command::register_session()
            })
        });
        Err(Refused { error, set_full })
    }
}
