//! Finds out how far the log of a stopped node has committed commands.

use std::path::Path;

use raft_core::{Index, MemberId};
use raft_log::inspect::{InspectError, Inspection, Verified};
use raft_log::{Failure, OpenError, OsFiles};
use raft_node_machine::wire::{PAYLOAD_COMMAND, read_snapshot_head};
use raft_node_protocol::StateKind;

use crate::directory::decode_identity_of_kind;
use crate::{DirectoryError, output_hashes_file, recover_raft_state};

/// Returns the index up to which a state must have applied the log in `dir`, to lack no command
/// that the directory shows to be committed. A start of the node applies at least these commands,
/// even without a quorum. The directory is not changed.
///
/// # Errors
/// The directory is in use or corrupt, or does not belong to a node with a state of this `kind`.
pub fn last_committed_command(dir: &Path, kind: StateKind) -> Result<Index, DirectoryError> {
    let open_error = |source| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source,
    };
    let inspection = Inspection::open(dir).map_err(|error| match error {
        InspectError::Open(source) => open_error(source),
        error => {
            let source = std::io::Error::other(error);
            open_error(OpenError::Io(Failure::new("read the log", dir, source)))
        }
    })?;
    let Verified {
        recovery,
        identity,
        reader,
        mut snapshot,
        ..
    } = inspection.verify().map_err(open_error)?;
    let identity = decode_identity_of_kind(identity, dir, kind)?;

    let disk = recover_raft_state(&recovery, &reader, |_| {
        read_snapshot_head(snapshot.as_mut().ok_or(std::io::ErrorKind::NotFound)?)
    });
    let disk = disk.map_err(|source| DirectoryError::Content {
        dir: dir.to_path_buf(),
        source,
    })?;
    let Some(mut disk) = disk else {
        return Ok(Index::ZERO);
    };
    disk.recorded_outputs = output_hashes_file::read(&OsFiles, dir);

    let me = MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    };
    let membership = disk.newest_membership();
    let commit = if membership.is_some_and(|(_, membership)| membership.is_only_voter(me)) {
        // A sole voter commits each entry by storing it.
        disk.last
    } else {
        disk.known_commit().min(disk.last)
    };

    // Skip the no-ops and memberships at the end, which change no state.
    let mut last = commit.0;
    for &(index, kind) in recovery.kinds.iter().rev() {
        if index == last && kind != PAYLOAD_COMMAND {
            last -= 1;
        }
    }
    let in_snapshot = recovery.snapshot.map_or(0, |snapshot| snapshot.index);
    Ok(Index(last.max(in_snapshot)))
}
