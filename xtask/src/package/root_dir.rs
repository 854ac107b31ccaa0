//! A directory that becomes the root of a package.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::output;

pub(super) struct Root(PathBuf);

impl Root {
    pub(super) fn new(path: PathBuf) -> Root {
        Root(path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file, and creates its directories.
    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        let path = self.0.join(name);
        let written = fs::create_dir_all(path.parent().unwrap_or(&self.0))
            .and_then(|()| fs::write(&path, content));
        written.with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    /// Writes an executable file.
    pub(super) fn write_executable(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.write(name, content)?;
        fs::set_permissions(&path, Permissions::from_mode(0o755))
            .with_context(|| format!("cannot make {} executable", path.display()))
    }

    /// Writes a compressed file, and adds `.gz` to its name.
    pub(super) fn write_compressed(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.write(name, content)?;
        output(Command::new("gzip").args(["-9", "--no-name"]).arg(path)).map(drop)
    }
}

/// Reads a file of this repository, or of the build.
pub(super) fn read(path: impl AsRef<Path>) -> Result<Vec<u8>> {
    let path = path.as_ref();
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}
