//! Shell quoting for the suggested commands that users paste into their shell.

use std::ffi::OsStr;
use std::path::Path;

/// Quotes a word for a Unix shell, including characters that only some shells expand, such as
/// braces. Bytes that a terminal cannot show get the form `$'\xNN'` of POSIX.1-2024.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    match word.to_str() {
        Some(text) if !text.is_empty() && text.bytes().all(needs_no_quoting) => text.to_owned(),
        // A backtick before `raft-` must be escaped, because in advice it starts a command.
        Some(text) if !text.contains(char::is_control) && !text.contains("`raft-") => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        _ => {
            let bytes = word.as_encoded_bytes().iter().copied();
            format!("$'{}'", bytes.map(escape_byte).collect::<String>())
        }
    }
}

/// Quotes a path so that no command mistakes it for an option.
#[must_use]
pub fn quote_path(path: &Path) -> String {
    match path.as_os_str().as_encoded_bytes() {
        [b'-', _, ..] => quote(Path::new(".").join(path)),
        _ => quote(path),
    }
}

/// Formats an option with its quoted value. Uses `--name=value` if the value starts with a hyphen.
pub fn quote_option(name: &str, value: impl AsRef<OsStr>) -> String {
    if value.as_ref().as_encoded_bytes().starts_with(b"-") {
        format!("{name}={}", quote(value))
    } else {
        format!("{name} {}", quote(value))
    }
}

fn needs_no_quoting(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+-./:@_".contains(&byte)
}

fn escape_byte(byte: u8) -> String {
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
    fn quoted_word_round_trips_through_bash() {
        assert_eq!(quote("r:/app-1/"), "r:/app-1/");
        assert_eq!(quote("cat > a\n  b"), r"$'cat > a\x0a  b'");
        for word in [
            "",
            "a b",
            "w:/{a,b}",
            "$HOME",
            "it's",
            "~",
            "a*",
            "\ta'\\ü\n",
        ] {
            let script = format!("printf %s {}", quote(word));
            let shown = xtask_process::hermetic_command("bash")
                .args(["-c", &script])
                .output();
            assert_eq!(shown.unwrap().stdout, word.as_bytes(), "{script}");
        }
    }

    #[test]
    fn value_with_a_leading_hyphen_is_not_mistaken_for_an_option() {
        assert_eq!(quote_option("--prefix", "-a b"), "--prefix='-a b'");
        assert!(!quote_path(Path::new("-a")).starts_with('-'));
        assert_eq!(quote_path(Path::new("-")), "-");
    }
}
