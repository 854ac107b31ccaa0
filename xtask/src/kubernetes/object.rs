//! The objects of the load, and their encoding.
//!
//! Like the kubelet, the load uses Protocol Buffers: with JSON, the API server would need most of
//! the machine. The field numbers are those in the `generated.proto` files of `k8s.io/api` and
//! `k8s.io/apimachinery`.

use std::collections::BTreeMap;
use std::iter;

use anyhow::{Context, Result, bail};

/// The namespace of the load.
const LOAD_NAMESPACE: &str = "load";

/// Starts every message, except the frames of a watch.
const MAGIC: &[u8] = b"k8s\0";

/// A type of object.
pub(super) struct Kind {
    pub(super) name: &'static str,
    api_version: &'static str,
    pub(super) path: &'static str,
    /// The size of an annotation that makes the object as large as a real one.
    padding_bytes: usize,
    /// Encodes the least that the API server accepts in the field after the metadata.
    spec: fn() -> Vec<u8>,
}

pub(super) const NAMESPACE: Kind = Kind {
    name: "Namespace",
    api_version: "v1",
    path: "/api/v1/namespaces",
    padding_bytes: 0,
    spec: Vec::new,
};
pub(super) const NODE: Kind = Kind {
    name: "Node",
    api_version: "v1",
    path: "/api/v1/nodes",
    padding_bytes: 4_000,
    spec: Vec::new,
};
pub(super) const LEASE: Kind = Kind {
    name: "Lease",
    api_version: "coordination.k8s.io/v1",
    path: "/apis/coordination.k8s.io/v1/namespaces/load/leases",
    padding_bytes: 200,
    spec: Vec::new,
};
pub(super) const POD: Kind = Kind {
    name: "Pod",
    api_version: "v1",
    path: "/api/v1/namespaces/load/pods",
    padding_bytes: 7_300,
    // A container with a name and an image.
    spec: || field(2, &[field(1, b"app"), field(2, b"app:1")].concat()),
};
pub(super) const EVENT: Kind = Kind {
    name: "Event",
    api_version: "v1",
    path: "/api/v1/namespaces/load/events",
    padding_bytes: 200,
    // The namespace of the object that it is about.
    spec: || field(2, LOAD_NAMESPACE.as_bytes()),
};

/// The fields of an object that the checks compare.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) name: String,
    /// The `resourceVersion`, which is the store's revision of the last change.
    pub(super) revision: u64,
    /// How often the load has updated it. An annotation holds this number.
    pub(super) updates: u64,
    /// The API server marks a Pod before it deletes it.
    pub(super) is_terminating: bool,
}

/// Objects by their names.
pub(super) type Objects = BTreeMap<String, Object>;

impl Object {
    /// An object that does not exist yet.
    pub(super) fn named(name: String) -> Object {
        Object {
            name,
            ..Object::default()
        }
    }

    /// The namespace that all [`Kind`]s use.
    pub(super) fn namespace() -> Object {
        Object::named(LOAD_NAMESPACE.to_owned())
    }

    /// Encodes a request. An update succeeds only if the stored object has the same revision.
    pub(super) fn encode(&self, kind: &Kind) -> Vec<u8> {
        let pair = |a: &str, b: &str| [field(1, a.as_bytes()), field(2, b.as_bytes())].concat();
        let mut metadata = field(1, self.name.as_bytes());
        if self.revision > 0 {
            metadata.extend(field(6, self.revision.to_string().as_bytes()));
        }

        let padding = "x".repeat(kind.padding_bytes);
        metadata.extend(field(12, &pair("padding", &padding)));
        metadata.extend(field(12, &pair("updates", &self.updates.to_string())));

        let object = [field(1, &metadata), field(2, &(kind.spec)())].concat();
        let kind = pair(kind.api_version, kind.name);
        [MAGIC, &field(1, &kind), &field(2, &object)].concat()
    }

    pub(super) fn decode(object: &[u8]) -> Result<Object> {
        let metadata = first(object, 1);
        let updates = fields(metadata, 12).find(|pair| first(pair, 1) == b"updates");
        Ok(Object {
            name: text(metadata, 1)?.to_owned(),
            revision: text(metadata, 6)?.parse()?,
            updates: text(updates.context("an object of another client")?, 2)?.parse()?,
            is_terminating: fields(metadata, 9).next().is_some(),
        })
    }
}

/// Fails unless `found` has exactly the `written` objects.
pub(super) fn compare(kind: &Kind, written: &Objects, found: &Objects) -> Result<()> {
    let mut names = written.keys().chain(found.keys());
    if let Some(name) = names.find(|name| written.get(*name) != found.get(*name)) {
        let written = written.get(name);
        let found = found.get(name);
        bail!(
            "{} {name} should be {written:?}, but is {found:?}",
            kind.name
        );
    }
    Ok(())
}

/// The object or list in a message of the API server.
pub(super) fn content(message: &[u8]) -> Result<&[u8]> {
    let envelope = message.strip_prefix(MAGIC);
    Ok(first(envelope.context("not a message of Kubernetes")?, 2))
}

/// Encodes a string or a message as a field with a number below 16.
fn field(number: u8, value: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    let mut length = value.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }

    bytes.push(length as u8);
    bytes.extend_from_slice(value);
    bytes
}

/// The strings or messages in the fields with this number.
pub(super) fn fields(mut message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        loop {
            // Kubernetes has only two wire types: a number (0), and a length with bytes (2).
            let tag = varint(&mut message)?;
            let length = varint(&mut message)?;
            if tag & 7 == 2 {
                let value = message.split_off(..usize::try_from(length).ok()?)?;
                if tag >> 3 == number {
                    return Some(value);
                }
            }
        }
    })
}

/// The first field with this number. A missing field is empty.
pub(super) fn first(message: &[u8], number: u64) -> &[u8] {
    fields(message, number).next().unwrap_or_default()
}

pub(super) fn text(message: &[u8], number: u64) -> Result<&str> {
    Ok(str::from_utf8(first(message, number))?)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compare_detects_lost_extra_and_outdated_objects() {
        let at = |revision| {
            let object = Object {
                revision,
                ..Object::default()
            };
            Objects::from([("a".to_owned(), object)])
        };

        assert!(compare(&POD, &at(2), &at(2)).is_ok());
        assert!(compare(&POD, &at(2), &Objects::new()).is_err());
        assert!(compare(&POD, &Objects::new(), &at(2)).is_err());
        assert!(compare(&POD, &at(2), &at(1)).is_err());
    }
}
