//! Shell quoting for the suggested commands that users paste into their shell.

use std::ffi::OsStr;
use std::path::Path;

pub use raft_node_protocol::shell_quote as quote;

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
