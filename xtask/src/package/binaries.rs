//! Strips the binaries for a package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::output;
use crate::cargo::Binaries;

/// Copies the binaries to a directory, without symbols.
pub(super) fn strip(built: &Binaries, folder: &Path) -> Result<Binaries> {
    fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    let strip = |binary: &PathBuf| -> Result<PathBuf> {
        let into = folder.join(binary.file_name().unwrap_or_default());
        let mut strip = Command::new("strip");
        strip.args(["--remove-section=.comment", "--remove-section=.note", "-o"]);
        output(strip.arg(&into).arg(binary))?;
        Ok(into)
    };

    Ok(Binaries {
        server: strip(&built.server)?,
        client: strip(&built.client)?,
    })
}
