//! Specifies everything that nodes and clients send, and everything that a node stores, in enough
//! detail for another implementation. That is: the bodies of frames
//! (`raft-net-tcp/src/frame_format.rs`), the payloads of log records
//! (`raft-log/src/log_format.rs`), and the two small blobs that a node keeps in the log's metadata
//! and identity. The code is in [`wire`](crate::wire), and the golden bytes of every type are in
//! `raft-kv/tests/wire_samples/`.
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
//! cover the bytes received, never a re-encoding. The only exception is the [identity of a
//! cluster](#membership).
//!
//! # Rules
//!
//! - **Every encoding begins with its version**, one byte. It is 1 for everything described here.
//!   If a decoder does not know the version, it returns `UnknownVersion`, which is a different
//!   error than damage.
//! - **Commands, requests and responses are packed from the types in `raft-kv/store/src/api/`.** A
//!   change of a field there changes this specification and the golden bytes.
//! - **A version never changes.** Any change, even a field at the end, needs a new version of that
//!   encoding, whose code is added next to the old one. A node reads stored data in every earlier
//!   version, as long as logs with it may exist. postcard does not tolerate unknown or missing
//!   fields. A new variant of an enum may be added at the end of a packed form. An older reader
//!   then refuses the whole message. So the variant is sent only to nodes that can read it, and
//!   written to the log only under a cluster version that includes it.
//! - **A message is written in the newest version that both sides of its connection speak.** In the
//!   handshake, each side names the versions of the protocol that it supports
//!   (`raft-net-tcp/src/frame_format.rs`). The connection uses the newest common one, which
//!   determines the version of each message. So far there is only protocol 1, whose messages all
//!   have version 1. Messages that are queued while there is no connection are encoded for
//!   protocol 1. A decoder accepts every version that ever existed, whatever the connection uses.
//! - **The cluster version limits what may be written to the log.** It is a number in the
//!   replicated state. A command is written in the oldest version that supports it. It names the
//!   lowest cluster version that it needs, at an offset that never changes. A leader proposes only
//!   what the current cluster version allows. If a node cannot read a command, or a command raises
//!   the cluster version beyond what its release supports, the node stops *before* applying it. It
//!   never skips an entry.
//! - **Only the leader raises the cluster version.** Request validation refuses that command from a
//!   client. The leader raises it when three conditions hold. Every member has reported, in a
//!   handshake since its last start ([node information](#node-information)), that it supports a
//!   newer version. Every member has answered recently. The membership is committed and not joint.
//!   A node that does not support the current cluster version is not added. The comment at the top
//!   of `raft-kv/src/node/replica/upgrade.rs` explains why these rules are sufficient.
//! - **The cluster version determines the version of a store snapshot**, not the newest version
//!   that the node supports. Equal states must have equal bytes on nodes of different releases, and
//!   every member must be able to read them.
//! - **No extra bytes.** A decoder refuses bytes after the end. Reserved bytes must be 0.
//! - **Limits before memory.** Counts and lengths are checked against their limit and against the
//!   received bytes before anything is allocated. The lists of a request have at most 4,096
//!   elements in total, and those of a response 262,144. A decoder allocates at most 160 times the
//!   size of its input.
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
//! | 3 | transfer message | members, one way |
//! | 4 | history message | members, one way |
//! | 5 | repair message | members, one way |
//! | 6 | ping message | members, one way |
//! | 16 | request | client to node |
//! | 17 | response | node to client, with the request's id |
//!
//! # Envelope
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 1 | message, below |
//! | 2 | 2 | reserved |
//! | 4 | 16 | cluster |
//! | 20 | 8 + 8 | sender: node, incarnation |
//! | 36 | 8 | sender's boot number |
//! | 44 | 8 + 8 | addressee: node, incarnation |
//! | 60 | 8 | term |
//! | 68 | 8 + 8 | request id: asker's boot number, number |
//! | 84 | | fields of the message |
//!
//! | message | | fields |
//! |---|---|---|
//! | 1 | pre-vote request | last: index 8, term 8 |
//! | 2 | pre-vote response | granted 1: 0 or 1 |
//! | 3 | vote request | last: index 8, term 8; transfer 1: 1 when the leader transfers leadership to the sender |
//! | 4 | vote response | granted 1: 0 or 1 |
//! | 5 | append request | prev: index 8, term 8; commit 8; count 4 (at most 131,072); *count* rows; payloads |
//! | 6 | append response | 0, match index 8; or 1, prev 8, hint: index 8, term 8; or 2 for a full disk, match index 8; or 3, like 1, from a node with a claim |
//! | 7 | heartbeat request | commit 8 |
//! | 8 | heartbeat response | match index 8; disk full 1: 0 or 1; clients cannot connect 1: 0 or 1; recent stall of the disk, in 10 ms, 4; sync was measured 1: 0 or 1; microseconds of a sync 4, or 0; percent of the time without a processor 1; slowdown in percent 2 |
//! | 9 | snapshot request | last: index 8, term 8; the membership's entry: index 8, term 8; length 4; membership |
//! | 10 | timeout now | the leader is slow 1: 0 or 1; only if it is: entries per election timeout 4, transfers in a row 1 |
//! | 11 | read request | |
//! | 12 | read response | 0, then 8 zeros; or 1, index 8 |
//! | 13 | not a member | the committed membership's entry: index 8, term 8 |
//!
//! A row of an append has 21 bytes: index 8, term 8, kind of payload 1, length of payload 4. The
//! payloads follow the rows, in the same order and without gaps. Everything that is not payload is
//! therefore one chunk at the start.
//!
//! # Payload of an entry
//!
//! In an append and in a record of the log, an entry has a kind and bytes:
//!
//! | kind | | bytes |
//! |---|---|---|
//! | 0 | command | a command, below; opaque to Raft and to the log |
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
//! | outgoing voters, only in a joint membership | node `u64` |
//! | outgoing voters that become learners | node `u64` |
//! | outgoing voters whose number now belongs to another incarnation | node `u64`, incarnation `u64` |
//! | nodes that were removed and not added again, in the order of their removal | node `u64` |
//!
//! A learner with the incarnation 0 was added before its node ran.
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
//! ## Command
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 2 | the lowest cluster version in which it may be applied; at this offset in every version |
//! | 3 | to the end | packed: the command |
//!
//! The packed command contains session, sequence, first outstanding (`u64` each), principal
//! (bytes), and an `Option` of an operation. The principal is the name of the user. It is empty for
//! clients without TLS, and for what a leader proposes by itself. A command without an operation
//! ends its session. With session 0, it opens one, or lets every node hash its state if the
//! sequence is not 0.
//!
//! | variant | operation | fields |
//! |---|---|---|
//! | 0 | put | a put; conditions |
//! | 1 | delete | a delete; conditions |
//! | 2 | transaction | conditions; steps if all of them hold; steps if not |
//! | 3 | grant a lease | time to live in milliseconds `u64`; lease `u64`, 0 to let the store choose |
//! | 4 | revoke a lease | lease `u64` |
//! | 5 | leases expire, only from a leader and without a session | list of leases `u64`; the log index until which they were granted `u64` |
//! | 6 | compact | revision `u64` |
//! | 7 | set cluster version, only from a leader | version `u16`, the leader's release: text of at most 64 bytes, which an older node names as the release to start |
//! | 8 | replace the access document, only from `admin` | the version of the document that it replaces `u64`; the document: bytes |
//! | 9 | record the remaining times of leases, only from a leader and without a session | list of lease and remaining time in milliseconds (`u64` each), ascending by lease; the log index until which they were granted `u64` |
//! | 10 | raise or disarm an alarm | member `u64`; 0 NOSPACE, 1 CORRUPT; raised `bool` |
//! | 11 | the store is full, only from a leader and without a session | the leader's limit on the size of the data `u64`; the size at which the refused write would fit `u64` |
//!
//! In the log of another state machine than the key-value store, the bytes of that state machine's
//! command take the place of the operation.
//!
//! All of them need cluster version 1. These parts occur in them:
//!
//! | part | fields |
//! |---|---|
//! | put | key: bytes, value: bytes, lease `u64`, keep value `bool`, keep lease `bool`, want previous `bool` |
//! | delete | keys, want previous `bool` |
//! | condition | keys, a range only in a transaction; relation: 0 equal, 1 not equal, 2 less, 3 greater; field: 0 value: bytes, 1 create revision, 2 mod revision, 3 version, 4 lease: `u64` each |
//! | step | 0 put; 1 delete; 2 get: a query; 3 a transaction |
//! | keys | 0 key: bytes; 1 prefix: bytes; 2 range: from bytes, to `Option` of bytes |
//! | query | keys; limit `u64`, 0 for none; keys only `bool`; count only `bool`; field to sort by: 0 key, 1 create revision, 2 mod revision, 3 version, 4 value; descending `bool`; lowest and highest create revision, lowest and highest mod revision: `u64` each, 0 for no bound; revision `u64`, where 0 is the newest |
//!
//! A command has at most 256 conditions, and so does each transaction in it. Each branch of a
//! transaction has at most 128 steps. Transactions are nested at most 8 deep. A command deletes at
//! most 100,000 keys, and sorts or filters at most 10,000. A lease has at most 100,000 keys.
//!
//! ## Access document
//!
//! The users and their rights are a packed struct of at most 1 MiB. It is also in the snapshots of
//! the store. Maps and sets are lists in ascending order.
//!
//! | field | type |
//! |---|---|
//! | closed | `bool` |
//! | users | list of: name, user |
//! | roles | list of: name, list of grants, `Option` of the limit on data |
//! | removed users | list of names |
//!
//! A user is a list of grants, a list of roles, a list of tokens, and an `Option` of the limit on
//! data. The limit is a byte from 0 to 100, in percent. A grant is 0 read, 1 write or 2 both, and
//! keys as above. A token is its SHA-256 hash (32 bytes without a length), the Unix time of its
//! creation `u64`, an `Option` of the Unix time of its end `u64`, and an `Option` of the salt
//! `u128` with which it is derived from a password. A name has 1 to 63 ASCII letters, digits and
//! signs of `-_.@:/+=`, with no hyphen at the start. Users and roles are at most 10,000 together.
//!
//! # Request
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 1 | 0: a command follows, exactly as in the log; the node proposes the same bytes. 1: another request follows, packed. 2: a command of another state machine follows, exactly as in the log |
//! | 2 | | the command, or the request |
//!
//! | variant | request | fields |
//! |---|---|---|
//! | 0 | never sent: a command has the form above | |
//! | 1 | read | query; stale `bool`; least applied index `u64` |
//! | 2 | status | |
//! | 3 | an operator's request | 0 add a member: id `u64` or 0 for any, address, votes `bool`, standby `bool`, force `bool`; 1 promote: id; 2 update: id, address, force `bool`; 3 remove: id, force `bool`; 4 transfer leadership: id, 0 for any; 5 let all nodes hash their states; 6 set standby: id, standby `bool`; 7 pause replacements: milliseconds `u64`, 0 to end a pause; 8 report on the check of this node's files: start one `bool` |
//! | 4 | a chunk of a backup | the backup's id `u64`, 0 for a new one; where in the file the chunk begins `u64`; for a new incremental backup the revision of its base `u64`, otherwise 0 |
//! | 5 | a query of leases | 0 a lease: lease `u64`, after: bytes; 1 leases: after `u64`, limit `u64`; 2 keep alive: lease `u64` |
//! | 6 | watch | keys; from revision `u64`, where 0 means the next change; want previous `bool` |
//! | 7 | end a watch | the number of the frame that began it `u64` |
//! | 8 | the access document | |
//! | 9 | the progress of a watch, which sends it when the node has applied a revision | the number of the frame that began it `u64`; revision `u64` |
//! | 10 | a transaction that only reads, without a log entry | the transaction, as in a command; stale `bool`; least applied index `u64` |
//!
//! A watch gets many responses with its own request id, until one of them is an error or says that
//! the watch has ended.
//!
//! # Response
//!
//! A response is version 1 and a packed header and body. The header contains cluster (16 bytes, 0
//! while not formed), answering node, revision, applied index and term (`u64` each). The body is 0
//! and a reply, or 1 and an error.
//!
//! | variant | reply | fields |
//! |---|---|---|
//! | 0 | to a command | see below |
//! | 1 | to a query | list of key-values, count `u64`, more `bool` |
//! | 2 | status | `NodeStatus` in `api/status.rs`, in the order of its fields |
//! | 3 | to an operator's request | 0 members: changed `bool`, list of `MemberStatus`; 1 leadership transfer: to `u64`; 2 hashing: after this log index `u64`; 3 the check of the files: `Option` of `FileCheck` in `api/file_check.rs`, in the order of its fields |
//! | 4 | to a query of leases | 0 a lease: `Option` of lease, time to live, `Option` of time left (`u64` each, in milliseconds), list of keys, more `bool`; 1 leases: list of lease and time to live, more `bool`; 2 kept alive: time to live |
//! | 5 | to a watch | 0 changes: list of changes, unfinished `bool`; 1 progress: revision `u64`; 2 ended |
//! | 6 | a chunk of a backup | the backup's id `u64`, where it begins `u64`, its bytes, whether the file ends with it `bool` |
//! | 7 | addresses of the members | the log index of the membership `u64`, list of addresses |
//! | 8 | the access document | version `u64`; the document: bytes; while access is open, a list of what would be refused otherwise: the last denial, how long ago in milliseconds `u64`, how often `u64`; for how long they were counted in milliseconds `u64`; list of users with the bytes of their data `u64` |
//! | 9 | to a transaction that only reads | 0 and the fields of "transaction" below, or 1 and those of "refused" |
//!
//! Addresses answer no request, and have request id 0. Clients number their requests from 1. A node
//! sends them when a client connects, and again when the committed membership changes. A list with
//! a higher index replaces one with a lower index.
//!
//! A *key-value* is key, value (bytes each), create revision, mod revision, version, lease (`u64`
//! each). A change is a revision `u64` and a list of events: 0 put: key-value, previous `Option` of
//! key-value; 1 deleted: the previous key-value. *Unfinished* means that the last change continues
//! in the next response.
//!
//! | variant | reply to a command | fields |
//! |---|---|---|
//! | 0 | from the session | 0 registered: session `u64`; 1 ended; 2 expired; 3 forgotten; 4 too many outstanding; 5 the state is hashed |
//! | 1 | refused | 0 no such lease, 1 no such key, 2 too many leases, 3 a future revision, 4 the answer does not fit into one reply, 5 too many keys to sort or filter, 6 a command of another state machine, 7 forbidden: a denial, 8 the access document has another version: `u64`, 9 the new access document lacks a user: text, 10 the access document cannot be decoded, 11 too many keys to delete, 12 too many keys of the lease, 13 too many values to sort, 14 the lease exists, 15 an alarm: its kind, 16 too many alarms, 17 the new access document removes a user and keeps it: text |
//! | 2 | condition failed | current `Option` of key-value, revision `u64` |
//! | 3 | put | revision `u64`, previous `Option` of key-value |
//! | 4 | deleted | count `u64`, revision `u64`, previous: list of key-values |
//! | 5 | transaction | all conditions held `bool`, revision `u64`, list of the steps' replies |
//! | 6 | granted | lease `u64` |
//! | 7 | revoked | count `u64`, revision `u64` |
//! | 8 | compacted | oldest revision `u64`, whether this command discarded anything `bool` |
//! | 9 | cluster version | `u16` |
//! | 10 | from another state machine | its reply: bytes |
//! | 11 | the access document is replaced | its version `u64` |
//! | 12 | the remaining times of leases are recorded | |
//! | 13 | the alarm is set | changed `bool` |
//!
//! The reply of a step is 0 put: previous `Option` of key-value; 1 deleted: count `u64`, list of
//! key-values; 2 got: list of key-values, count `u64`, more `bool`; 3 transaction: its conditions
//! held `bool`, list of the steps' replies. The store encodes the reply to a command once, when it
//! applies the command. A session keeps the same bytes for retries.
//!
//! A step of a transaction sees what earlier steps have put, with the revision that the transaction
//! is going to create. If the transaction changes nothing in the end (it puts and deletes a key),
//! it creates no revision. A key-value that such a transaction returns may then have a higher
//! revision than the answer, and the next write gets the same revision. A client should not use
//! this revision in a condition. The client library returns 0 instead, the revision of a missing
//! key.
//!
//! | variant | error | fields |
//! |---|---|---|
//! | 0 | not leader | `Option` of node `u64` and address |
//! | 1 | busy | |
//! | 2 | disk full | |
//! | 3 | the data has reached its size limit | |
//! | 4 | not formed | text |
//! | 5 | unknown | |
//! | 6 | read failed | |
//! | 7 | invalid | text |
//! | 8 | not possible at the moment | text |
//! | 9 | too large | what: text, bytes `u64`, largest `u64` |
//! | 10 | not a revision that can be read | 0 compacted: oldest revision `u64`; 1 a future revision: newest revision `u64` |
//! | 11 | no such lease | |
//! | 12 | the client has not proven who it is; the node closes the connection | |
//! | 13 | forbidden | a denial |
//! | 14 | the node has too many watches | |
//! | 15 | the user has used up its share of the data | the user's name, the bytes of its data `u64` |
//!
//! A *denial* is the user's name, and what the user asked for: 0 anything; 1 read: keys; 2 write:
//! keys; 3 use a lease `u64`; 4 revoke a lease `u64`; 5 something for admins; 6 change the access
//! document.
//!
//! # Bootstrap message
//!
//! A bootstrap message begins with version 1, message 1, reserved 2. Then follow:
//!
//! | message | | |
//! |---|---|---|
//! | 1 | hello | packed: node `u64`, incarnation `u64`; list of first members (node `u64`, address); list of nodes that the sender has heard from (node `u64`, incarnation `u64`); at most 128 elements in total, addresses at most 1024 bytes |
//! | 2 | formed | cluster 16; the entry of the current membership in the sender's log (index 8, term 8); length 4 and first membership; length 4 and current membership |
//! | 3 | hello of a restored node | the restored state: the backup's file and the file of the restored state, each as last entry (index 8, term 8), length 8, checksum 4; then as message 1 |
//!
//! The restored state is the state that a restored cluster starts with. Nodes bootstrap a cluster
//! together only if they all have the same one, or none.
//!
//! # Backups and restored states
//!
//! A backup is a snapshot file (`raft-log/src/snapshot_format.rs`) with the payload
//! [below](#snapshot-payload), as of the moment when it was started. A client fetches it in chunks
//! of 524,288 bytes; the last one may be shorter. Request 4 with id 0 starts a backup, and the
//! answer contains the id and the first chunk. Each further request names the offset where the
//! previous chunk ended. A client may request the last chunk again. A node drops a backup after 30
//! seconds without a request. It writes no sessions to a backup.
//!
//! A restored state is the file `restored.state` in the directory of a restored node, until its
//! cluster exists. It is also a snapshot file. Its term is 1, and its index is the one at which the
//! log of the new cluster begins. Its payload is a head and the store's bytes
//! ([`snapshot_format`](crate::snapshot_format)), with a raised revision, no sessions, and that
//! index as the applied index:
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 3 | reserved |
//! | 4 | 4 | the length of the rest of the head |
//! | 8 | 16 | the cluster of the backup |
//! | 24 | 28 | the backup's file: last entry (index 8, term 8), length 8, checksum 4 |
//! | 52 | | packed: list of initial members (node `u64`, address) |
//!
//! # Fetch message
//!
//! A member fetches blocks of an object from another member, in frames of kind 3. Responses use a
//! separate connection (role "peer for bulk data"), so that they delay no heartbeat. A message is
//! the version, 1, and one of these in packed form:
//!
//! | variant | | fields |
//! |---|---|---|
//! | 0 | request | its id: the sender's boot number, a counter; bytes: the name of the object; list of at most 4,096 blocks: `u64`, `u32`; `u32`: the size at which the response ends |
//! | 1 | response | the id of the request; the sender's applied index; bytes: the first of the blocks |
//!
//! `raft-kv/src/node/fetch/response.rs` specifies the blocks of a response, and
//! `raft-kv/src/node/objects.rs` the objects. A node responds only to members.
//!
//! An inventory is a list of runs and a list of snapshots, in packed form, at most 262,144 in all.
//! A run has a term, its first and its last index, and optionally the term before it. A snapshot
//! has an index, a term, a length and a checksum.
//!
//! # Snapshot message
//!
//! A leader makes a follower fetch a snapshot, in frames of kind 4:
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 8 + 8 | the last entry that the snapshot covers: index, term |
//! | 17 | 8 | the length of the file |
//! | 25 | 4 | the checksum of the file (`raft-log/src/snapshot_format.rs`, footer) |
//! | 29 | | packed: a variant, below |
//!
//! | variant | | fields |
//! |---|---|---|
//! | 0 | announcement | the leader's term; list of at most 64 other members to ask first: node, incarnation |
//! | 1 | progress | 0 and the number of stored blocks; 1: complete and durable; or given up, because 2: a block was not found, 3: the disk is full, 4: it could not be stored |
//!
//! The leader repeats its announcement, and the follower answers each one. When the snapshot is
//! complete, the snapshot request of `raft-core` follows as an envelope.
//!
//! # Ping message
//!
//! While a cluster has a standby, each voter pings the other voters and the standbys, in frames of
//! kind 5. A message is the version, 1, and one of these in packed form. All numbers are `u64`:
//!
//! | variant | | fields |
//! |---|---|---|
//! | 0 | ping | the sender's boot number, milliseconds since that boot |
//! | 1 | answer | both numbers of the ping; list of at most 64 members that the sender pings: node, incarnation, milliseconds since its last answer |
//!
//! # Node information
//!
//! A node sends this in the handshake of every connection, as the application blob
//! (`raft-net-tcp/src/frame_format.rs`):
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 2 | the newest cluster version that it supports |
//! | 3 | 1 | length of the name, *n*; at most 64 |
//! | 4 | *n* | the name of its release, UTF-8 |
//! | 4 + *n* | 2 | length of the address, *m*; at most 1024 |
//! | 6 + *n* | *m* | where other nodes reach it, `host:port` |
//!
//! A later version begins with the same fields. A reader ignores everything after them, as in the
//! handshake itself, because an older release may read it. A node that sends nothing, or nothing
//! readable, supports version 1, as every release does.
//!
//! The address is the one of `--advertise`, or else the one on which the node listens. If its host
//! is `0.0.0.0` or `::`, the reader takes the IP address of the connection instead. Other nodes try
//! this address when the node does not answer at its address in the membership.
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
//! TLS has no user.
//!
//! # Snapshot payload
//!
//! The payload of a snapshot file (`raft-log/src/snapshot_format.rs`) is a head and the bytes of
//! the state machine. Those of the store are in [`snapshot_format`](crate::snapshot_format).
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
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
//! [not contain them](crate::snapshot_format#checkpoint).
//! An id is the mod revision and the step of a key-value, and the ids ascend. Each
//! is a packed number: twice the distance from the revision before it, or from 0, plus 1 if a
//! packed step follows. Otherwise the step is 0. A backup is never a checkpoint.
//!
//! # Log metadata and identity
//!
//! The metadata of the log has 52 bytes, or 68 with a claim:
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 1 | version: 1 |
//! | 1 | 1 | 1: voted in this term; 0: not |
//! | 2 | 1 | 1: has a claim; 0: not |
//! | 3 | 1 | reserved |
//! | 4 | 16 | cluster; 0 while it is not formed |
//! | 20 | 8 | term |
//! | 28 | 8 | commit index |
//! | 36 | 8 + 8 | voted for: node, incarnation; 0 without a vote |
//! | 52 | 8 + 8 | only with a claim: its index and term |
//!
//! The fallback of the log is version 1, only voter 1, and metadata. *Only voter* is 1 if this node
//! is the only voter of its newest membership, else 0. The metadata has the next multiple of 1000
//! above the node's term, no vote, commit index 0, and a claim of index 0 in that term.
//!
//! The identity of a data directory has 20 bytes: version 1, restored 1, reserved 2, node 8,
//! incarnation 8. *Restored* is 1 if a backup was restored into the directory, else 0. Such a node
//! can only bootstrap a cluster with its restored state.
