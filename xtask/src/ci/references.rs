//! Checks references: the files and functions that documents and comments name exist, and the
//! book's excerpts match their source.

use std::fs;
use std::path::Path;

/// The start of a path in this repository.
const DIRECTORIES: [&str; 7] = [
    "raft-core/",
    "raft-log/",
    "raft-net-tcp/",
    "raft-kv/",
    "raft-cli/",
    "xtask/",
    "docs/",
];

/// Whether a document is a chapter of the book, whose name begins with its number.
pub(super) fn is_chapter(name: &str) -> bool {
    let file = name.strip_prefix("docs/internals/").unwrap_or_default();
    file.starts_with(|c: char| c.is_ascii_digit()) && file.ends_with(".md")
}

/// The excerpts in a chapter that are not in their files any more, one line each.
///
/// An excerpt begins with a comment that names its file, and a comment with `…` marks a gap. White
/// space does not count. Every block of Rust must be an excerpt.
pub(super) fn outdated_excerpts(
    chapter: &str,
    read: impl Fn(&str) -> Option<String>,
) -> Vec<String> {
    let dense = |text: &str| text.split_whitespace().collect::<String>();
    let mut wrong = Vec::new();

    for block in chapter.split("```").skip(1).step_by(2) {
        let (language, block) = block.split_once('\n').unwrap_or_default();
        let (first_line, excerpt) = block.split_once('\n').unwrap_or_default();
        let comment = if language == "rust" { "// " } else { "# " };
        let file = first_line.trim_start_matches(comment);
        let names_file = DIRECTORIES.iter().any(|folder| file.starts_with(folder));
        if language != "rust" && !names_file {
            continue;
        }

        let source = dense(&read(file).unwrap_or_default());
        let mut rest = source.as_str();
        for part in excerpt.split(&format!("{comment}…")) {
            match rest.split_once(&dense(part)) {
                Some((_, after)) => rest = after,
                None => wrong.push(format!("{file} does not contain: {}", part.trim())),
            }
        }
    }
    wrong
}

/// The references in a file to missing files and functions, one line each.
pub(super) fn dangling_references(root: &Path, name: &str, text: &str) -> Vec<String> {
    let is_document = name.ends_with(".md");
    let lines = text
        .lines()
        .filter(|line| is_document || line.trim_start().starts_with("//"));
    let wrong = lines.flat_map(references).filter_map(|reference| {
        let why = reference_error(root, reference)?;
        Some(format!("{name}: `{reference}`: {why}"))
    });
    wrong.collect()
}

/// The paths of this repository in backquotes, without patterns.
fn references(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2).filter(|quoted| {
        DIRECTORIES
            .iter()
            .any(|directory| quoted.starts_with(directory))
            && !quoted.contains(['*', ' ', '<', '{'])
    })
}

/// Explains why `path` or `path::function` does not exist. None if it exists.
fn reference_error(root: &Path, reference: &str) -> Option<String> {
    let (path, function) = match reference.split_once("::") {
        Some((path, function)) => (path, Some(function)),
        None => (reference, None),
    };
    let path = root.join(path);
    if !path.exists() {
        return Some("there is no such file".into());
    }
    let function = function?;
    let text = fs::read_to_string(&path).unwrap_or_default();
    let found = text.contains(&format!("fn {function}("));
    (!found).then(|| "the file has no such function".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_must_match_its_source_file_in_order() {
        let read = |file: &str| (file == "a.rs").then(|| "one(\n);\ntwo();\nthree();".to_owned());
        let faults =
            |quote| outdated_excerpts(&format!("A\n```rust\n// {quote}\n```\nB"), read).len();
        assert_eq!(faults("a.rs\none();\n// …\nthree();"), 0);
        assert_eq!(faults("a.rs\none();\nthree();"), 1);
        assert_eq!(faults("a.rs\nthree();\n// …\none();"), 1);
        assert_eq!(faults("b.rs\none();"), 1);
    }

    #[test]
    fn a_block_in_another_language_is_an_excerpt_if_it_names_a_file() {
        let read = |_: &str| Some("one\ntwo\nthree".to_owned());
        let faults = |block| outdated_excerpts(&format!("```text\n{block}\n```"), read).len();
        assert_eq!(faults("# xtask/a.txt\none\n# …\nthree"), 0);
        assert_eq!(faults("# xtask/a.txt\nfour"), 1);
        assert_eq!(faults("# Type this.\nfour"), 0);
    }

    #[test]
    fn only_repository_paths_in_backquotes_count_as_references() {
        let text = "see `raft-log/src/lib.rs` and `raft-log/tests/*.rs`, `cargo xtask ci`, `xtask/a.rs::f`";
        assert_eq!(
            references(text).collect::<Vec<_>>(),
            ["raft-log/src/lib.rs", "xtask/a.rs::f"]
        );
    }

    #[test]
    fn missing_files_and_functions_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a.rs"), "fn here() {}").unwrap();
        assert_eq!(reference_error(folder.path(), "a.rs::here"), None);
        assert_eq!(reference_error(folder.path(), "a.rs"), None);
        assert!(reference_error(folder.path(), "a.rs::gone").is_some());
        assert!(reference_error(folder.path(), "b.rs").is_some());
        let comment = concat!("//! `", "docs/gone.md`\nlet other = \"`docs/gone.md`\";");
        assert_eq!(
            dangling_references(folder.path(), "a.rs", comment),
            ["a.rs: `docs/gone.md`: there is no such file"]
        );
    }
}
