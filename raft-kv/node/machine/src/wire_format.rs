//! Specifies log entries, memberships, snapshots and backups.
//! `raft-kv/node/protocol/src/wire_format.rs` has the rules for all encodings, and explains
//! *packed*. The golden bytes of every type are in `raft-kv/node/machine/tests/wire/`.
//!
//! # Payload of an entry
//!
//! In AppendEntries and in a record of the log, an entry has a kind and bytes:
//!
//! | kind | | bytes |
//! |---|---|---|
//! | 0 | command | a command, as the protocol specifies it; opaque to Raft and to the log |
//! | 1 | no-op | none |
//! | 2 | membership | a membership, below |
//!
//! ## Membership
//!
//! A membership is version 1 and six packed lists with at most 64 elements each. All but the last
//! are in ascending order:
//!
//! | list | elements |
//! |---|---|
//! | members | node `u64`, incarnation `u64`, context: at most 1024 bytes, priority `u8`, pending promotion `bool` |
//! | voters | node `u64` |
//! | outgoing voters, only in a joint configuration | node `u64` |
//! | outgoing voters that become learners | node `u64` |
//! | outgoing voters whose number now belongs to another incarnation | node `u64`, incarnation `u64` |
//! | nodes that were removed and not added again, in the order of their removal | node `u64` |
//!
//! A learner with the incarnation 0 was added before its node ran.
//!
//! No node is removed in the first membership of a cluster. In a restored cluster, that list may
//! have one element instead: the time at which the cluster has formed, in microseconds since 1970.
//! The memberships of its snapshots and entries lack that element.
//!
//! The **context** of a member is its address. More follows only for a standby, and while the
//! leader must not replace a voter: a zero byte, version 1, and these fields in packed form:
//!
//! | field | type |
//! |---|---|
//! | standby; only counts for a learner without a pending promotion | `bool` |
//! | the log index of the membership before the one that set the two times, or 0 | `u64` |
//! | milliseconds left of an operator's pause | `u64` |
//! | milliseconds left of the wait after a replacement | `u64` |
//!
//! The last three are the same for all members that have them.
//!
//! The **identity of a cluster** is the first 16 bytes of a SHA-256 hash. The hash covers the ASCII
//! text `raft-kv cluster identity 1`, a newline (`0x0A`), and the first membership in this form,
//! always in version 1 and with the shortest varints. So equal memberships have equal identities.
//!
//! # Snapshot payload
//!
//! The payload of a snapshot file (`raft-log/src/snapshot_format.rs`) is a head and the bytes of
//! the state machine. Those of the store are in `raft-kv/store/state/src/snapshot_format.rs`.
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 2 |
//! | 1 | 3 | reserved |
//! | 4 | 4 | the length of the rest of the head; at most 262,144 |
//! | 8 | 16 | cluster |
//! | 24 | 8 + 8 | the last entry that it covers: index, term; as in the file's header |
//! | 40 | 8 + 8 | the entry that contains its membership: index, term |
//! | 56 | 4 + … | length and first membership of the cluster |
//! | | 4 + … | length and membership at the last entry |
//! | | 8 | only in a checkpoint: the length of the list of ids |
//!
//! In a *checkpoint*, the list of the ids of all key-values follows the head, and the store does
//! not contain them. Only the key-value store writes checkpoints.
//! An id is the mod revision and the step of a key-value, and the ids ascend. Each
//! is a packed number: twice the distance from the revision before it, or from 0, plus 1 if a
//! packed step follows. Otherwise the step is 0. A backup is never a checkpoint.
//!
//! # A `State`
//!
//! | what | bytes |
//! |---|---|
//! | a command | a value, and the byte 0 |
//! | the command that upgrades the version | the version `u16`, and the byte 1 |
//! | an output | a value; or `0xFF`, and a text that says why it cannot be encoded |
//! | the state | the version in force `u16`, the version of the state's type `u16`, and a value |
//!
//! The versions are little-endian. A *value* is CBOR (RFC 8949), in which all arrays and maps have
//! an indefinite length. A type with two forms uses the human-readable one. Our use of tag 6 is
//! private.
//!
//! | serde | CBOR |
//! |---|---|
//! | integer | the shortest integer; beyond 64 bits, tag 2 or 3 |
//! | `bool`, `f32`, `f64`, string, bytes | the same; a `char` is a string |
//! | `None`; `()` and unit struct | null; undefined |
//! | `Some` | its content; after tag 6 if that is null, undefined or has this tag |
//! | newtype struct | its content |
//! | sequence, tuple, tuple struct | array; after tag 258 for a set or heap of the standard library |
//! | map, struct | map; the key of a field is its name |
//! | `HashMap` or `BTreeMap` in the state | map, after tag 259; a state of toolkit version 1 may lack the tag |
//! | unit variant; other variant | its name; a map from its name to its content |
//!
//! # Backups and restored states
//!
//! A backup is a snapshot file (`raft-log/src/snapshot_format.rs`) with the payload
//! [above](#snapshot-payload), as of the moment when it was started. A client fetches it in chunks
//! of 524,288 bytes; the last one may be shorter. Request 3 with id 0 starts a backup, and the
//! response contains the id and the first chunk. Each further request names the offset where the
//! previous chunk ended. A client may request the last chunk again. A node drops a backup after 30
//! seconds without a request. It writes no sessions to a backup.
//!
//! A restored state is the file `restored.state` in the directory of a restored node, until its
//! cluster exists. It is also a snapshot file. Its term is 1, and its index is the one at which the
//! log of the new cluster begins. Its payload is a head and the bytes of the state machine, with a
//! higher revision, no sessions, and that index as the applied index:
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 2 |
//! | 1 | 3 | reserved |
//! | 4 | 4 | the length of the rest of the head |
//! | 8 | 16 | the cluster of the backup |
//! | 24 | 28 | the backup's file: last entry (index 8, term 8), length 8, checksum 4 |
//! | 52 | | packed: list of initial members (node `u64`, address) |
