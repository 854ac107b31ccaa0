//! The file `predecessors`: the clusters that a restored cluster retires.
//!
//! # Format
//!
//! The file is text, so that operators can read, copy and remove it. It has a line `cluster ID` for
//! each cluster, and a line `node ID ADDRESS` for each member in the backup.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raft_core::{ClusterId, NodeId};
use raft_log::{FileHandle, Files};
use raft_node_replica::bootstrap::NodeAddresses;

/// The clusters that a restored cluster retires.
#[derive(Clone, Debug, Default)]
pub struct Predecessors {
    pub clusters: BTreeSet<ClusterId>,
    /// The addresses of the retired clusters' nodes at the time of the backup.
    pub nodes: NodeAddresses,
}

impl Predecessors {
    /// Returns the path of the file `predecessors` in a data directory. The file may not exist.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join("predecessors")
    }

    /// Reads the file `predecessors`. If it is missing, there are no predecessors.
    pub fn read(dir: &Path) -> io::Result<Self> {
        let mut predecessors = Self::default();
        let text = match std::fs::read_to_string(Self::path(dir)) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(predecessors),
            Err(error) => return Err(error),
        };

        for line in text.lines() {
            let invalid =
                || io::Error::new(ErrorKind::InvalidData, format!("invalid line {line:?}"));
            match line.split_whitespace().collect::<Vec<_>>().as_slice() {
                ["cluster", id] => {
                    let cluster = parse_cluster_id(id).ok_or_else(invalid)?;
                    predecessors.clusters.insert(cluster);
                }
                ["node", id, address] => {
                    let node = NodeId(id.parse().map_err(|_| invalid())?);
                    predecessors.nodes.insert(node, (*address).to_owned());
                }
                [] => {}
                _ => return Err(invalid()),
            }
        }
        Ok(predecessors)
    }

    /// Writes the file `predecessors` durably.
    pub(crate) fn write(&self, files: &impl Files, dir: &Path) -> io::Result<()> {
        let mut text = String::new();
        for cluster in &self.clusters {
            text += &format!("cluster {cluster}\n");
        }
        for (NodeId(node), address) in &self.nodes {
            text += &format!("node {node} {address}\n");
        }

        let file = files.create(&Self::path(dir))?;
        file.write_all_at(text.as_bytes(), 0)?;
        file.sync_all()?;
        files.sync_dir(dir)
    }
}

/// Parses a cluster id as it is printed: 32 hexadecimal digits.
pub fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    let cluster = ClusterId(u128::from_str_radix(text, 16).ok()?.to_be_bytes());
    if text.len() != 32 || cluster == ClusterId::UNKNOWN {
        return None;
    }
    Some(cluster)
}
