//! Formats log entries as the output lines of `raft-kv log dump` and `serve --print-entries`.

use base64::prelude::{BASE64_STANDARD, Engine};
use raft_core::{MemberId, Membership, Payload};
use raft_kv_api::{KeyRange, Operation, Step, Transaction};
use raft_log::OwnedRecord;
use raft_node_machine::wire::decode_payload;
use raft_node_protocol::wire::{decode_command, decode_toolkit_upgrade};
use raft_node_protocol::{Command, OpaqueCommand};
use raft_node_replica::wire::MemberContext;
use serde_json::{Value, json};

use super::OutputLine;

/// The kind of application that created a log. It decides whether the payloads can be decoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogOwner {
    /// A node of the key-value store.
    Store,
    /// A node with another state machine.
    OtherMachine,
    /// An application that uses only raft-log, or a newer release.
    Unknown,
}

/// The maximum number of bytes to show of a command that only another application can decode.
const PAYLOAD_EXCERPT_BYTES: usize = 32;

pub(crate) fn entry_line(record: &OwnedRecord, owner: LogOwner) -> OutputLine {
    let mut line = OutputLine::new("entry");
    line.add("index", record.index);
    line.add("term", record.term);
    match owner {
        LogOwner::Unknown => add_payload_excerpt(&mut line, &record.payload),
        _ => add_payload(&mut line, record, owner),
    }
    line
}

/// Adds the decoded payload of an entry to `line`: a command with its keys, a membership, or a
/// no-op.
fn add_payload(line: &mut OutputLine, record: &OwnedRecord, owner: LogOwner) {
    let decoded =
        decode_payload(record.kind, record.payload.clone()).and_then(|payload| match payload {
            Payload::Noop => {
                line.add("type", "noop");
                Ok(())
            }
            Payload::Membership(membership) => {
                line.add("type", "membership");
                add_members(line, &membership);
                Ok(())
            }
            Payload::Command(bytes) => {
                line.add("type", "command");
                if let Some(version) = decode_toolkit_upgrade(&bytes) {
                    line.add("toolkit_version", version);
                    return Ok(());
                }

                match owner {
                    LogOwner::OtherMachine => add_custom_command(line, &decode_command(bytes)?),
                    LogOwner::Store | LogOwner::Unknown => {
                        add_store_command(line, &decode_command(bytes)?);
                    }
                }
                Ok(())
            }
        });

    // An entry that cannot be decoded gets a note, so that the listing continues.
    if let Err(error) = decoded {
        line.add("problem", error.to_string());
    }
}

pub(crate) fn member_json(member: MemberId) -> Value {
    json!({ "node": member.node.0, "incarnation": format!("{:x}", member.incarnation.0) })
}

fn add_members(line: &mut OutputLine, membership: &Membership) {
    let members: Vec<Value> = membership
        .members()
        .map(|(id, context)| {
            let mut value = member_json(id);
            if let Some(fields) = value.as_object_mut() {
                let context = MemberContext::decode(context).unwrap_or_default();
                fields.insert("address".into(), json!(context.address));
                fields.insert("voter".into(), json!(membership.is_voter(id)));
            }
            value
        })
        .collect();
    line.add("members", members);
}

/// Adds to `line` the size and the first bytes of a payload that only another application can
/// decode.
fn add_payload_excerpt(line: &mut OutputLine, payload: &[u8]) {
    line.add("bytes", payload.len());
    let shown = payload.iter().take(PAYLOAD_EXCERPT_BYTES);
    let mut hex: String = shown.map(|byte| format!("{byte:02x}")).collect();
    if payload.len() > PAYLOAD_EXCERPT_BYTES {
        hex.push('…');
    }
    line.add("hex", hex);
}

fn add_custom_command(line: &mut OutputLine, command: &Command<OpaqueCommand>) {
    line.add("operation", command.name());
    if let Some(custom) = &command.operation {
        line.add("version", custom.version);
        add_payload_excerpt(line, &custom.command);
    }

    line.add("session", command.session);
    line.add("sequence", command.sequence);
}

fn add_store_command(line: &mut OutputLine, command: &Command<Operation>) {
    line.add("operation", command.name());

    let keys = match &command.operation {
        // This command has no keys, so the field shows the new version instead.
        Some(Operation::SetClusterVersion(upgrade)) => {
            Some(json!({ "cluster_version": upgrade.version, "release": upgrade.release }))
        }
        operation => operation
            .as_ref()
            .and_then(Operation::keys)
            .map(|keys| key_range_json(&keys)),
    };
    if let Some(keys) = keys {
        line.add("keys", keys);
    }

    if let Some(Operation::Transaction(transaction)) = &command.operation {
        line.add("writes", writes_json(transaction));
    }
    if command.operation.as_ref().is_some_and(is_conditional) {
        line.add("conditional", true);
    }

    line.add("session", command.session);
    line.add("sequence", command.sequence);
}

/// The puts and deletes of a transaction, in all branches.
fn writes_json(transaction: &Transaction) -> Vec<Value> {
    let write = |operation: &str, keys: &KeyRange| {
        vec![json!({ "operation": operation, "keys": key_range_json(keys) })]
    };
    let writes_of_step = |step: &Step| match step {
        Step::Put(put) => write("put", &KeyRange::Key(put.key.clone())),
        Step::Delete(delete) => write("delete", &delete.keys),
        Step::Transaction(nested) => writes_json(nested),
        Step::Get(_) => Vec::new(),
    };
    transaction.steps().flat_map(writes_of_step).collect()
}

/// Whether conditions decide what an operation writes.
fn is_conditional(operation: &Operation) -> bool {
    match operation {
        Operation::Transaction(transaction) => has_branches(transaction),
        operation => !operation.conditions().is_empty(),
    }
}

fn has_branches(transaction: &Transaction) -> bool {
    let is_branching =
        |step: &Step| matches!(step, Step::Transaction(nested) if has_branches(nested));
    !transaction.conditions.is_empty()
        || !transaction.otherwise.is_empty()
        || transaction.steps().any(is_branching)
}

fn key_range_json(keys: &KeyRange) -> Value {
    match keys {
        KeyRange::Key(key) => json!({ "key": bytes_json(key) }),
        KeyRange::Prefix(prefix) => json!({ "prefix": bytes_json(prefix) }),
        KeyRange::Range(from, to) => {
            json!({ "from": bytes_json(from), "to": to.as_ref().map(|to| bytes_json(to)) })
        }
    }
}

/// Converts bytes to a JSON string, or to an object with base64 if they are not valid UTF-8.
fn bytes_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    }
}
