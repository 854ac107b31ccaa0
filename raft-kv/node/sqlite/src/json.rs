//! Measures the text of a JSON value, for the prices of the functions that read it.

/// The structure of a text. SQLite may still find it malformed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    /// How deeply arrays and objects are nested.
    pub(crate) depth: u64,
    /// The number of elements in the outermost array or object, and at least 1.
    pub(crate) elements: u64,
}

/// Returns none for the comments and single quotes of JSON5, which could hide the structure.
pub(crate) fn outline(text: &[u8]) -> Option<Outline> {
    let mut outline = Outline {
        depth: 0,
        elements: 1,
    };
    let mut depth = 0_u64;

    // SQLite ends the text at a NUL.
    let mut bytes = text.iter().copied().take_while(|&byte| byte != 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            b',' if depth == 1 => outline.elements += 1,
            b'"' => skip_string(&mut bytes),
            b'\'' | b'/' => return None,
            _ => {}
        }
        outline.depth = outline.depth.max(depth);
    }
    Some(outline)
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
    fn strings_and_comments_feign_no_structure() {
        let found = outline(br#"["],\",'", {"a": [1, 2]}, "\\"]"#).unwrap();
        assert_eq!((found.depth, found.elements), (3, 3));

        assert_eq!(outline(b"[1 /* ], */]"), None);
        assert_eq!(outline(b"[',,']"), None);
    }
}
