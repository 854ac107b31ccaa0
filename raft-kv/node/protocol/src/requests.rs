//! The encodings of commands, requests and responses.
//!
//! The format version of a command, and the cluster version that it needs, are at the same place in
//! every version.

use bytes::{BufMut, Bytes};

use super::buffer::{Chunks, Reader};
use super::packed::{append, pack, unpack};
use super::{DecodeError, Encoded, KEY_VALUES_MAX, LIST_MAX, VERSION, buffer};
use crate::api::{Command, Custom, Header, Operation, Request, Response, SessionId};

/// The size of a command's header: the format version and the cluster version.
const COMMAND_HEADER_BYTES: usize = 3;

/// The second byte of a request. A command follows, encoded as in the log.
const WRITE: u8 = 0;
/// The second byte of any other request.
const OTHER: u8 = 1;
/// A command of another state machine than the store follows, exactly as the log holds it.
const CUSTOM: u8 = 2;

/// The header of a command, which is the same in all versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommandHeader {
    /// The version of the command's format.
    pub format: u8,
    /// The lowest cluster version in which it may be applied.
    pub cluster_version: u16,
}

/// The numbers that make a retry of a command safe: see [`Command`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Numbers {
    pub(crate) session: SessionId,
    pub(crate) sequence: u64,
    pub(crate) first_outstanding: u64,
}

/// A command of a session, and the user who sent it. The user is empty for clients without TLS, and
/// for what leaders propose by themselves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sender<'a> {
    pub(crate) numbers: Numbers,
    pub(crate) user: &'a [u8],
}

/// The fields of a [`Command`] before the operation, and whether there is one.
type Front<'a> = (u64, u64, u64, &'a [u8], bool);

fn pack_command(mut out: Vec<u8>, command: &Command) -> Vec<Bytes> {
    out.put_u8(VERSION);
    let needs = command.operation.as_ref();
    // Commands about sessions exist since version 1.
    out.put_u16_le(needs.map_or(1, Operation::cluster_version));
    let Some(Operation::Custom(custom)) = &command.operation else {
        return pack(out, command);
    };
    let front: Front<'_> = (
        command.session,
        command.sequence,
        command.first_outstanding,
        &command.principal,
        true,
    );
    let mut chunks = Chunks::begin(append(out, &front));
    chunks.add(&custom.command);
    chunks.finish()
}

/// Encodes a command as the log holds it.
#[must_use]
pub fn encode_command(command: &Command) -> Bytes {
    let mut chunks = pack_command(buffer::open(), command);
    match chunks.len() {
        1 => chunks.swap_remove(0),
        _ => chunks.concat().into(),
    }
}

/// Reads the header of a command. The rest may be of a newer release.
///
/// # Errors
/// [`DecodeError::Truncated`].
pub fn command_header(bytes: &[u8]) -> Result<CommandHeader, DecodeError> {
    match bytes {
        [format, low, high, ..] => Ok(CommandHeader {
            format: *format,
            cluster_version: u16::from_le_bytes([*low, *high]),
        }),
        _ => Err(DecodeError::Truncated { what: "command" }),
    }
}

/// Decodes a command that an entry of the log holds. Its byte strings are slices of it.
///
/// # Errors
/// What is wrong with the bytes. [`validate_command`](crate::validate_command) checks
/// the limits of keys and values.
pub fn decode_command(bytes: Bytes) -> Result<Command, DecodeError> {
    let what = "command";
    let mut reader = Reader::new(what, bytes)?;
    let _cluster_version = reader.u16()?;
    unpack(what, &reader.rest_taken(), LIST_MAX)
}

/// Decodes a command of another state machine than the store.
///
/// # Errors
/// What is wrong with the bytes before the state machine's own.
pub fn decode_custom(bytes: &Bytes) -> Result<Command, DecodeError> {
    let what = "command";
    let version = Reader::new(what, bytes.clone())?.u16()?;
    let (Sender { numbers, user }, command) = split_command(bytes)?;
    let detail = "a custom command without content";
    let command = command.ok_or(DecodeError::Malformed { what, detail })?;
    Ok(Command {
        session: numbers.session,
        sequence: numbers.sequence,
        first_outstanding: numbers.first_outstanding,
        principal: bytes.slice_ref(user),
        operation: Some(Operation::Custom(Custom { version, command })),
    })
}

/// Splits a command into its sender and the operation, which is for the state machine. Without an
/// operation, it is about the session.
///
/// # Errors
/// What is wrong with the bytes.
pub fn split_command(command: &Bytes) -> Result<(Sender<'_>, Option<Bytes>), DecodeError> {
    let what = "command";
    let packed = command.get(COMMAND_HEADER_BYTES..);
    let packed = packed.ok_or(DecodeError::Truncated { what })?;
    // The operation stays encoded, because only the state machine knows its format.
    let (front, rest) = postcard::take_from_bytes::<Front<'_>>(packed)
        .map_err(|_| DecodeError::Truncated { what })?;
    let (session, sequence, first_outstanding, user, has_operation) = front;
    let numbers = Numbers {
        session,
        sequence,
        first_outstanding,
    };
    let sender = Sender { numbers, user };
    match (has_operation, rest.len()) {
        (true, _) => Ok((sender, Some(command.slice_ref(rest)))),
        (false, 0) => Ok((sender, None)),
        (false, bytes) => Err(DecodeError::Remainder { what, bytes }),
    }
}

/// Finds the operation in a command without checking anything, for prefetching.
pub(crate) fn operation_in(command: &[u8]) -> Option<&[u8]> {
    let (front, rest) =
        postcard::take_from_bytes::<Front<'_>>(command.get(COMMAND_HEADER_BYTES..)?).ok()?;
    front.4.then_some(rest)
}

/// Encodes a command for an operation that the leader itself proposes, for the cluster version in
/// force.
pub(crate) fn own_command(cluster_version: u16, operation: &Bytes) -> Bytes {
    let front: Front<'_> = (0, 0, 0, &[], true);
    let mut out = buffer::open();
    out.put_u8(VERSION);
    out.put_u16_le(cluster_version);
    let mut out = append(out, &front);
    out.extend_from_slice(operation);
    buffer::seal(out)
}

/// Finds the key that an operation puts, without decoding the rest.
pub(crate) fn key_put(operation: &[u8]) -> Option<&[u8]> {
    const PUT: u32 = 0;
    // An operation begins with its number, and a put with its key.
    let (begin, _) = postcard::take_from_bytes::<(u32, &[u8])>(operation).ok()?;
    (begin.0 == PUT).then_some(begin.1)
}

/// The number of conditions of a put, without decoding them. None for other operations.
pub(crate) fn put_condition_count(operation: &[u8]) -> Option<usize> {
    /// The number of the operation, then the fields of a put, then the length of the list.
    type Begin<'a> = (u32, &'a [u8], &'a [u8], u64, [bool; 3], usize);
    key_put(operation)?;
    let (begin, _) = postcard::take_from_bytes::<Begin<'_>>(operation).ok()?;
    Some(begin.5)
}

/// Encodes a request as a frame's body, in chunks: byte strings of 1 KiB and more are shared, not
/// copied.
#[must_use]
pub fn encode_request(request: &Request) -> Vec<Bytes> {
    let mut out = buffer::open();
    out.put_u8(VERSION);
    // Encoded as in the log, so that the leader can append these bytes unchanged.
    if let Request::Write(command) = request {
        out.put_u8(match command.operation {
            Some(Operation::Custom(_)) => CUSTOM,
            _ => WRITE,
        });
        return pack_command(out, command);
    }
    out.put_u8(OTHER);
    pack(out, request)
}

/// Whether a request's body has a command for the log.
pub fn is_write(body: &[u8]) -> bool {
    matches!(body.get(1), Some(&(WRITE | CUSTOM)))
}

/// The command in the body of a [`Request::Write`], as the client encoded it: the log holds the
/// same bytes.
#[must_use]
pub fn command_in(body: &Bytes) -> Bytes {
    body.slice(2.min(body.len())..)
}

/// Decodes the request in a frame's body. Its byte strings are slices of it.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_request(body: Bytes) -> Result<Request, DecodeError> {
    let what = "request";
    let mut reader = Reader::new(what, body)?;
    let kind = reader.u8()?;
    let rest = reader.rest_taken();
    match kind {
        WRITE => decode_command(rest).map(Request::Write),
        CUSTOM => decode_custom(&rest).map(Request::Write),
        OTHER => match unpack(what, &rest, LIST_MAX)? {
            // The log needs the command's header.
            Request::Write(_) => Err(DecodeError::Malformed {
                what,
                detail: "a command without its header",
            }),
            request => Ok(request),
        },
        kind => Err(DecodeError::UnknownKind { what, kind }),
    }
}

/// Encodes a response as a frame's body, in chunks: byte strings of 1 KiB and more are shared, not
/// copied.
#[must_use]
pub fn encode_response(response: &Response) -> Vec<Bytes> {
    let mut out = buffer::open();
    out.put_u8(VERSION);
    pack(out, response)
}

/// Encodes the response to a command whose reply is encoded already: the same bytes as
/// [`encode_response`] gives.
pub fn encode_applied(header: &Header, reply: &Encoded) -> Vec<Bytes> {
    /// The numbers of [`Ok`] and of [`Reply::Command`](crate::api::Reply::Command).
    const BODY: (u32, u32) = (0, 0);
    let mut out = buffer::open();
    out.put_u8(VERSION);
    let mut chunks = Chunks::begin(append(out, &(header, BODY)));
    reply.chunks().for_each(|chunk| chunks.add(chunk));
    chunks.finish()
}

/// Decodes the response in a frame's body. Its byte strings are slices of it.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_response(body: Bytes) -> Result<Response, DecodeError> {
    let what = "response";
    unpack(what, &Reader::new(what, body)?.rest_taken(), KEY_VALUES_MAX)
}
