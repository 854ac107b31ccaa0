//! The `snapshot` command: saves and verifies backups of the whole cluster.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use raft_kv_client::api::RequestError;
use raft_kv_client::{BackupFailure, BackupStream};
use raft_kv_command_line::advice;
use raft_kv_state::backup::{
    Backup, BackupError, BackupState, BackupWriteError, BackupWriter, NewerBackup, SnapshotFile,
    Summary, is_stdout,
};
use serde_json::json;

use super::backup_rotation::BackupDirectory;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;

/// Save or verify a backup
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
    /// If FILE is - or a pipe, the backup is buffered until it is complete and verified. The buffer
    /// is in $TMPDIR, or in memory if that directory is not writable. If the backup goes to
    /// standard output, nothing else is printed there.
    ///
    /// If the cluster runs a newer release than this raft-cli, the backup is still saved. A note
    /// says what could not be verified.
    Save {
        /// File to create, a pipe, or - for standard output; with --keep, a directory
        file: PathBuf,
        /// Replace an existing file
        #[arg(long)]
        force: bool,
        /// Save under a timestamped name, such as raft-kv-20270131T000000Z.snap, and delete all but
        /// the newest N backups with such names, and the last one of each earlier cluster
        #[arg(long, value_name = "N", conflicts_with = "force")]
        keep: Option<NonZeroUsize>,
    },
    /// Check that a backup is complete and not corrupt
    ///
    /// This needs no cluster, but enough memory for the keys and small values. In a backup of a
    /// newer release, only the checksums are verified, and a note says so.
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

/// How much of a backup was verified, with the facts that the verification found.
enum VerificationResult {
    Content(Summary),
    Checksums(SnapshotFile),
    Nothing,
}

pub(super) async fn snapshot(context: &mut Context, command: SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save {
            file,
            keep: Some(keep),
            ..
        } => {
            let directory = BackupDirectory::open(&file)?;
            let saved = save(context, &directory.new_file, false).await?;
            print_note(format_args!("saved {}", directory.new_file.display()));
            // Delete old backups only if the new one could be verified.
            if !matches!(saved, VerificationResult::Nothing) {
                directory.keep_newest(keep)?;
            }
            print_backup_summary(context, &saved)
        }
        SnapshotCommand::Save { file, force, .. } => {
            let to_stdout = is_stdout(&file);
            match save(context, &file, force).await {
                // Print nothing else to standard output, because the reader expects only the
                // backup.
                Ok(_) if to_stdout => Ok(()),
                Err(failure) if to_stdout => Err(failure.without_json_error()),
                saved => print_backup_summary(context, &saved?),
            }
        }
        SnapshotCommand::Verify { file } => {
            context.check_not_shell_stdin(&file)?;
            let report = match run_blocking(move || Backup::read(&file)).await? {
                Err(BackupError::Newer(newer)) if newer.intact.is_some() => {
                    report_newer_backup(&newer)
                }
                backup => VerificationResult::Content(backup?.summary()),
            };
            print_backup_summary(context, &report)
        }
        SnapshotCommand::Restore { .. } => {
            let message = "raft-cli cannot restore a backup into a running cluster; `raft-kv restore` creates a new cluster from it";
            Err(Failure::usage(message).hint("see `raft-kv restore --help`"))
        }
    }
}

async fn save(
    context: &mut Context,
    file: &Path,
    force: bool,
) -> Result<VerificationResult, Failure> {
    let interrupted = || Failure::new(Exit::Other, "interrupted; nothing was saved");
    // Create the file first. If that is impossible, the user learns it before a long transfer.
    let mut writer = BackupWriter::create(file, force)?;
    let caught = context.interrupt.catch_next_signal();

    // The timeout applies to the first response, and then to each chunk of the backup.
    let client = context.client();
    let fetched = async {
        let mut stream = client.backup().await?;
        download_backup(&mut stream, &mut writer, file).await
    };
    tokio::select! {
        fetched = fetched => fetched?,
        () = caught.wait_for_signal() => return Err(interrupted()),
    }

    let partial_file = BackupWriter::temp_path_for(file);
    let mut finished = pin!(run_blocking(move || writer.finish::<BackupState>()));
    let backup = tokio::select! {
        backup = &mut finished => backup?,
        // On a signal, cancel by removing the partial file, which the writing thread then cannot
        // rename.
        () = caught.wait_for_signal() => match partial_file.map(std::fs::remove_file) {
            Some(Ok(())) => return Err(interrupted()),
            // The file has its final name already, or the backup is for a pipe. Finish that; a
            // second signal ends the process.
            _ => finished.await?,
        },
    };

    match backup {
        Err(BackupWriteError::SavedUnverified(newer)) => Ok(report_newer_backup(&newer)),
        backup => Ok(VerificationResult::Content(backup?.summary())),
    }
}

/// Tells the user what could not be verified in the backup of a newer release.
fn report_newer_backup(newer: &NewerBackup) -> VerificationResult {
    let (report, verified) = match newer.intact {
        Some(id) => (
            VerificationResult::Checksums(id),
            "only its checksums were verified",
        ),
        None => (VerificationResult::Nothing, "it was not verified"),
    };
    print_note(format_args!(
        "the backup is newer than this raft-cli ({}), so {verified}; upgrade raft-cli to verify its content",
        newer.what
    ));
    report
}

async fn download_backup(
    stream: &mut BackupStream,
    writer: &mut BackupWriter,
    file: &Path,
) -> Result<(), Failure> {
    let bar = progress_bar();
    while let Some(bytes) = stream.next().await? {
        writer.write_all(&bytes).map_err(|error| {
            let message = format!("cannot write {}: {error}", file.display());
            Failure::new(Exit::Other, message)
        })?;
        bar.set_position(stream.received());
    }
    bar.finish_and_clear();
    Ok(())
}

/// A spinner that shows the bytes received. The total size of a backup is not known.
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

/// Runs disk I/O or slow work on a blocking thread.
async fn run_blocking<T: Send + 'static>(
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

fn print_backup_summary(context: &mut Context, report: &VerificationResult) -> Outcome {
    let (verified, file, content) = match report {
        VerificationResult::Content(summary) => {
            let Summary {
                last,
                bytes,
                checksum,
                ..
            } = *summary;
            let file = SnapshotFile {
                last,
                bytes,
                checksum,
            };
            ("content", Some(file), Some(summary))
        }
        VerificationResult::Checksums(file) => ("checksums", Some(*file), None),
        VerificationResult::Nothing => ("nothing", None, None),
    };

    let cluster = content.map(|summary| summary.cluster.to_string());
    let state_hash = content.map(|summary| format!("{:016x}", summary.state_hash));
    let checksum = file.map(|file| format!("{:08x}", file.checksum));
    // Only a backup of the key-value store has a revision and a number of keys.
    let revision = content.and_then(|summary| summary.revision);
    let keys = content.and_then(|summary| summary.keys);

    if context.output.is_json() {
        context.output.write_json(&json!({
            "cluster": cluster,
            "index": file.map(|file| file.last.index.0),
            "term": file.map(|file| file.last.term.0),
            "revision": revision,
            "keys": keys,
            "bytes": file.map(|file| file.bytes),
            "checksum": checksum,
            "state_hash": state_hash,
            "verified": verified,
        }))?;
        return Ok(());
    }

    let lines = [
        ("cluster", cluster),
        ("last entry", file.map(|file| file.last.to_string())),
        ("revision", revision.map(|revision| revision.to_string())),
        ("keys", keys.map(|keys| keys.to_string())),
        ("bytes", file.map(|file| file.bytes.to_string())),
        ("checksum", checksum),
        ("state hash", state_hash),
    ];
    for (name, value) in lines {
        if let Some(value) = value {
            context
                .output
                .write_line(format_args!("{name:<11} {value}"))?;
        }
    }
    Ok(())
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let exit = match error {
            BackupError::Missing { .. } => Exit::NotFound,
            _ if error.is_wrong_input() => Exit::Usage,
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
        let exit = if error.is_unsuitable_path() {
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
            BackupFailure::Rejected {
                why: RequestError::Conflict(_),
                ..
            } => Failure::new(Exit::Unavailable, error.to_string()).hint("see `raft-cli status`"),
            error => Failure::new(Exit::Unavailable, error.to_string())
                .hint("run the command again; --timeout limits how long the node may be silent"),
        }
    }
}
