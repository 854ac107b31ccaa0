//! Specifies version 2 of the payload that the key-value store writes to a snapshot, in enough
//! detail for another implementation. `raft-log/src/snapshot_format.rs` specifies the file around
//! it, with its checksums. The code is `raft-kv/node/machine/src/sessions/table.rs` for the
//! sessions, and `snapshot/` for the rest.
//!
//! The payload has three parts, without a gap: the sessions, which any state machine has, the kind
//! of state, and the store. The kind is the byte 1. It is 3 if an application's own state machine
//! follows instead, and 2 for a database. *Packed* is explained in the wire format,
//! `raft-kv/node/protocol/src/wire_format.rs`. All other numbers are little-endian and unsigned.
//! Sizes in the tables are in bytes. There is no padding.
//!
//! # Sessions
//!
//! | Bytes | What |
//! |---|---|
//! | 1 | the toolkit version in force: 1 |
//! | 4 + … | length and packed head: applied index, the four settings, count of sessions, hash of the sessions (`u64` each) |
//! | 4 + … each | length and packed session, ascending by number, each once |
//!
//! The settings are: sessions at most, outstanding commands of a session at most, bytes of replies
//! of a session at most, bytes of replies of all sessions at most. They are replicated state,
//! because applying commands depends on them. A node that reads a snapshot uses the settings in it
//! instead of its own defaults.
//!
//! A session consists of these fields:
//!
//! | Type | What |
//! |---|---|
//! | `u64` | number: the index of the entry that registered it; at least 1 |
//! | bytes | the user who owns it, at most 63; empty if nobody with a name has used it yet |
//! | `u64` | index of the entry that last used it; not below its number, not above the applied index, and different for each session |
//! | `u64` | the oldest sequence whose response the client has not received; at least 1 |
//! | `Option` of `u64`, `u64` | lowest and highest sequence rejected for being too far ahead; the highest is not below the oldest without a response |
//! | list | kept replies, ascending by sequence, each once: sequence `u64`, `Option` of the reply's bytes |
//!
//! The sequence of a kept reply is not below the oldest without a response. It is ahead of that one
//! by less than the number of outstanding commands that the settings allow. The bytes of a reply
//! are those that the client got as the reply to its command. A reply that
//! did not fit into the limits has none.
//!
//! # Store
//!
//! | Part | Bytes |
//! |---|---|
//! | head | 88 and the name in it |
//! | access | 12 and the document |
//! | alarms | 1, and 9 for each |
//! | full | 16, only if the head says so |
//! | leases | 41 for each, and the name of its owner; sorted by number |
//! | keys | 41 and more each, ascending in byte order, each once |
//! | history | 8 and more for each kept revision, ascending |
//! | state hash | 8 |
//!
//! The payload of a backup ends there. In a node's snapshot, a trailer follows, which begins with
//! `RKV-TAIL` and which a reader skips. `raft-kv/store/files/src/snapshot_trailer.rs` specifies it.
//!
//! ## Head
//!
//! | Offset | Bytes | Field |
//! |---|---|---|
//! | 0 | 1 | version: 2 |
//! | 1 | 1 | length of the name below, *n*; at most 64, and 0 while the cluster version is the first one |
//! | 2 | 1 | reserved: 0 |
//! | 3 | 1 | 1 if the store is [full](#full), otherwise 0 |
//! | 4 | 2 | current cluster version; not below the one at 6 |
//! | 6 | 2 | settings: first cluster version of this cluster |
//! | 8 | *n* | name of the release whose leader upgraded the cluster version, UTF-8 |
//! | 8 + *n* | 8 | settings: bytes of key-values in a reply at most |
//! | 16 + *n* | 8 | settings: leases at most |
//! | 24 + *n* | 8 | settings: shortest time to live of leases that keep their remaining time when the leader changes, in milliseconds |
//! | 32 + *n* | 8 | settings: revisions in the history at most |
//! | 40 + *n* | 8 | settings: bytes in the history at most |
//! | 48 + *n* | 8 | revision; at least 1, below 2⁶³ - 1 |
//! | 56 + *n* | 8 | oldest revision of the history below, at least 1, not above the revision |
//! | 64 + *n* | 8 | count of leases |
//! | 72 + *n* | 8 | count of keys |
//! | 80 + *n* | 8 | compacted revision, at least 1, not above the oldest; nodes keep the changes between the two in files |
//!
//! The first 8 + *n* bytes are the same in every version, so that an older release can say which
//! release to start. The name is part of the state. If it is not empty, it is also part of the
//! state hash. The settings are replicated state here, too.
//!
//! ## Access
//!
//! | Bytes | What |
//! |---|---|
//! | 8 | version: how often the document was changed; below 2⁶³ - 1 |
//! | 4 | length of the document; at most 1 MiB |
//! | … | the access document (`raft-kv/store/api/src/wire_format.rs`), with the shortest form of each number |
//!
//! ## Alarms
//!
//! One byte has their number, at most 128. Each is a member, 8 bytes, and a byte for the kind: 0
//! NOSPACE, 1 CORRUPT. They ascend by member, then by kind.
//!
//! ## Full
//!
//! A leader has rejected a write for which there was no space.
//!
//! | Bytes | What |
//! |---|---|
//! | 8 | the limit of that leader on the size of the data |
//! | 8 | the size of the data at which the write would fit |
//!
//! ## Lease
//!
//! | Bytes | What |
//! |---|---|
//! | 8 | number; at least 1 |
//! | 8 | the index of the entry that granted it |
//! | 8 | time to live, in milliseconds |
//! | 8 | the time with which a new leader starts it, in milliseconds; not above the time to live |
//! | 8 | the number of its keys |
//! | 1 | length of the next field, at most 63 |
//! | | the name of the user who owns the lease; empty if no user has used it yet |
//!
//! Keys name their lease, so the lease does not list them.
//!
//! ## Key-value
//!
//! | Bytes | What |
//! |---|---|
//! | 4 | length of the key, *k*; at most 16 MiB |
//! | 4 | length of the value, *v*; at most 16 MiB |
//! | 8 | create revision |
//! | 8 | mod revision |
//! | 8 | version |
//! | 8 | lease; 0 for none |
//! | 1 | length of the next field, at most 63; plus 128 if a step follows it |
//! | | the name of the user who wrote the key-value; empty for clients without TLS |
//! | 0 or 4 | step, unless it is 0: the number of puts and deletions before this put in its transaction |
//! | *k* | key |
//! | *v* | value |
//!
//! For each key of the store, 1 ≤ create revision ≤ mod revision ≤ the store's revision, and 1 ≤
//! version ≤ mod revision. The limit for the lengths is far above the size of a whole command. A
//! store with a longer key or value cannot be written, but no command from the network can create
//! one.
//!
//! The lease of a key is one of the leases, or 0.
//!
//! ## History
//!
//! For each revision from the oldest readable one on, there is a count of changes, 8 bytes, and the
//! changes in the order in which they happened. A change of a key consists of:
//!
//! | Bytes | What |
//! |---|---|
//! | 1 | tag of the old key-value |
//! | 1 | tag of the new key-value |
//! | 4 | length of the key, *k* |
//! | *k* | key |
//! | 37 and more each | those of the two key-values whose tag is *here*, in this order |
//!
//! The *tag* is 0 for no key-value, 1 for *here*, and 2 for *elsewhere*. An old key-value is
//! elsewhere if the previous change of the same key in this history left it. A new key-value is
//! elsewhere if it is among the keys. Tag 2 is used whenever it is possible, so no key-value is
//! in a snapshot twice. A key-value that is *here* consists of create revision, mod revision,
//! version, lease (8 bytes each), length of the user's name 1, name, step as above, length of the
//! value 4, value. The mod revision of a new key-value is the revision of the change.
//!
//! The old key-values of the compacted revision have tag 3: a compaction has discarded them. For
//! the hash, such a key-value has its key, no value and no user, and 0 for all numbers.
//!
//! ## Checkpoint
//!
//! The key-values of a checkpoint (`raft-kv/node/machine/src/wire_format.rs`) are in data files.
//! Instead of the keys, it has a length, 4 bytes, and the list of the ids that only the history
//! needs. In the history, a key-value that is *here* is only its id: mod revision 8, step 4.
//!
//! # State hash
//!
//! These are the hashes that [`Sessions::state_hash`](raft_node_machine::Sessions::state_hash) and
//! [`Store::state_hash`](crate::Store::state_hash) return. A reader computes them again from what
//! it has read. All arithmetic is modulo 2⁶⁴, `^` is exclusive or, and
//!
//! - *s* are the four numbers `9e3779b97f4a7c15`, `bf58476d1ce4e5b9`, `94d049bb133111eb`,
//!   `d6e8feb86659fd93`;
//! - *fold*(a, b) is the upper half of the 128-bit product a × b, `^` its lower half;
//! - an item begins with h = *fold*(s₀, kind `^` s₁);
//! - for a word w, h becomes *fold*(w `^` s₂, h `^` s₀);
//! - for bytes, their length comes first, as a word. Then follow all full groups of 16 bytes and
//!   the rest, which is filled up to 16 bytes with zeros and is included even if it is empty. For
//!   each group, h becomes *fold*(a `^` s₂, b `^` h), where a and b are the first and the second
//!   eight bytes as numbers;
//! - the hash of an item is *fold*(h `^` s₁, s₃).
//!
//! | Kind | Item | Content, in this order |
//! |---|---|---|
//! | 1 | a key | key and value as bytes; create revision, mod revision, version, lease and, unless it is 0, step as words; then the user's name as bytes, if there is one |
//! | 2 | a session | number, last use, oldest without a response, lowest and highest rejected or 0, as words; the owner's name as bytes, if there is an owner |
//! | 3 | a kept reply | the session's number, sequence as words; the first 4096 bytes of the reply as bytes, if it was kept |
//! | 4 | the sessions | the four settings; the sum of all items of kinds 2 and 3 |
//! | 4 | the store | the six settings, in the order of bytes 6 to 47; revision, current cluster version; the sums of all items of kind 1 and of kind 5; compacted revision; oldest revision; the sum of all of kind 6; the hash of the access document; member and kind of each alarm; the two numbers of a full store; the name of the release as bytes, if there is one |
//! | 4 | the whole state | applied index, the hash of the sessions, the hash of the store |
//! | 5 | a lease | its number, index, time to live and remaining time as words; then its owner's name as bytes, if it has an owner |
//! | 6 | a change | its revision; the hash of the old item of kind 1, or 0; the hash of the new one, or 0 |
//! | 7 | the access document | its version; the document as bytes |
//!
//! The hash finds differences that are caused by chance or by a bug. It does not protect against
//! deliberate collisions.
//!
//! # Canonical form
//!
//! Equal states have equal bytes on every node, whatever their history. All orders are fixed, and
//! every number has one form. Nodes that applied the same entries therefore write the same file,
//! and an interrupted transfer can continue from another node.
//!
//! # Reading
//!
//! A reader rejects invalid content, with an error that names the position. It allocates memory
//! according to what it has read, not according to the lengths and counts in the file: at most 64
//! KiB beyond a small multiple of the bytes read. A version above 2, or a current cluster version
//! that the release does not support, is not corruption and has its own error: start a newer
//! release.
//!
//! # Versions
//!
//! Any change of these bytes needs a new version at byte 0, and so does a new tag. A node writes
//! the new version only under a cluster version that requires it, so every member can read it. A
//! release reads all versions from 2 on.
