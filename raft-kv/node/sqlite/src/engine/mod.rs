//! `Engine`: implements raft-node's `Database` trait with SQLite.

use std::path::{self, Path, PathBuf};

use raft_node::database::{Batch, Database, Fault, Image, Scan};

use crate::command::without_message;
use crate::failure::Failure;
use crate::reader::Reader;
use crate::seal::{self, Seal};
use crate::temp_files::TempFiles;
use crate::wal::{Files, MAIN_FILE};
use crate::writer::Writer;
use crate::{Extensions, scan, schema, stack};

#[cfg(test)]
mod tests;

/// The open SQLite database of a node. The order of the fields matters: `writer` must be dropped
/// before `files`, see [`DatabaseFiles`].
pub(crate) struct Engine {
    pub(crate) writer: Writer,
    pub(crate) files: Files,
    temp_files: TempFiles,
    main_file: PathBuf,
    extensions: Extensions,
}

impl Engine {
    pub(crate) fn open_with(dir: &Path, extensions: &Extensions) -> Result<Self, Failure> {
        // SQLite would take a relative path that starts with `file:` for a URI.
        let main_file = path::absolute(dir)?.join(MAIN_FILE);
        let temp_files = TempFiles::register(&path::absolute(dir)?);

        let last = stack::run(|| seal::check(&main_file))?;
        let writer = stack::run(|| Writer::open(&main_file, extensions))?;
        let seal = Seal::open(&main_file, last, writer.stamper.clone())?;
        Ok(Self {
            writer,
            files: Files::open(dir, seal)?,
            temp_files,
            main_file,
            extensions: extensions.clone(),
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // If closing fails, the next start recovers the files as after a crash.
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
        self.temp_files.prefer();
        stack::run(|| {
            while !batch.is_complete() {
                self.writer
                    .apply(|apply| batch.run_part(|command| apply(command.bytes)))?;
                self.files.checkpoint_if_due(&self.writer.connection)?;
            }
            Ok(())
        })
    }

    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
        Ok(schema::records(&self.writer.connection)?)
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.files.sync(&self.writer.connection)
    }

    fn image(&mut self) -> Result<Image, Failure> {
        self.files.image(&self.writer.connection)
    }

    fn scan(&mut self) -> Result<Scan<Failure>, Failure> {
        let scan = stack::run(|| scan::begin(&self.main_file, &self.extensions))?;
        let running = self.files.note_scan();
        Ok(Scan::new(move |out| {
            let _running = running;
            stack::run(|| scan.write_to(out))
        }))
    }

    fn reader(&mut self) -> Result<Reader, Failure> {
        Ok(Reader::new(self.main_file.clone(), self.extensions.clone()))
    }

    fn compared_part(output: &[u8]) -> &[u8] {
        without_message(output)
    }
}
