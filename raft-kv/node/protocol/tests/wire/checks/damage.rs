//! Ways to damage correct bytes.

use proptest::prelude::*;
use proptest::sample::Index;

/// A way to damage bytes.
#[derive(Clone, Debug)]
pub(crate) enum Damage {
    Set(Index, u8),
    /// Overwrites the given number of low bytes of a number, like those of lengths and counts.
    Number(Index, u64, usize),
    Insert(Index, Vec<u8>),
    Remove(Index, Index),
}

/// Any damage. `number` generates the numbers and their sizes.
pub(crate) fn damage(number: impl Strategy<Value = (u64, usize)>) -> impl Strategy<Value = Damage> {
    prop_oneof![
        (any::<Index>(), any::<u8>()).prop_map(|(at, byte)| Damage::Set(at, byte)),
        (any::<Index>(), number).prop_map(|(at, (number, size))| Damage::Number(at, number, size)),
        (any::<Index>(), prop::collection::vec(any::<u8>(), 1..60))
            .prop_map(|(at, bytes)| Damage::Insert(at, bytes)),
        (any::<Index>(), any::<Index>()).prop_map(|(from, to)| Damage::Remove(from, to)),
    ]
}

pub(crate) fn apply(damage: &Damage, bytes: &mut Vec<u8>) {
    match damage {
        _ if bytes.is_empty() => {}
        Damage::Set(at, byte) => *at.get_mut(bytes) = *byte,
        Damage::Number(at, number, size) => {
            let at = at.index(bytes.len());
            let low = number.to_le_bytes().into_iter().take(*size);
            for (to, from) in bytes.iter_mut().skip(at).zip(low) {
                *to = from;
            }
        }
        Damage::Insert(at, more) => {
            let at = at.index(bytes.len());
            bytes.splice(at..at, more.iter().copied());
        }
        Damage::Remove(from, to) => {
            let from = from.index(bytes.len());
            let to = to.index(bytes.len());
            bytes.drain(from.min(to)..from.max(to));
        }
    }
}
