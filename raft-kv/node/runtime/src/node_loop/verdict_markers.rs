//! The marker files with which a node remembers its verdict after replica divergence.

use std::path::Path;
use std::sync::Arc;

use raft_node_disk::WatchedFiles;
use raft_node_replica::{Backend, Replica, Verdict};

use crate::threads::marker_file::MarkerFile;

/// One marker for each verdict.
pub(super) struct VerdictMarkers([(Verdict, Arc<MarkerFile>); 2]);

impl VerdictMarkers {
    /// Opens the markers in `data_dir`, and tells a replica that has just started what they say.
    pub(super) fn open<B: Backend, W, R>(data_dir: &Path, replica: &mut Replica<B, W, R>) -> Self {
        let markers = [
            (Verdict::Outvoted, MarkerFile::open(data_dir, "outvoted")),
            (
                Verdict::NoMajority,
                MarkerFile::open(data_dir, "no-majority"),
            ),
        ];

        // A crash can leave both markers. Then the first one counts, because it forbids more.
        if let Some((verdict, _)) = markers.iter().find(|(_, marker)| marker.is_flag_set()) {
            replica.remember_verdict(*verdict);
        }
        Self(markers)
    }

    /// Creates or removes the markers if the verdict has changed. Call it after each round.
    pub(super) fn update(&self, current: Option<Verdict>, files: &WatchedFiles) {
        for (verdict, marker) in &self.0 {
            marker.set_flag(current == Some(*verdict), files);
        }
    }
}
