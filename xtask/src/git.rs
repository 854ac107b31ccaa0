//! Asks git about the source.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::workspace_root;

/// Names the state of the source: the commit, and after `+` a hash of any uncommitted changes.
pub(crate) fn commit() -> Result<String> {
    let head = output(&["rev-parse", "--short=8", "HEAD"])?;
    let commit = head.trim();

    let changed = output(&["diff", "-z", "--name-only", "--no-renames", "HEAD"])?;
    let new = output(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    let files = changed + &new;
    if files.is_empty() {
        return Ok(commit.to_owned());
    }

    let mut hasher = DefaultHasher::new();
    for file in files.split_terminator('\0') {
        // A deleted file has no content.
        let content = std::fs::read(workspace_root().join(file)).ok();
        (file, content).hash(&mut hasher);
    }
    Ok(format!("{commit}+{:08x}", hasher.finish() >> 32))
}

/// Runs git in the repository, and returns its output.
pub(crate) fn output(arguments: &[&str]) -> Result<String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(workspace_root());
    let output = git.output().context("cannot run git; is it installed?")?;

    ensure!(
        output.status.success(),
        "this command needs a git checkout, but `git {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim_end()
    );
    String::from_utf8(output.stdout).context("a file name is not UTF-8")
}
