//! Buffers the validated keys and values of an import, because a pipe can be read only once, and a
//! file can change.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use raft_kv_client::api::Put;

use super::batch::{self, KeyValuePair};
use crate::commands::history::history_capacity::history_bytes;
use crate::failure::{Failure, Outcome};
use crate::spool::{Spool, SpoolReader};

/// About how much memory the search for repeated keys may take.
const SEEN_KEYS_BYTES_MAX: u64 = 32 << 20;
/// About how much memory a key takes in a set, besides its bytes.
const SEEN_KEY_OVERHEAD_BYTES: u64 = 128;

/// Builds an [`Input`] from the keys and values of an import.
pub(super) struct InputBuilder {
    puts: Spool<Put>,
    keys: KeySummary,
    last_key: Bytes,
}

/// Totals of the input's keys, which are known without reading the input again.
struct KeySummary {
    count: u64,
    bytes: u64,
    /// Whether each key is greater than the one before, as in an export.
    is_ascending: bool,
    history_bytes: u64,
}

impl InputBuilder {
    pub(super) fn new() -> InputBuilder {
        InputBuilder {
            puts: Spool::new(),
            keys: KeySummary {
                count: 0,
                bytes: 0,
                is_ascending: true,
                history_bytes: 0,
            },
            last_key: Bytes::new(),
        }
    }

    pub(super) fn push(&mut self, key: Bytes, value: Bytes) -> Outcome {
        self.keys.count += 1;
        self.keys.history_bytes += history_bytes(key.len(), value.len());
        self.keys.bytes += key.len() as u64;
        self.keys.is_ascending &= key > self.last_key;
        self.last_key = key.clone();

        self.puts.push(&Put::new(key, value))
    }

    pub(super) fn finish(self) -> Result<Input, Failure> {
        Ok(Input {
            puts: self.puts.into_reader()?,
            keys: self.keys,
        })
    }
}

/// The buffered keys and values of an import, which can be read any number of times.
pub(super) struct Input {
    puts: SpoolReader<Put>,
    keys: KeySummary,
}

impl Input {
    /// The number of keys.
    pub(super) fn count(&self) -> u64 {
        self.keys.count
    }

    /// The bytes that all keys and values would add to the history.
    pub(super) fn history_bytes(&self) -> u64 {
        self.keys.history_bytes
    }

    /// Rewinds the input, and returns a reader for its batches.
    pub(super) fn batches(&mut self) -> Result<Batches<'_>, Failure> {
        self.puts.rewind()?;
        Ok(Batches {
            puts: &mut self.puts,
            pending_pair: None,
        })
    }

    /// Finds a key that occurs more than once.
    pub(super) fn find_duplicate_key(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.keys.is_ascending {
            return Ok(None);
        }

        let set_bytes = self.keys.bytes + self.keys.count * SEEN_KEY_OVERHEAD_BYTES;
        self.find_duplicate_key_in_passes(set_bytes.div_ceil(SEEN_KEYS_BYTES_MAX))
    }

    /// Finds a duplicate key in `passes` passes over the input. To bound memory, each pass
    /// remembers only the keys that hash to it.
    fn find_duplicate_key_in_passes(&mut self, passes: u64) -> Result<Option<Bytes>, Failure> {
        let hasher = RandomState::new();
        for pass in 0..passes {
            let mut seen = HashSet::new();
            self.puts.rewind()?;
            while let Some(Put { key, .. }) = self.puts.read()? {
                // The set gets a copy, because the key shares its memory with the value.
                if hasher.hash_one(&key) % passes == pass && !seen.insert(key.to_vec()) {
                    return Ok(Some(key));
                }
            }
        }
        Ok(None)
    }
}

/// A group of batches ends when it has this number of bytes.
const CONCURRENT_BATCH_BYTES: usize = 512 << 10;
const CONCURRENT_BATCHES_MAX: usize = 32;

/// Reads an [`Input`] in batches that fit into one request.
pub(super) struct Batches<'a> {
    puts: &'a mut SpoolReader<Put>,
    /// The pair that did not fit into the last batch.
    pending_pair: Option<KeyValuePair>,
}

impl Batches<'_> {
    /// Reads the next batches to send concurrently. Together, they have about as many bytes as the
    /// largest single batch, so they take no longer on a slow link.
    pub(super) fn next_concurrent_batches(
        &mut self,
    ) -> Result<Option<Vec<Vec<KeyValuePair>>>, Failure> {
        let mut group = Vec::new();
        let mut bytes = 0;
        while bytes < CONCURRENT_BATCH_BYTES
            && group.len() < CONCURRENT_BATCHES_MAX
            && let Some(pairs) = self.next_batch()?
        {
            bytes += pairs.iter().map(KeyValuePair::request_bytes).sum::<usize>();
            group.push(pairs);
        }

        Ok((!group.is_empty()).then_some(group))
    }

    pub(super) fn next_batch(&mut self) -> Result<Option<Vec<KeyValuePair>>, Failure> {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while let Some(pair) = self.next_pair()? {
            bytes += pair.request_bytes();
            if !batch::fits_in_request(pairs.len() + 1, bytes) {
                self.pending_pair = Some(pair);
                break;
            }
            pairs.push(pair);
        }

        Ok((!pairs.is_empty()).then_some(pairs))
    }

    fn next_pair(&mut self) -> Result<Option<KeyValuePair>, Failure> {
        if let Some(pair) = self.pending_pair.take() {
            return Ok(Some(pair));
        }

        let put = self.puts.read()?;
        Ok(put.map(|Put { key, value, .. }| KeyValuePair { key, value }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(keys: impl IntoIterator<Item = u32>, value: &Bytes) -> Input {
        let mut builder = InputBuilder::new();
        for key in keys {
            let key = format!("{key:04}");
            builder.push(key.into(), value.clone()).unwrap();
        }
        builder.finish().unwrap()
    }

    #[test]
    fn large_import_input_yields_the_same_batches_when_read_again() {
        let value = Bytes::from(vec![7; 400 << 10]);
        let mut input = input(0..23, &value);

        for _ in 0..2 {
            let mut batches = input.batches().unwrap();
            let mut sizes = Vec::new();
            while let Some(pairs) = batches.next_batch().unwrap() {
                assert!(pairs.iter().all(|pair| pair.value == value));
                sizes.push(pairs.len());
            }
            assert_eq!(sizes, [vec![2; 11], vec![1]].concat());
        }
    }

    #[test]
    fn a_repeated_key_is_found_with_any_number_of_passes() {
        for passes in 1..20 {
            let mut distinct = input((0..50).rev(), &Bytes::new());
            assert_eq!(distinct.find_duplicate_key_in_passes(passes).unwrap(), None);

            let mut repeated = input((0..50).chain([17]), &Bytes::new());
            assert_eq!(
                repeated
                    .find_duplicate_key_in_passes(passes)
                    .unwrap()
                    .unwrap(),
                "0017"
            );
        }
    }
}
