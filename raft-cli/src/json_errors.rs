//! Describes errors in JSON input without the values that the input holds, which may be secrets.

use raft_kv_api::escape_json;

/// Says what is wrong, and at which line and column.
pub(crate) fn describe(error: &serde_json::Error) -> String {
    // serde quotes what it has found in these two messages, and has no other way to take it out.
    let message = error.to_string();
    let without_value = ["invalid type", "invalid value"]
        .into_iter()
        .find(|kind| message.starts_with(kind))
        .zip(message.rsplit_once(", expected "))
        .map(|(kind, (_, expected))| format!("{kind}, expected {expected}"));

    // The message may quote the name of a field, which must not control the terminal.
    escape_json(without_value.unwrap_or(message))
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
}
