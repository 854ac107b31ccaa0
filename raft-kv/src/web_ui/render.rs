//! Renders keys and values as HTML. Any bytes become escaped text of a bounded size.
//!
//! Unprintable bytes appear as `\xNN`, as in `raft-cli`. So do the characters that reorder the text
//! around them. In a key, all invisible characters do, because they could make it look like another
//! key. A value keeps them, because many scripts and emoji need them.

use std::fmt::Write;

use raft_kv_api::{Revision, bytes_text, escape};
use raft_node_http::html::{copyable_command, escape_html};

/// The most bytes of a key or a value in a row of a list.
const PREVIEW_BYTES_MAX: usize = 160;
/// How many bytes of a shortened key are shown on each side of its difference from another key.
const DIFFERENCE_CONTEXT_BYTES: usize = 24;
/// The most bytes of a value that are shown as text.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The most bytes of a value that are shown as hexadecimal numbers.
const HEX_DUMP_BYTES_MAX: usize = 4 << 10;
const HEX_DUMP_BYTES_PER_ROW: usize = 16;

/// Formats bytes as one line of text, in which the characters that `is_hidden` selects are escaped
/// too.
fn escape_also(bytes: &[u8], is_hidden: fn(char) -> bool) -> String {
    let mut visible = String::new();
    for c in escape(bytes).chars() {
        if is_hidden(c) {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                // Writing to a string cannot fail.
                let _ = write!(visible, "\\x{byte:02x}");
            }
        } else {
            visible.push(c);
        }
    }
    visible
}

/// Renders bytes as one line of HTML. Unprintable and invisible characters become `\xNN`.
pub(super) fn escaped_line(bytes: &[u8]) -> String {
    escape_html(&escape_also(bytes, is_invisible))
}

/// Renders a part of a value as one line of HTML.
pub(super) fn escaped_text(text: &str) -> String {
    escape_html(&escape_also(text.as_bytes(), is_reordering))
}

/// A key as the pages show it, but not as HTML. Trailing spaces are escaped too.
pub(super) fn key_text(key: &[u8]) -> String {
    let text = escape_also(key, is_invisible);
    let visible = text.trim_end_matches(' ');
    visible.to_owned() + &r"\x20".repeat(text.len() - visible.len())
}

/// Like [`key_text`], as HTML.
pub(super) fn escaped_key_name(bytes: &[u8]) -> String {
    escape_html(&key_text(bytes))
}

/// A key for the title of a window, which has space only for its end.
pub(super) fn title_text(key: &[u8]) -> String {
    let start = char_start(key, key.len().saturating_sub(2 * DIFFERENCE_CONTEXT_BYTES));
    let (hidden, end) = key.split_at(start);
    let ellipsis = if hidden.is_empty() { "" } else { "…" };
    ellipsis.to_owned() + &key_text(end)
}

/// Renders a key on one line, truncated to [`PREVIEW_BYTES_MAX`]. Right-to-left letters in it cannot
/// reorder the surrounding text.
pub(super) fn truncated_line(bytes: &[u8]) -> String {
    shortened_name(bytes, &[])
}

/// Renders the sorted names of a list, like [`truncated_line`]. A long name also keeps the parts in
/// which it differs from its neighbours, so no two rows look the same.
pub(super) fn distinct_names(names: &[&[u8]]) -> Vec<String> {
    let render = |(position, name): (usize, &&[u8])| {
        let previous = position.checked_sub(1).and_then(|before| names.get(before));
        let neighbours = previous.into_iter().chain(names.get(position + 1));
        let common_bytes =
            |other: &&[u8]| name.iter().zip(*other).take_while(|(a, b)| a == b).count();
        shortened_name(name, &Vec::from_iter(neighbours.map(common_bytes)))
    };
    names.iter().enumerate().map(render).collect()
}

/// Renders a name. Of a long one, only the start and the bytes around `differences` are shown.
fn shortened_name(name: &[u8], differences: &[usize]) -> String {
    if name.len() <= PREVIEW_BYTES_MAX {
        return format!("<bdi>{}</bdi>", escaped_key_name(name));
    }

    let around =
        |&at: &usize| at.saturating_sub(DIFFERENCE_CONTEXT_BYTES)..at + DIFFERENCE_CONTEXT_BYTES;
    let mut parts: Vec<_> = differences.iter().map(around).collect();
    let differs_late = parts.iter().any(|part| part.end > PREVIEW_BYTES_MAX);
    let start_bytes = if differs_late {
        DIFFERENCE_CONTEXT_BYTES
    } else {
        PREVIEW_BYTES_MAX
    };
    parts.push(0..start_bytes);
    parts.sort_by_key(|part| part.start);

    let mut html = String::new();
    let mut shown_up_to = 0;
    for part in parts {
        let start = char_start(name, part.start).max(shown_up_to);
        let end = char_start(name, part.end).max(start);
        if start > shown_up_to {
            html.push('…');
        }
        let bytes = name.get(start..end).unwrap_or_default();
        html += &if end == name.len() {
            escaped_key_name(bytes)
        } else {
            escaped_line(bytes)
        };
        shown_up_to = end;
    }

    let ellipsis = if shown_up_to < name.len() { "…" } else { "" };
    format!("<bdi>{html}{ellipsis}</bdi>")
}

/// The start of the UTF-8 character at `position`, or the end of the bytes if that is earlier.
fn char_start(bytes: &[u8], position: usize) -> usize {
    let position = position.min(bytes.len());
    let is_start = |at: &usize| bytes.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let mut candidates = position.saturating_sub(3)..=position;
    candidates.rfind(is_start).unwrap_or(position)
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
            let line = words.join(" ");
            let (shown, rest) = line.split_at(line.floor_char_boundary(PREVIEW_BYTES_MAX));
            let ellipsis = if rest.is_empty() { "" } else { "…" };
            format!("<bdi>{}{ellipsis}</bdi>", escaped_text(shown))
        }
        None => format!("<i>binary, {}</i>", size_text(value)),
    }
}

/// Renders a value as text or as a hex dump. A truncated value gets a hint on how to read all of
/// it. `revision` is the one at which the value was read; 0 for the newest.
pub(super) fn value_block(key: &[u8], value: &[u8], revision: Revision) -> String {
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
        let command = match revision {
            0 => "get".to_owned(),
            revision => format!("get --rev {revision}"),
        };
        html += &format!(
            r#"<p class="hint">This is the first {} of {}. For the whole value: {}</p>"#,
            size_text(shown),
            size_text(value),
            cli_command_for_key(&command, key)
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
pub(super) fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
    str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

/// Escapes text like [`escaped_text`], but keeps its line breaks and tabs.
fn escaped_lines(text: &str) -> String {
    const UNESCAPED_WHITESPACE: [char; 2] = ['\n', '\t'];

    let mut html = String::new();
    for part in text.split_inclusive(UNESCAPED_WHITESPACE) {
        let (words, end) = part.split_at(part.trim_end_matches(UNESCAPED_WHITESPACE).len());
        html += &escaped_text(words);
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

/// Whether a character begins or ends a run of text with another direction.
fn is_reordering(c: char) -> bool {
    matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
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
    fn values_keep_the_invisible_characters_that_their_script_needs() {
        for text in [
            "می\u{200c}خواهم",
            "山田\u{3000}太郎",
            "1\u{202f}234\u{a0}€",
            "❤\u{fe0f}",
        ] {
            assert_eq!(value_preview(text.as_bytes()), format!("<bdi>{text}</bdi>"));
            assert!(value_block(b"k", text.as_bytes(), 0).contains(text));
        }
        assert_eq!(escaped_text("a\u{202e}b"), r"a\xe2\x80\xaeb");
    }

    #[test]
    fn long_names_keep_the_parts_in_which_they_differ() {
        let padding = "é".repeat(200);
        let name = |middle, end| format!("{padding}{middle}{padding}{end}");
        let names = [name("a", "1"), name("a", "2"), name("b", "2")];

        let shown = distinct_names(&names.each_ref().map(String::as_bytes));
        let shown: Vec<String> = shown.iter().map(|name| name.replace('é', "")).collect();
        let expected = ["<bdi>…1</bdi>", "<bdi>…a…2</bdi>", "<bdi>…b…</bdi>"];
        assert_eq!(shown, expected);
    }

    #[test]
    fn long_value_is_truncated_at_a_character_boundary() {
        let long = "€".repeat(TEXT_BYTES_MAX);
        let start = "€".repeat(PREVIEW_BYTES_MAX / 3);
        assert_eq!(
            value_preview(long.as_bytes()),
            format!("<bdi>{start}…</bdi>")
        );

        let html = value_block(b"k", long.as_bytes(), 7);
        assert!(html.contains("raft-cli get --rev 7 k<"));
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
