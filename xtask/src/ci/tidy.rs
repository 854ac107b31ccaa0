//! Checks documents, licences, the purity of raft-core, how tests start processes, and leftovers
//! in the source.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::guarantee_evidence::Evidence;
use super::{links, references};
use crate::{cargo, cargo_json};

/// Files that must exist and must not be empty.
const DOCUMENTS: [&str; 7] = [
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "docs/internals/style.md",
    "LICENSE-APACHE",
    "LICENSE-MIT",
];

/// The folders of the crates that need a README. An internal crate has only its header.
const PUBLIC_CRATES: [&str; 9] = [
    "raft-core",
    "raft-log",
    "raft-log/sim",
    "raft-net-tcp",
    "raft-kv",
    "raft-kv/client",
    "raft-kv/node",
    "raft-kv/sim",
    "raft-cli",
];

/// Longer files are reported, but are no failure.
const LINES_BEFORE_A_WARNING: usize = 700;

/// Marks of unfinished work. They are split so that this file does not contain them.
const UNFINISHED_WORK_MARKS: [&str; 6] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X:"),
    concat!("to", "do!("),
    concat!("unimple", "mented!("),
    // Only with a reason, which says when the test runs.
    concat!("#[ig", "nore]"),
];

/// Words that make the core impure: the standard library, threads and synchronization, clocks, hash
/// order, randomness and floats. So reads cannot depend on a clock.
const IMPURE_WORDS: [&str; 19] = [
    "std::",
    "extern crate std",
    "thread",
    "thread_local",
    "Mutex",
    "OnceCell",
    "AtomicBool",
    "AtomicU32",
    "AtomicU64",
    "AtomicUsize",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "RandomState",
    "getrandom",
    "rand",
    "f32",
    "f64",
];

/// The folders of the libraries. They must not name the flags or commands of a binary.
const LIBRARIES: [&str; 7] = [
    "raft-core/src/",
    "raft-log/src/",
    "raft-net-tcp/src/",
    "raft-kv/node/",
    "raft-kv/client/",
    "raft-kv/etcd/",
    "raft-kv/store/",
];

/// The folders of the code that starts processes for the tests of other crates.
const TEST_SUPPORT: [&str; 2] = ["xtask/cluster/src/local/", "xtask/testing/"];

pub(super) fn check() -> Result<()> {
    let root = cargo::workspace_root();
    let mut wrong = Vec::new();

    let readmes = PUBLIC_CRATES.map(|folder| format!("{folder}/README.md"));
    for document in readmes.into_iter().chain(DOCUMENTS.map(String::from)) {
        if !fs::metadata(root.join(&document)).is_ok_and(|file| file.len() > 200) {
            wrong.push(format!("{document}: missing, or all but empty"));
        }
    }

    let packages = package_folders(&root)?;
    let packages: Vec<&str> = packages.iter().map(String::as_str).collect();
    wrong.extend(super::test_files::uncompiled_test_files(&root, &packages)?);
    wrong.extend(crate::mutants::mismatches(&root)?);

    let mut files = Vec::new();
    text_files(&root, &mut files)?;
    let mut evidence = Evidence::new(crate::mutants::names(&root)?);
    for path in files {
        let text =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let name = path
            .strip_prefix(&root)
            .unwrap_or(&path)
            .display()
            .to_string();
        wrong.extend(references::dangling_references(&root, &name, &text));
        if references::is_chapter(&name) {
            let read = |file: &str| fs::read_to_string(root.join(file)).ok();
            let outdated = references::outdated_excerpts(&text, read);
            wrong.extend(outdated.iter().map(|error| format!("{name}: {error}")));
        }
        if name.ends_with(".md") {
            wrong.extend(links::broken_links(&root, &name, &text));
        }
        if !name.ends_with(".rs") {
            continue;
        }
        if text.starts_with("// This file is @generated") {
            continue;
        }
        wrong.extend(file_errors(&name, &text));
        evidence.add_source(&name, &text);
        let lines = text.lines().count();
        if lines > LINES_BEFORE_A_WARNING {
            println!(
                "   warning: {name} has {lines} lines; would a newcomer find their way in it?"
            );
        }
    }
    wrong.extend(evidence.errors(&root)?);
    if !wrong.is_empty() {
        bail!("{}", wrong.join("\n"));
    }
    Ok(())
}

/// The folders of the packages of the workspace, relative to its root.
fn package_folders(root: &Path) -> Result<Vec<String>> {
    let mut folders = Vec::new();
    for package in cargo_json::packages()? {
        let folder = package
            .folder()
            .strip_prefix(root)
            .with_context(|| format!("{} is outside of the workspace", package.name))?;
        folders.push(folder.display().to_string());
    }
    Ok(folders)
}

/// Finds all documents and source files, except build output. Scripts and lists of tests have the
/// endings `txt` and `toml`.
fn text_files(folder: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    let unreadable = || format!("cannot list {}", folder.display());
    for entry in fs::read_dir(folder).with_context(unreadable)? {
        let path = entry.with_context(unreadable)?.path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if path.is_dir() {
            if name != "target" && !name.starts_with('.') {
                text_files(&path, found)?;
            }
        } else if [".rs", ".md", ".txt", ".toml"]
            .iter()
            .any(|ending| name.ends_with(ending))
        {
            found.push(path);
        }
    }
    found.sort();
    Ok(())
}

/// The errors in a file, one line each.
fn file_errors(name: &str, text: &str) -> Vec<String> {
    let mut wrong = Vec::new();
    // The documentation of a crate may be its README.
    let says_what_it_is = ["//!", "#![doc = include_str!"]
        .iter()
        .any(|opening| text.starts_with(opening));
    if name.contains("/src/") && !says_what_it_is {
        wrong.push(format!(
            "{name}:1: does not open with `//!` and what the file is for"
        ));
    }
    for (number, line) in text.lines().enumerate() {
        for mark in UNFINISHED_WORK_MARKS
            .into_iter()
            .filter(|mark| line.contains(mark))
        {
            wrong.push(format!("{name}:{}: left behind: `{mark}`", number + 1));
        }
    }
    if is_library(name) {
        let shipped = text.lines().take_while(|line| *line != "mod tests {");
        for (number, _) in (1..)
            .zip(shipped)
            .filter(|(_, line)| names_flag_or_command(line))
        {
            wrong.push(format!("{name}:{number}: a library names a flag or a command; add it in raft-kv/command-line/src/advice.rs"));
        }
    }

    for (number, _) in test_lines(name, text).filter(|(_, line)| creates_process(line)) {
        wrong.push(format!("{name}:{number}: the process would inherit the caller's environment; use `xtask_process::hermetic_command`"));
    }

    if name.starts_with("raft-core/src/") && !is_test_file(name) {
        for (number, line) in shipped_lines(text) {
            for word in IMPURE_WORDS.into_iter().filter(|word| has_word(line, word)) {
                wrong.push(format!(
                    "{name}:{number}: the core is pure, and `{word}` is not"
                ));
            }
        }
    }
    wrong
}

/// Whether the file is shipped as a part of a library.
fn is_library(name: &str) -> bool {
    let is_binary = ["/bench/", "/examples/", "/main.rs"]
        .iter()
        .any(|part| name.contains(part));
    LIBRARIES.iter().any(|folder| name.starts_with(folder)) && !is_binary && !is_test_file(name)
}

/// Whether a line of code has a flag, or one of our commands. Only a string literal can.
fn names_flag_or_command(line: &str) -> bool {
    const VERBS: [&str; 7] = [
        "serve",
        "check-config",
        "log",
        "restore",
        "recover",
        "from-etcd",
        "to-etcd",
    ];

    // Comments may name anything. The etcd front end may explain etcd's client.
    if line.trim_start().starts_with("//") || line.contains("`etcdctl ") {
        return false;
    }

    let mut after_hyphens = line.split("--").skip(1);
    after_hyphens.any(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()))
        || line.contains("raft-cli")
        || VERBS
            .iter()
            .any(|verb| has_word(line, &format!("raft-kv {verb}")))
}

/// Whether the whole file is test code.
fn is_test_file(name: &str) -> bool {
    name.ends_with("tests.rs") || name.contains("tests/")
}

/// The lines of tests and of their support code, with their numbers.
fn test_lines<'a>(name: &str, text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let is_support = TEST_SUPPORT.iter().any(|folder| name.starts_with(folder));
    let is_all_tests = is_support || is_test_file(name);
    let numbered = (1..).zip(text.lines());
    numbered.skip_while(move |(_, line)| !is_all_tests && !line.ends_with("mod tests {"))
}

/// Whether a line of code calls the constructor of a process's `Command`.
fn creates_process(line: &str) -> bool {
    has_word(line, "Command::new") && !line.contains("clap::Command::new")
}

/// The lines that are neither comments nor unit tests, with their numbers.
fn shipped_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let numbered = text
        .lines()
        .enumerate()
        .map(|(number, line)| (number + 1, line));
    numbered
        .take_while(|(_, line)| !line.starts_with("#[cfg(test)]"))
        .map(|(number, line)| (number, line.split("//").next().unwrap_or_default()))
}

/// Whether `line` contains `word`, not as a part of a longer name.
fn has_word(line: &str, word: &str) -> bool {
    let part_of_name = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        let before = line.get(..at).and_then(|text| text.chars().next_back());
        let after = line
            .get(at + word.len()..)
            .and_then(|text| text.chars().next());
        !before.is_some_and(part_of_name)
            && (word.ends_with(':') || !after.is_some_and(part_of_name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tidy_accepts_a_file_that_follows_all_rules() {
        let text = "//! A file.\n\n/// Uses no std::time.\nlet threads = instant; // not std::thread\n#[cfg(test)]\nuse std::fs;\n";
        assert_eq!(
            file_errors("raft-core/src/a.rs", text),
            Vec::<String>::new()
        );
    }

    #[test]
    fn tidy_errors_name_the_file_and_line() {
        let text = concat!("use std::fs;\n\n// TO", "DO: more\nlet x: f64 = 1.0;\n");
        assert_eq!(
            file_errors("raft-core/src/a.rs", text),
            [
                "raft-core/src/a.rs:1: does not open with `//!` and what the file is for",
                concat!("raft-core/src/a.rs:3: left behind: `TO", "DO`"),
                "raft-core/src/a.rs:1: the core is pure, and `std::` is not",
                "raft-core/src/a.rs:4: the core is pure, and `f64` is not",
            ]
        );
    }

    #[test]
    fn only_raft_core_may_not_use_std_clocks_or_threads() {
        assert_eq!(
            file_errors("raft-log/src/a.rs", "//! x\nuse std::fs;\n"),
            Vec::<String>::new()
        );
        assert_eq!(
            file_errors("raft-core/src/step/tests.rs", "//! x\nuse std::fs;\n"),
            Vec::<String>::new()
        );
        assert_eq!(
            file_errors("raft-core/tests/a.rs", "use std::fs;\n"),
            Vec::<String>::new()
        );
    }

    #[test]
    fn tests_start_only_hermetic_processes() {
        let start = concat!("std::process::Command", "::new(\"sh\")");
        let faults = |name, before| file_errors(name, &format!("//! x\n{before}\n{start}")).len();

        assert_eq!(faults("raft-cli/tests/a.rs", ""), 1);
        assert_eq!(faults("xtask/cluster/src/local/a.rs", ""), 1);
        assert_eq!(faults("raft-cli/src/a.rs", "mod tests {"), 1);
        assert_eq!(faults("raft-cli/src/a.rs", ""), 0);
    }

    #[test]
    fn libraries_may_not_name_flags_or_commands() {
        let faults = |name, line| file_errors(name, &format!("//! A file.\n{line}")).len();
        for line in [
            "\"use --force\"",
            "\"see `raft-cli status`\"",
            "\"run raft-kv recover\"",
        ] {
            assert_eq!(faults("raft-kv/node/disk/src/a.rs", line), 1, "{line}");
            assert_eq!(faults("raft-cli/src/a.rs", line), 0, "{line}");
        }
        for line in ["// as with --force", "\"not a backup of raft-kv\""] {
            assert_eq!(faults("raft-log/src/a.rs", line), 0, "{line}");
        }
    }
}
