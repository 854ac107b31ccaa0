//! Specifies the messages between clients and nodes, and the rules for everything that nodes send
//! or store, in enough detail for another implementation. That is: the bodies of frames
//! (`raft-net-tcp/src/frame_format.rs`), the payloads of log records
//! (`raft-log/src/log_format.rs`), and the two small blobs that a node keeps in the log's metadata
//! and identity.
//!
//! | what | where |
//! |---|---|
//! | commands, requests and responses of any node | here |
//! | what the key-value store adds to them | `raft-kv/store/api/src/wire_format.rs` |
//! | log entries, memberships, snapshots and backups | `raft-kv/node/machine/src/wire_format.rs` |
//! | messages between nodes, metadata of the log | `raft-kv/node/replica/src/wire_format.rs` |
//!
//! The code for this part is in [`wire`](crate::wire), and the golden bytes of every type are in
//! `raft-kv/node/protocol/tests/wire/`.
//!
//! In fixed layouts, all numbers are unsigned and little-endian. *Packed* means [postcard
//! 1](https://postcard.jamesmunns.com/wire-format):
//!
//! - `u16` to `u64` are varints, and `bool` is a byte.
//! - Byte strings and texts follow their length, and lists follow their count.
//! - `Option` is 0, or 1 and the value.
//! - An enum is the number of its variant (from 0, in the order listed here) and its fields. A
//!   struct is its fields.
//!
//! A varint may be longer than necessary, so a packed form is not canonical. Checksums and hashes
//! cover the bytes received, never a re-encoding. The only exception is the identity of a cluster.
//!
//! # Rules
//!
//! - **Every encoding begins with its version**, one byte. It is 1 for everything described here.
//!   If a decoder does not know the version, it returns `UnknownVersion`, which is a different
//!   error than corruption.
//! - **Commands, requests and responses are packed from the types of this crate and of
//!   `raft-kv-api`.** A change of a field there changes this specification and the golden bytes.
//! - **A version never changes.** Any change, even a field at the end, needs a new version of that
//!   encoding, whose code is added next to the old one. A node reads stored data in every earlier
//!   version, as long as logs with it may exist. postcard does not tolerate unknown or missing
//!   fields. A new variant of an enum may be added at the end of a packed form. An older reader
//!   then rejects the whole message. So the variant is sent only to nodes that can read it, and
//!   written to the log only under a cluster version that includes it.
//! - **A message is written in the newest version that both sides of its connection speak.** In the
//!   handshake, each side names the versions of the protocol that it supports
//!   (`raft-net-tcp/src/frame_format.rs`). The connection uses the newest common one, which
//!   determines the form of each message. This release supports the protocols 3 to 5. They
//!   differ only in the messages that protocols 4 and 5 add.
//! - **A status can grow without a new version.** Its fields are *named*: a struct is a CBOR map
//!   (RFC 8949) from the name of each field to its value. Lists and pairs are arrays, a missing
//!   `Option` is null, and a variant without fields is its name (in lower case for a role). The
//!   kind of a problem is a byte string, as below. A reader skips unknown fields. In the structs of
//!   `status.rs`, a missing field is 0, false, empty or none. Problems, alarms and the leader's
//!   address are also part of packed messages, so their fields are fixed.
//! - **The cluster version limits what may be written to the log.** It is a number in the
//!   replicated state. A command is written in the oldest version that supports it. It names the
//!   lowest cluster version that it needs, at an offset that never changes. A leader proposes only
//!   what the current cluster version allows. If a node cannot read a command, or a command
//!   upgrades the cluster version beyond what its release supports, the node stops *before*
//!   applying it. It never skips an entry.
//! - **Only the leader upgrades the cluster version.** Request validation rejects that command from
//!   a client. The leader upgrades it when three conditions hold. Every member has reported, in a
//!   handshake since its last start (node information), that it supports a newer version. Every
//!   member has responded recently. The membership is committed and not joint.
//!   A node that does not support the current cluster version is not added. The comment at the top
//!   of `raft-kv/node/replica/src/components/version_upgrade.rs` explains why these rules are
//!   sufficient.
//! - **The toolkit version follows the same rules.** The cluster version belongs to the state
//!   machine, and the toolkit version to what these crates add to it. The toolkit version in force
//!   is the first byte of the sessions in a snapshot. The first byte of a command is the toolkit
//!   version that it needs.
//! - **The cluster version determines the version of a store snapshot**, not the newest version
//!   that the node supports. Equal states must have equal bytes on nodes of different releases, and
//!   every member must be able to read them.
//! - **A node stores a new format only under a cluster version that includes it.** Until then, an
//!   operator can return to the previous release. The file `members`, history files and data files
//!   count as corrupt if they cannot be decoded. So a new format of these needs a new file name.
//! - **No extra bytes.** A decoder rejects bytes after the end. Reserved bytes must be 0.
//! - **Limits before memory.** Counts and lengths are checked against their limit and against the
//!   received bytes before anything is allocated. The lists of a request have at most 4,096
//!   elements in total, those of a command of the store 10,240, and those of a response 262,144. A
//!   decoder allocates at most 160 times the size of its input.
//! - **No copies.** Decoded byte strings are slices of the frame body. Long-lived data is copied,
//!   so that it does not keep the frame in memory: keys and values by the store, addresses by the
//!   membership. For sending, payloads and values of 1 KiB and more are separate chunks in a
//!   vectored write. Smaller ones are copied together, which is cheaper.
//!
//! # Kinds of frames
//!
//! | kind | body | between |
//! |---|---|---|
//! | 1 | envelope | members, one way |
//! | 2 | bootstrap message | future members, one way |
//! | 3 | fetch message | members, one way |
//! | 4 | snapshot message | members, one way |
//! | 5 | ping message | members, one way |
//! | 6 | hash report | members, one way |
//! | 16 | request | client to node |
//! | 17 | response | node to client, with the request's id |
//!
//! # Protocols
//!
//! A protocol defines the operations and outputs of one kind of state machine. It may add requests,
//! replies and errors.
//!
//! | id | state machine | operation and output |
//! |---|---|---|
//! | 0 | an application's own protocol | its bytes, without a length; it adds nothing else |
//! | 1 | the key-value store | `raft-kv/store/api/src/wire_format.rs` |
//!
//! A node rejects the operations and the added requests of another protocol as invalid. Everything
//! else works with any id.
//!
//! # Command
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 2 | the lowest cluster version in which it may be applied; at this offset in every version |
//! | 3 | to the end | packed: the command |
//!
//! The packed command contains session, sequence, first outstanding (`u64` each), principal
//! (up to 63 bytes), and an `Option` of an operation. The principal names the user. It is empty for
//! clients without TLS, and for what a leader proposes by itself. A command without an operation
//! ends its session. With session 0, it opens one, or lets every node hash its state if the
//! sequence is not 0. With first outstanding 1, an operator also accepts a divergence there. An operation with session 0 comes from the leader: with sequence 0 from the
//! node itself, and with 2 from the application that runs it.
//!
//! The three bytes *n*, 1, 0 are the command that upgrades the toolkit version to *n*, which is at
//! least 2. A node rejects it from a client.
//!
//! # Request
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 1 | kind, below |
//! | 2 | 1 | the id of the client's protocol |
//! | 3 | to the end | the content |
//!
//! | kind | content |
//! |---|---|
//! | 0 | a command, exactly as in the log; the node proposes the same bytes |
//! | 1 | packed: a request that every node knows, below |
//! | 2 | packed: a request that the protocol adds |
//!
//! | variant | request | fields |
//! |---|---|---|
//! | 0 | confirm that the node serves reads | stale `bool`: without asking a quorum; least applied index `u64` |
//! | 1 | status | |
//! | 2 | an operator's request | 0 add a member: id `u64` or 0 for any, address, votes `bool`, standby `bool`, force `bool`; 1 promote: id; 2 update: id, address, force `bool`; 3 remove: id, force `bool`; 4 transfer leadership: id, 0 for any; 5 let all nodes hash their states; 6 set standby: id, standby `bool`; 7 pause replacements: milliseconds `u64`, 0 to end a pause; 8 report on the scrub of this node's files: start one `bool`; 9 set priority: id, priority `u8`; 10 accept a divergence |
//! | 3 | a chunk of a backup | the backup's id `u64`, 0 for a new one; where in the file the chunk begins `u64`; whether a node that does not lead makes a new one `bool` |
//!
//! # Response
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 1 | kind, below |
//! | 2 | | packed: the header |
//! | | to the end | the content |
//!
//! | kind | content |
//! |---|---|
//! | 0 | the output of a command, as the state machine has encoded it |
//! | 1 | packed: 0 and a reply, or 1 and an error |
//! | 2 | named: `NodeStatus` in `status.rs` |
//! | 3 | named: `changed`, and `members`, a list of `MemberStatus` |
//!
//! The header contains cluster (16 bytes, 0 while not formed), responding node, revision (0 if the
//! state has none), applied index and term (`u64` each).
//!
//! | variant | reply | fields |
//! |---|---|---|
//! | 0 | to a command, from the session | 0 registered: session `u64`; 1 ended; 2 expired; 3 forgotten; 4 too many outstanding; 5 the state is hashed |
//! | 1 | confirmed | |
//! | 2 | reserved: a status is a response of kind 2 | |
//! | 3 | to an operator's request | 0 reserved: the members are a response of kind 3; 1 leadership transfer: to `u64`; 2 hashing: after this log index `u64`; 3 the scrub report: `Option` of `ScrubReport` in `scrub.rs`, in the order of its fields |
//! | 4 | a chunk of a backup | the backup's id `u64`, where it begins `u64`, its bytes, whether the file ends with it `bool`. Without bytes, it is not ready yet, and the client asks again |
//! | 5 | addresses of the members | the log index of the membership `u64`, list of addresses |
//! | 6 | a reply that the protocol adds | that reply |
//!
//! Addresses are unsolicited, and have request id 0. Clients number their requests from 1. A node
//! sends the addresses when a client connects, and again when the committed membership changes. A
//! list with a higher index replaces one with a lower index.
//!
//! | variant | error | fields |
//! |---|---|---|
//! | 0 | not leader | `Option` of node `u64` and address |
//! | 1 | busy | |
//! | 2 | disk full | |
//! | 3 | the data has reached its size limit | |
//! | 4 | not formed | problem |
//! | 5 | unknown | |
//! | 6 | read failed | |
//! | 7 | invalid | text |
//! | 8 | not possible at the moment | a problem |
//! | 9 | too large | what: text, bytes `u64`, largest `u64` |
//! | 10 | the client is unauthenticated; the node closes the connection | |
//! | 11 | a node without an access document does not serve this user | the name |
//! | 12 | an error that the protocol adds | that error |
//! | 13 | an operator's request conflicts with a node or the membership | a problem |
//!
//! A problem contains its kind (bytes), a text, and an `Option` of advice (text). The bytes are a
//! packed `ProblemKind` of `problem.rs`. A kind that the receiver cannot decode counts as `Other`.
//! The receiver also accepts unknown kinds of files, and skips unknown alarms in a status.
//! In a status, an unknown variant of the role or of the access mode counts as `Unknown`.
//!
//! # Client information
//!
//! A client with a user sends this in the handshake, as the application blob. Other clients send
//! nothing.
//!
//! | bytes | what |
//! |---|---|
//! | 1 | version: 1 |
//! | | packed: name of the user; `Option` of a token, as text |
//!
//! The node accepts the name if the client's certificate is for that user or for a node, or if the
//! token belongs to the user. With a token, the certificate does not matter. A connection without
//! TLS has no user. On request, a node also accepts the common name of the certificate. When it
//! connects to another member for such a user, it sends the version 3, with the same fields.
//!
//! # Forwarding
//!
//! A client can ask a node to forward its connection to another member. It then sends this as the
//! application blob:
//!
//! | bytes | what |
//! |---|---|
//! | 1 | version: 2 |
//! | | packed: the address of the member in the membership; the client information, as bytes |
//!
//! The node authenticates the client, and connects to the member with the same client information.
//! If that fails, it closes the connection. Otherwise, its first frame has the kind 18 and the
//! request id 0. The body is a `u16`: the protocol of all later frames, which the node passes on
//! unchanged in both directions.
//!
//! Since protocol 4, a member needs only one connection for all its clients. Its application blob is
//! the byte 4, and it carries a channel (`raft-net-tcp/src/frame_format.rs`) for each client, with
//! that client's information. A member names its node id in the hello of each client connection that
//! it opens for itself, and so needs no slot at a full node.
