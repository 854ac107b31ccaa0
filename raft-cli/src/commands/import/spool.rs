//! Keeps the checked keys and values of an import, because a pipe can be read only once, and a file
//! can change.
//!
//! A small spool is in memory. A large one is in a temporary file that others cannot open, and that
//! the system removes when the process ends. Each key and each value follows its length.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use tempfile::SpooledTempFile;

use super::batch::{self, Pair};
use crate::failure::{Exit, Failure, Outcome};

/// A larger spool moves to a file.
const MEMORY_BYTES_MAX: usize = 8 << 20;
/// About how much memory the search for repeated keys may take.
const SET_BYTES_MAX: u64 = 32 << 20;
/// About how much memory a key takes in a set, besides its bytes.
const SET_BYTES_PER_KEY: u64 = 128;

/// Fills a [`Spool`].
pub(super) struct SpoolWriter {
    file: BufWriter<SpooledTempFile>,
    keys: KeySummary,
    last_key: Bytes,
}

/// What is known about the keys without reading them.
struct KeySummary {
    count: u64,
    bytes: u64,
    /// Whether each key is greater than the one before, as in an export.
    is_ascending: bool,
}

impl SpoolWriter {
    pub(super) fn new() -> SpoolWriter {
        SpoolWriter {
            file: BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX)),
            keys: KeySummary {
                count: 0,
                bytes: 0,
                is_ascending: true,
            },
            last_key: Bytes::new(),
        }
    }

    pub(super) fn push(&mut self, key: &Bytes, value: &[u8]) -> Outcome {
        write_bytes(&mut self.file, key).map_err(failure)?;
        write_bytes(&mut self.file, value).map_err(failure)?;

        self.keys.count += 1;
        self.keys.bytes += key.len() as u64;
        self.keys.is_ascending &= *key > self.last_key;
        self.last_key = key.clone();
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Spool, Failure> {
        let file = self.file.into_inner();
        Ok(Spool {
            file: file.map_err(|error| failure(error.into_error()))?,
            keys: self.keys,
        })
    }
}

/// Keys and values that can be read any number of times.
pub(super) struct Spool {
    file: SpooledTempFile,
    keys: KeySummary,
}

impl Spool {
    /// The number of keys.
    pub(super) fn count(&self) -> u64 {
        self.keys.count
    }

    /// Starts to read from the first key.
    pub(super) fn batches(&mut self) -> Result<Batches<'_>, Failure> {
        self.file.rewind().map_err(failure)?;
        Ok(Batches {
            file: BufReader::new(&mut self.file),
            unread: self.keys.count,
            left_over: None,
        })
    }

    /// Finds a key that occurs more than once.
    pub(super) fn repeated_key(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.keys.is_ascending {
            return Ok(None);
        }

        let set_bytes = self.keys.bytes + self.keys.count * SET_BYTES_PER_KEY;
        self.repeated_key_in(set_bytes.div_ceil(SET_BYTES_MAX))
    }

    /// Reads the spool several times. Each pass remembers only its share of the keys.
    fn repeated_key_in(&mut self, passes: u64) -> Result<Option<Bytes>, Failure> {
        let hasher = RandomState::new();
        for pass in 0..passes {
            let mut seen = HashSet::new();
            let mut batches = self.batches()?;
            while let Some(Pair { key, .. }) = batches.next_pair()? {
                if hasher.hash_one(&key) % passes == pass && !seen.insert(key.clone()) {
                    return Ok(Some(key));
                }
            }
        }
        Ok(None)
    }
}

/// Reads a [`Spool`] in batches that fit into one request.
pub(super) struct Batches<'a> {
    file: BufReader<&'a mut SpooledTempFile>,
    unread: u64,
    /// The pair that did not fit into the last batch.
    left_over: Option<Pair>,
}

impl Batches<'_> {
    pub(super) fn next_batch(&mut self) -> Result<Option<Vec<Pair>>, Failure> {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while let Some(pair) = self.next_pair()? {
            bytes += pair.request_bytes();
            if !batch::fits(pairs.len() + 1, bytes) {
                self.left_over = Some(pair);
                break;
            }
            pairs.push(pair);
        }

        Ok((!pairs.is_empty()).then_some(pairs))
    }

    fn next_pair(&mut self) -> Result<Option<Pair>, Failure> {
        if self.left_over.is_some() || self.unread == 0 {
            return Ok(self.left_over.take());
        }

        self.unread -= 1;
        let key = read_bytes(&mut self.file).map_err(failure)?;
        let value = read_bytes(&mut self.file).map_err(failure)?;
        Ok(Some(Pair { key, value }))
    }
}

fn write_bytes(file: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    file.write_all(&bytes.len().to_ne_bytes())?;
    file.write_all(bytes)
}

fn read_bytes(file: &mut impl Read) -> io::Result<Bytes> {
    let mut length = [0; size_of::<usize>()];
    file.read_exact(&mut length)?;

    let mut bytes = vec![0; usize::from_ne_bytes(length)];
    file.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

fn failure(error: io::Error) -> Failure {
    let dir = std::env::temp_dir();
    let message = format!("cannot keep the input in {}: {error}", dir.display());
    let variable = if cfg!(windows) { "TMP" } else { "TMPDIR" };
    Failure::new(Exit::Other, message)
        .hint(format!("set {variable} to a directory with enough space"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spool(keys: impl IntoIterator<Item = u32>, value: &[u8]) -> Spool {
        let mut writer = SpoolWriter::new();
        for key in keys {
            writer.push(&format!("{key:04}").into(), value).unwrap();
        }
        writer.finish().unwrap()
    }

    #[test]
    fn a_large_spool_is_in_a_file_and_can_be_read_twice() {
        let value = vec![7; 400 << 10];
        let mut spool = spool(0..23, &value);
        assert!(spool.file.is_rolled());

        for _ in 0..2 {
            let mut batches = spool.batches().unwrap();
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
            let mut distinct = spool((0..50).rev(), b"");
            assert_eq!(distinct.repeated_key_in(passes).unwrap(), None);

            let mut repeated = spool((0..50).chain([17]), b"");
            assert_eq!(repeated.repeated_key_in(passes).unwrap().unwrap(), "0017");
        }
    }
}
