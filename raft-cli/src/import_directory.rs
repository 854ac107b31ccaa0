//! Reads a directory with one file for each key, such as a checkout from Git.
//!
//! A key is the prefix and the path of its file within the directory. The value is the file's
//! content. A text of one line loses its byte order mark and its line ending, which editors add,
//! and which most programs would take for a part of a setting.
//!
//! Names that begin with `.git` are skipped, such as `.git` and `.gitignore`, and so is what the
//! ignore rules of a checkout match. A symbolic link is an error, because a commit could point it
//! at any secret of the machine. So is an empty directory: Git has none, so the checkout is
//! incomplete.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use ignore::{IncrementalIgnore, WalkBuilder};
use raft_kv_api::{VALUE_BYTES_MAX, counted, validate_key};
use raft_kv_command_line::quoting::quote_path;
use raft_kv_command_line::text_file;

use crate::arg_parsers::check_prefix_ends_with_separator;
use crate::export_format::Record;
use crate::failure::{Exit, Failure, Outcome};
use crate::ignored_keys::IgnoredKeys;
use crate::import_source::Source;
use crate::output::{DisplayKey, print_note};

/// The most bytes that a text of one line loses: a byte order mark and CRLF.
const LINE_FRAME_BYTES_MAX: u64 = 5;

/// Passes a record for each file to `accept`, in the order of the keys.
pub(crate) fn read(
    source: Source<'_>,
    prefix: &[u8],
    mut accept: impl FnMut(Record) -> Outcome,
) -> Result<IgnoredKeys, Failure> {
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

    let mut search = FileSearch::new(directory)?;
    search.add_directory(directory, Path::new(""), prefix)?;
    if let Some(first) = search.ignored.0.first() {
        let paths = counted(search.ignored.0.len() as u64, "path");
        let first = DisplayKey(first);
        print_note(format_args!(
            "skipped {paths} that Git ignores, such as that of {first}"
        ));
    }

    for (key, path) in search.files {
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
    Ok(search.ignored)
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

/// Finds the files of an import.
struct FileSearch {
    ignore_rules: IncrementalIgnore,
    /// The path of each file, under its key.
    files: BTreeMap<Vec<u8>, PathBuf>,
    ignored: IgnoredKeys,
}

impl FileSearch {
    fn new(root: &Path) -> Result<FileSearch, Failure> {
        let root = root.canonicalize().map_err(read_failure(root))?;
        // The rules also apply in a copy without `.git`. In a repository, they end at its top.
        let top = root.ancestors().position(|dir| dir.join(".git").exists());
        for directory in root.ancestors().take(top.map_or(usize::MAX, |top| top + 1)) {
            check_ignore_file(directory)?;
        }

        // Use only Git's rules. By default, the library also skips hidden files and reads `.ignore`.
        let mut rules = WalkBuilder::new(&root);
        rules.require_git(top.is_some()).hidden(false).ignore(false);

        let ignores_case = git_setting(&root, "--type=bool", "core.ignoreCase");
        rules.ignore_case_insensitive(ignores_case.is_some_and(|value| value == "true"));
        // The patterns of this file, and a relative path to it, start at the top of the checkout.
        let top = root.ancestors().nth(top.unwrap_or(0)).unwrap_or(&root);
        rules.current_dir(top);
        if let Some(file) = git_setting(&root, "--type=path", "core.excludesFile") {
            let file = top.join(file);
            if file.exists()
                && let Some(error) = rules.git_global(false).add_ignore(&file)
            {
                return Err(Failure::usage(format!("{}: {error}", file.display())));
            }
        }

        let ignore_rules = rules
            .build_matchers()
            .pop()
            .expect("each root has a matcher");
        Ok(FileSearch {
            ignore_rules,
            files: BTreeMap::new(),
            ignored: IgnoredKeys::default(),
        })
    }

    /// Adds each file in and below `directory`, whose path within the import is `relative`.
    fn add_directory(&mut self, directory: &Path, relative: &Path, prefix: &[u8]) -> Outcome {
        check_not_empty(directory)?;
        for entry in fs::read_dir(directory).map_err(read_failure(directory))? {
            let entry = entry.map_err(read_failure(directory))?;
            let name = entry.file_name().into_encoded_bytes();
            if name.to_ascii_lowercase().starts_with(b".git") {
                continue;
            }

            let path = entry.path();
            let relative = relative.join(entry.file_name());
            let kind = entry.file_type().map_err(read_failure(&path))?;
            let mut key = [prefix, &name].concat();
            if kind.is_dir() {
                key.push(b'/');
            }

            if self
                .ignore_rules
                .matched(&relative, kind.is_dir())
                .is_ignore()
            {
                self.ignored.0.insert(key);
            } else if kind.is_dir() {
                check_ignore_file(&path)?;
                self.add_directory(&path, &relative, &key)?;
            } else if kind.is_file() {
                self.files.insert(key, path);
            } else {
                let message = format!("{} is a symbolic link or a special file", path.display());
                return Err(Failure::usage(message).hint("remove it, or replace it with a copy"));
            }
        }
        Ok(())
    }
}

/// Asks Git for a setting, because the library misses includes, quotes and a repository's own
/// settings. None if it is not set, or if this machine has no Git.
fn git_setting(directory: &Path, kind: &str, name: &str) -> Option<String> {
    let mut git = Command::new("git");
    git.arg("-C")
        .arg(directory)
        .args(["config", "--null", kind, "--get", name]);

    let output = String::from_utf8(git.output().ok()?.stdout).ok()?;
    output.strip_suffix('\0').map(str::to_owned)
}

/// Fails if a directory has a `.gitignore` that the library would silently skip.
fn check_ignore_file(directory: &Path) -> Outcome {
    let path = directory.join(".gitignore");
    if !path.exists() {
        return Ok(());
    }

    let mut start = Vec::new();
    File::open(&path)
        .and_then(|file| file.take(4).read_to_end(&mut start))
        .and_then(|_| text_file::strip_byte_order_mark(&start).map(drop))
        .map_err(read_failure(&path))
}

fn read_value(path: &Path, is_exact: bool) -> Result<Vec<u8>, Failure> {
    let file = File::open(path).map_err(read_failure(path))?;
    let mut value = Vec::new();
    // Read one byte more than the largest file, to detect one that exceeds the limit.
    file.take(VALUE_BYTES_MAX as u64 + LINE_FRAME_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .map_err(read_failure(path))?;

    if !is_exact {
        if is_single_line_in_utf16(&value) {
            let failure = Failure::usage(format!("{} is UTF-16", path.display()));
            return Err(failure.hint("save it as UTF-8, or add --exact to store its bytes"));
        }
        if let Ok(text) = text_file::strip_byte_order_mark(&value)
            && let Some(line) = str::from_utf8(text).ok().and_then(single_line)
        {
            value = line.into();
        }
    }

    if value.len() > VALUE_BYTES_MAX {
        let path = path.display();
        let message = format!("{path} is larger than a value may be: {VALUE_BYTES_MAX} bytes");
        return Err(Failure::new(Exit::Rejected, message));
    }
    Ok(value)
}

/// Returns the text without its line ending, if it is one line.
fn single_line(text: &str) -> Option<&str> {
    let line = text
        .strip_suffix("\r\n")
        .or(text.strip_suffix('\n'))
        .unwrap_or(text);
    let is_text = line.chars().all(|c| c == '\t' || !c.is_control());
    is_text.then_some(line)
}

/// Whether a file has the byte order mark of UTF-16, and then one line of text. The mark alone
/// proves nothing, because binary data can begin with the same bytes.
fn is_single_line_in_utf16(content: &[u8]) -> bool {
    let text = match content {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest),
        _ => return false,
    };
    text.is_ok_and(|text| single_line(&text).is_some())
}

fn read_failure(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| {
        Failure::new(
            Exit::Other,
            format!("cannot read {}: {error}", path.display()),
        )
    }
}
