//! The keys that an import of a directory leaves out, because Git ignores their files.

use std::collections::BTreeSet;

/// The keys that the files and directories would have if Git did not ignore them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct IgnoredKeys(pub(crate) BTreeSet<Vec<u8>>);

impl IgnoredKeys {
    /// Whether `key` belongs to an ignored file, or lies in an ignored directory.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let mut path = Vec::new();
        // The key of a directory ends with a slash.
        key.split_inclusive(|byte| *byte == b'/').any(|name| {
            path.extend(name);
            self.0.contains(&path)
        })
    }
}
