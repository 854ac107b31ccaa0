//! Refuses commands that add data if there is no room for it, or if their user has used its share.

use bytes::Bytes;
use raft_core::RoleName;

use super::{ClientRead, ClientWrite, Service, response};
use crate::api::RequestError;
use crate::node::NodeMachine;
use crate::node::replica::Replica;
use crate::store::Store;
use crate::wire;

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
            let Err(error) = self.check_capacity(store, &command) else {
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
            match sender.ok().and_then(|sender| machine.known(sender)) {
                Some(outcome) => responder.respond(response::for_applied(header, outcome)),
                None => responder.send(header, Err(error)),
            }
        }
    }

    fn check_capacity(&self, store: &Store, command: &Bytes) -> Result<(), RequestError> {
        match wire::decode_command(command.clone()) {
            Ok(command) => match &command.operation {
                Some(operation) => {
                    store.check_capacity(&command.principal, operation, self.state_max)
                }
                None => Ok(()),
            },
            // Admission has decoded it before.
            Err(_) => Ok(()),
        }
    }
}
