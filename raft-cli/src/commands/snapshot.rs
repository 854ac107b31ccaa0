//! `snapshot`: backups of the whole cluster.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use raft_kv_client::api::RequestError;
use raft_kv_client::{BackupFailure, BackupStream};
use raft_kv_command_line::advice;
use raft_kv_store::backup::{
    Backup, BackupError, BackupState, BackupWriteError, BackupWriter, Summary, is_stdout,
};
use serde_json::json;

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};

/// Save a backup, or check one
///
/// `raft-kv restore` creates a new cluster from a backup.
#[derive(Subcommand, Debug)]
#[command(
    after_help = "Example:\n  raft-cli snapshot save backup.snap && raft-cli snapshot verify backup.snap"
)]
pub(crate) enum SnapshotCommand {
    /// Save a backup of the whole cluster to a file
    ///
    /// The backup contains every write that was acknowledged before the command started. The file
    /// appears only when it is complete, synced and verified, and only its owner can read it.
    /// --timeout limits how long the cluster may be silent, not the whole command.
    ///
    /// With - or a pipe as FILE, the complete and verified backup is written there; until then it
    /// is in $TMPDIR, or in memory if that cannot be written. If it goes to standard output,
    /// nothing else is printed there.
    Save {
        /// File to create, a pipe, or - for standard output
        file: PathBuf,
        /// Replace an existing file
        #[arg(long)]
        force: bool,
    },
    /// Check that a backup is complete and undamaged
    ///
    /// This needs no cluster, but enough memory for the keys and small values.
    Verify {
        /// Backup file, a pipe, or - for standard input
        file: PathBuf,
    },
    /// Explain that servers restore backups, not clients
    #[command(hide = true)]
    Restore {
        /// Ignored
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        _rest: Vec<OsString>,
    },
}

pub(super) async fn snapshot(context: &mut Context, command: SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save { file, force } => {
            let to_stdout = is_stdout(&file);
            match save(context, &file, force).await {
                // Print nothing else there, because the reader expects only the backup.
                Ok(_) if to_stdout => Ok(()),
                Err(failure) if to_stdout => Err(failure.answered()),
                saved => print(context, &saved?),
            }
        }
        SnapshotCommand::Verify { file } => {
            context.check_input(&file)?;
            let backup = blocking(move || Backup::read(&file)).await?;
            print(context, &backup?.summary())
        }
        SnapshotCommand::Restore { .. } => {
            let message = "raft-cli cannot restore a backup into a running cluster; `raft-kv restore` creates a new cluster from it";
            Err(Failure::usage(message).hint("see `raft-kv restore --help`"))
        }
    }
}

async fn save(context: &mut Context, file: &Path, force: bool) -> Result<Summary, Failure> {
    let interrupted = || Failure::new(Exit::Other, "interrupted; nothing was saved");
    // Create the file first. If that is impossible, the user learns it before a long transfer.
    let mut draft = BackupWriter::create(file, force)?;
    let caught = context.interrupt.catch();

    // The time limit is for the first answer, and then for each part of the backup.
    let client = context.client();
    let fetched = async {
        let mut stream = client.backup().await?;
        fetch(&mut stream, &mut draft, file).await
    };
    tokio::select! {
        fetched = fetched => fetched?,
        () = caught.signal() => return Err(interrupted()),
    }

    let part = BackupWriter::part_of(file);
    let mut finished = pin!(blocking(move || draft.finish::<BackupState>()));
    let backup = tokio::select! {
        backup = &mut finished => backup??,
        // Until the file has its final name, removing it is enough to stop the other thread.
        () = caught.signal() => match part.map(std::fs::remove_file) {
            Some(Ok(())) => return Err(interrupted()),
            // The file has its final name already, or the backup is for a pipe. Finish that; a
            // second signal ends the process.
            _ => finished.await??,
        },
    };
    Ok(backup.summary())
}

async fn fetch(
    stream: &mut BackupStream,
    draft: &mut BackupWriter,
    file: &Path,
) -> Result<(), Failure> {
    let bar = progress_bar();
    while let Some(bytes) = stream.next().await? {
        draft.write_all(&bytes).map_err(|error| {
            let message = format!("cannot write {}: {error}", file.display());
            Failure::new(Exit::Other, message)
        })?;
        bar.set_position(stream.received());
    }
    bar.finish_and_clear();
    Ok(())
}

/// Shows how much has arrived. The total size is not known.
fn progress_bar() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }

    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {bytes} ({bytes_per_sec}) {elapsed}")
    {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Runs work that waits for the disk or takes long.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| {
        Failure::new(
            Exit::Other,
            format!("the backup cannot be read back: {error}"),
        )
    })
}

fn print(context: &mut Context, summary: &Summary) -> Outcome {
    let Summary {
        cluster,
        last,
        revision,
        keys,
        bytes,
        checksum,
        state_hash,
    } = *summary;
    let state_hash = format!("{state_hash:016x}");
    let checksum = format!("{checksum:08x}");

    if context.output.is_json() {
        context.output.json(&json!({
            "cluster": cluster.to_string(),
            "index": last.index.0,
            "term": last.term.0,
            "revision": revision,
            "keys": keys,
            "bytes": bytes,
            "checksum": checksum,
            "state_hash": state_hash,
        }))?;
        return Ok(());
    }

    let lines = [
        ("cluster", Some(cluster.to_string())),
        ("last entry", Some(last.to_string())),
        // Only the key-value store has these two.
        ("revision", revision.map(|revision| revision.to_string())),
        ("keys", keys.map(|keys| keys.to_string())),
        ("bytes", Some(bytes.to_string())),
        ("checksum", Some(checksum)),
        ("state hash", Some(state_hash)),
    ];
    for (name, value) in lines {
        if let Some(value) = value {
            context.output.line(format_args!("{name:<11} {value}"))?;
        }
    }
    Ok(())
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let exit = match error {
            BackupError::Missing { .. } => Exit::NotFound,
            _ if error.is_misnamed() => Exit::Usage,
            _ => Exit::Other,
        };
        let failure = Failure::new(exit, error.to_string());
        match advice::for_backup(&error) {
            Some(hint) => failure.hint(hint),
            None => failure,
        }
    }
}

impl From<BackupWriteError> for Failure {
    fn from(error: BackupWriteError) -> Failure {
        let exit = if error.is_misnamed() {
            Exit::Usage
        } else {
            Exit::Other
        };

        let failure = Failure::new(exit, error.to_string());
        match error {
            BackupWriteError::Exists(_) => failure.hint("--force replaces it"),
            _ => failure,
        }
    }
}

impl From<BackupFailure> for Failure {
    fn from(error: BackupFailure) -> Failure {
        match error {
            BackupFailure::NotBegun(error) => Failure::from(error),
            BackupFailure::Refused {
                why: RequestError::Conflict(_),
                ..
            } => Failure::new(Exit::Unavailable, error.to_string()).hint("see `raft-cli status`"),
            error => Failure::new(Exit::Unavailable, error.to_string())
                .hint("run the command again; --timeout limits how long the node may be silent"),
        }
    }
}
