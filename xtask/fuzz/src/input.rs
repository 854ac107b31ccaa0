//! Helpers that split and join fuzz inputs, for several parsers.

use std::io::Write;

use raft_core::LogId;
use raft_log::advanced::SnapshotEncoder;

/// Separates the messages in an input. Unlike a length, it stays valid when the fuzzer inserts or
/// removes bytes.
const SEPARATOR: &[u8] = b"~~~";
/// The most messages in one input. More would only make the input slow.
const PARTS_MAX: usize = 32;

/// Makes one input of several messages.
pub(crate) fn join(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let parts = parts.into_iter().map(|part| part.as_ref().to_vec());
    Vec::from_iter(parts).join(SEPARATOR)
}

/// The reverse of [`join`].
pub(crate) fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while parts.len() < PARTS_MAX
        && let Some((part, rest)) = split_once(input, SEPARATOR)
    {
        parts.push(part);
        input = rest;
    }

    parts.push(input);
    parts
}

/// The bytes before and after the first `mark`.
pub(crate) fn split_once<'a>(input: &'a [u8], mark: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = input
        .windows(mark.len())
        .position(|window| window == mark)?;
    Some((&input[..at], &input[at + mark.len()..]))
}

/// Builds an input whose prefix selects one of several alternatives, followed by `bytes`.
pub(crate) fn numbered(number: usize, bytes: &[u8]) -> Vec<u8> {
    [&u16::try_from(number).unwrap().to_le_bytes(), bytes].concat()
}

/// The reverse of [`numbered`].
pub(crate) fn split_number(input: &[u8]) -> Option<(usize, &[u8])> {
    let (number, bytes) = input.split_first_chunk()?;
    Some((u16::from_le_bytes(*number).into(), bytes))
}

pub(crate) fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|&text| text.into()).collect()
}

/// Copies as much as fits.
pub(crate) fn overwrite(old: &mut [u8], new: &[u8]) {
    let length = old.len().min(new.len());
    old[..length].copy_from_slice(&new[..length]);
}

/// A snapshot file with correct checksums. None if no snapshot can end at this entry.
pub(crate) fn snapshot_file(last: LogId, payload: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = SnapshotEncoder::new(last.index.0, last.term.0, Vec::new()).ok()?;
    encoder.write_all(payload).unwrap();
    Some(encoder.finish().unwrap().1)
}
