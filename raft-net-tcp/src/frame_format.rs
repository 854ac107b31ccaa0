//! Specifies the wire format of connections, in enough detail for another implementation. It does
//! not specify the *bodies* of a node's frames, which belong to the caller's protocol: see
//! `raft-kv/node/protocol/src/wire_format.rs`.
//!
//! All numbers are unsigned and little-endian. `CRC32C` is the Castagnoli polynomial, reflected,
//! with initial value and final XOR of all ones; CRC32C of `123456789` is `0xE3069283`, of nothing
//! `0`.
//!
//! # A connection
//!
//! 1. The dialer connects, and sends the *preamble* and a HELLO frame. Then it waits.
//! 2. The acceptor responds with the preamble and a HELLO or CLOSE frame. After HELLO the
//!    connection is open, and after CLOSE it is over.
//! 3. The dialer checks the response. If it rejects the connection, it sends CLOSE.
//! 4. Both sides send frames at any time. A side that has sent nothing for a while sends PING.
//! 5. The side that ends the connection sends CLOSE as the last frame and closes its writing half.
//!    It continues reading until the other side has closed too, or until a timeout. (Closing a
//!    socket with unread bytes would reset the connection, and the other side might never see the
//!    CLOSE.)
//!
//! Both sides have a deadline from the first byte to HELLO (10 s by default). An acceptor that has
//! received nothing valid sends nothing, because the other side may not speak this protocol.
//!
//! # Preamble
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 7 | ASCII `rafttcp` |
//! | 7 | 1 | framing version: 1 |
//!
//! The receiver closes the connection at the first byte that differs.
//!
//! # Other protocols of the port
//!
//! The first byte of a connection decides:
//!
//! | first byte | protocol |
//! |---|---|
//! | `r` | frames |
//! | `A` to `Z` | HTTP |
//! | `0x16` | TLS. Inside it, ALPN decides: "raft-kv/1" is for frames, everything else is HTTP |
//!
//! A node with certificates rejects the first two, and a node without certificates rejects the
//! last. Both say so in words: in a CLOSE frame, which a dialer with TLS recognizes by its first
//! byte, or in an HTTP response with status 400. While authentication is enabled, no node accepts
//! frames without TLS.
//!
//! With TLS, the dialer asks for the server name `2.node.raft-kv.internal` if it wants node 2, and
//! for `node.raft-kv.internal` if it accepts any node. The acceptor closes the connection if the
//! HELLO has the role of a node and the certificate is not valid for the name of that node.
//!
//! # Frame
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 4 | length of the body, *n* |
//! | 4 | 1 | kind |
//! | 5 | 3 | reserved, zero |
//! | 8 | 8 | request id |
//! | 16 | 4 | CRC32C of the body |
//! | 20 | 4 | CRC32C of bytes 0 to 19 |
//! | 24 | *n* | body |
//!
//! A receiver makes these checks in this order: the checksum of the header; the reserved bytes; *n*
//! against the limit; the checksum of the body when it has arrived. It closes the connection at the
//! first failure. It allocates nothing for *n* before the check, and afterwards at most twice the
//! size of what has arrived, or 64 KiB.
//!
//! A response repeats the request id of its request. A frame that is neither a request nor a
//! response may have any id.
//!
//! Kinds `0x00` to `0xEF` belong to the caller. The other kinds are:
//!
//! | kind | name | body |
//! |---|---|---|
//! | `0xF0` | HELLO | see below; only as the first frame |
//! | `0xF1` | CLOSE | see below; the last frame |
//! | `0xF2` | PING | empty; asks for no response |
//!
//! Their request id is 0 and is ignored. Their bodies have at most 4676 bytes. A receiver closes
//! the connection at any other kind from `0xF0` on.
//!
//! # HELLO
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 2 | oldest supported version of the caller's protocol |
//! | 2 | 2 | newest version; not less than the oldest |
//! | 4 | 1 | role: 1 peer, 2 peer for bulk data, 3 client |
//! | 5 | 1 | flags: bit 0 = the expected node is given; bit 1 = the sender discards all frames of the caller; the others are zero, and ignored |
//! | 6 | 2 | length of the application blob, *a*, at most 4096 |
//! | 8 | 16 | cluster; all zero if not known yet |
//! | 24 | 8 | node |
//! | 32 | 8 | incarnation |
//! | 40 | 8 | boot |
//! | 48 | 8 | the expected node, or 0 |
//! | 56 | 4 | largest body that the sender of this HELLO accepts |
//! | 60 | 4 | milliseconds of silence after which it closes the connection |
//! | 64 | 4 | reserved, zero; ignored |
//! | 68 | *a* | application blob: opaque |
//! | 68+*a* | any | ignored: reserved for later versions |
//!
//! - The dialer chooses the role, and the acceptor repeats it. It determines limits and timeouts.
//! - The connection uses the lower of the two newest versions. If one side does not support it, the
//!   connection is rejected.
//! - A dialer can name the node that it expects. If another node responds, both the acceptor and
//!   the dialer reject the connection.
//! - Neither side sends a larger body than the other side accepts.
//! - Each side sends at least three frames within the silence limit of the other side, PING if
//!   there is nothing else. It may limit them to ten within its own ping interval.
//! - An acceptor sends PING each second for a while if it has not answered a client's last frame.
//! - An acceptor closes the connection of a client that sends more than ten PINGs per second on
//!   average.
//!
//! # CLOSE
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 2 | code |
//! | 2 | | fields of that code; bytes after them are ignored |
//!
//! In the table, "we" is the side that sends the CLOSE frame.
//!
//! | code | meaning | fields |
//! |---|---|---|
//! | 0 | we no longer need the connection | |
//! | 1 | no common version | our oldest u16, our newest u16 |
//! | 2 | another cluster | our cluster, 16 bytes |
//! | 3 | another node than expected | expected u64, actual u64 |
//! | 4 | a higher boot of this node is connected | that boot u64 |
//! | 5 | too many connections of the role | role u8 |
//! | 6 | the first frame was no valid HELLO | |
//! | 7 | the handshake took too long | |
//! | 8 | a corrupt frame arrived | |
//! | 9 | a body was too large | our limit u32 |
//! | 10 | a kind that is not allowed at that point | kind u8 |
//! | 11 | nothing received for too long | |
//! | 12 | the other side did not read for too long | |
//! | 13 | only connections with TLS are accepted | |
//! | 14 | there is no TLS here | |
//! | 15 | the certificate is not for the node in the HELLO | UTF-8 text of at most 512 bytes |
//! | 256 | a reason from the caller | code u16, then UTF-8 text of at most 512 bytes |
//!
//! An unknown code or missing fields are not an error. The connection is over anyway, with an
//! unknown reason. Text is shown without control characters.
//!
//! # Examples
//!
//! Node 1 dials and expects node 2. It supports versions 1 to 3, and its blob is `addr`:
//!
//! ```text
//! 72616674746370 01                                  preamble
//! 48000000 f0 000000 0000000000000000 268d58e4 3c44d3df     72 bytes, HELLO
//! 0100 0300 01 01 0400                               versions, role, flags, blob length
//! 000102030405060708090a0b0c0d0e0f                   cluster
//! 0100000000000000 a100000000000000 0700000000000000 node, incarnation, boot
//! 0200000000000000 00008000 f4010000 00000000        expected node, 8 MiB, 500 ms, reserved
//! 61646472                                           blob
//! ```
//!
//! An acceptor that supports versions 4 and 5 rejects it:
//!
//! ```text
//! 72616674746370 01
//! 06000000 f1 000000 0000000000000000 cbdf109e 81eab632     6 bytes, CLOSE
//! 0100 0400 0500                                     no common version; 4 to 5
//! ```
//!
//! A frame of kind 7 with the body `a body`, and a PING:
//!
//! ```text
//! 06000000 07 000000 0807060504030201 356d1a46 824d6c01 6120626f6479
//! 00000000 f2 000000 0000000000000000 00000000 f6a5f28e
//! ```
//!
//! `raft-net-tcp/tests/sans_io_connection.rs` tests the same bytes.
//!
//! # Versions
//!
//! Three things have independent versions:
//!
//! - **The framing** (this page) has its version in the preamble. Preamble, frame header, the fixed
//!   part of HELLO and CLOSE never change within a version. HELLO may get new fields after the
//!   blob, if old readers can ignore them. New CLOSE codes and new kinds from `0xF3` on may be
//!   added, but a new kind is sent only to a side whose HELLO shows that it supports it. Any other
//!   change is a new framing version. A build that supports two of them dials with the newer one,
//!   and falls back when the other side hangs up.
//! - **The caller's protocol** is negotiated in HELLO for each connection. To allow upgrades node
//!   by node, each release also supports the versions of the previous one.
//! - **Stored data** (log, snapshots) has its own versions, which this page does not cover.
//!
//! # Channels
//!
//! Both sides may agree, in their application bytes, that a connection carries *channels*. The
//! request id of each frame is then the number of a channel, which the dialer chooses and never
//! uses again.
//!
//! | kind | name | body |
//! |---|---|---|
//! | 1 | open | the application bytes of the channel's hello; there is no response |
//! | 2 | data | kind `u8`; request id `u64`; the body of the channel's frame |
//! | 3 | credit | `u64`: how many further bytes the receiver has taken |
//! | 4 | close | as in CLOSE |
//!
//! A channel's frame counts as its body and 24 bytes. While 1 MiB has no credit, a side sends no
//! data, except for the last frames before it closes the channel.
