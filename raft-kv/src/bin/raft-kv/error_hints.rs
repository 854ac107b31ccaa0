//! Hints on what to run after an error that only the `raft-kv` binary can have. The advice that it
//! shares with `raft-cli` is in [`raft_kv_command_line::advice`].

use std::io;
use std::path::Path;

use raft_kv::{Exit, Fatal, NodeConfigError, NodeStartError, StartError};
use raft_kv_command_line::quoting::quote_path;
use raft_log::OpenError;
use raft_node_disk::offline_verification::Findings;
use raft_node_disk::{DirectoryError, NoRepair};
use raft_node_replica::bootstrap::BootstrapError;

const FILE_OWNER_HINT: &str = "if root has created the files of a service: chown -R raft-kv: /etc/raft-kv/tls /var/lib/raft-kv/node";

/// The hint for a node that failed to start.
pub(crate) fn for_start_error(error: &StartError) -> Option<String> {
    let StartError::Node(error) = error else {
        return None;
    };

    match error {
        NodeStartError::Config(NodeConfigError::NoCluster) => {
            Some("add --cluster 1=HOST:PORT,2=HOST:PORT,… with all members".into())
        }
        NodeStartError::Config(NodeConfigError::TlsPermission(_)) => Some(FILE_OWNER_HINT.into()),
        NodeStartError::Directory(error) if is_permission_denied(error) => {
            Some(FILE_OWNER_HINT.into())
        }
        NodeStartError::Directory(
            DirectoryError::Unfinished { .. } | DirectoryError::RestoredState { .. },
        ) => Some("run `raft-kv restore` again".into()),
        NodeStartError::Directory(DirectoryError::Corrupt {
            dir,
            why: NoRepair::OnlyVoter { .. },
            ..
        }) => Some(format!(
            "save what is left with `raft-kv recover {} --out left.snap`, which says whether anything is lost",
            quote_path(dir)
        )),
        NodeStartError::Directory(DirectoryError::Halted { dir, .. }) => Some(for_halted_node(dir)),
        _ => None,
    }
}

/// The hint for a node that has halted because of a split brain.
fn for_halted_node(data_dir: &Path) -> String {
    format!(
        "save its data with `raft-kv recover {} --out halted.snap`; then see \"Halted nodes\" in docs/operations/recovery.md",
        quote_path(data_dir)
    )
}

/// Whether the cause of an error is that the operating system has denied access.
fn is_permission_denied(error: &DirectoryError) -> bool {
    let cause = match error {
        DirectoryError::Open {
            source: OpenError::Io(failure),
            ..
        } => &failure.source,
        DirectoryError::Snapshot { source, .. }
        | DirectoryError::OtherState { source, .. }
        | DirectoryError::RestoredState { source, .. } => source,
        _ => return false,
    };
    cause.kind() == io::ErrorKind::PermissionDenied
}

/// The hint for a node that has stopped because of an error.
pub(crate) fn for_node_exit(exit: &Exit, data_dir: &Path) -> Option<String> {
    match exit {
        Exit::Fatal(Fatal::CannotBootstrap(error)) => for_bootstrap(error),
        Exit::Fatal(fatal) if fatal.reason_to_halt().is_some() => Some(for_halted_node(data_dir)),
        _ => None,
    }
}

fn for_bootstrap(error: &BootstrapError) -> Option<String> {
    let join_hint = |node| {
        format!(
            "to join, use --join --listen HOST:PORT instead of --cluster, then run: raft-cli member add {node} HOST:PORT"
        )
    };
    match error {
        BootstrapError::OtherIncarnation { member, .. } => Some(format!(
            "{}. If the options cannot change, as in a StatefulSet, run `raft-cli member remove {node}` \
             and `raft-cli member add {node} HOST:PORT --voter`, and start the node again",
            join_hint(member.node),
            node = member.node
        )),
        BootstrapError::AnotherRuns { node, .. } => Some(join_hint(*node)),
        _ => None,
    }
}

/// The hint for the corruption that `raft-kv log verify` has found.
pub(crate) fn for_corruption(findings: &Findings) -> &'static str {
    if findings.is_restored_state_corrupt {
        "check the disk, remove the directory, and run `raft-kv restore` again"
    } else if findings.lacks_file && findings.has_one_voter {
        "put this node's own file back. If it is lost, try to start the node. If that fails, restore a backup, or save what is left with `raft-kv recover`"
    } else if findings.lacks_file {
        "put this node's own file back. If it is lost, try to start the node. If that fails, replace the node, using an empty directory"
    } else if findings.has_one_voter && findings.needs_other_nodes {
        "check the disk. No other voter has a copy, so restore a backup, or save what is left with `raft-kv recover`"
    } else if findings.has_one_voter {
        "check the disk. No other voter has a copy of a corrupt value, but `raft-kv recover` may find one in old segments. Or start the node, and run `raft-cli check --files`; `raft-cli status` then says how to discard a corrupt value or history file"
    } else {
        "check the disk, start the node, and run `raft-cli check --files`. The node repairs its files from the other nodes, or says why it cannot"
    }
}
