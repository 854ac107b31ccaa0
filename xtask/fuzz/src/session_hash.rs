//! Repairs the hash of the sessions in a snapshot, so that forged sessions are used.
//!
//! The format and the hash are those of `raft-kv/node/machine/src/sessions/table.rs`.

use raft_node_machine::hash::{HashItemKind, HashSum, ItemHash};
use raft_node_machine::wire::read_snapshot_head;
use serde::{Deserialize, Serialize};

const SESSION: HashItemKind = HashItemKind(2);
const REPLY: HashItemKind = HashItemKind(3);
const HASHED_REPLY_BYTES: usize = 4096;

#[derive(Serialize, Deserialize)]
struct Head {
    applied: u64,
    settings: [u64; 4],
    count: u64,
    hash: u64,
}

#[derive(Deserialize)]
struct Session<'a> {
    id: u64,
    owner: &'a [u8],
    last_used: u64,
    first_outstanding: u64,
    rejected: Option<(u64, u64)>,
    replies: Vec<(u64, Option<&'a [u8]>)>,
}

/// Takes and returns the payload of a snapshot. None if its sessions cannot be decoded.
pub(crate) fn repair_hash(payload: &[u8]) -> Option<Vec<u8>> {
    let mut rest = payload;
    read_snapshot_head(&mut rest).ok()?;
    let _version = rest.split_off_first()?;
    let before = &payload[..payload.len() - rest.len()];
    let mut head: Head = take(&mut rest)?;
    let after = rest;

    let mut sum = HashSum::default();
    for _ in 0..head.count {
        take::<Session<'_>>(&mut rest)?.add_to(&mut sum);
    }
    head.hash = hash_of(HashItemKind::WHOLE_STATE, &head.settings)
        .word(sum.value())
        .finish();

    let head = postcard::to_vec(&head).unwrap();
    Some([before, &(head.len() as u32).to_le_bytes(), &head, after].concat())
}

impl Session<'_> {
    fn add_to(&self, sum: &mut HashSum) {
        let (low, high) = self.rejected.unwrap_or_default();
        let mut hash = hash_of(
            SESSION,
            &[self.id, self.last_used, self.first_outstanding, low, high],
        );
        if !self.owner.is_empty() {
            hash = hash.bytes(self.owner);
        }
        sum.add(hash.finish());

        for &(sequence, reply) in &self.replies {
            let mut hash = hash_of(REPLY, &[self.id, sequence]);
            if let Some(reply) = reply {
                hash = hash.bytes(&reply[..reply.len().min(HASHED_REPLY_BYTES)]);
            }
            sum.add(hash.finish());
        }
    }
}

fn hash_of(kind: HashItemKind, words: &[u64]) -> ItemHash {
    words
        .iter()
        .copied()
        .fold(ItemHash::new(kind), ItemHash::word)
}

fn take<'a, T: Deserialize<'a>>(from: &mut &'a [u8]) -> Option<T> {
    let length = u32::from_le_bytes(from.split_off(..4)?.try_into().unwrap());
    postcard::from_bytes(from.split_off(..length as usize)?).ok()
}
