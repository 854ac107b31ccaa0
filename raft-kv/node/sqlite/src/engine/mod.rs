//! `Engine`: implements raft-node's `Database` trait with SQLite.

use std::path::{self, Path, PathBuf};

use raft_node::database::{Batch, Database, Fault, Image, Scan};

use crate::command::strip_error_message;
use crate::error_classification::Failure;
use crate::reader::Reader;
use crate::temp_files::TempDirRegistration;
use crate::wal::{DatabaseFiles, MAIN_FILE};
use crate::wal_consistency::{self, MarkerFile};
use crate::writer::Writer;
use crate::{Extensions, divergence_scan, large_stack, schema};

#[cfg(test)]
mod tests;

/// The open SQLite database of a node. The order of the fields matters: `writer` must be dropped
/// before `files`, see [`DatabaseFiles`].
pub(crate) struct Engine {
    pub(crate) writer: Writer,
    pub(crate) files: DatabaseFiles,
    temp_files: TempDirRegistration,
    main_file: PathBuf,
    extensions: Extensions,
}

impl Engine {
    pub(crate) fn open_with(dir: &Path, extensions: &Extensions) -> Result<Self, Failure> {
        // Make the path absolute, because SQLite would take a relative path that starts with
        // `file:` for a URI.
        let main_file = path::absolute(dir)?.join(MAIN_FILE);
        let temp_files = TempDirRegistration::register(&path::absolute(dir)?);

        let last_stamp = large_stack::run(|| wal_consistency::verify_files_match(&main_file))?;
        let writer = large_stack::run(|| Writer::open(&main_file, extensions))?;
        let marker_file = MarkerFile::open(&main_file, last_stamp, writer.stamper.clone())?;
        Ok(Self {
            writer,
            files: DatabaseFiles::open(dir, marker_file)?,
            temp_files,
            main_file,
            extensions: extensions.clone(),
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Ignore a failure to close: the next start recovers the files as after a crash.
        self.files.close(&self.writer.connection).ok();
    }
}

impl Database for Engine {
    type Reader = Reader;
    type Error = Failure;

    fn fault(error: &Failure) -> Fault {
        error.fault
    }

    fn apply(&mut self, mut batch: Batch<'_>) -> Result<(), Failure> {
        self.files.check_writable()?;
        self.temp_files.make_sqlite_temp_dir();
        large_stack::run(|| {
            while !batch.is_complete() {
                self.writer
                    .apply(|apply| batch.run_part(|command| apply(command.bytes)))?;
                self.files.checkpoint_if_due(&self.writer.connection)?;
            }
            Ok(())
        })
    }

    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
        Ok(schema::load_metadata_records(&self.writer.connection)?)
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.files.sync(&self.writer.connection)
    }

    fn image(&mut self) -> Result<Image, Failure> {
        self.files.image(&self.writer.connection)
    }

    fn scan(&mut self) -> Result<Scan<Failure>, Failure> {
        let scan =
            large_stack::run(|| divergence_scan::begin_scan(&self.main_file, &self.extensions))?;
        let scan_guard = self.files.register_scan();
        Ok(Scan::new(move |out| {
            let _scan_guard = scan_guard;
            large_stack::run(|| scan.write_to(out))
        }))
    }

    fn reader(&mut self) -> Result<Reader, Failure> {
        Ok(Reader::new(self.main_file.clone(), self.extensions.clone()))
    }

    fn compared_part(output: &[u8]) -> &[u8] {
        strip_error_message(output)
    }
}
