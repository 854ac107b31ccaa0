//! Converts the items of a log to lines.

use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use raft_core::{HardState, MemberId, Membership, Payload};
use raft_kv::api::{Command, KeyRange, Operation, base64};
use raft_kv::release::CLUSTER_VERSION_MAX;
use raft_kv::wire;
use raft_log::inspect::{
    Checkpoint, Content, Gap, Inspection, Item, RecordItem, RecordStatus, SegmentItem,
    SnapshotItem, SuperblockItem, Unreadable,
};
use raft_log::{RecordId, SnapshotId};
use serde_json::{Value, json};

use super::{Line, numbers, position};

/// The program that created the log. It decides whether the payloads can be interpreted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// A node of the key-value store, or unknown.
    Store,
    /// A node with another state machine.
    OtherMachine,
    /// A program that uses only the log.
    Other,
}

/// After this number of commands, it is certain that they are for the store.
const COMMANDS_CHECKED: usize = 1000;

/// The most bytes to show of a command that only another program can interpret.
const EXCERPT_BYTES: usize = 32;

/// Finds out whose commands a node's log contains. The log does not say it, but a store never
/// writes a command that it cannot decode.
pub(crate) fn owner(inspection: &Inspection) -> Owner {
    let mut checked = 0;
    let found = inspection.dump(|item| {
        let Item::Record(record) = &item else {
            return ControlFlow::Continue(());
        };
        let Content::Entry { kind, payload, .. } = &record.content else {
            return ControlFlow::Continue(());
        };
        let payload = wire::decode_payload(*kind, Bytes::copy_from_slice(payload));
        let Ok(Payload::Command(command)) = payload else {
            return ControlFlow::Continue(());
        };
        checked += 1;
        if is_for_other_machine(command) {
            ControlFlow::Break(Owner::OtherMachine)
        } else if checked == COMMANDS_CHECKED {
            ControlFlow::Break(Owner::Store)
        } else {
            ControlFlow::Continue(())
        }
    });
    match found {
        Ok(ControlFlow::Break(owner)) => owner,
        // The listing reports errors.
        Ok(ControlFlow::Continue(())) | Err(_) => Owner::Store,
    }
}

fn is_for_other_machine(command: Bytes) -> bool {
    // A command of a newer store does not decode either.
    let is_known = wire::command_header(&command)
        .is_ok_and(|header| header.cluster_version <= CLUSTER_VERSION_MAX);
    is_known && wire::decode_custom(&command).is_ok() && wire::decode_command(command).is_err()
}

pub(crate) fn line(item: &Item<'_>, owner: Owner) -> Line {
    match item {
        Item::Superblock(copy) => superblock(copy),
        Item::Segment(head) => segment(head),
        Item::Missing(segments) => {
            let mut line = Line::new("missing");
            line.add("segments", numbers(segments));
            line
        }
        Item::Record(item) => record(item, owner),
        Item::Gap(item) => gap(item),
        Item::Snapshot(item) => snapshot(item),
        _ => Line::new("unknown"),
    }
}

/// The file name without the directory, which the user knows.
fn file(path: &Path) -> Value {
    json!(path.file_name().unwrap_or_default().to_string_lossy())
}

fn unreadable(line: &mut Line, why: Unreadable) {
    let problem = match why {
        Unreadable::Missing => json!("missing"),
        Unreadable::Damaged => json!("does not verify"),
        Unreadable::Version(version) => json!(format!("unknown version {version}")),
        _ => json!("unreadable"),
    };
    line.add("problem", problem);
}

fn superblock(copy: &SuperblockItem) -> Line {
    let mut line = Line::new("superblock");
    line.add("file", file(&copy.file));
    line.add("offset", copy.offset);
    match &copy.content {
        Err(why) => unreadable(&mut line, *why),
        Ok(facts) => {
            line.add("counts", copy.counts);
            line.add("sequence", facts.sequence);
            line.add("boot", facts.boot);
            line.add(
                "segments",
                numbers(&(facts.segment_first..=facts.segment_last)),
            );
            line.add("watermark", position(facts.watermark));
            if is_foreign(&facts.identity) {
                line.add("identity", text(&facts.identity));
                // Print it only once.
                if copy.counts {
                    line.add("problem", "the log does not belong to raft-kv");
                }
                return line;
            }
            match wire::decode_identity(facts.identity.clone().into()) {
                Ok(identity) => {
                    line.add("node", identity.node.0);
                    line.add("incarnation", format!("{:x}", identity.incarnation.0));
                }
                Err(error) => line.add("problem", format!("no node's: {error}")),
            }
        }
    }
    line
}

fn segment(head: &SegmentItem) -> Line {
    let mut line = Line::new("segment");
    line.add("file", file(&head.file));
    line.add("segment", head.number);
    line.add("bytes", head.length);
    line.add("in_use", head.in_use);
    match &head.content {
        Err(why) => unreadable(&mut line, *why),
        Ok(facts) => {
            line.add("epoch", facts.epoch);
            line.add("payload_bytes_max", facts.payload_max);
            line.add("recycled", facts.recycled);
            if !head.belongs {
                let problem = format!(
                    "from another log or position: created as segment {}",
                    facts.number
                );
                line.add("problem", problem);
            } else if u64::from(facts.size) != head.length {
                let problem = format!("made with {} bytes", facts.size);
                line.add("problem", problem);
            }
        }
    }
    line
}

fn record(record: &RecordItem<'_>, owner: Owner) -> Line {
    let mut line = Line::new("record");
    line.add("file", file(&record.file));
    line.add("segment", record.position.segment);
    line.add("offset", record.position.offset);
    match &record.content {
        Content::Entry {
            index,
            term,
            kind,
            payload,
        } => {
            line.add("type", "entry");
            line.add("index", index);
            line.add("term", term);
            line.add("kind", kind);
            match owner {
                Owner::Other => excerpt(&mut line, payload),
                _ => entry(&mut line, *kind, payload, owner),
            }
        }
        Content::Metadata(blob) => {
            line.add("type", "metadata");
            if owner != Owner::Other {
                metadata(&mut line, blob);
            }
        }
        Content::Truncate { from } => {
            line.add("type", "truncate");
            line.add("from", from);
        }
        Content::Checkpoint(facts) => {
            line.add("type", "checkpoint");
            checkpoint(&mut line, facts.as_ref(), owner);
        }
        Content::Boot { boot } => {
            line.add("type", "boot");
            line.add("boot", boot);
        }
        Content::Compact { index, term } => {
            line.add("type", "compact");
            line.add("index", index);
            line.add("term", term);
        }
        Content::Snapshot {
            snapshot,
            replaces_log,
        } => {
            line.add("type", "snapshot");
            match snapshot {
                Some(id) => mark(&mut line, id),
                None => line.add("problem", "does not decode"),
            }
            line.add("replaces_log", replaces_log);
        }
        _ => line.add("type", "unknown"),
    }
    line.add("length", record.length);
    line.add("watermark", position(record.watermark));
    line.add("batch_end", record.end);
    let status = match record.status {
        RecordStatus::Complete => "complete",
        RecordStatus::Unfinished => "unfinished",
        _ => "stray",
    };
    line.add("status", status);
    line
}

fn checkpoint(line: &mut Line, facts: Option<&Checkpoint>, owner: Owner) {
    let Some(facts) = facts else {
        line.add("problem", "does not decode");
        return;
    };
    let entry = |id: RecordId| json!({ "index": id.index, "term": id.term });
    line.add("compacted", entry(facts.base));
    line.add("last", entry(facts.last));
    line.add("boot", facts.boot);
    if let Some(id) = &facts.snapshot {
        mark(line, id);
    }
    if let Some(blob) = &facts.metadata
        && owner != Owner::Other
    {
        metadata(line, blob);
    }
}

fn snapshot(item: &SnapshotItem) -> Line {
    let mut line = Line::new("snapshot");
    line.add("file", file(&item.file));
    line.add("bytes", item.length);
    match &item.content {
        Ok(id) => mark(&mut line, id),
        Err(problem) => line.add("problem", problem),
    }
    line
}

fn mark(line: &mut Line, id: &SnapshotId) {
    line.add("snapshot", json!({ "index": id.index, "term": id.term }));
    line.add("snapshot_bytes", id.bytes);
    line.add("checksum", format!("{:08x}", id.checksum));
}

fn gap(gap: &Gap) -> Line {
    let mut line = Line::new(if gap.nonzero == 0 { "zeros" } else { "bytes" });
    line.add("file", file(&gap.file));
    line.add("segment", gap.position.segment);
    line.add("offset", gap.position.offset);
    line.add("bytes", gap.bytes);
    if gap.nonzero > 0 {
        line.add("nonzero", gap.nonzero);
    }
    line
}

/// The identity of a node starts with its version, which is less than any printable byte.
const VERSIONS: u8 = b' ';

/// Whether an identity belongs to another program. A newer release of raft-kv is not another
/// program.
pub(crate) fn is_foreign(identity: &[u8]) -> bool {
    let decoded = wire::decode_identity(Bytes::copy_from_slice(identity));
    match decoded {
        Ok(_) => false,
        Err(wire::DecodeError::UnknownVersion { version, .. }) => {
            // The identity of another program can begin with any byte. A low one is probably a
            // version.
            version == 0 || version >= VERSIONS
        }
        Err(_) => true,
    }
}

/// Formats the identity of another program: as quoted text if it is printable, otherwise as hex.
pub(crate) fn foreign(identity: &[u8]) -> String {
    match std::str::from_utf8(identity) {
        Ok(text) if !text.chars().any(char::is_control) => format!("{text:?}"),
        _ => {
            let digits = identity.iter().map(|byte| format!("{byte:02x}"));
            format!("0x{}", digits.collect::<String>())
        }
    }
}

/// Adds the term, the vote and the commit index.
pub(crate) fn hard_state(line: &mut Line, state: &HardState) {
    line.add("current_term", state.term.0);
    line.add("voted_for", state.voted_for.map(member));
    line.add("commit", state.commit.0);
}

/// Adds the metadata of a node.
pub(crate) fn metadata(line: &mut Line, blob: &[u8]) {
    match wire::decode_metadata(Bytes::copy_from_slice(blob)) {
        Ok(metadata) => {
            line.add("cluster", metadata.cluster.to_string());
            hard_state(line, &metadata.hard_state);
        }
        Err(error) => line.add("problem", error.to_string()),
    }
}

/// Adds an entry: a command with its keys, a membership, or a no-op.
fn entry(line: &mut Line, kind: u8, payload: &[u8], owner: Owner) {
    let decoded = wire::decode_payload(kind, Bytes::copy_from_slice(payload));
    let decoded = decoded.and_then(|payload| match payload {
        Payload::Noop => {
            line.add("entry", "noop");
            Ok(())
        }
        Payload::Membership(membership) => {
            line.add("entry", "membership");
            members(line, &membership);
            Ok(())
        }
        Payload::Command(bytes) => {
            line.add("entry", "command");
            // Without an operation, the command is about the session, and both can decode it.
            let custom = match owner {
                Owner::OtherMachine => wire::decode_custom(&bytes).ok(),
                Owner::Store | Owner::Other => None,
            };
            let decoded = custom.map_or_else(|| wire::decode_command(bytes), Ok);
            decoded.map(|decoded| command(line, &decoded))
        }
    });
    if let Err(error) = decoded {
        line.add("problem", error.to_string());
    }
}

fn member(member: MemberId) -> Value {
    json!({ "node": member.node.0, "incarnation": format!("{:x}", member.incarnation.0) })
}

fn members(line: &mut Line, membership: &Membership) {
    let members: Vec<Value> = membership
        .members()
        .map(|(id, context)| {
            let mut value = member(id);
            if let Some(fields) = value.as_object_mut() {
                fields.insert("address".into(), text(context));
                fields.insert("voter".into(), json!(membership.is_voter(id)));
            }
            value
        })
        .collect();
    line.add("members", members);
}

/// Adds the size and the first bytes of what only another program can interpret.
fn excerpt(line: &mut Line, payload: &[u8]) {
    line.add("bytes", payload.len());
    let shown = payload.iter().take(EXCERPT_BYTES);
    let mut hex: String = shown.map(|byte| format!("{byte:02x}")).collect();
    if payload.len() > EXCERPT_BYTES {
        hex.push('…');
    }
    line.add("hex", hex);
}

fn command(line: &mut Line, command: &Command) {
    line.add("operation", command.name());
    if let Some(Operation::Custom(custom)) = &command.operation {
        line.add("version", custom.version);
        excerpt(line, &custom.command);
    }
    let keys = match &command.operation {
        Some(Operation::SetClusterVersion(raise)) => {
            Some(json!({ "cluster_version": raise.version, "release": raise.release }))
        }
        operation => operation
            .as_ref()
            .and_then(Operation::keys)
            .map(|keys| range(&keys)),
    };
    if let Some(keys) = keys {
        line.add("keys", keys);
    }
    line.add("session", command.session);
    line.add("sequence", command.sequence);
}

fn range(keys: &KeyRange) -> Value {
    match keys {
        KeyRange::Key(key) => json!({ "key": text(key) }),
        KeyRange::Prefix(prefix) => json!({ "prefix": text(prefix) }),
        KeyRange::Range(from, to) => {
            json!({ "from": text(from), "to": to.as_ref().map(|to| text(to)) })
        }
    }
}

/// A string. Invalid UTF-8 becomes base64.
pub(crate) fn text(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": base64::encode(bytes) }),
    }
}
