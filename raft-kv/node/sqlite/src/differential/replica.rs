//! An engine without its node, so that the test chooses its batches and restarts.

use std::fs;
use std::ops::ControlFlow::{Break, Continue};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use raft_node::StateKind;
use raft_node::database::{Database, Record};
use raft_node_database::offline_backup;
use raft_node_machine::SessionTable;
use tempfile::{TempDir, tempdir};

use super::{extensions, plain_sqlite};
use crate::Source;
use crate::command::{Command, CommandOutput, decode, encode};
use crate::engine::Engine;
use crate::reader::RequestLimits;
use crate::wal::MAIN_FILE;

pub(super) const NO_LIMITS: RequestLimits = RequestLimits {
    steps_max: u32::MAX,
    timeout: Duration::MAX,
    quota_bytes: u64::MAX,
};

pub(super) struct Replica {
    engine: Engine,
    dir: TempDir,
}

impl Replica {
    pub(super) fn open(dir: TempDir) -> Result<Self> {
        let engine = Engine::open_with(dir.path(), &extensions())?;
        Ok(Self { engine, dir })
    }

    pub(super) fn apply(&mut self, batch: Vec<Command>) -> Result<Vec<CommandOutput>> {
        let mut outputs = Vec::new();
        while outputs.len() < batch.len() {
            let apply = AssertUnwindSafe(|| self.apply_one_transaction(&batch[outputs.len()..]));
            outputs.extend(catch_unwind(apply).map_err(|_| anyhow!("it has panicked"))??);
        }
        Ok(outputs)
    }

    /// Applies as many of the commands as the writer wants in one transaction.
    fn apply_one_transaction(&mut self, commands: &[Command]) -> Result<Vec<CommandOutput>> {
        let Engine { writer, files, .. } = &mut self.engine;
        let mut outputs = Vec::new();

        writer.apply(|apply| {
            for command in commands {
                let flow = apply(&encode(command))?;
                let (Break(output) | Continue(output)) = &flow;
                outputs.push(decode(output).unwrap());
                if flow.is_break() {
                    break;
                }
            }

            // As in a node, the records depend on the batches, and so do the positions of pages.
            Ok(vec![Record {
                key: outputs.len() as u64 % 4,
                value: Some(vec![0; 500 * outputs.len()]),
            }])
        })?;

        files.checkpoint_if_due(&writer.connection)?;
        Ok(outputs)
    }

    pub(super) fn restart(self) -> Result<Self> {
        drop(self.engine);
        Self::open(self.dir)
    }

    /// Starts from the files that a kill would leave.
    pub(super) fn crash(self) -> Result<Self> {
        let copy = tempdir()?;
        copy_files(self.dir.path(), copy.path())?;
        Self::open(copy)
    }

    /// Starts another replica from an image of this one.
    pub(super) fn send_image(&mut self) -> Result<Self> {
        let mut bytes = Vec::new();
        let packed = offline_backup::pack(self.engine.image()?, Default::default())?;
        packed.state.write_to(&mut bytes)?;

        let mut state = bytes.as_slice();
        SessionTable::read_before_state(
            Default::default(),
            StateKind::Database,
            u8::MAX,
            &mut state,
        )?;
        let copy = tempdir()?;
        offline_backup::unpack(&mut state, copy.path())?;
        Self::open(copy)
    }

    pub(super) fn scan(&mut self) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        self.engine.scan()?.write_to(&mut content)?;
        Ok(content)
    }

    pub(super) fn dump(&mut self) -> Result<Vec<String>> {
        Ok(self
            .engine
            .reader()?
            .read(NO_LIMITS, plain_sqlite::dump)??)
    }

    /// Stops, and returns the content of an export.
    pub(super) fn export(self) -> Result<Vec<String>> {
        drop(self.engine);
        let file = self.dir.path().join("export");
        let source = Source::new(self.dir.path().join(MAIN_FILE));
        source.extensions(extensions()).export(&file)?;

        let connection = rusqlite::Connection::open(file)?;
        extensions().install(&connection)?;
        Ok(plain_sqlite::dump(&connection)?)
    }
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        // Temporary files of other tests come and go.
        if name.to_string_lossy().starts_with(MAIN_FILE) {
            fs::copy(from.join(&name), to.join(&name))?;
        }
    }
    Ok(())
}
