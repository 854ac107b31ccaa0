//! Renders keys and values as HTML. Any bytes become escaped text of a bounded size.
//!
//! Unprintable bytes appear as `\xNN`, as in `raft-cli`. So do characters that are invisible or
//! reorder the text around them, because they could make one key look like another.

use std::fmt::Write;

use raft_kv_api::{bytes_text, escape};
use raft_node_http::html::{copyable_command, escape_html};

/// The most bytes of a key or a value in a row of a list.
const PREVIEW_BYTES_MAX: usize = 160;
/// The most bytes of a value that are shown as text.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The most bytes of a value that are shown as hexadecimal numbers.
const HEX_DUMP_BYTES_MAX: usize = 4 << 10;
const HEX_DUMP_BYTES_PER_ROW: usize = 16;

/// Renders bytes as one line of HTML. Unprintable and invisible characters become `\xNN`.
pub(super) fn escaped_line(bytes: &[u8]) -> String {
    let mut visible = String::new();
    for c in escape(bytes).chars() {
        if is_invisible(c) {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                // Writing to a string cannot fail.
                let _ = write!(visible, "\\x{byte:02x}");
            }
        } else {
            visible.push(c);
        }
    }
    escape_html(&visible)
}

/// Like [`escaped_line`], but also escapes trailing spaces, which would be invisible in a key.
pub(super) fn escaped_key_name(bytes: &[u8]) -> String {
    let html = escaped_line(bytes);
    let visible = html.trim_end_matches(' ');
    visible.to_owned() + &r"\x20".repeat(html.len() - visible.len())
}

/// Renders a key or a value on one line, truncated to [`PREVIEW_BYTES_MAX`]. Right-to-left letters
/// in it cannot reorder the surrounding text.
pub(super) fn truncated_line(bytes: &[u8]) -> String {
    let start = truncate_at_char_boundary(bytes, PREVIEW_BYTES_MAX);
    if start.len() < bytes.len() {
        format!("<bdi>{}…</bdi>", escaped_line(start))
    } else {
        format!("<bdi>{}</bdi>", escaped_key_name(bytes))
    }
}

/// The start of a value, for a row of a table.
pub(super) fn value_preview(value: &[u8]) -> String {
    if value.is_empty() {
        return "<i>empty</i>".into();
    }

    // Take enough bytes to fill a row, even if most of them are indentation.
    match as_text(truncate_at_char_boundary(value, 4 * PREVIEW_BYTES_MAX)) {
        Some(start) => {
            let words: Vec<&str> = start.split_ascii_whitespace().collect();
            truncated_line(words.join(" ").as_bytes())
        }
        None => format!("<i>binary, {}</i>", size_text(value)),
    }
}

/// Like [`value_preview`], but starts a text near its first difference from the previous value.
pub(super) fn preview_from_first_change(value: &[u8], previous: &[u8]) -> String {
    let Some(text) = as_text(value).filter(|_| value != previous) else {
        return value_preview(value);
    };

    let common_prefix_bytes = value
        .iter()
        .zip(previous)
        .take_while(|(ours, theirs)| ours == theirs)
        .count();
    let (before, _) = text.split_at(text.floor_char_boundary(common_prefix_bytes));
    let line_start = before.rfind('\n').map_or(0, |end| end + 1);
    let context_start =
        text.floor_char_boundary(common_prefix_bytes.saturating_sub(PREVIEW_BYTES_MAX / 2));
    let (skipped, shown) = text.split_at(line_start.max(context_start));

    let line = skipped.matches('\n').count() + 1;
    match (skipped, shown) {
        ("", _) => value_preview(value),
        (_, "") => format!("<i>ends before line {line}</i>"),
        _ => format!(
            "<i>differs from line {line} on:</i> {}",
            value_preview(shown.as_bytes())
        ),
    }
}

/// Renders a value as text or as a hex dump. A truncated value gets a hint on how to read all of
/// it.
pub(super) fn value_block(key: &[u8], value: &[u8]) -> String {
    if value.is_empty() {
        return r#"<pre class="value"><i>empty</i></pre>"#.into();
    }

    let start = truncate_at_char_boundary(value, TEXT_BYTES_MAX);
    let (class, shown, html) = match as_text(start) {
        Some(text) => ("value", start, escaped_lines(text)),
        None => {
            let start = value.get(..HEX_DUMP_BYTES_MAX).unwrap_or(value);
            ("value binary", start, hex_dump(start))
        }
    };

    // Browsers drop a line break right after `<pre>`. Add one, so that the value keeps its own.
    let mut html = format!("<pre class=\"{class}\" tabindex=\"0\">\n{html}</pre>");
    if shown.len() < value.len() {
        html += &format!(
            r#"<p class="hint">This is the first {} of {}. For the whole current value: {}</p>"#,
            size_text(shown),
            size_text(value),
            cli_command_for_key("get", key)
        );
    }
    html
}

/// Renders a `raft-cli` command line for a key. A key that is not safe in every shell is replaced
/// by `KEY`.
pub(super) fn cli_command_for_key(name: &str, key: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:".contains(byte);
    let is_safe = key.iter().all(is_plain) && !key.starts_with(b"-");
    let key = if is_safe { escape(key) } else { "KEY".into() };
    copyable_command(&format!("raft-cli {name} {key}"))
}

pub(super) fn size_text(bytes: &[u8]) -> String {
    bytes_text(bytes.len() as u64)
}

/// A table with these column headings and rows, which are HTML.
pub(super) fn table(class: &str, headings: &[&str], rows: &str) -> String {
    let heading = |name: &&str| format!(r#"<th scope="col">{name}</th>"#);
    let headings: String = headings.iter().map(heading).collect();
    format!(
        r#"<table class="{class}"><thead><tr>{headings}</tr></thead><tbody>{rows}</tbody></table>"#
    )
}

/// Truncates `bytes` to at most `max` bytes, without splitting a UTF-8 character.
fn truncate_at_char_boundary(bytes: &[u8], max: usize) -> &[u8] {
    let Some(start) = bytes.get(..max).filter(|start| start.len() < bytes.len()) else {
        return bytes;
    };
    match str::from_utf8(start) {
        Err(error) if error.error_len().is_none() => start.split_at(error.valid_up_to()).0,
        _ => start,
    }
}

/// The bytes as UTF-8 text, or None if they are binary.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
    str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

/// Escapes text like [`escaped_line`], but keeps its line breaks and tabs.
fn escaped_lines(text: &str) -> String {
    const UNESCAPED_WHITESPACE: [char; 2] = ['\n', '\t'];

    let mut html = String::new();
    for part in text.split_inclusive(UNESCAPED_WHITESPACE) {
        let (words, end) = part.split_at(part.trim_end_matches(UNESCAPED_WHITESPACE).len());
        html += &escaped_line(words.as_bytes());
        html += end;
    }
    html
}

/// Renders a hex dump. Each row has an offset, the bytes in hexadecimal, and the bytes in ASCII.
fn hex_dump(bytes: &[u8]) -> String {
    let to_ascii = |&byte: &u8| match byte {
        b' '..=b'~' => char::from(byte),
        _ => '·',
    };
    let row = |(position, row): (usize, &[u8])| {
        let offset = position * HEX_DUMP_BYTES_PER_ROW;
        let hex_bytes: Vec<String> = row.iter().map(|byte| format!("{byte:02x}")).collect();
        let hex_column = hex_bytes.join(" ");
        let ascii_column = escape_html(&row.iter().map(to_ascii).collect::<String>());
        format!("<i>{offset:04x}</i>  {hex_column:<47}  {ascii_column}\n")
    };
    bytes
        .chunks(HEX_DUMP_BYTES_PER_ROW)
        .enumerate()
        .map(row)
        .collect()
}

/// Whether a character is an unusual space, or one that Unicode calls "default ignorable". Those
/// include all that change the direction of text.
fn is_invisible(c: char) -> bool {
    let is_ignorable = matches!(
        u32::from(c),
        0xad | 0x34f
            | 0x61c
            | 0x115f..=0x1160
            | 0x17b4..=0x17b5
            | 0x180b..=0x180f
            | 0x200b..=0x200f
            | 0x202a..=0x202e
            | 0x2060..=0x206f
            | 0x3164
            | 0xfe00..=0xfe0f
            | 0xfeff
            | 0xffa0
            | 0xfff0..=0xfffb
            | 0x1bca0..=0x1bca3
            | 0x1d173..=0x1d17a
            | 0xe0000..=0xe0fff
    );
    is_ignorable || (c.is_whitespace() && c != ' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_invisible_characters_are_escaped() {
        assert_eq!(
            escaped_line(b"<a b=\"&\">"),
            "&lt;a b=&quot;&amp;&quot;&gt;"
        );
        assert_eq!(escaped_line(b"a\n\0\xff"), r"a\x0a\x00\xff");
        assert_eq!(escaped_line("a\u{202e}b".as_bytes()), r"a\xe2\x80\xaeb");
        assert_eq!(escaped_line("a\u{a0}ü".as_bytes()), r"a\xc2\xa0ü");
        assert_eq!(escaped_lines("<\n\tb\r\n"), "&lt;\n\tb\\x0d\n");
        assert_eq!(truncated_line(b"a b  "), r"<bdi>a b\x20\x20</bdi>");
        assert!(hex_dump(b"\0<").ends_with("  ·&lt;\n"));
    }

    #[test]
    fn history_preview_starts_at_the_first_changed_line() {
        let html = preview_from_first_change(b"a\nb\n  port 90\nd\n", b"a\nb\n  port 80\nd\n");
        assert_eq!(html, "<i>differs from line 3 on:</i> <bdi>port 90 d</bdi>");
        assert_eq!(
            preview_from_first_change(b"a\n", b"a\nb\n"),
            "<i>ends before line 2</i>"
        );
        let long = |end: &str| "x".repeat(500) + end;
        assert!(
            preview_from_first_change(long("1").as_bytes(), long("2").as_bytes())
                .ends_with("x1</bdi>")
        );
        assert_eq!(preview_from_first_change(b"new", b"old"), "<bdi>new</bdi>");
    }

    #[test]
    fn long_value_is_truncated_at_a_character_boundary() {
        let long = "€".repeat(TEXT_BYTES_MAX);
        let start = "€".repeat(PREVIEW_BYTES_MAX / 3);
        assert_eq!(
            value_preview(long.as_bytes()),
            format!("<bdi>{start}…</bdi>")
        );

        let html = value_block(b"k", long.as_bytes());
        assert_eq!(html.matches('€').count(), TEXT_BYTES_MAX / 3);
        assert!(html.contains("the first 64.0 KiB of 192.0 KiB"));
    }

    #[test]
    fn suggested_command_omits_keys_that_are_unsafe_in_a_shell() {
        assert!(cli_command_for_key("get", b"/app/a-1").contains("raft-cli get /app/a-1<"));
        for key in ["a;reboot", "$(reboot)", "a b", "a\nb", "--help", "a'"] {
            assert!(cli_command_for_key("get", key.as_bytes()).contains("raft-cli get KEY<"));
        }
    }
}
