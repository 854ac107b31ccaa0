//! The file `addresses`: what a node remembers about the addresses of the members, apart from the
//! membership. `docs/addresses.md` explains its use. A node also works without it.
//!
//! # Format
//!
//! The file is text. Its first line is the CRC-32C of the rest, as eight hexadecimal digits. Each
//! further line is an entry of a field of [`SavedAddresses`]: `listed ID ADDRESS`,
//! `replaced ID ADDRESS`, `adopted ID ADDRESS` or `resolved IP:PORT ADDRESS`. Lines with another
//! first word are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use raft_core::NodeId;
use raft_log::{FileHandle, Files};
use raft_node_replica::bootstrap::NodeAddresses;

/// The content of the file `addresses`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedAddresses {
    /// The address that the setting `cluster` has most recently listed for each node.
    pub listed: NodeAddresses,
    /// The membership's addresses that are overridden, because their entry in `listed` has changed.
    pub replaced: NodeAddresses,
    /// The addresses that the membership has given to members since the node's start.
    pub adopted: BTreeSet<(NodeId, String)>,
    /// The socket address that each address with a host name has last resolved to.
    pub resolved: BTreeMap<String, SocketAddr>,
}

impl SavedAddresses {
    /// Returns the path of the file `addresses` in a data directory.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join("addresses")
    }

    /// Reads the file `addresses`. Returns `None` if it does not exist.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        let text = match std::fs::read_to_string(Self::path(dir)) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        match Self::decode(&text) {
            Some(saved) => Ok(Some(saved)),
            None => Err(io::Error::new(ErrorKind::InvalidData, "it is corrupt")),
        }
    }

    /// Replaces the file `addresses`, atomically and durably.
    pub fn write(&self, files: &impl Files, dir: &Path) -> io::Result<()> {
        let path = Self::path(dir);
        let draft = path.with_extension("part");

        let file = files.create(&draft)?;
        file.write_all_at(self.encode().as_bytes(), 0)?;
        file.sync_all()?;
        files.rename(&draft, &path)?;
        files.sync_dir(dir)
    }

    fn encode(&self) -> String {
        let mut lines = String::new();
        for (NodeId(node), address) in &self.listed {
            lines += &format!("listed {node} {address}\n");
        }
        for (NodeId(node), address) in &self.replaced {
            lines += &format!("replaced {node} {address}\n");
        }
        for (NodeId(node), address) in &self.adopted {
            lines += &format!("adopted {node} {address}\n");
        }
        for (address, socket) in &self.resolved {
            lines += &format!("resolved {socket} {address}\n");
        }
        format!("{}\n{lines}", checksum(&lines))
    }

    fn decode(text: &str) -> Option<Self> {
        let (stored_checksum, lines) = text.split_once('\n')?;
        if stored_checksum != checksum(lines) {
            return None;
        }

        let mut saved = Self::default();
        for line in lines.lines() {
            match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                ["listed", id, address] => {
                    saved
                        .listed
                        .insert(NodeId(id.parse().ok()?), address.into());
                }
                ["replaced", id, address] => {
                    saved
                        .replaced
                        .insert(NodeId(id.parse().ok()?), address.into());
                }
                ["adopted", id, address] => {
                    saved
                        .adopted
                        .insert((NodeId(id.parse().ok()?), address.into()));
                }
                ["resolved", socket, address] => {
                    saved.resolved.insert(address.into(), socket.parse().ok()?);
                }
                _ => {}
            }
        }
        Some(saved)
    }
}

fn checksum(lines: &str) -> String {
    format!("{:08x}", crc32c::crc32c(lines.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str =
        "54a50c29\nlisted 2 new:1\nreplaced 2 old:1\nadopted 3 c:1\nresolved 10.0.0.2:1 new:1\n";

    #[test]
    fn encoding_matches_the_golden_bytes() {
        let saved = SavedAddresses {
            listed: [(NodeId(2), "new:1".into())].into(),
            replaced: [(NodeId(2), "old:1".into())].into(),
            adopted: [(NodeId(3), "c:1".into())].into(),
            resolved: [("new:1".into(), ([10, 0, 0, 2], 1).into())].into(),
        };
        assert_eq!(saved.encode(), GOLDEN);
        assert_eq!(SavedAddresses::decode(GOLDEN), Some(saved));
    }

    #[test]
    fn a_changed_or_truncated_file_is_rejected() {
        assert_eq!(SavedAddresses::decode(&GOLDEN.replace("old", "odd")), None);
        for length in 0..GOLDEN.len() {
            assert_eq!(SavedAddresses::decode(&GOLDEN[..length]), None);
        }
    }
}
