//! Backup rotation for `snapshot save --keep`: a directory of backups with timestamped names.

use std::collections::BTreeSet;
use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use raft_kv_state::backup::read_cluster_id;
use time::OffsetDateTime;

use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;

/// The file name of a backup, with `#` for each digit. These names sort by time.
const BACKUP_NAME_PATTERN: &str = "raft-kv-########T######Z.snap";

pub(super) struct BackupDirectory {
    /// The path for the backup that is saved now.
    pub(super) new_file: PathBuf,
    /// The backups that are older than `new_file`, oldest first. Backups with a future timestamp
    /// are ignored, or they would displace all others.
    older_backups: Vec<PathBuf>,
    /// The temporary files of earlier commands that were killed.
    partial_files: Vec<PathBuf>,
}

impl BackupDirectory {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let unreadable = |error| {
            Failure::usage(format!("cannot list {}: {error}", path.display()))
                .hint("with --keep, name a directory that exists")
        };

        let new_file = path.join(backup_name(OffsetDateTime::now_utc()));
        if new_file.exists() {
            let message = format!("{} was saved in this second", new_file.display());
            return Err(Failure::usage(message).hint("run the command again"));
        }

        let mut older_backups = Vec::new();
        let mut partial_files = Vec::new();
        for entry in fs::read_dir(path).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            match strip_backup_name(&entry.file_name().to_string_lossy()) {
                Some("") if entry.path() < new_file => older_backups.push(entry.path()),
                Some(rest) if rest.ends_with(".part") => partial_files.push(entry.path()),
                _ => {}
            }
        }
        older_backups.sort();

        Ok(Self {
            new_file,
            older_backups,
            partial_files,
        })
    }

    /// Deletes old backups after the new one was saved, so that `count` are left.
    ///
    /// The newest backup of each other cluster stays too. If a new cluster has taken over the
    /// addresses by mistake, that backup is the only way back.
    pub(super) fn keep_newest(self, count: NonZeroUsize) -> Outcome {
        let newest_first = self.older_backups.iter().chain([&self.new_file]).rev();
        let mut clusters = BTreeSet::new();
        for (newer_count, backup) in newest_first.enumerate() {
            let cluster = read_cluster_id(backup).ok();
            let is_last_of_cluster = clusters.insert(cluster);
            if newer_count < count.get() {
                continue;
            }

            match cluster {
                Some(cluster) if is_last_of_cluster => print_note(format_args!(
                    "kept {}, the last backup of the earlier cluster {cluster}; delete it if you no longer need it",
                    backup.display()
                )),
                _ => delete(backup)?,
            }
        }
        self.partial_files.iter().try_for_each(|file| delete(file))
    }
}

fn delete(file: &Path) -> Outcome {
    let shown = file.display();
    fs::remove_file(file).map_err(|error| {
        let message = format!("the backup is saved, but {shown} cannot be deleted: {error}");
        Failure::new(Exit::Other, message)
    })?;
    print_note(format_args!("deleted {shown}"));
    Ok(())
}

fn backup_name(time: OffsetDateTime) -> String {
    let date = time.date().to_string().replace('-', "");
    let (hour, minute, second) = time.to_hms();
    format!("raft-kv-{date}T{hour:02}{minute:02}{second:02}Z.snap")
}

/// Strips a leading backup name from a file name. None if it does not begin with one.
fn strip_backup_name(name: &str) -> Option<&str> {
    let (start, rest) = name.split_at_checked(BACKUP_NAME_PATTERN.len())?;
    let pattern = start.replace(|c: char| c.is_ascii_digit(), "#");
    (pattern == BACKUP_NAME_PATTERN && !start.contains('#')).then_some(rest)
}
