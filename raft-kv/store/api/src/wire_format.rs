//! The wire format of the key-value store's commands, requests and responses. The id of its
//! protocol is 1. `raft-kv/node/protocol/src/wire_format.rs` has the rules for all encodings, and
//! explains *packed*. The golden bytes of every type are in `raft-kv/store/api/tests/wire/`.
//!
//! # Operation
//!
//! The operation of a command is packed:
//!
//! | variant | operation | fields |
//! |---|---|---|
//! | 0 | put | a put; conditions |
//! | 1 | delete | a delete; conditions |
//! | 2 | transaction | conditions; steps if all of them hold; steps if not |
//! | 3 | grant a lease | time to live in milliseconds `u64`; lease `u64`, a random number from 1 to 2⁶³ − 1 |
//! | 4 | revoke a lease | lease `u64` |
//! | 5 | leases expire, only from a leader and without a session | list of leases `u64`; the log index until which they were granted `u64` |
//! | 6 | compact | revision `u64` |
//! | 7 | set cluster version, only from a leader | version `u16`, the leader's release: text of at most 64 bytes, which an older node names as the release to start |
//! | 8 | replace the access document, only from `admin` | the version of the document that it replaces `u64`; the document: bytes |
//! | 9 | record the remaining times of leases, only from a leader and without a session | list of lease and remaining time in milliseconds (`u64` each), ascending by lease; the log index until which they were granted `u64` |
//! | 10 | raise or disarm an alarm | member `u64`; 0 NOSPACE, 1 CORRUPT; raised `bool` |
//! | 11 | the store is full, only from a leader and without a session | the leader's limit on the size of the data `u64`; the size at which the rejected write would fit `u64` |
//!
//! All of them need cluster version 1. These parts occur in them:
//!
//! | part | fields |
//! |---|---|
//! | put | key: bytes, value: bytes, lease `u64`, keep value `bool`, keep lease `bool`, want previous `bool` |
//! | delete | keys, want previous `bool` |
//! | condition | keys, a range only in a transaction; relation: 0 equal, 1 not equal, 2 less, 3 greater; field: 0 value: bytes, 1 create revision, 2 mod revision, 3 version, 4 lease, 5 last change (only in a transaction): `u64` each |
//! | step | 0 put; 1 delete; 2 get: a query; 3 a transaction |
//! | keys | 0 key: bytes; 1 prefix: bytes; 2 range: from bytes, to `Option` of bytes |
//! | query | keys; limit `u64`, 0 for none; keys only `bool`; count only `bool`; field to sort by: 0 key, 1 create revision, 2 mod revision, 3 version, 4 value; descending `bool`; lowest and highest create revision, lowest and highest mod revision: `u64` each, 0 for no bound; revision `u64`, where 0 is the newest |
//!
//! A command has at most 256 conditions, and so does each transaction in it. Each branch of a
//! transaction has at most 128 steps. Transactions are nested at most 8 deep. A command sorts or
//! filters at most 10,000 keys. A lease has at most 100,000 keys. In total, a command has at most
//! 10,240 conditions and steps, and a read 4,096.
//!
//! A command deletes at most 100,000 keys if cluster version 1 is in force when it is applied, and
//! at most 500,000 from version 2 on. The two versions differ in nothing else.
//!
//! ## Access document
//!
//! The users and their permissions are a packed struct of at most 1 MiB. It is also in the
//! snapshots of the store. Maps and sets are lists in ascending order.
//!
//! | field | type |
//! |---|---|
//! | authentication is enabled | `bool` |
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
//! A request of kind 2 is one of these:
//!
//! | variant | request | fields |
//! |---|---|---|
//! | 0 | read | query; freshness; least applied index `u64` |
//! | 1 | a query of leases | 0 a lease: lease `u64`, after: bytes; 1 leases: after `u64`, limit `u64`; 2 keep alive: lease `u64` |
//! | 2 | watch | keys; from revision `u64`, where 0 means the next change; want previous `bool` |
//! | 3 | end a watch | the number of the frame that began it `u64` |
//! | 4 | the access document | |
//! | 5 | the progress of a watch, which sends it when the node has applied a revision | the number of the frame that began it `u64`; revision `u64` |
//! | 6 | a transaction that only reads, without a log entry | the transaction, as in a command; freshness; least applied index `u64` |
//! | 7 | since protocol 4: a watch that may leave out the revisions that concern no key with a create revision in a range | the fields of a watch; lowest create revision `u64`; highest `u64` |
//! | 8 | since protocol 5: a watch that may leave out the events of its first revision before the event of a key | the fields of a watch; the key: bytes |
//!
//! The freshness is one of these variants, without fields:
//!
//! | variant | the read is | a follower |
//! |---|---|---|
//! | 0 | linearizable | names the leader |
//! | 1 | stale | responds from its current state |
//! | 2 | linearizable | responds when it has applied the leader's commit index; rejects the read soon if it lags |
//! | 3 | linearizable | as for variant 2, but waits for up to an election timeout |
//!
//! A follower may not know a new permission yet, or may have a shorter history. So after any error
//! for variant 2, a client should ask the leader.
//!
//! A watch gets many responses with its own request id, until one of them is an error or says that
//! the watch has ended. The first response is an error or says that the watch has started. One
//! response may report the progress of several watches of the connection. That response has the
//! request id of the first of these watches.
//!
//! # Reply
//!
//! Reply 6 of a response is one of these:
//!
//! | variant | reply | fields |
//! |---|---|---|
//! | 0 | to a query | list of key-values, count `u64`, more `bool` |
//! | 1 | to a query of leases | 0 a lease: `Option` of lease, time to live, `Option` of time left (`u64` each, in milliseconds), list of keys, more `bool`; 1 leases: list of lease and time to live, more `bool`; 2 kept alive: time to live |
//! | 2 | to a watch | 0 changes: list of changes, unfinished `bool`; 1 progress: revision `u64`; 2 ended; 3 started; 4 progress of several watches: revision `u64`, list of request ids `u64` |
//! | 3 | the access document | version `u64`; the document: bytes; while authentication is disabled, a list of what would be rejected otherwise: the last denial, how long ago in milliseconds `u64`, how often `u64`; for how long they were counted in milliseconds `u64`; list of users with the bytes of their data `u64` |
//! | 4 | to a transaction that only reads | 0 and the fields of "transaction" below, or 1 and those of "rejected" |
//!
//! A *key-value* is key, value (bytes each), create revision, mod revision, version, lease (`u64`
//! each). A change is a revision `u64` and a list of events: 0 put: key-value, previous `Option` of
//! key-value; 1 deleted: the previous key-value. *Unfinished* means that the last change continues
//! in the next response.
//!
//! # Output
//!
//! The output of a command is packed.
//!
//! | variant | reply to a command | fields |
//! |---|---|---|
//! | 0 | the remaining times of leases are recorded | |
//! | 1 | rejected | 0 no such lease, 1 no such key, 2 too many leases, 3 a future revision, 4 the response does not fit into one reply, 5 too many keys to sort or filter, 6 forbidden: a denial, 7 the access document has another version: `u64`, 8 the new access document lacks a user: text, 9 the access document cannot be decoded, 10 too many keys to delete, 11 too many keys of the lease, 12 too many values to sort, 13 the lease exists, 14 an alarm: its kind, 15 too many alarms, 16 the new access document removes a user and keeps it: text |
//! | 2 | condition failed | current `Option` of key-value, revision `u64` |
//! | 3 | put | revision `u64`, previous `Option` of key-value |
//! | 4 | deleted | count `u64`, revision `u64`, previous: list of key-values |
//! | 5 | transaction | all conditions held `bool`, revision `u64`, list of the steps' replies |
//! | 6 | granted | lease `u64` |
//! | 7 | revoked | count `u64`, revision `u64` |
//! | 8 | compacted | oldest revision `u64`, whether this command discarded anything `bool` |
//! | 9 | cluster version | `u16` |
//! | 10 | the alarm is set | changed `bool` |
//! | 11 | the access document is replaced | its version `u64` |
//!
//! The reply of a step is 0 put: previous `Option` of key-value; 1 deleted: count `u64`, list of
//! key-values; 2 got: list of key-values, count `u64`, more `bool`; 3 transaction: its conditions
//! held `bool`, list of the steps' replies. The store encodes the reply to a command once, when it
//! applies the command. A session keeps the same bytes for retries.
//!
//! A step of a transaction sees what earlier steps have put, with the revision that the transaction
//! is going to create. If the transaction changes nothing in the end (it puts and deletes a key),
//! it creates no revision. A key-value that such a transaction returns may then have a higher
//! revision than the response, and the next write gets the same revision. A client should not use
//! this revision in a condition. The client library returns 0 instead, the revision of a missing
//! key.
//!
//! # Error
//!
//! Error 12 of a response is one of these:
//!
//! | variant | error | fields |
//! |---|---|---|
//! | 0 | not a revision that can be read | 0 compacted: oldest revision `u64`; 1 a future revision: newest revision `u64` |
//! | 1 | no such lease | |
//! | 2 | forbidden | a denial |
//! | 3 | the node has too many watches | |
//! | 4 | the user has used up its share of the data | the user's name, the bytes of its data `u64` |
//!
//! A *denial* is the user's name, and what the user asked for: 0 anything; 1 read: keys; 2 write:
//! keys; 3 use a lease `u64`; 4 revoke a lease `u64`; 5 something for admins; 6 change the access
//! document.
