//! Checks that a decoded value has kept all that was stored.
//!
//! It compares two encodings: the *stored* one, and that of the value which was *read* from it. The
//! second may have more fields, other names for the same values, and another order.

use std::collections::{BTreeMap, VecDeque};

use cbor4ii::core::marker;

use super::Error;
use super::reader::{Names, Reader, Token};

/// The bytes of a key and of its value.
type Entry<'a> = [&'a [u8]; 2];

pub(super) struct Comparer {
    /// The enums of the unit variants that were read.
    pub(super) enums: Vec<Names>,
}

impl Comparer {
    /// Returns the first loss or change as an error.
    pub(super) fn compare(&self, stored: &[u8], read: &[u8]) -> Result<(), Error> {
        if stored == read {
            return Ok(());
        }

        let mut stored = Reader(stored);
        let mut read = Reader(read);
        match (stored.token()?, read.token()?) {
            (Token::Some, Token::Some) => self.compare(stored.0, read.0),
            (Token::List, Token::List) => self.compare_lists(&stored.values()?, &read.values()?),
            (Token::Map, Token::Map) => {
                self.compare_maps(stored.values()?.as_chunks().0, read.values()?.as_chunks().0)
            }
            (Token::Float(old), Token::Float(new)) if old.is_nan() && new.is_nan() => Ok(()),
            (Token::Text(old), Token::Text(new)) if self.is_alias(old, new) => Ok(()),
            (old, new) if old == new => Ok(()),
            (old, new) => Err(Error::new(format!("{old} would be read as {new}"))),
        }
    }

    /// An enum turns one of its names into another only if the first is an alias.
    fn is_alias(&self, stored: &str, read: &str) -> bool {
        let has_both = |names: &Names| names.contains(&stored) && names.contains(&read);
        self.enums.iter().any(has_both)
    }

    /// The order may differ, because serde does not say which lists are sets.
    fn compare_lists(&self, stored: &[&[u8]], read: &[&[u8]]) -> Result<(), Error> {
        if stored.len() != read.len() {
            let why = format!("{} elements would be read as {}", stored.len(), read.len());
            return Err(Error::new(why));
        }
        if sorted(stored) == sorted(read) {
            return Ok(());
        }

        let mut first_difference = None;
        let mut missing = Vec::new();
        let mut added = Vec::new();
        for (position, (old, new)) in stored.iter().zip(read).enumerate() {
            if let Err(error) = self.compare(old, new) {
                first_difference.get_or_insert_with(|| error.at(position));
                missing.push((position, *old));
                added.push((position, *new));
            }
        }

        // No pair is compared twice. That would double the time with each level.
        let unmatched = find_unmatched(
            missing,
            added,
            |(_, element)| weight(element),
            |(from, old), (to, new)| from != to && self.compare(old, new).is_ok(),
        );
        match first_difference {
            Some(error) if unmatched.is_some() => Err(error),
            _ => Ok(()),
        }
    }

    fn compare_maps(&self, stored: &[Entry<'_>], read: &[Entry<'_>]) -> Result<(), Error> {
        let mut added: BTreeMap<_, _> = read.iter().map(|&[key, value]| (key, value)).collect();
        let mut missing = Vec::new();
        for &[key, old] in stored {
            match added.remove(key) {
                Some(new) => {
                    let compared = self.compare(old, new);
                    compared.map_err(|error| error.at(Reader(key).name()))?;
                }
                // A field that is `None` says the same as a missing one.
                None if is_text(key) && old == [marker::NULL] => {}
                None => missing.push((key, old)),
            }
        }

        // A field with an alias has another name now, and a key may have a new field itself.
        let unmatched = find_unmatched(
            missing,
            added.into_iter().collect(),
            |(key, value)| weight(key) + weight(value),
            |(old_key, old), (new_key, new)| {
                let are_names = is_text(old_key) && is_text(new_key);
                (are_names || self.compare(old_key, new_key).is_ok())
                    && self.compare(old, new).is_ok()
            },
        );
        match unmatched {
            Some((key, _)) => Err(Error::would_be_lost().at(Reader(key).name())),
            None => Ok(()),
        }
    }
}

/// Pairs each missing item with an added one that matches it. Returns one that has no such partner.
fn find_unmatched<T: Copy>(
    mut missing: Vec<T>,
    mut added: Vec<T>,
    weight: impl Fn(&T) -> u64,
    matches: impl Fn(T, T) -> bool,
) -> Option<T> {
    // In this order, the first candidate nearly always matches.
    missing.sort_by_cached_key(&weight);
    added.sort_by_cached_key(&weight);

    let mut candidates = VecDeque::from(added);
    for old in missing {
        let Some(position) = candidates.iter().position(|new| matches(old, *new)) else {
            return Some(old);
        };
        candidates.remove(position);
    }
    None
}

/// A sort key that survives edits of a type: the sum of the checksums of all tokens. The order of
/// fields has no effect, and a new field adds the same to each value.
fn weight(value: &[u8]) -> u64 {
    let mut sum = 0;
    let mut reader = Reader(value);
    let mut start = value;
    while reader.consume(marker::BREAK) || reader.token().is_ok() {
        let (token, rest) = start.split_at(start.len() - reader.0.len());
        sum += u64::from(crc32c::crc32c(token));
        start = rest;
    }
    sum
}

fn sorted<'a>(values: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut values = values.to_vec();
    values.sort_unstable();
    values
}

fn is_text(value: &[u8]) -> bool {
    matches!(Reader(value).token(), Ok(Token::Text(_)))
}
