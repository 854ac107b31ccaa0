//! Checks that decoding a value has lost no stored data.
//!
//! It compares two encodings: the *stored* one, and that of the value which was *read* from it. The
//! second may have more fields, and another order in its structs, maps and sets. The result never
//! depends on that order, so it is the same on all nodes.

use std::collections::{BTreeMap, BTreeSet};

use cbor4ii::core::marker;

use super::reader::{Names, Reader, Token};
use super::{Error, MAP_START, ValueKind};

/// The bytes of a key and of its value.
type MapEntry<'a> = [&'a [u8]; 2];

pub(super) struct EncodingComparer {
    subject: ValueKind,
    /// The field and variant names that the decoder has seen, for recognizing aliases. `None` in a
    /// strict comparison.
    names: Option<BTreeSet<Names>>,
}

impl EncodingComparer {
    /// Creates a comparer that requires every stored field and name to be present again.
    pub(super) fn strict(kind: ValueKind) -> Self {
        Self {
            subject: kind,
            names: None,
        }
    }

    /// Creates a comparer that tolerates safe edits of a type. A field that is `None` may be gone,
    /// and an alias may have become another of the `names` of the same struct or enum.
    pub(super) fn allowing_type_edits(kind: ValueKind, names: BTreeSet<Names>) -> Self {
        Self {
            subject: kind,
            names: Some(names),
        }
    }

    /// Compares the stored encoding with that of the decoded value, and returns the first loss or
    /// change as an error.
    pub(super) fn compare(&self, stored: &[u8], read: &[u8]) -> Result<(), Error> {
        if stored == read {
            return Ok(());
        }

        let mut stored = Reader(stored);
        let mut read = Reader(read);
        match (stored.token()?, read.token()?) {
            (_, Token::Skipped) => Ok(()),
            (Token::Some, Token::Some) => self.compare(stored.0, read.0),
            (Token::List, Token::List) => {
                self.compare_lists(&stored.container_elements()?, &read.container_elements()?)
            }
            // Reject reading a state's unordered set or map as an ordered one: each node writes its
            // own snapshot, so the order may differ. A command has the same order on all nodes.
            (Token::Set, Token::List) | (Token::UnorderedMap, Token::Map)
                if matches!(self.subject, ValueKind::State | ValueKind::UntaggedState)
                    && !stored.starts_with(marker::BREAK) =>
            {
                Err(Error::new(
                    "the stored order of this set or map is accidental, and its new type may keep \
                     it, so nodes would differ; decode the old type, and sort its elements",
                ))
            }
            (Token::Set, Token::Set | Token::List) => {
                self.compare_sets(&stored.container_elements()?, &read.container_elements()?)
            }
            (Token::Map | Token::UnorderedMap, Token::Map | Token::UnorderedMap) => self
                .compare_maps(
                    stored.container_elements()?.as_chunks().0,
                    read.container_elements()?.as_chunks().0,
                ),
            (Token::Float(old), Token::Float(new)) if old.is_nan() && new.is_nan() => Ok(()),
            (Token::Text(old), Token::Text(new)) if self.may_be_alias(old, new) => Ok(()),
            (old, new) if old == new => Ok(()),
            (old, new) => Err(Error::new(format!("{old} would be read as {new}"))),
        }
    }

    /// Whether `stored` may be an alias of `read`, because one struct or enum has both names.
    fn may_be_alias(&self, stored: &str, read: &str) -> bool {
        let has_both = |names: &Names| names.contains(&stored) && names.contains(&read);
        self.names.iter().flatten().any(has_both)
    }

    fn compare_lists(&self, stored: &[&[u8]], read: &[&[u8]]) -> Result<(), Error> {
        compare_lengths(stored.len(), read.len())?;

        for (position, (old, new)) in stored.iter().zip(read).enumerate() {
            match self.compare(old, new) {
                Ok(()) => {}
                // Accept the same elements in another order, because sets from other crates are
                // encoded as lists.
                Err(_) if sorted(stored) == sorted(read) => break,
                Err(error) => return Err(error.at_path_segment(position)),
            }
        }
        Ok(())
    }

    /// Checks that a set has kept all tokens of its stored elements. After an edit, the old and new
    /// elements cannot be paired. But a type reads each element by itself, so comparing the tokens
    /// is enough.
    fn compare_sets(&self, stored: &[&[u8]], read: &[&[u8]]) -> Result<(), Error> {
        compare_lengths(stored.len(), read.len())?;

        // Iterate in descending order, so that the error names a lost field, and not its numeric
        // value.
        let mut kept = sorted_tokens(read)?.into_iter().rev().peekable();
        for bytes in sorted_tokens(stored)?.into_iter().rev() {
            while kept.next_if(|other| *other > bytes).is_some() {}
            if kept.next_if_eq(&bytes).is_some() {
                continue;
            }

            match Reader(bytes).token()? {
                Token::Text(name) if self.may_be_alias(name, name) => {}
                token => return Err(Error::new(format!("an element would lose {token}"))),
            }
        }
        Ok(())
    }

    fn compare_maps(&self, stored: &[MapEntry<'_>], read: &[MapEntry<'_>]) -> Result<(), Error> {
        let mut added: BTreeMap<_, _> = read.iter().map(|&[key, value]| (key, value)).collect();
        let mut missing = Vec::new();
        for &[key, old] in stored {
            if let Some(new) = added.remove(key) {
                let compared = self.compare(old, new);
                compared.map_err(|error| error.at_path_segment(Reader(key).path_segment()))?;
            } else {
                missing.push([key, old]);
            }
        }

        let added: Vec<MapEntry<'_>> = added.into_iter().map(Into::into).collect();
        if missing.iter().all(|[key, _]| is_cbor_string(key)) {
            return self.check_renamed_fields(&missing, added);
        }

        // The type of the map's keys has changed, so entries cannot be paired by key. Compare them
        // as sets.
        compare_lengths(stored.len(), read.len())?;
        self.compare_sets(missing.as_flattened(), added.as_flattened())
    }

    /// Checks that each missing field is among the added ones, under another of its names.
    fn check_renamed_fields(
        &self,
        missing: &[MapEntry<'_>],
        mut added: Vec<MapEntry<'_>>,
    ) -> Result<(), Error> {
        for &[name, value] in missing {
            let renamed = added.iter().position(|[new_name, new_value]| {
                self.compare(name, new_name).is_ok() && self.compare(value, new_value).is_ok()
            });

            match renamed {
                Some(position) => _ = added.remove(position),
                None if self.names.is_some() && value == [marker::NULL] => {}
                None => {
                    return Err(
                        Error::data_would_be_lost().at_path_segment(Reader(name).path_segment())
                    );
                }
            }
        }
        Ok(())
    }
}

fn compare_lengths(stored: usize, read: usize) -> Result<(), Error> {
    if stored != read {
        return Err(Error::new(format!(
            "{stored} elements would be read as {read}"
        )));
    }
    Ok(())
}

fn sorted<'a>(values: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut values = values.to_vec();
    values.sort_unstable();
    values
}

/// The bytes of each token in these values.
fn sorted_tokens<'a>(values: &[&'a [u8]]) -> Result<Vec<&'a [u8]>, Error> {
    let mut tokens = Vec::new();
    for value in values {
        let mut reader = Reader(value);
        while !reader.0.is_empty() {
            let start = reader;
            if !reader.consume(marker::BREAK) {
                tokens.push(match reader.token()? {
                    // Treat a tagged unordered map as a plain map, because snapshots of toolkit
                    // version 1 lack the tag.
                    Token::UnorderedMap => &[MAP_START],
                    _ => reader.bytes_since(start),
                });
            }
        }
    }

    tokens.sort_unstable();
    Ok(tokens)
}

fn is_cbor_string(value: &[u8]) -> bool {
    matches!(Reader(value).token(), Ok(Token::Text(_)))
}
