//! Describes errors in JSON input without the values that the input holds, which may be secrets.

use raft_kv_api::{escape_json, shorten_quotation};

const NAMES_CHARS_MAX: usize = 300;

/// Says what is wrong, and at which line and column.
pub(crate) fn describe(error: &serde_json::Error) -> String {
    // serde quotes what it has found in these two messages, and has no other way to take it out.
    let message = error.to_string();
    let without_value = ["invalid type", "invalid value"]
        .into_iter()
        .find(|kind| message.starts_with(kind))
        .zip(message.rsplit_once(", expected "))
        .map(|(kind, (_, expected))| format!("{kind}, expected {expected}"));

    let message = without_value.unwrap_or(message);
    match message.rsplit_once(" at line ") {
        Some((reason, position)) => format!("{} at line {position}", quote_names(reason)),
        None => quote_names(&message),
    }
}

/// Prepares a text with the names of fields, which must neither flood nor control the terminal.
pub(crate) fn quote_names(text: &str) -> String {
    escape_json(shorten_quotation(text, NAMES_CHARS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_has_the_expected_type_and_the_position_but_no_value() {
        for (json, kind) in [(r#""a, expected b""#, "type"), ("4711", "value")] {
            let error = serde_json::from_str::<u8>(json).unwrap_err();
            let column = json.len();
            let expected = format!("invalid {kind}, expected u8 at line 1 column {column}");
            assert_eq!(describe(&error), expected);
        }
    }

    #[test]
    fn a_long_name_is_cut_and_the_position_stays() {
        let json = format!(r#"{{"{}":1}}"#, "x".repeat(100_000));
        let error = serde_json::from_str::<std::time::Duration>(&json).unwrap_err();

        let description = describe(&error);
        assert!(description.len() < 2 * NAMES_CHARS_MAX, "{description}");
        assert!(description.ends_with("x... at line 1 column 100003"));
    }
}
