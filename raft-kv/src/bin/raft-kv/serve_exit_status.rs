//! The exit status of `raft-kv serve`, which tells a supervisor whether to start the node again.
//!
//! The systemd unit leaves a node down after [`EXIT_USAGE`] and [`EXIT_DATA`]. So these are only
//! for failures that last until an operator acts, or in which a start could do harm. All other
//! failures get [`EXIT_OTHER`].

use std::io::{self, ErrorKind};

use raft_kv::{Exit, Fatal, NodeConfigError, NodeStartError, ReplicaError, StartError};
use raft_log::{OpenError, ReadError};
use raft_node_disk::{DirectoryError, DiskError, NoRepair};
use raft_node_replica::bootstrap::BootstrapError;

use crate::{EXIT_DATA, EXIT_OTHER, EXIT_USAGE};

/// The exit status of a node that has failed to start.
pub(crate) fn for_start_error(error: &StartError) -> u8 {
    // The only other start error is an invalid setting of the store.
    let StartError::Node(error) = error else {
        return EXIT_USAGE;
    };

    match error {
        // The certificate may be renewed, or the clock corrected.
        NodeStartError::Config(NodeConfigError::Tls(_) | NodeConfigError::TlsPermission(_)) => {
            EXIT_OTHER
        }
        NodeStartError::Config(_)
        | NodeStartError::Replica(ReplicaError::Config(_) | ReplicaError::InitialMembers(_)) => {
            EXIT_USAGE
        }
        NodeStartError::Directory(error) if may_pass(error) => EXIT_OTHER,
        NodeStartError::Directory(_) | NodeStartError::Replica(_) => EXIT_DATA,
        NodeStartError::Stopped(exit) => for_node_exit(exit),
        _ => EXIT_OTHER,
    }
}

/// The exit status of a running node that has stopped because of an error. After a failed read,
/// write or sync, the next start verifies the files, and repairs them or says why it cannot.
pub(crate) fn for_node_exit(exit: &Exit) -> u8 {
    match exit {
        // A start without the directory could create a new, empty cluster.
        Exit::DirectoryLost(_)
        | Exit::Fatal(
            Fatal::CannotBootstrap(BootstrapError::OtherIncarnation { .. }) | Fatal::Apply { .. },
        ) => EXIT_DATA,
        Exit::Fatal(fatal) if fatal.reason_to_halt().is_some() => EXIT_DATA,
        _ => EXIT_OTHER,
    }
}

/// The exit status if a file that an option names cannot be opened or read.
pub(crate) fn for_file_in_settings(error: &io::Error) -> u8 {
    // An error that does not come from the system is about the file's content, such as its size.
    if error.raw_os_error().is_some() && is_temporary(error) {
        EXIT_OTHER
    } else {
        EXIT_USAGE
    }
}

/// Whether a later start may be able to use the data directory, although nobody has changed it.
fn may_pass(error: &DirectoryError) -> bool {
    match error {
        DirectoryError::Open { source, .. } => match source {
            // The previous process may still be ending, or `log verify` may be running.
            OpenError::Locked { .. } => true,
            OpenError::Io(failure) => is_temporary(&failure.source),
            _ => false,
        },
        DirectoryError::Corrupt { why, .. } => match why {
            NoRepair::Full { .. } => true,
            NoRepair::Failed(cause) => cause.downcast_ref().is_some_and(is_temporary_read_failure),
            _ => false,
        },
        DirectoryError::Snapshot { source, .. } | DirectoryError::RestoredState { source, .. } => {
            is_temporary(source)
        }
        DirectoryError::Content { source, .. } => is_temporary_read_failure(source),
        _ => false,
    }
}

fn is_temporary_read_failure(error: &DiskError) -> bool {
    match error {
        DiskError::Read(ReadError::Io(failure)) => is_temporary(&failure.source),
        DiskError::Snapshot(source) => is_temporary(source),
        _ => false,
    }
}

/// Whether an error comes from the state of the machine, such as a full or failing disk, and not
/// from a wrong path, a missing permission or the content of a file.
fn is_temporary(error: &io::Error) -> bool {
    !matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::AlreadyExists
            | ErrorKind::InvalidFilename
            | ErrorKind::PermissionDenied
            | ErrorKind::InvalidInput
            | ErrorKind::InvalidData
            | ErrorKind::UnexpectedEof
            | ErrorKind::Unsupported
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raft_core::LogId;
    use raft_log::Failure;

    use super::*;

    fn status_of(error: DirectoryError) -> u8 {
        for_start_error(&NodeStartError::Directory(error).into())
    }

    #[test]
    fn io_errors_keep_a_node_down_only_if_they_need_an_operator() {
        for (kind, status) in [
            (ErrorKind::StorageFull, EXIT_OTHER),
            (ErrorKind::QuotaExceeded, EXIT_OTHER),
            (ErrorKind::ReadOnlyFilesystem, EXIT_OTHER),
            (ErrorKind::OutOfMemory, EXIT_OTHER),
            (ErrorKind::PermissionDenied, EXIT_DATA),
            (ErrorKind::InvalidData, EXIT_DATA),
        ] {
            let failure = || Failure::new("read", Path::new("file"), kind.into());
            let errors = [
                DirectoryError::Open {
                    dir: "dir".into(),
                    source: failure().into(),
                },
                DirectoryError::Snapshot {
                    dir: "dir".into(),
                    last: LogId::ZERO,
                    source: kind.into(),
                },
                DirectoryError::Content {
                    dir: "dir".into(),
                    source: DiskError::Read(failure().into()),
                },
            ];
            for error in errors {
                let text = error.to_string();
                assert_eq!(status_of(error), status, "{text}");
            }
        }
    }

    #[test]
    fn a_repair_that_waits_for_space_is_tried_again() {
        let corrupt = |why| DirectoryError::Corrupt {
            dir: "dir".into(),
            corruption: String::new(),
            why,
        };

        assert_eq!(status_of(corrupt(NoRepair::Full { bytes: 1 })), EXIT_OTHER);
        assert_eq!(status_of(corrupt(NoRepair::VotesLost)), EXIT_DATA);
    }
}
