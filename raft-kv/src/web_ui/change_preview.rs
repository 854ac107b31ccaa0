//! Renders what a version of a value has changed, for a row of a key's history.

use super::render::{self, as_text};

/// A text up to this length is shown as a whole.
const SHORT_TEXT_BYTES_MAX: usize = 40;
/// The most bytes of unchanged text on each side of a change.
const CONTEXT_BYTES_MAX: usize = 24;
/// The most bytes of the removed text, and of the added text.
const CHANGE_BYTES_MAX: usize = 80;

/// Renders the part of `value` that differs from `previous`, with some text around it.
pub(super) fn render_change(value: &[u8], previous: &[u8]) -> String {
    let (Some(new), Some(old)) = (as_text(value), as_text(previous)) else {
        return render::value_preview(value);
    };
    if new == old || new.is_empty() || new.len().max(old.len()) <= SHORT_TEXT_BYTES_MAX {
        return render::value_preview(value);
    }

    let start = common_bytes(new.chars(), old.chars());
    let (before, new_rest) = new.split_at(start);
    let (_, old_rest) = old.split_at(start);
    let end = common_bytes(new_rest.chars().rev(), old_rest.chars().rev());
    let (added, after) = new_rest.split_at(new_rest.len() - end);
    let (removed, _) = old_rest.split_at(old_rest.len() - end);

    let line = match before.matches('\n').count() {
        0 => String::new(),
        breaks => format!("<i>line {}:</i> ", breaks + 1),
    };
    let before = end_of(before.rsplit('\n').next().unwrap_or_default().trim_start());
    let after = start_of(after.lines().next().unwrap_or_default(), CONTEXT_BYTES_MAX);
    let removed = marked("del", removed);
    let added = marked("ins", added);
    format!("{line}<bdi>{before}{removed}{added}{after}</bdi>")
}

/// The number of bytes in the characters that two texts share, up to their first difference.
fn common_bytes(ours: impl Iterator<Item = char>, theirs: impl Iterator<Item = char>) -> usize {
    let common = ours.zip(theirs).take_while(|(ours, theirs)| ours == theirs);
    common.map(|(c, _)| c.len_utf8()).sum()
}

fn marked(tag: &str, text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }
    format!("<{tag}>{}</{tag}>", start_of(text, CHANGE_BYTES_MAX))
}

fn start_of(text: &str, bytes_max: usize) -> String {
    let (start, rest) = text.split_at(text.floor_char_boundary(bytes_max));
    let ellipsis = if rest.is_empty() { "" } else { "…" };
    render::escaped_text(start) + ellipsis
}

fn end_of(text: &str) -> String {
    let cut = text.floor_char_boundary(text.len().saturating_sub(CONTEXT_BYTES_MAX));
    let (rest, end) = text.split_at(cut);
    let ellipsis = if rest.is_empty() { "" } else { "…" };
    ellipsis.to_owned() + &render::escaped_text(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_shows_the_removed_and_the_added_text() {
        let change = |new: &str, old: &str| {
            let long = |end: &str| "x".repeat(500) + end;
            render_change(long(new).as_bytes(), long(old).as_bytes())
        };

        assert_eq!(
            change(
                r#","replicas":5,"zone":"é"}"#,
                r#","replicas":3,"zone":"é"}"#
            ),
            "<bdi>…xxxxxxxxxxxx,&quot;replicas&quot;:<del>3</del><ins>5</ins>\
             ,&quot;zone&quot;:&quot;é&quot;}</bdi>"
        );
        assert_eq!(
            change("\nb\n  port 90\nd\n", "\nb\n  port 80\nd\n"),
            "<i>line 3:</i> <bdi>port <del>8</del><ins>9</ins>0</bdi>"
        );
        assert_eq!(
            change("\n", "\n<\n"),
            r"<i>line 2:</i> <bdi><del>&lt;\x0a</del></bdi>"
        );
        assert_eq!(render_change(b"new", b"old"), "<bdi>new</bdi>");
    }
}
