//! Reads a directory with one file for each key, such as a checkout from Git.
//!
//! A key is the prefix and the path of its file within the directory. The value is the file's
//! content. A text of one line loses its line ending, which editors add, and which most programs
//! would take for a part of a setting.
//!
//! Names that begin with `.git` are skipped, such as `.git` and `.gitignore`. A symbolic link is an
//! error, because a commit could point it at any secret of the machine. So is an empty directory:
//! Git has none, so the checkout is incomplete.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_kv_api::{VALUE_BYTES_MAX, validate_key};
use raft_kv_command_line::quoting::quote_path;

use crate::arg_parsers::check_prefix_ends_with_separator;
use crate::export_format::Record;
use crate::failure::{Exit, Failure, Outcome};
use crate::import_source::Source;

/// Passes a record for each file to `accept`, in the order of the keys.
pub(crate) fn read(
    source: Source<'_>,
    prefix: &[u8],
    mut accept: impl FnMut(Record) -> Outcome,
) -> Outcome {
    let directory = source.path;
    if prefix.is_empty() {
        let message = format!(
            "{} is a directory, whose keys need a prefix",
            directory.display()
        );
        return Err(Failure::usage(message).hint("name it with an option such as --prefix app/"));
    }
    check_prefix_ends_with_separator(prefix)?;
    check_safe_location(directory)?;
    check_not_kubernetes_volume(directory)?;

    let mut files = BTreeMap::new();
    find_files(directory, prefix, &mut files)?;
    for (key, path) in files {
        let key = Bytes::from(key);
        validate_key(&key).map_err(|error| {
            Failure::new(Exit::Rejected, format!("{}: {error}", path.display()))
        })?;
        accept(Record {
            key,
            value: read_value(&path, source.is_exact)?.into(),
            lease: 0,
        })?;
    }
    Ok(())
}

/// Fails if the directory holds Git's internal files, or if its path has a symbolic link that a
/// commit could have redirected.
fn check_safe_location(directory: &Path) -> Outcome {
    let canonical = directory.canonicalize().map_err(read_failure(directory))?;
    let is_bare_repository = ["HEAD", "objects", "refs"]
        .iter()
        .all(|name| canonical.join(name).exists());
    if is_bare_repository
        || canonical
            .iter()
            .any(|name| name.eq_ignore_ascii_case(".git"))
    {
        let message = format!("{} has Git's own files", directory.display());
        return Err(Failure::usage(message).hint("name a directory of the checkout"));
    }

    // Remove a trailing slash, with which the OS would follow a link before it is checked.
    let absolute = std::path::absolute(directory).map_err(read_failure(directory))?;
    let absolute: PathBuf = absolute.components().collect();
    let is_in_checkout = |path: &Path| {
        path.ancestors()
            .skip(1)
            .any(|parent| parent.join(".git").exists())
    };
    for path in absolute.ancestors() {
        if path.is_symlink() && (path == absolute || is_in_checkout(path)) {
            let message = format!("{} is a symbolic link", path.display());
            return Err(Failure::usage(message).hint("if you trust it, name its target instead"));
        }
    }
    Ok(())
}

/// Fails for a mounted `ConfigMap` or `Secret`, whose files are links into its current version.
fn check_not_kubernetes_volume(directory: &Path) -> Outcome {
    let current = directory.join("..data");
    if current.is_symlink() {
        let message = format!(
            "{} has the symbolic links of a Kubernetes volume",
            directory.display()
        );
        let hint = format!(
            "if it is one, import \"$(realpath {})\"",
            quote_path(&current)
        );
        return Err(Failure::usage(message).hint(hint));
    }
    Ok(())
}

/// Fails for a directory without any content. A file such as `.gitkeep` counts as content.
fn check_not_empty(directory: &Path) -> Outcome {
    let mut entries = fs::read_dir(directory).map_err(read_failure(directory))?;
    if entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == ".git")) {
        let message = format!("{} is empty, so nothing was changed", directory.display());
        return Err(Failure::usage(message).hint(
            "if it is a submodule, run `git submodule update --init --recursive`; if it should \
             have no keys, remove it, or add a file .gitkeep",
        ));
    }
    Ok(())
}

/// Adds the path of each file in and below `directory` to `files`, under the file's key.
fn find_files(directory: &Path, prefix: &[u8], files: &mut BTreeMap<Vec<u8>, PathBuf>) -> Outcome {
    check_not_empty(directory)?;
    for entry in fs::read_dir(directory).map_err(read_failure(directory))? {
        let entry = entry.map_err(read_failure(directory))?;
        let name = entry.file_name().into_encoded_bytes();
        if name.to_ascii_lowercase().starts_with(b".git") {
            continue;
        }

        let path = entry.path();
        let kind = entry.file_type().map_err(read_failure(&path))?;
        if kind.is_dir() {
            find_files(&path, &[prefix, &name, b"/"].concat(), files)?;
        } else if kind.is_file() {
            files.insert([prefix, &name].concat(), path);
        } else {
            let message = format!("{} is a symbolic link or a special file", path.display());
            return Err(Failure::usage(message).hint("remove it, or replace it with a copy"));
        }
    }
    Ok(())
}

fn read_value(path: &Path, is_exact: bool) -> Result<Vec<u8>, Failure> {
    let file = File::open(path).map_err(read_failure(path))?;
    let mut value = Vec::new();
    // Read a line ending and one byte more, to detect a file that exceeds the limit.
    file.take(VALUE_BYTES_MAX as u64 + 3)
        .read_to_end(&mut value)
        .map_err(read_failure(path))?;
    if !is_exact && let Some(line) = single_line(&value) {
        value.truncate(line.len());
    }

    if value.len() > VALUE_BYTES_MAX {
        let path = path.display();
        let message = format!("{path} is larger than a value may be: {VALUE_BYTES_MAX} bytes");
        return Err(Failure::new(Exit::Rejected, message));
    }
    Ok(value)
}

/// Returns the content without its line ending, if it is one line of text.
fn single_line(content: &[u8]) -> Option<&str> {
    let line = str::from_utf8(content).ok()?.strip_suffix('\n')?;
    let line = line.strip_suffix('\r').unwrap_or(line);
    let is_text = line.chars().all(|c| c == '\t' || !c.is_control());
    is_text.then_some(line)
}

fn read_failure(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| {
        Failure::new(
            Exit::Other,
            format!("cannot read {}: {error}", path.display()),
        )
    }
}
