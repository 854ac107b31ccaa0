//! The file `resolved-names`: the last DNS answers for the members' host names.
//! `docs/operations/members.md` explains its use. A node also works without it.
//!
//! # Format
//!
//! The file is text. Its first line is the CRC-32C of the rest, as eight hexadecimal digits. Each
//! further line is `resolved IP:PORT HOST:PORT`. Lines with another first word are ignored.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use raft_log::Files;

use crate::small_file;

const NAME: &str = "resolved-names";

/// The content of the file `resolved-names`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedNames {
    /// The socket address that each address with a host name has last resolved to.
    pub sockets: BTreeMap<String, SocketAddr>,
}

impl ResolvedNames {
    /// Returns the path of the file `resolved-names` in a data directory.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join(NAME)
    }

    /// Reads the file `resolved-names`. Returns `None` if it does not exist.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        let text = match std::fs::read_to_string(Self::path(dir)) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        match Self::decode(&text) {
            Some(names) => Ok(Some(names)),
            None => Err(io::Error::new(ErrorKind::InvalidData, "it is corrupt")),
        }
    }

    /// Replaces the file `resolved-names`, atomically and durably.
    pub fn write(&self, files: &impl Files, dir: &Path) -> io::Result<()> {
        small_file::replace(files, dir, NAME, self.encode().as_bytes())
    }

    fn encode(&self) -> String {
        let mut lines = String::new();
        for (name, socket) in &self.sockets {
            lines += &format!("resolved {socket} {name}\n");
        }
        format!("{}\n{lines}", checksum(&lines))
    }

    fn decode(text: &str) -> Option<Self> {
        let (stored_checksum, lines) = text.split_once('\n')?;
        if stored_checksum != checksum(lines) {
            return None;
        }

        let mut sockets = BTreeMap::new();
        for line in lines.lines() {
            if let Some(entry) = line.strip_prefix("resolved ") {
                let (socket, name) = entry.split_once(' ')?;
                sockets.insert(name.to_owned(), socket.parse().ok()?);
            }
        }
        Some(Self { sockets })
    }
}

fn checksum(lines: &str) -> String {
    format!("{:08x}", crc32c::crc32c(lines.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = "a84f4ca9\nresolved 10.0.0.2:1 two:1\n";

    #[test]
    fn encoding_matches_the_golden_bytes() {
        let names = ResolvedNames {
            sockets: [("two:1".into(), ([10, 0, 0, 2], 1).into())].into(),
        };
        assert_eq!(names.encode(), GOLDEN);
        assert_eq!(ResolvedNames::decode(GOLDEN), Some(names));
    }

    #[test]
    fn a_changed_or_truncated_file_is_rejected() {
        assert_eq!(ResolvedNames::decode(&GOLDEN.replace("two", "too")), None);
        for length in 0..GOLDEN.len() {
            assert_eq!(ResolvedNames::decode(&GOLDEN[..length]), None);
        }
    }
}
