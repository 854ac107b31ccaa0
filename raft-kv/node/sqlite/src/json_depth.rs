//! Measures the nesting depth of JSON text, for the step cost of `json_pretty`.

/// Returns how deeply arrays and objects are nested. Returns `None` if the text has JSON5 comments
/// or single quotes, which could hide the real depth.
pub(crate) fn nesting_depth(text: &[u8]) -> Option<u64> {
    let mut deepest = 0;
    let mut depth = 0_u64;

    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            b'"' => skip_string(&mut bytes),
            b'\'' | b'/' => return None,
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    Some(deepest)
}

fn skip_string(bytes: &mut impl Iterator<Item = u8>) {
    while let Some(byte) = bytes.next()
        && byte != b'"'
    {
        if byte == b'\\' {
            bytes.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_depth_ignores_strings_and_is_unknown_for_json5() {
        assert_eq!(
            nesting_depth(br#"["],\",'", {"a": [1, 2]}, "\\"]"#),
            Some(3)
        );
        assert_eq!(nesting_depth(b"[1 /* ], */]"), None);
        assert_eq!(nesting_depth(b"[']']"), None);
    }
}
