//! Checks that each link in a document leads to a file, and to the heading or function that it
//! names.

use std::path::Path;
use std::{fs, io};

/// The broken links of the document `name`, one line each. Links to other sites are not checked.
pub(super) fn broken_links(root: &Path, name: &str, text: &str) -> Vec<String> {
    let document = root.join(name);
    let mut wrong = Vec::new();

    for (label, link) in prose(text).flat_map(|line| links(line).chain(definition(line))) {
        if link.contains("://") {
            continue;
        }

        if !has_target(&document, link) {
            wrong.push(format!("{name}: the link to {link} is broken"));
        } else if let Some(function) = function_in(label)
            && !defines(&document.with_file_name(link), function)
        {
            wrong.push(format!("{name}: {link} has no function `{function}`"));
        }
    }
    wrong
}

/// Returns the label and the target of each link in a line.
pub(crate) fn links(line: &str) -> impl Iterator<Item = (&str, &str)> {
    line.match_indices("](").filter_map(|(at, separator)| {
        let label = line[..at].rsplit('[').next()?;
        let link = line[at + separator.len()..].split(')').next()?;
        Some((label, link))
    })
}

/// Returns the label and the target of a line such as `[guide]: GUIDE.md`.
pub(crate) fn definition(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix('[')?.split_once("]: ")
}

/// The links in the pages that rustdoc has written to `dir` that lead to a file of the repository.
/// They come from a document that a crate includes, and are broken there.
pub(super) fn broken_in_rustdoc(dir: &Path) -> io::Result<Vec<String>> {
    let mut wrong = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            wrong.extend(broken_in_rustdoc(&path)?);
        } else if path
            .extension()
            .is_some_and(|extension| extension == "html")
        {
            let page = fs::read_to_string(&path)?;
            let describe = |link| format!("{}: the link to {link} is broken", path.display());
            wrong.extend(links_to_sources(&page).map(describe));
        }
    }
    Ok(wrong)
}

fn links_to_sources(page: &str) -> impl Iterator<Item = &str> {
    page.split("<a href=\"")
        .skip(1)
        .filter_map(|rest| rest.split(['"', '#']).next())
        .filter(|link| !link.contains("://") && (link.ends_with(".md") || link.ends_with(".rs")))
}

/// Returns the name of the function in a label such as `tick()` or `Raft::tick()`.
fn function_in(label: &str) -> Option<&str> {
    let path = label.strip_prefix('`')?.strip_suffix("()`")?;
    path.rsplit("::").next()
}

fn defines(file: &Path, function: &str) -> bool {
    let source = fs::read_to_string(file).unwrap_or_default();
    source.contains(&format!("fn {function}(")) || source.contains(&format!("fn {function}<"))
}

fn has_target(document: &Path, link: &str) -> bool {
    let (file, wanted) = match link.split_once('#') {
        None => return document.with_file_name(link).exists(),
        Some(("", wanted)) => (document.to_owned(), wanted),
        Some((file, wanted)) => (document.with_file_name(file), wanted),
    };

    let text = fs::read_to_string(file).unwrap_or_default();
    prose(&text).any(|line| line.starts_with('#') && anchor(line) == wanted)
}

/// The lines outside of code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// The anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let mut title = heading.trim_start_matches('#').trim().to_lowercase();
    title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
    title.replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_to_an_undefined_function_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        fs::write(root.join("a.rs"), "fn tick() { step() } fn open<S>() {}").unwrap();
        let faults =
            |label| broken_links(root, "a.md", &format!("[a](a.rs), [`{label}`](a.rs)")).len();

        for label in ["tick()", "Raft::open()", "Raft"] {
            assert_eq!(faults(label), 0, "{label}");
        }
        for label in ["step()", "tic()"] {
            assert_eq!(faults(label), 1, "{label}");
        }
    }

    #[test]
    fn reference_style_link_is_checked_like_an_inline_link() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a.md"), "").unwrap();

        let wrong = broken_links(root.path(), "a.md", "[a]: a.md\n[b]: b.md");
        assert_eq!(wrong, ["a.md: the link to b.md is broken"]);
    }

    #[test]
    fn rustdoc_cannot_link_to_a_file_of_the_repository() {
        let page = r#"<a href="../a.md#b"> <a href="lib.rs.html"> <a href="https://c/d.md">"#;
        assert_eq!(links_to_sources(page).collect::<Vec<_>>(), ["../a.md"]);
    }

    #[test]
    fn link_to_a_missing_file_or_heading_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        fs::create_dir(root.join("sub")).unwrap();
        fs::write(root.join("sub/a.md"), "# Top\n```sh\n# comment\n```\n").unwrap();
        fs::write(root.join("b.md"), "## A node's `apply`\n").unwrap();
        let faults =
            |link| broken_links(root, "sub/a.md", &format!("[a](a.md), [b]({link})")).len();

        for link in ["#top", "../b.md", "../b.md#a-nodes-apply", "https://a/b"] {
            assert_eq!(faults(link), 0, "{link}");
        }
        for link in ["#comment", "b.md", "b.md#top", "../b.md#top"] {
            assert_eq!(faults(link), 1, "{link}");
        }
    }
}
