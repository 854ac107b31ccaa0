//! Writes protobuf responses as JSON documents, chunk by chunk. So a large response needs no memory
//! for all of its JSON, and other connections can run between the chunks.

use std::io::Write;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, Bytes};
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// Incrementally writes a protobuf message, which this process has encoded, as a JSON object.
#[derive(Default)]
pub(crate) struct JsonDocument {
    /// The stack of unfinished messages: the outer one, and the nested ones that have begun.
    open_messages: Vec<PartlyWrittenMessage>,
    /// Whether further fields of the message will be added.
    expects_more_fields: bool,
}

/// A protobuf message whose JSON object is not yet closed.
struct PartlyWrittenMessage {
    descriptor: MessageDescriptor,
    remaining_fields: Bytes,
    /// The field that was written last.
    last_field: Option<FieldDescriptor>,
}

impl JsonDocument {
    pub(crate) fn new(descriptor: MessageDescriptor, message: Bytes) -> Self {
        let mut document = Self::default();
        document.begin_message(descriptor, message);
        document
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.open_messages.is_empty()
    }

    /// Marks this document as a message that continues with [`add_fields`](Self::add_fields).
    pub(crate) fn expecting_more_fields(self) -> Self {
        Self {
            expects_more_fields: true,
            ..self
        }
    }

    /// Whether all fields so far are written, and more have to be added.
    pub(crate) fn needs_fields(&self) -> bool {
        self.expects_more_fields
            && matches!(&*self.open_messages, [message] if message.remaining_fields.is_empty())
    }

    /// Supplies the next whole fields of the message. `None` ends the message.
    pub(crate) fn add_fields(&mut self, fields: Option<Bytes>) {
        self.expects_more_fields = fields.is_some();
        if let Some(message) = self.open_messages.first_mut() {
            message.remaining_fields = fields.unwrap_or_default();
        }
    }

    /// Writes the next fields, until `out` has `length` bytes or no field is left.
    pub(crate) fn write(&mut self, out: &mut Vec<u8>, length: usize) {
        while out.len() < length && !self.is_complete() && !self.needs_fields() {
            if self.write_next_field(out).is_none() {
                // End the document after a decoding error. None is expected, because this process
                // has encoded the message.
                self.open_messages.clear();
            }
        }
    }

    fn begin_message(&mut self, descriptor: MessageDescriptor, remaining_fields: Bytes) {
        self.open_messages.push(PartlyWrittenMessage {
            descriptor,
            remaining_fields,
            last_field: None,
        });
    }

    /// Writes the next field, or the end of a message.
    fn write_next_field(&mut self, out: &mut Vec<u8>) -> Option<()> {
        let open = self.open_messages.last_mut()?;
        let is_in_list = open
            .last_field
            .as_ref()
            .is_some_and(FieldDescriptor::is_list);
        if open.remaining_fields.is_empty() {
            // A message without fields has not written its first brace yet.
            out.extend_from_slice(match (&open.last_field, is_in_list) {
                (None, _) => b"{}",
                (_, true) => b"]}",
                (_, false) => b"}",
            });
            self.open_messages.pop();
            return Some(());
        }

        let (number, _) = decode_key(&mut open.remaining_fields).ok()?;
        // The elements of a list follow each other, so the last field tells whether the list goes
        // on.
        match &open.last_field {
            Some(last) if is_in_list && last.number() == number => out.push(b','),
            last => {
                out.extend_from_slice(match (last, is_in_list) {
                    (None, _) => b"{\"",
                    (_, true) => b"],\"",
                    (_, false) => b",\"",
                });
                let field = open.descriptor.get_field(number)?;
                out.extend_from_slice(field.name().as_bytes());
                out.extend_from_slice(if field.is_list() { b"\":[" } else { b"\":" });
                open.last_field = Some(field);
            }
        }

        let kind = open.last_field.as_ref()?.kind();
        // For length-delimited fields, the varint is the length.
        let value = decode_varint(&mut open.remaining_fields).ok()?;
        let mut take_payload = || {
            let length = usize::try_from(value).ok()?;
            (length <= open.remaining_fields.remaining())
                .then(|| open.remaining_fields.split_to(length))
        };

        match kind {
            Kind::Message(kind) => {
                let message = take_payload()?;
                self.begin_message(kind, message);
            }
            Kind::Bytes => write!(out, "\"{}\"", BASE64_STANDARD.encode(take_payload()?)).ok()?,
            Kind::String => {
                serde_json::to_writer(out, str::from_utf8(&take_payload()?).ok()?).ok()?;
            }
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
