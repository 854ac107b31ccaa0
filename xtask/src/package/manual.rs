//! Manual pages and completions. The binaries create them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::{Release, output};

/// The completions of a binary: the shell, the name of the file before and after the binary's name,
/// and the directory in which the shell looks for it.
pub(super) const COMPLETIONS: [(&str, &str, &str, &str); 3] = [
    ("bash", "", "", "usr/share/bash-completion/completions"),
    ("zsh", "_", "", "usr/share/zsh/vendor-completions"),
    ("fish", "", ".fish", "usr/share/fish/vendor_completions.d"),
];

/// The directory with the manual pages.
pub(super) fn folder(release: &Release) -> PathBuf {
    release.folder.join("man/man1")
}

/// Writes `man/man1` and `completions/SHELL`.
pub(super) fn create(release: &Release) -> Result<()> {
    let pages = folder(release);
    fs::create_dir_all(&pages).with_context(|| format!("cannot make {}", pages.display()))?;

    for binary in [&release.binaries.server, &release.binaries.client] {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        let mut manual = Command::new(binary);
        // Otherwise, the pages would show the user's variables.
        output(manual.env_clear().arg("manual").arg(&pages))
            .context("the programs need the feature `man`")?;

        for (shell, before, after, _) in COMPLETIONS {
            let script = output(
                Command::new(binary)
                    .env_clear()
                    .args(["completions", shell]),
            )?;
            let folder = release.folder.join("completions").join(shell);
            fs::create_dir_all(&folder)?;
            fs::write(folder.join(format!("{before}{name}{after}")), script)?;
        }
    }
    Ok(())
}
