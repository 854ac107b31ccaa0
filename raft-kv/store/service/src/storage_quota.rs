//! Enforces the storage quota: rejects commands that add data if the store is full, or if their
//! user has used up its share.

use bytes::Bytes;
use raft_core::RoleName;
use raft_kv_api::{Command, Kv, RequestError, wire};
use raft_kv_state::Store;
use raft_node_machine::Sessions;
use raft_node_replica::NodeView;
use raft_node_runtime::{Write, WriteWaiter, applied_response};

use crate::status::header;

/// The rejection of a command that exceeds the storage quota.
struct QuotaRejection {
    error: RequestError,
    /// The command that marks the store as full, if the rejected command would have crossed the
    /// limit.
    set_full: Option<Bytes>,
}

/// Removes the commands that exceed the storage quota from a batch, and rejects them. Does nothing
/// on a follower, which redirects clients to the leader.
pub(crate) fn enforce_storage_quota(
    batch: &mut Vec<Write<Kv>>,
    store: &Sessions<Store>,
    view: &NodeView,
    state_max: u64,
) {
    if view.role != RoleName::Leader {
        return;
    }

    let header = header(view, store);
    for (command, waiter) in std::mem::take(batch) {
        let Err(QuotaRejection { error, set_full }) = check_capacity(store, &command, state_max)
        else {
            batch.push((command, waiter));
            continue;
        };
        let responder = match waiter.into_responder() {
            Ok(responder) => responder,
            // Commands of the node itself are never rejected.
            Err(process) => {
                batch.push((command, process));
                continue;
            }
        };

        // A retry of an applied command gets the reply that its session has cached.
        let sender = wire::split_command(&command).map(|(sender, _)| sender);
        let cached_reply = sender.ok().and_then(|sender| store.cached_reply(sender));
        match (cached_reply, set_full) {
            (Some(outcome), _) => responder.respond(applied_response(header, outcome)),
            // Delay the error until `set_full` is applied, so that the client then finds the alarm.
            (None, Some(set_full)) => {
                let waiter = WriteWaiter::Rejected(Box::new((responder, error)));
                batch.push((set_full, waiter));
            }
            (None, None) => responder.send(header, Err(error)),
        }
    }
}

fn check_capacity(store: &Store, command: &Bytes, state_max: u64) -> Result<(), QuotaRejection> {
    // Let commands without an operation pass. Admission has already rejected those that cannot be
    // decoded.
    let Ok(Command {
        principal,
        operation: Some(operation),
        ..
    }) = wire::decode_command(command.clone())
    else {
        return Ok(());
    };
    let Err(error) = store.check_capacity(&principal, &operation, state_max) else {
        return Ok(());
    };

    let set_full = match error {
        RequestError::StateFull => store.set_full_command_for(&operation, state_max),
        _ => None,
    };
    // Encode `SetFull` without a session or a user, like every command that the leader proposes by
    // itself.
    let set_full = set_full.map(|operation| {
        wire::encode_command(&Command {
            operation: Some(operation),
            ..Command::register_session()
        })
    });
    Err(QuotaRejection { error, set_full })
}
