//! Keeps the large values of a migration on disk until the backup is written.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft_kv_state::large_value::{ValueAddress, ValueFile};

/// A temporary file with one value after another.
pub(super) struct ScratchValues(Mutex<File>);

impl ScratchValues {
    pub(super) fn new(file: File) -> Arc<Self> {
        Arc::new(Self(Mutex::new(file)))
    }

    pub(super) fn append(self: &Arc<Self>, value: &[u8]) -> io::Result<ValueAddress> {
        let mut file = self.lock();
        let offset = file.seek(SeekFrom::End(0))?;
        file.write_all(value)?;
        Ok(ValueAddress {
            file: self.clone(),
            offset,
        })
    }

    fn lock(&self) -> MutexGuard<'_, File> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ValueFile for ScratchValues {
    fn read_value(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let mut file = self.lock();
        let mut value = vec![0; length];
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(&mut value)?;
        Ok(value.into())
    }
}
