//! `--bootstrap-file`: lets a node bootstrap a cluster once, with settings that never change.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use raft_kv_command_line::text_file;
use raft_log::{Files, OsFiles};
use raft_node_disk::{members_file, restored_state};
use tracing::warn;

use crate::flags::ServeFlags;
use crate::{EXIT_OTHER, EXIT_USAGE, Failure, serve_exit_status};

/// How often a node checks whether its cluster has formed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sets `cluster` from the bootstrap file, or `join` if the file is gone.
pub(crate) fn apply(flags: &mut ServeFlags) -> Result<(), Failure> {
    let (Some(file), Some(data_dir)) = (&flags.bootstrap_file, &flags.data_dir) else {
        return Ok(());
    };
    // A restored directory has its own list of initial members.
    let knows_members = is_member(data_dir) || restored_state::path(data_dir).exists();
    if knows_members || flags.cluster.is_some() || flags.join {
        return Ok(());
    }

    let failure = |status, reason: String| {
        let message = format!("--bootstrap-file: cannot read {}: {reason}", file.display());
        Failure::new(status, message)
    };
    match text_file::read(file) {
        Ok(list) => {
            let members = list.parse().map_err(|error| failure(EXIT_USAGE, error))?;
            flags.cluster = Some(members);
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => flags.join = true,
        Err(error) => {
            let status = serve_exit_status::for_file_in_settings(&error);
            return Err(failure(status, error.to_string()));
        }
    }
    Ok(())
}

/// Starts a thread that deletes the bootstrap file as soon as the node is a member of a cluster.
pub(crate) fn delete_after_bootstrap(file: PathBuf, data_dir: PathBuf) -> Result<(), Failure> {
    if !file.exists() {
        return Ok(());
    }

    let delete = move || {
        while !is_member(&data_dir) {
            thread::sleep(POLL_INTERVAL);
        }
        if let Err(error) = delete_durably(&file) {
            warn!(
                "cannot delete {}: {error}; delete it, or this node could bootstrap a second \
                cluster after it has lost its data",
                file.display()
            );
        }
    };
    let started = thread::Builder::new()
        .name("bootstrap".into())
        .spawn(delete);
    started
        .map(drop)
        .map_err(|error| Failure::new(EXIT_OTHER, format!("cannot start threads: {error}")))
}

/// Whether the node has recorded a committed membership.
fn is_member(data_dir: &Path) -> bool {
    data_dir.join(members_file::NAME).exists()
}

fn delete_durably(file: &Path) -> io::Result<()> {
    fs::remove_file(file)?;
    OsFiles.sync_dir(&std::path::absolute(file)?.with_file_name(""))
}
