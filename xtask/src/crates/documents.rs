//! Makes the READMEs and the rustdoc of the copy work outside of the repository.

use std::path::{Component, Path};

use anyhow::{Context, Result, ensure};

use super::{Crate, PROGRAMS, Publication, read};
use crate::cargo;
use crate::ci::links::{definition, links};

/// In the repository, rustdoc has no address for a file. It defines such a link as
/// `[PATH]: #other-documents`, with the path from the root.
const RUSTDOC_PLACEHOLDER: &str = "]: #other-documents";

/// The comment beside a Git dependency.
const GIT_COMMENT: &str = " # this repository, or file:///path/to/your/clone";

/// Returns the new text of a document or of a Rust file, and nothing for other files.
pub(super) fn rewrite(publication: &Publication, file: &str) -> Result<Option<String>> {
    let text = if file.ends_with(".md") {
        with_absolute_links(publication, file, &read(file)?)?
    } else if file.ends_with(".rs") {
        with_rustdoc_links(publication, &read(file)?)?
    } else {
        return Ok(None);
    };
    let text = with_published_names(publication, text);
    Ok(Some(with_published_prose(publication, file, &text)))
}

/// The README of a crate that has none in the repository, because users should not depend on it.
pub(super) fn internal_readme(publication: &Publication, package: &Crate) -> String {
    let Publication { url, commit, .. } = publication;
    format!(
        "# {}\n\nThis crate is internal, and has no stable API.\n\
         [Choose one of the public crates]({url}/blob/{commit}/README.md#choose-a-layer) instead.\n",
        publication.name_of(&package.name)
    )
}

/// Gives the crates their published names in titles and sentences. Code keeps its names.
fn with_published_prose(publication: &Publication, file: &str, text: &str) -> String {
    let mut rewritten = String::new();
    let mut is_code = false;

    for line in text.lines() {
        let trimmed = line.trim_start();
        let prose = if file.ends_with(".md") {
            Some(trimmed)
        } else {
            trimmed.strip_prefix("//!").or(trimmed.strip_prefix("///"))
        };

        match prose.map(str::trim_start) {
            Some(prose) if prose.starts_with("```") => {
                is_code = !is_code;
                rewritten += line;
            }
            Some(prose) if !is_code => match prose.strip_prefix("# ") {
                Some(title) if publication.has(title) => {
                    rewritten += &line.replace(title, &publication.name_of(title));
                }
                _ => rewritten += &with_published_libraries(publication, line),
            },
            _ => rewritten += line,
        }
        rewritten.push('\n');
    }
    rewritten
}

/// Renames the libraries in a sentence. Programs, paths and names in backticks stay as they are.
pub(super) fn with_published_libraries(publication: &Publication, sentence: &str) -> String {
    let ends_word = |character: char| !character.is_alphanumeric() && !"-_/`".contains(character);
    let mut rewritten = String::new();

    for piece in sentence.split_inclusive(ends_word) {
        let word = piece.trim_end_matches(ends_word);
        let is_in_backticks = rewritten.matches('`').count() % 2 == 1;
        if publication.has(word) && !PROGRAMS.contains(&word) && !is_in_backticks {
            rewritten += &publication.name_of(piece);
        } else {
            rewritten += piece;
        }
    }
    rewritten
}

/// Replaces Git dependencies, and commands that name a package or need a clone.
fn with_published_names(publication: &Publication, mut text: String) -> String {
    let version = &publication.version;
    for package in &publication.crates {
        let name = &package.name;
        let published = publication.name_of(name);

        for (old, new) in [
            (
                format!("\n{name} = {{ git = \"URL\" }}"),
                format!("\n{published} = \"{version}\""),
            ),
            (
                format!("\n{name} = {{ git = \"URL\""),
                format!("\n{published} = {{ version = \"{version}\""),
            ),
            (
                format!("install --locked --path {name}"),
                format!("install --locked {published}"),
            ),
            (
                format!("cargo doc --open -p {name}`"),
                format!("cargo doc --open -p {published}`"),
            ),
        ] {
            text = text.replace(&old, &new);
        }
    }
    let programs = PROGRAMS.map(|name| publication.name_of(name)).join(" ");
    text.replace(GIT_COMMENT, "")
        .replace("--git URL raft-kv raft-cli", &programs)
        .replace("raft-cli` in a clone.", "raft-cli`.")
}

fn with_absolute_links(publication: &Publication, file: &str, text: &str) -> Result<String> {
    let mut rewritten = String::new();
    let mut is_code = false;

    for line in text.lines() {
        let mut new_line = line.to_owned();
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            for (_, link) in links(line) {
                let url = resolve(publication, file, link)?;
                new_line = new_line.replace(&format!("]({link})"), &format!("]({url})"));
            }
            if let Some((label, link)) = definition(line) {
                new_line = format!("[{label}]: {}", resolve(publication, file, link)?);
            }
        }
        rewritten += &new_line;
        rewritten.push('\n');
    }
    Ok(rewritten)
}

fn with_rustdoc_links(publication: &Publication, source: &str) -> Result<String> {
    let mut rewritten = String::new();
    for line in source.lines() {
        if let Some(start) = line.strip_suffix(RUSTDOC_PLACEHOLDER) {
            let (_, path) = start.split_once('[').context("a link has no label")?;
            rewritten += &format!("{start}]: {}", resolve(publication, "README.md", path)?);
        } else {
            rewritten += line;
        }
        rewritten.push('\n');
    }
    Ok(rewritten)
}

/// The web address of a link in `file`.
fn resolve(publication: &Publication, file: &str, link: &str) -> Result<String> {
    if link.contains("://") || link.starts_with('#') {
        return Ok(link.to_owned());
    }

    let (target, anchor) = link.split_at(link.find('#').unwrap_or(link.len()));
    let joined = Path::new(file).with_file_name(target);
    let mut parts = Vec::new();
    for part in joined.components() {
        match part {
            Component::ParentDir => {
                parts.pop();
            }
            Component::Normal(name) => parts.push(name.to_string_lossy()),
            _ => {}
        }
    }
    let path = parts.join("/");
    ensure!(
        cargo::workspace_root().join(&path).exists(),
        "the link to {link} is broken"
    );

    // A picture needs the file itself, not the page that shows it.
    let is_picture = path.ends_with(".png") || path.ends_with(".svg");
    let view = if is_picture { "raw" } else { "blob" };
    let Publication { url, commit, .. } = publication;
    Ok(format!("{url}/{view}/{commit}/{path}{anchor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publication() -> Publication {
        Publication {
            prefix: "acme".into(),
            url: "https://a/b/c".into(),
            commit: "123".into(),
            version: "1.2.3".into(),
            crates: vec![Crate {
                name: "raft-log".into(),
                folder: "raft-log".into(),
            }],
        }
    }

    #[test]
    fn links_to_files_become_absolute_except_in_code() {
        let text = "[a](../README.md#x), [b](#y)\n[c]: src/lib.rs\n```\n[0](d)\n```\n";
        assert_eq!(
            with_absolute_links(&publication(), "raft-log/README.md", text).unwrap(),
            "[a](https://a/b/c/blob/123/README.md#x), [b](#y)\n\
             [c]: https://a/b/c/blob/123/raft-log/src/lib.rs\n```\n[0](d)\n```\n"
        );
    }

    #[test]
    fn rustdoc_placeholders_become_links_unless_their_file_is_missing() {
        let rewrite =
            |path| with_rustdoc_links(&publication(), &format!("//! [{path}{RUSTDOC_PLACEHOLDER}"));
        assert_eq!(
            rewrite("SECURITY.md").unwrap(),
            "//! [SECURITY.md]: https://a/b/c/blob/123/SECURITY.md\n"
        );
        assert!(rewrite("missing.md").is_err());
    }

    #[test]
    fn titles_and_sentences_name_the_published_crates_but_code_and_paths_do_not() {
        let unchanged = "`raft-log`, `-p raft-log x`, raft-log/src\n```\nraft-log\n```\n";
        let text = format!("# raft-log\n[raft-log](a/raft-log) is raft-log's.\n{unchanged}");
        assert_eq!(
            with_published_prose(&publication(), "README.md", &text),
            format!(
                "# acme-raft-log\n[acme-raft-log](a/raft-log) is acme-raft-log's.\n{unchanged}"
            )
        );

        let source = "//! Uses raft-log.\nlet thread = \"raft-log\";\n";
        assert_eq!(
            with_published_prose(&publication(), "lib.rs", source),
            "//! Uses acme-raft-log.\nlet thread = \"raft-log\";\n"
        );
    }

    #[test]
    fn git_dependencies_become_dependencies_on_the_published_names() {
        let text = format!(
            "\nraft-log = {{ git = \"URL\" }}{GIT_COMMENT}\nraft-log = {{ git = \"URL\", features = [] }}"
        );
        assert_eq!(
            with_published_names(&publication(), text),
            "\nacme-raft-log = \"1.2.3\"\nacme-raft-log = { version = \"1.2.3\", features = [] }"
        );
    }
}
