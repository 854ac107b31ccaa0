//! Replaces a small file in the data directory as a whole.

use std::io;
use std::path::Path;

use raft_log::{FileHandle, Files};

/// Replaces or creates the file `name` in `dir`, atomically and durably. A crash or an error may
/// leave the draft `NAME.part` behind.
pub(crate) fn replace(
    files: &impl Files,
    dir: &Path,
    name: &str,
    content: &[u8],
) -> io::Result<()> {
    let draft = dir.join(format!("{name}.part"));
    let file = files.create(&draft)?;
    file.write_all_at(content, 0)?;
    file.sync_all()?;

    files.rename(&draft, &dir.join(name))?;
    files.sync_dir(dir)
}
