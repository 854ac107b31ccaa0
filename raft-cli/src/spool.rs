//! A list that spills to disk, and is written once and then read in order. A short list stays in
//! memory. A long list moves to a temporary file, which only this user can read, and which
//! disappears with the process.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::marker::PhantomData;

use raft_kv_api::wire::packed;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::SpooledTempFile;

use crate::failure::{Exit, Failure, Outcome};

/// The size above which a spool moves from memory to a temporary file.
const MEMORY_BYTES_MAX: usize = 8 << 20;

/// The writing side of a list that spills to disk. Each element is stored as its length and its
/// encoding.
pub(crate) struct Spool<T> {
    file: BufWriter<SpooledTempFile>,
    element: PhantomData<T>,
}

impl<T: Serialize> Spool<T> {
    pub(crate) fn new() -> Spool<T> {
        Spool {
            file: BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX)),
            element: PhantomData,
        }
    }

    pub(crate) fn push(&mut self, element: &T) -> Outcome {
        let encoded = packed::append(Vec::new(), element);
        let length = encoded.len().to_ne_bytes();
        self.file.write_all(&length).map_err(temp_file_failure)?;
        self.file.write_all(&encoded).map_err(temp_file_failure)
    }

    pub(crate) fn into_reader(self) -> Result<SpoolReader<T>, Failure> {
        let mut file = self
            .file
            .into_inner()
            .map_err(|error| temp_file_failure(error.into_error()))?;
        file.rewind().map_err(temp_file_failure)?;
        Ok(SpoolReader {
            file: BufReader::new(file),
            element: PhantomData,
        })
    }
}

/// Reads the elements of a finished [`Spool`] in order.
pub(crate) struct SpoolReader<T> {
    file: BufReader<SpooledTempFile>,
    element: PhantomData<T>,
}

impl<T: DeserializeOwned> SpoolReader<T> {
    /// Goes back to the first element.
    pub(crate) fn rewind(&mut self) -> Outcome {
        self.file.rewind().map_err(temp_file_failure)
    }

    /// Reads the next element. Returns `None` at the end of the list.
    pub(crate) fn read(&mut self) -> Result<Option<T>, Failure> {
        if self.file.fill_buf().map_err(temp_file_failure)?.is_empty() {
            return Ok(None);
        }

        let mut length = [0; size_of::<usize>()];
        self.file
            .read_exact(&mut length)
            .map_err(temp_file_failure)?;
        let mut encoded = vec![0; usize::from_ne_bytes(length)];
        self.file
            .read_exact(&mut encoded)
            .map_err(temp_file_failure)?;

        let element = packed::unpack("element", &encoded.into(), 0)
            .map_err(|error| temp_file_failure(io::Error::other(error)))?;
        Ok(Some(element))
    }
}

fn temp_file_failure(error: io::Error) -> Failure {
    let dir = std::env::temp_dir();
    let message = format!("cannot use a temporary file in {}: {error}", dir.display());
    let variable = if cfg!(windows) { "TMP" } else { "TMPDIR" };
    let hint = format!("free space there, or set {variable} to another directory");
    Failure::new(Exit::Other, message).hint(hint)
}

#[cfg(test)]
mod tests {
    use raft_kv_client::api::Put;

    use super::*;

    #[test]
    fn large_spool_spills_to_a_file_and_keeps_its_order() {
        let put = |number: u8| Put::new(vec![number], vec![number; 1 << 20]);
        let mut spool = Spool::new();
        for number in 0..10 {
            spool.push(&put(number)).unwrap();
        }
        assert!(spool.file.get_ref().is_rolled());

        let mut reader = spool.into_reader().unwrap();
        for number in 0..10 {
            assert_eq!(reader.read().unwrap(), Some(put(number)));
        }
        assert_eq!(reader.read().unwrap(), None);
    }
}
