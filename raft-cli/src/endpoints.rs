//! The file `endpoints`, with which a client's directory names the members of its cluster.

use std::path::Path;

use raft_kv_command_line::text_file;

use crate::failure::Failure;

/// The name of the file. It has one line in the format of `--endpoints`.
pub(crate) const FILE: &str = "endpoints";
/// The endpoints if nothing names others: the nodes that `cargo xtask cluster` starts.
pub(crate) const DEFAULT: &str = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";

/// Reads the endpoints in the directory `dir`. Returns `None` if it has no such file.
pub(crate) fn read(dir: &Path) -> Result<Option<Vec<String>>, Failure> {
    let file = dir.join(FILE);
    if !file.exists() {
        return Ok(None);
    }

    let invalid = |reason: String| {
        Failure::usage(format!("cannot read {}: {reason}", file.display()))
            .hint("it must list members as HOST:PORT,… in UTF-8; or use --endpoints")
    };
    let text = text_file::read(&file).map_err(|error| invalid(error.to_string()))?;
    let endpoints = parse(&text);
    if endpoints.is_empty() {
        return Err(invalid("it has no address".to_owned()));
    }
    Ok(Some(endpoints))
}

/// Splits a list at commas and white space. Skips comments after `#`.
pub(crate) fn parse(text: &str) -> Vec<String> {
    text.lines()
        .map(|line| line.split_once('#').map_or(line, |(before, _)| before))
        .flat_map(|line| line.split([',', ' ', '\t', '\r']))
        .filter(|endpoint| !endpoint.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Formats the content of the file.
#[cfg(feature = "tls")]
pub(crate) fn format(endpoints: &[String]) -> String {
    endpoints.join(",") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_from_any_editor_is_read() {
        for text in [
            "a:1,b:2",
            "a:1, b:2,\n",
            "a:1\r\nb:2\r\n",
            "# members\na:1 # first\n\n\tb:2",
        ] {
            assert_eq!(parse(text), ["a:1", "b:2"], "{text:?}");
        }
    }
}
