//! Shows how a value has changed: as a unified diff, or as an excerpt around the first difference.

use std::io;
use std::time::Duration;

use similar::TextDiff;

use crate::output::{Output, SHOWN_VALUE_BYTES_MAX, truncate_value};

/// How long to search for the shortest diff. After a timeout, the diff is still correct, but
/// longer.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of lines of a truncated diff.
const TRUNCATED_DIFF_LINES_MAX: usize = 40;
/// The number of bytes that an excerpt shows before the first difference.
const EXCERPT_CONTEXT_BYTES: usize = 20;

/// Returns a value as text, unless it is binary data.
pub(crate) fn as_text(value: &[u8]) -> Option<&str> {
    str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains('\0'))
}

/// The old and the new version of a multi-line text value.
pub(crate) struct TextChange<'a> {
    /// The old value. `None` if the key is created.
    old: Option<&'a str>,
    /// The new value. `None` if the key is deleted.
    new: Option<&'a str>,
}

impl<'a> TextChange<'a> {
    /// Creates the change from `old` to `new`. Returns `None` if a value is binary, or if neither
    /// value has several lines.
    pub(crate) fn between(old: Option<&'a [u8]>, new: Option<&'a [u8]>) -> Option<TextChange<'a>> {
        let text =
            |value: Option<&'a [u8]>| value.map_or(Some(None), |value| as_text(value).map(Some));
        let change = TextChange {
            old: text(old)?,
            new: text(new)?,
        };

        let mut texts = change.old.iter().chain(&change.new);
        let has_lines = texts.any(|text| text.lines().nth(1).is_some());
        has_lines.then_some(change)
    }

    /// Prints the change as a unified diff. Prints nothing if the texts are equal.
    pub(crate) fn print(&self, output: &mut Output, key: &[u8]) -> io::Result<()> {
        self.print_lines(output, key, usize::MAX)
    }

    /// Like [`print`](Self::print), but only the first lines of a long diff.
    pub(crate) fn print_truncated(&self, output: &mut Output, key: &[u8]) -> io::Result<()> {
        self.print_lines(output, key, TRUNCATED_DIFF_LINES_MAX)
    }

    fn print_lines(&self, output: &mut Output, key: &[u8], lines_max: usize) -> io::Result<()> {
        if self.old == self.new {
            return Ok(());
        }

        for (mark, text) in [(b"--- ", self.old), (b"+++ ", self.new)] {
            let name = if text.is_some() { key } else { b"/dev/null" };
            output.write_fields(&[&[mark, name].concat()])?;
        }

        let hunks = self.hunks();
        let mut lines = hunks.split_inclusive('\n');
        output.write_text(lines.by_ref().take(lines_max).collect::<String>())?;
        match lines.count() {
            0 => Ok(()),
            more => output.write_line(format_args!("… and {more} more lines; --dry-run shows all")),
        }
    }

    fn hunks(&self) -> String {
        // `diff_lines` would also end a line at a lone carriage return.
        let old: Vec<&str> = self.old.unwrap_or_default().split_inclusive('\n').collect();
        let new: Vec<&str> = self.new.unwrap_or_default().split_inclusive('\n').collect();
        TextDiff::configure()
            .timeout(DIFF_TIMEOUT)
            .newline_terminated(true)
            .diff_slices(&old, &new)
            .unified_diff()
            .to_string()
    }
}

/// Returns a short excerpt of `value` that includes its first difference from `other`.
pub(crate) fn excerpt_at_first_difference(value: &[u8], other: Option<&[u8]>) -> Vec<u8> {
    let pairs = value.iter().zip(other.unwrap_or_default());
    let common_bytes = pairs.take_while(|(ours, theirs)| ours == theirs).count();
    if common_bytes < SHOWN_VALUE_BYTES_MAX - EXCERPT_CONTEXT_BYTES || other == Some(value) {
        return truncate_value(value).into_owned();
    }

    let (_, rest) = value.split_at(common_bytes - EXCERPT_CONTEXT_BYTES);
    // Cut at a UTF-8 character boundary, or the partial character would be printed as escapes.
    let partial = rest.iter().take(3).take_while(|byte| *byte & 0xc0 == 0x80);
    let (_, rest) = rest.split_at(partial.count());
    ["…".as_bytes(), &truncate_value(rest)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diff(old: Option<&str>, new: Option<&str>) -> Option<String> {
        let change = TextChange::between(old.map(str::as_bytes), new.map(str::as_bytes))?;
        Some(change.hunks())
    }

    #[test]
    fn diff_does_not_split_lines_at_a_carriage_return() {
        let hunks = diff(Some("x\ny\n"), Some("x\na\rb\n")).unwrap();
        assert_eq!(hunks, "@@ -1,2 +1,2 @@\n x\n-y\n+a\rb\n");
    }

    #[test]
    fn only_texts_with_several_lines_have_a_unified_diff() {
        assert_eq!(
            diff(Some("a\nb\n"), Some("a\nc\n")).unwrap(),
            "@@ -1,2 +1,2 @@\n a\n-b\n+c\n"
        );
        assert!(
            diff(None, Some("a\nb\n"))
                .unwrap()
                .starts_with("@@ -0,0 +1,2 @@\n")
        );
        assert_eq!(diff(Some("a\n"), Some("b")), None);
        assert_eq!(diff(Some("a\nb"), Some("a\n\0")), None);
    }

    #[test]
    fn excerpt_shows_a_difference_near_the_end_of_a_long_value() {
        let value = |port: &str| format!("{}:{port}", "€".repeat(100));
        let excerpt =
            excerpt_at_first_difference(value("80").as_bytes(), Some(value("90").as_bytes()));
        assert_eq!(String::from_utf8(excerpt).unwrap(), "…€€€€€€:80");
    }
}
