//! The programs in a package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::output;
use crate::cargo::Binaries;

/// Limit on the size of each program, so that images and downloads stay small.
const BYTES_MAX: u64 = 15 << 20;

/// Copies the programs to a directory, without symbols.
pub(super) fn strip(built: &Binaries, folder: &Path, is_test: bool) -> Result<Binaries> {
    fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    let strip = |program: &PathBuf| {
        let into = folder.join(program.file_name().unwrap_or_default());
        let mut strip = Command::new("strip");
        strip.args(["--remove-section=.comment", "--remove-section=.note", "-o"]);
        output(strip.arg(&into).arg(program))?;

        let bytes = fs::metadata(&into)?.len();
        ensure!(
            is_test || bytes <= BYTES_MAX,
            "{} has {bytes} bytes, and may have {BYTES_MAX}",
            into.display()
        );
        Ok(into)
    };

    Ok(Binaries {
        server: strip(&built.server)?,
        client: strip(&built.client)?,
    })
}
