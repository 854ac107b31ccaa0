//! Reads the text files that people write: UTF-8 with or without a byte order mark, up to a limit.
//!
//! No other encoding is guessed, and no error quotes the file, which may hold a secret. The errors
//! call the file "it", so that the caller can put its name before them.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::path::Path;

use raft_node_protocol::bytes_text;
use unicode_bom::Bom;

/// The maximum size of a file with settings, addresses or a token.
const SETTINGS_BYTES_MAX: usize = 1 << 20;

/// Reads a file with settings, addresses or a token.
///
/// # Errors
/// See [`read_text`].
pub fn read(path: &Path) -> io::Result<String> {
    read_text(File::open(path)?, SETTINGS_BYTES_MAX)
}

/// Reads a text to its end, without its byte order mark.
///
/// # Errors
/// Those of [`read_bytes`], or [`ErrorKind::InvalidData`] if the text is not UTF-8.
pub fn read_text(source: impl Read, bytes_max: usize) -> io::Result<String> {
    let content = read_bytes(source, bytes_max)?;
    match str::from_utf8(strip_byte_order_mark(&content)?) {
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(encoding_error("not UTF-8")),
    }
}

/// Reads all bytes of `source` unchanged.
///
/// # Errors
/// Those of `source`, or [`ErrorKind::FileTooLarge`] as soon as it exceeds `bytes_max`.
pub fn read_bytes(source: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    // Read one byte more than the limit, because a pipe or a device has no size to check.
    source
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut content)?;

    if content.len() > bytes_max {
        let message = format!("it is larger than {}", bytes_text(bytes_max as u64));
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(content)
}

/// Returns the start of a text without the byte order mark of UTF-8.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the text has the mark of UTF-16 or UTF-32.
pub fn strip_byte_order_mark(start: &[u8]) -> io::Result<&[u8]> {
    match Bom::from(start) {
        mark @ Bom::Utf8 => Ok(start.split_at(mark.len()).1),
        Bom::Utf16Le | Bom::Utf16Be => Err(encoding_error("UTF-16")),
        Bom::Utf32Le | Bom::Utf32Be => Err(encoding_error("UTF-32")),
        _ => Ok(start),
    }
}

fn encoding_error(encoding: &str) -> io::Error {
    let message = format!("it is {encoding}; save it as UTF-8");
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Names the line and the column at which `span`, a range of bytes in `text`, begins.
#[must_use]
pub fn describe_position(text: &str, span: Option<Range<usize>>) -> String {
    let start = span.map_or(0, |span| span.start);
    let before = text.get(..start).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    format!("line {line}, column {column}")
}
