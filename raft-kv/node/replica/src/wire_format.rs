//! Specifies the messages between nodes, and what a node keeps in the metadata of its log. Payloads
//! and memberships are in `raft-kv/node/machine/src/wire_format.rs`.
//! `raft-kv/node/protocol/src/wire_format.rs` has the rules for all encodings, and explains
//! *packed*. The golden bytes of every type are in `raft-kv/node/replica/tests/wire/`.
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
//! | 68 | 8 + 8 | request id: requester's boot number, number |
//! | 84 | | fields of the message |
//!
//! | message | | fields |
//! |---|---|---|
//! | 1 | PreVote request | last: index 8, term 8 |
//! | 2 | PreVote response | granted 1: 0 or 1 |
//! | 3 | RequestVote request | last: index 8, term 8; transfer 1: 1 when the leader transfers leadership to the sender |
//! | 4 | RequestVote response | granted 1: 0 or 1 |
//! | 5 | AppendEntries request | prev: index 8, term 8; commit 8; count 4 (at most 131,072); *count* rows; payloads |
//! | 6 | AppendEntries response | 0, match index 8; or 1, prev 8, hint: index 8, term 8; or 2 for a full disk, match index 8; or 3, like 1, from a node with a claim |
//! | 7 | heartbeat request | commit 8 |
//! | 8 | heartbeat response | match index 8; disk full 1: 0 or 1; clients cannot connect 1: 0 or 1; recent stalls of the log and of other disk operations, in 10 ms, 4 each; sync was measured 1: 0 or 1; microseconds of a sync 4, or 0; percent of the time waiting for a CPU 1; slowdown in percent 2 |
//! | 9 | snapshot request | last: index 8, term 8; the membership's entry: index 8, term 8; length 4; membership |
//! | 10 | timeout now | the leader is slow 1: 0 or 1; only if it is: entries per election timeout 4, transfers in a row 1 |
//! | 11 | read request | |
//! | 12 | read response | 0, then 8 zeros; or 1, index 8 |
//! | 13 | not a member | the committed membership's entry: index 8, term 8 |
//! | 14 | survey request | |
//! | 15 | survey response | last: index 8, term 8; committed: index 8, term 8; acknowledged 8; then 0 and 8 zeros, or 1 and the leader 8 |
//!
//! A row of AppendEntries has 21 bytes: index 8, term 8, kind of payload 1, length of payload 4.
//! The payloads follow the rows, in the same order and without gaps. Everything that is not payload
//! is therefore one chunk at the start.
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
//! | 4 | hello of a restored node with its clock | the restored state as in message 3; the sender's wall clock 8, in microseconds since 1970, or 0 if it is not set; then as message 1 |
//!
//! The restored state is the state that a restored cluster starts with. Nodes bootstrap a cluster
//! together only if they all have the same one, or none. A restored node sends message 4, and does
//! not bootstrap with a node that sends message 3. The restored node with the lowest id puts the
//! median of all clocks into the first membership, and the others wait for its message 2.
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
//! `raft-kv/node/replica/src/fetch/response.rs` specifies the blocks of a response, and
//! `raft-kv/node/replica/src/fetch_objects.rs` the objects. A node responds only to members.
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
//! The leader repeats its announcement, and the follower responds to each one. When the snapshot is
//! complete, the snapshot request of `raft-core` follows as an envelope.
//!
//! # Ping message
//!
//! Each voter pings the other voters and the standbys, in frames of kind 5. A message is the
//! version, 1, and one of these in packed form. All numbers are `u64`:
//!
//! | variant | | fields |
//! |---|---|---|
//! | 0 | ping | the sender's boot number, milliseconds since that boot |
//! | 1 | response | both numbers of the ping; list of at most 64 members that the sender pings: node, incarnation, milliseconds since its last response, less one interval between pings |
//!
//! A ping with an odd time is a *probe*. It travels on the connection for bulk data, behind a fetch
//! response with the boot number 2⁶⁴ − 1 and 4 KiB of zeros, which the receiver drops. In a response
//! to the leader, a member behind a slow or lossy link is silent for at least an election timeout.
//!
//! # Hash report
//!
//! Members send each other their hashes in frames of kind 6. A message is the version, 1, and these
//! fields in packed form. All numbers are `u64`, and `wire/hash_report.rs` explains them:
//!
//! - stamp; `Option` of the last stamp that was heard; wants a reply `bool`; format; run
//! - two lists of index and hash, at most 256 in all: the sums of outputs, and the states
//! - `Option` of a difference: after, first seen, last seen, `Option` of the runs, `Option` of the
//!   outvoted node
//! - copied at
//!
//! A release that computes any of these hashes in another way must send another format.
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
//! | 6 + *n* + *m* | 1 | the newest toolkit version that it supports |
//! | 7 + *n* + *m* | 8 | the process id, a random number for each start |
//!
//! A later version begins with the same fields. A reader ignores everything after them, as in the
//! handshake itself, because an older release may read it. A peer that sends less is refused, with
//! application code 8.
//!
//! The address is the advertised one, or else the one on which the node listens. If its host is
//! `0.0.0.0` or `::`, the reader takes the IP address of the connection instead. The reader never
//! dials this address. It uses it to report a node that has moved, and for its saved DNS answers.
//! The process id tells a node from a copy of its data directory. Clients read it too, so the code is
//! in `raft-kv/node/protocol/src/release.rs`.
//!
//! A restored cluster retires its predecessor in the handshake too. It connects as a client, with
//! the id of the old cluster and the blob `retire`. It rejects old nodes with application code 6.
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
//! is the only voter of its newest membership and has no claim, else 0. The metadata has the next
//! multiple of 1000 above the node's term, no vote, commit index 0, and a claim of index 0 in that
//! term.
//!
//! The identity of a data directory has 20 bytes: version 2, restored 1, kind 1, reserved 1, node
//! 8, incarnation 8. *Restored* is 1 if a backup was restored into the directory, else 0. Such a
//! node can only bootstrap a cluster with its restored state. The *kind* of state is 3 for a
//! custom state machine, 1 for the key-value store, and 2 for a database. Other kinds decode
//! too, but a node uses only a directory of its own kind.
