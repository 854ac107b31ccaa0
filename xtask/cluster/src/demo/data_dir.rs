//! The directory with the nodes' data. Only directories that this command has created are used and
//! deleted.

use std::fs;
use std::io;
use std::path::Path;

use anyhow::{Context, Result, ensure};

/// This file is in every directory that the command has created. It describes the cluster.
const MARKER: &str = ".cargo-xtask-cluster";

/// Prepares the directory for a cluster of `nodes` nodes on the ports from `base_port`. Returns
/// whether it has data of an earlier run.
///
/// # Errors
/// If the directory belongs to somebody else or to a different cluster, or cannot be written.
pub(super) fn prepare(folder: &Path, nodes: u8, base_port: u16, fresh: bool) -> Result<bool> {
    let shape = format!("nodes = {nodes}\nbase-port = {base_port}\n");
    let shown = folder.display();
    match fs::read_to_string(folder.join(MARKER)) {
        Ok(_) if fresh => {
            fs::remove_dir_all(folder).with_context(|| format!("cannot empty {shown}"))?;
        }
        // The nodes' addresses are part of the stored membership, so they cannot change.
        Ok(found) => {
            ensure!(
                found == shape,
                "{shown} holds a cluster with {}; give the same again, another --data-dir, or --fresh to delete it",
                found.trim_end().replace('\n', ", ")
            );
            let mut entries = fs::read_dir(folder)?.filter_map(Result::ok);
            return Ok(entries.any(|entry| entry.path().is_dir()));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => reject_foreign_directory(folder)?,
        Err(error) => return Err(error).with_context(|| format!("cannot read {shown}/{MARKER}")),
    }

    fs::create_dir_all(folder).with_context(|| format!("cannot make {shown}"))?;
    fs::write(folder.join(MARKER), shape).with_context(|| format!("cannot write into {shown}"))?;
    Ok(false)
}

/// Fails unless a directory without the marker file is empty.
fn reject_foreign_directory(folder: &Path) -> Result<()> {
    match fs::read_dir(folder) {
        Ok(mut entries) => ensure!(
            entries.next().is_none(),
            "{} is not empty and was not made by `cargo xtask cluster`; choose another --data-dir",
            folder.display()
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            return Err(error).with_context(|| format!("cannot use {}", folder.display()));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_kept_unless_the_fresh_flag_is_given() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("a/b");
        assert!(!prepare(&folder, 3, 7101, false).unwrap());
        assert!(!prepare(&folder, 3, 7101, false).unwrap(), "no node ran");

        fs::create_dir(folder.join("n1")).unwrap();
        assert!(prepare(&folder, 3, 7101, false).unwrap());
        assert!(folder.join("n1").exists());

        let error = prepare(&folder, 5, 7101, false).unwrap_err().to_string();
        assert!(
            error.contains("holds a cluster with nodes = 3, base-port = 7101;"),
            "{error}"
        );

        assert!(!prepare(&folder, 5, 7101, true).unwrap());
        assert!(!folder.join("n1").exists());
        prepare(&folder, 5, 7101, false).unwrap();
    }

    #[test]
    fn directory_not_created_by_the_demo_is_rejected_and_left_unchanged() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("precious"), "x").unwrap();

        for fresh in [false, true] {
            let error = prepare(root.path(), 3, 7101, fresh)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("was not made by `cargo xtask cluster`"),
                "{error}"
            );
            assert!(root.path().join("precious").exists());
        }

        let file = root.path().join("precious");
        assert!(prepare(&file, 3, 7101, true).is_err());
    }
}
