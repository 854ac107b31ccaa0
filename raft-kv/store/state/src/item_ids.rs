//! Sorted, delta-encoded lists of item ids. Consecutive ids are close, so an id takes one or two
//! bytes.

use std::fmt;

use bytes::Bytes;
use raft_node_protocol::wire::packed::append;
use raft_node_protocol::wire::{DecodeError, Reader};

use crate::ItemId;

/// Ids of items, in ascending order and each once.
///
/// Each id is a packed number: twice the distance from the previous id's revision, plus 1 if a
/// packed step follows. Otherwise the step is 0.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ItemIds(Bytes);

impl fmt::Debug for ItemIds {
    /// Formats only the encoded size of the list.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ItemIds({} bytes)", self.0.len())
    }
}

impl FromIterator<ItemId> for ItemIds {
    /// # Panics
    /// If the ids do not ascend.
    fn from_iter<I: IntoIterator<Item = ItemId>>(ids: I) -> Self {
        let mut out = Vec::new();
        let mut last = ItemId::default();
        for id in ids {
            assert!(last < id, "{id:?} follows {last:?}");
            out = append(
                out,
                &((id.revision - last.revision) << 1 | u64::from(id.step > 0)),
            );
            if id.step > 0 {
                out = append(out, &id.step);
            }
            last = id;
        }
        Self(out.into())
    }
}

impl ItemIds {
    /// Validates an encoded list of ids, and wraps it.
    ///
    /// # Errors
    /// If the list is incomplete, or the ids do not ascend.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut rest = &bytes[..];
        let mut last = ItemId::default();
        while decode_next_id(&mut rest, &mut last).is_some() {}

        if rest.is_empty() {
            Ok(Self(bytes))
        } else {
            Err(Reader::unversioned("list of items", bytes).malformed("the ids do not ascend"))
        }
    }

    /// The encoded bytes of the list.
    pub fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// Decodes the ids, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = ItemId> {
        Self::decode_slice(&self.0, ItemId::default())
    }

    /// The offset of each id in the encoded list, with the id before it.
    pub fn offsets(&self) -> impl Iterator<Item = (usize, ItemId)> {
        let mut rest = &self.0[..];
        let mut last = ItemId::default();
        std::iter::from_fn(move || {
            let before = (self.0.len() - rest.len(), last);
            decode_next_id(&mut rest, &mut last).map(|_| before)
        })
    }

    /// Decodes the complete ids in a slice of an encoded list. The slice begins after the id
    /// `last`.
    pub fn decode_slice(mut bytes: &[u8], mut last: ItemId) -> impl Iterator<Item = ItemId> {
        std::iter::from_fn(move || decode_next_id(&mut bytes, &mut last))
    }
}

/// Decodes the id after `last`, and advances `bytes` and `last`. Changes nothing if no valid id
/// follows.
fn decode_next_id(bytes: &mut &[u8], last: &mut ItemId) -> Option<ItemId> {
    let (number, rest) = postcard::take_from_bytes::<u64>(bytes).ok()?;
    let (step, rest) = match number & 1 {
        0 => (0, rest),
        _ => postcard::take_from_bytes(rest).ok()?,
    };

    let revision = last.revision.checked_add(number >> 1)?;
    let id = Some(ItemId { revision, step }).filter(|id| id > last)?;
    *bytes = rest;
    *last = id;
    Some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_list_encoding_is_stable_and_rejects_unsorted_ids() {
        let ids =
            [(2, 0), (2, 1), (3, 0), (103, 7)].map(|(revision, step)| ItemId { revision, step });
        let list = ItemIds::from_iter(ids);
        assert_eq!(list.encoded()[..], [4, 1, 1, 2, 0xc9, 1, 7]);
        let decoded = ItemIds::decode(list.encoded().clone()).unwrap();
        assert!(decoded.iter().eq(ids));
        for wrong in [&[4, 0][..], &[5, 2, 1, 1], &[4, 0xc9], &[5]] {
            assert!(
                ItemIds::decode(Bytes::copy_from_slice(wrong)).is_err(),
                "{wrong:?}"
            );
        }
    }
}
