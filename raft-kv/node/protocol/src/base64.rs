//! Base64, for bytes that are not text.

/// Encodes bytes with padding (RFC 4648 §4).
#[must_use]
pub fn encode(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let group = chunk
            .iter()
            .fold(0_u32, |group, byte| group << 8 | u32::from(*byte))
            << (8 * (3 - chunk.len()));

        for position in 0..4 {
            let index = group >> (18 - 6 * position) & 63;
            let letter = ALPHABET.get(index as usize).copied().unwrap_or(b'=');
            // N bytes need N + 1 letters.
            out.push(if position <= chunk.len() {
                char::from(letter)
            } else {
                '='
            });
        }
    }
    out
}

/// Decodes padded base64. None if the text is not valid.
#[must_use]
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let whole = text.len().is_multiple_of(4);
    let padding = text.bytes().rev().take_while(|byte| *byte == b'=').count();
    if !whole || padding > 2 {
        return None;
    }

    let letters = text.get(..text.len() - padding)?;
    let mut out = Vec::with_capacity(letters.len() * 3 / 4);
    for chunk in letters.as_bytes().chunks(4) {
        let mut group = 0_u32;
        for letter in chunk {
            group = group << 6 | value_of(*letter)?;
        }
        group <<= 6 * (4 - chunk.len());

        let [_, bytes @ ..] = group.to_be_bytes();
        let (kept, lost) = bytes.split_at_checked(chunk.len() - 1)?;
        // The unused bits must be zero, so that each value has only one encoding.
        if lost.iter().any(|byte| *byte != 0) {
            return None;
        }
        out.extend_from_slice(kept);
    }
    Some(out)
}

fn value_of(letter: u8) -> Option<u32> {
    let value = match letter {
        b'A'..=b'Z' => letter - b'A',
        b'a'..=b'z' => letter - b'a' + 26,
        b'0'..=b'9' => letter - b'0' + 52,
        b'+' => 62,
        b'/' => 63,
        _ => return None,
    };
    Some(u32::from(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_matches_the_examples_of_the_rfc() {
        let vectors = [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("foobar", "Zm9vYmFy"),
        ];
        for (plain, encoded) in vectors {
            assert_eq!(encode(plain.as_bytes()), encoded);
            assert_eq!(decode(encoded).as_deref(), Some(plain.as_bytes()));
        }
        assert_eq!(encode(&[0xff, 0xfe, 0x00]), "//4A");
        assert_eq!(decode("//4A+w=="), Some(vec![0xff, 0xfe, 0x00, 0xfb]));
        for wrong in [
            "Z", "Zg", "Zg=", "Zh==", "Z===", "====", "Zg==Zg==", "Zm9_", "Zü==",
        ] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }
}
