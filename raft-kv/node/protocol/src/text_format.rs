//! Formats and escapes bytes, sizes, durations and addresses for messages, logs and shell
//! commands.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fmt::{self, Write};
use std::time::Duration;

use bytes::Bytes;

/// Formats bytes on one line. Control characters and invalid UTF-8 become `\xNN`, one for each
/// byte. So does the backslash of a `\xNN` in the bytes, so different bytes have different texts.
pub fn escape(bytes: &[u8]) -> Cow<'_, str> {
    let is_plain = |text: &&str| !text.contains(char::is_control) && !text.contains("\\x");
    if let Some(text) = str::from_utf8(bytes).ok().filter(is_plain) {
        return text.into();
    }

    let mut escaped = String::with_capacity(bytes.len() + 8);
    for chunk in bytes.utf8_chunks() {
        let mut text = chunk.valid();
        while let Some(c) = text.chars().next() {
            let (first, rest) = text.split_at(c.len_utf8());
            // Escape control characters, and the backslash of a literal `\x41`, which would
            // otherwise read as an escaped byte.
            if c.is_control() || escaped_byte(text.as_bytes()).is_some() {
                push_escaped(&mut escaped, first.as_bytes());
            } else {
                escaped.push(c);
            }
            text = rest;
        }
        push_escaped(&mut escaped, chunk.invalid());
    }
    escaped.into()
}

/// Escapes the control characters that JSON allows in strings. The value stays the same.
#[must_use]
pub fn escape_json(text: String) -> String {
    if !text.contains(char::is_control) {
        return text;
    }

    let escape = |c: char| {
        if c.is_control() {
            format!("\\u{:04x}", u32::from(c))
        } else {
            c.to_string()
        }
    };
    text.chars().map(escape).collect()
}

/// Formats a count with a singular or plural noun, such as `1 key` or `2 entries`.
pub fn counted(number: impl TryInto<u64> + fmt::Display, noun: &str) -> String {
    let text = format!("{number} {noun}");
    if matches!(number.try_into(), Ok(1)) {
        return text;
    }
    match text.strip_suffix("ry") {
        Some(start) => format!("{start}ries"),
        None => text + "s",
    }
}

/// Formats a size, such as `3.0 MiB`.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

    let mut size = bytes as f64;
    let mut unit = UNITS[0];
    for next in &UNITS[1..] {
        if size < 1024.0 {
            break;
        }
        size /= 1024.0;
        unit = next;
    }

    if unit == "B" {
        format!("{bytes} B")
    } else {
        format!("{size:.1} {unit}")
    }
}

/// Formats a duration for people, such as `212 ms` or `2 h 30 min`. The text is rounded, and is not
/// a valid value of a flag.
#[must_use]
pub fn format_duration(time: Duration) -> String {
    let rounded_to = |unit_ms: u128| (time.as_millis() + unit_ms / 2) / unit_ms;
    let seconds = rounded_to(1000);
    let minutes = rounded_to(60_000);

    if time < Duration::from_millis(10) {
        format!("{:.1} ms", time.as_secs_f64() * 1000.0)
    } else if time < Duration::from_secs(1) {
        format!("{} ms", time.as_millis())
    } else if seconds < 120 {
        format!("{seconds} s")
    } else if minutes < 120 {
        format!("{minutes} min")
    } else if minutes >= 48 * 60 {
        format!("{} days", rounded_to(86_400_000))
    } else if minutes.is_multiple_of(60) {
        format!("{} h", minutes / 60)
    } else {
        format!("{} h {} min", minutes / 60, minutes % 60)
    }
}

/// The host in `host` or `host:port`, without the brackets of an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    let host = match address.rsplit_once(':') {
        Some((host, _port)) if !address.ends_with(']') => host,
        _ => address,
    };
    host.trim_matches(['[', ']'])
}

fn push_escaped(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "\\x{byte:02x}");
    }
}

/// Decodes the `\xNN` escape at the start of `text`, if there is one.
fn escaped_byte(text: &[u8]) -> Option<u8> {
    let [b'\\', b'x', digits @ ..] = text else {
        return None;
    };
    let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    u8::try_from(digit(0)? * 16 + digit(1)?).ok()
}

/// Replaces each `\xNN` by its byte.
pub fn unescape(mut text: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(text.len());
    while let [first, rest @ ..] = text {
        let escaped = escaped_byte(text);
        // A backslash that starts no valid escape is an ordinary byte.
        bytes.push(escaped.unwrap_or(*first));
        text = match escaped {
            Some(_) => text.get(4..).unwrap_or_default(),
            None => rest,
        };
    }
    bytes.into()
}

/// Formats errors with `{:?}` as with `{}`. An error that leaves `main` is printed with `{:?}`, and
/// people need its message.
#[macro_export]
macro_rules! debug_like_display {
    ($($error:ty),+) => {$(
        impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    )+};
}

/// Quotes a word for a Unix shell, including characters that only some shells expand, such as
/// braces. Bytes that a terminal cannot show get the form `$'\xNN'` of POSIX.1-2024.
pub fn shell_quote(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    match word.to_str() {
        Some(text) if needs_no_quoting(text) => text.to_owned(),
        // A backtick before `raft-` must be escaped, because in advice it starts a command.
        Some(text) if !text.contains(char::is_control) && !text.contains("`raft-") => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        _ => {
            let bytes = word.as_encoded_bytes().iter().copied();
            format!("$'{}'", bytes.map(escape_for_shell).collect::<String>())
        }
    }
}

fn needs_no_quoting(word: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"+,-./:=@_".contains(&byte);
    // zsh replaces `=name` by the path of that command.
    !word.is_empty() && !word.starts_with('=') && word.bytes().all(is_plain)
}

fn escape_for_shell(byte: u8) -> String {
    // Within the quotes, only these printable characters mean something to a shell, or in advice.
    if (b' '..=b'~').contains(&byte) && !br"'\`!".contains(&byte) {
        char::from(byte).into()
    } else {
        format!("\\x{byte:02x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_cannot_be_printed_are_escaped() {
        for plain in ["/app/ü 1", r"C:\new", r"\n \x \xg0", "[a]*"] {
            assert_eq!(escape(plain.as_bytes()), plain);
        }
        assert_eq!(escape(b"a\n\x1b[2J\xff\tb"), r"a\x0a\x1b[2J\xff\x09b");
        assert_eq!(escape("\u{9b}".as_bytes()), r"\xc2\x9b");
        assert_eq!(escape(br"\x0a"), r"\x5cx0a");
        assert_eq!(escape_json("\"\u{9b}2J\"".to_owned()), r#""\u009b2J""#);
    }

    #[test]
    fn counted_uses_the_plural_unless_the_count_is_one() {
        let texts = [
            counted(1_u64, "entry"),
            counted(2, "entry"),
            counted(0, "key"),
        ];
        assert_eq!(texts, ["1 entry", "2 entries", "0 keys"]);
    }

    #[test]
    fn sizes_are_shown_with_units() {
        let sizes = [0, 1023, 1024, 1536, 5 << 30].map(bytes_text);
        assert_eq!(sizes, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "5.0 GiB"]);
    }

    #[test]
    fn durations_are_rounded_to_a_fitting_unit() {
        assert_eq!(format_duration(Duration::from_micros(400)), "0.4 ms");
        for (millis, text) in [
            (212, "212 ms"),
            (61_400, "61 s"),
            (119_500, "2 min"),
            (3_599_000, "60 min"),
            (9_000_000, "2 h 30 min"),
            (17_999_000, "5 h"),
            (260_000_000, "3 days"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn an_address_is_quoted_as_one_shell_word() {
        assert_eq!(shell_quote("node-1.example:7101"), "node-1.example:7101");
        assert_eq!(shell_quote("1=a:1,2=b:1"), "1=a:1,2=b:1");
        assert_eq!(shell_quote("=a:1"), "'=a:1'");
        assert_eq!(shell_quote("[::1]:7101"), "'[::1]:7101'");
        assert_eq!(shell_quote("a;b '$(c)':1"), r"'a;b '\''$(c)'\'':1'");
    }
}
