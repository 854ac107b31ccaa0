//! Writes protobuf responses as JSON documents, chunk by chunk. So a large response needs no memory
//! for all of its JSON, and other connections can run between the chunks.

use std::io::Write;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, Bytes};
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// Incrementally writes a protobuf message, which this process has encoded, as a JSON object.
#[derive(Default)]
pub(crate) struct Document {
    /// The stack of unfinished messages: the outer one, and the nested ones that have begun.
    open: Vec<Open>,
    /// Whether further fields of the message will be added.
    is_continued: bool,
}

/// A protobuf message whose JSON object is not yet closed.
struct Open {
    kind: MessageDescriptor,
    left: Bytes,
    /// The field that was written last.
    last: Option<FieldDescriptor>,
}

impl Document {
    pub(crate) fn new(kind: MessageDescriptor, message: Bytes) -> Self {
        let mut document = Self::default();
        document.begin(kind, message);
        document
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.open.is_empty()
    }

    /// Marks this document as a message that continues with [`add_fields`](Self::add_fields).
    pub(crate) fn continued(self) -> Self {
        Self {
            is_continued: true,
            ..self
        }
    }

    /// Whether all fields so far are written, and more have to be added.
    pub(crate) fn needs_fields(&self) -> bool {
        self.is_continued && matches!(&*self.open, [message] if message.left.is_empty())
    }

    /// Supplies the next whole fields of the message. `None` ends the message.
    pub(crate) fn add_fields(&mut self, fields: Option<Bytes>) {
        self.is_continued = fields.is_some();
        if let Some(message) = self.open.first_mut() {
            message.left = fields.unwrap_or_default();
        }
    }

    /// Writes the next fields, until `out` has `length` bytes or no field is left.
    pub(crate) fn write(&mut self, out: &mut Vec<u8>, length: usize) {
        while out.len() < length && !self.is_complete() && !self.needs_fields() {
            if self.write_next(out).is_none() {
                // Decoding cannot fail, because this process has encoded the message.
                self.open.clear();
            }
        }
    }

    fn begin(&mut self, kind: MessageDescriptor, left: Bytes) {
        self.open.push(Open {
            kind,
            left,
            last: None,
        });
    }

    /// Writes the next field, or the end of a message.
    fn write_next(&mut self, out: &mut Vec<u8>) -> Option<()> {
        let open = self.open.last_mut()?;
        let is_in_list = open.last.as_ref().is_some_and(FieldDescriptor::is_list);
        if open.left.is_empty() {
            // A message without fields has not written its first brace yet.
            out.extend_from_slice(match (&open.last, is_in_list) {
                (None, _) => b"{}",
                (_, true) => b"]}",
                (_, false) => b"}",
            });
            self.open.pop();
            return Some(());
        }

        let (number, _) = decode_key(&mut open.left).ok()?;
        // The elements of a list follow each other, so the last field tells whether the list goes
        // on.
        match &open.last {
            Some(last) if is_in_list && last.number() == number => out.push(b','),
            last => {
                out.extend_from_slice(match (last, is_in_list) {
                    (None, _) => b"{\"",
                    (_, true) => b"],\"",
                    (_, false) => b",\"",
                });
                let field = open.kind.get_field(number)?;
                out.extend_from_slice(field.name().as_bytes());
                out.extend_from_slice(if field.is_list() { b"\":[" } else { b"\":" });
                open.last = Some(field);
            }
        }

        let kind = open.last.as_ref()?.kind();
        // For length-delimited fields, the varint is the length.
        let value = decode_varint(&mut open.left).ok()?;
        let mut text = || {
            let length = usize::try_from(value).ok()?;
            (length <= open.left.remaining()).then(|| open.left.split_to(length))
        };

        match kind {
            Kind::Message(kind) => {
                let message = text()?;
                self.begin(kind, message);
            }
            Kind::Bytes => write!(out, "\"{}\"", BASE64_STANDARD.encode(text()?)).ok()?,
            Kind::String => serde_json::to_writer(out, str::from_utf8(&text()?).ok()?).ok()?,
            Kind::Bool => out.extend_from_slice(if value == 0 { b"false" } else { b"true" }),
            Kind::Enum(names) => {
                let name = names.get_value(i32::try_from(value).ok()?)?;
                write!(out, "\"{}\"", name.name()).ok()?;
            }
            // The JSON mapping of protobuf has 64-bit integers as strings, because JavaScript
            // rounds them.
            Kind::Int64 => write!(out, "\"{}\"", value.cast_signed()).ok()?,
            Kind::Uint64 => write!(out, "\"{value}\"").ok()?,
            Kind::Uint32 => write!(out, "{value}").ok()?,
            // The API has no fields of other types.
            _ => return None,
        }
        Some(())
    }
}
