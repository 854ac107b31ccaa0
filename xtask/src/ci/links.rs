//! Checks that each link between documents leads to a file, and to one of its headings.

use std::fs;
use std::path::Path;

/// The broken links of the document `name`, one line each. Links to other sites are not checked.
pub(super) fn broken(root: &Path, name: &str, text: &str) -> Vec<String> {
    let document = root.join(name);
    prose(text)
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|link| !link.contains("://") && !has_target(&document, link))
        .map(|link| format!("{name}: the link to {link} is broken"))
        .collect()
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
    fn a_link_needs_its_file_and_its_heading() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir(root.join("sub")).unwrap();
        fs::write(root.join("sub/a.md"), "# Top\n```sh\n# comment\n```\n").unwrap();
        fs::write(root.join("b.md"), "## A node's `apply`\n").unwrap();
        let faults = |link| broken(root, "sub/a.md", &format!("[a](a.md), [b]({link})")).len();

        for link in ["#top", "../b.md", "../b.md#a-nodes-apply", "https://a/b"] {
            assert_eq!(faults(link), 0, "{link}");
        }
        for link in ["#comment", "b.md", "b.md#top", "../b.md#top"] {
            assert_eq!(faults(link), 1, "{link}");
        }
    }
}
