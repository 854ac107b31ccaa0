//! Self-checking values for the load generator: each contains the number of its write, and a
//! checksum covers the key, the length and all bytes.

use fastrand::Rng;

/// The size of the smallest value: 8 bytes for the write's number, and 8 for the checksum.
const VALUE_BYTES_MIN: usize = 16;

/// Makes a value of `size` bytes for a key. Smaller sizes than 16 bytes are rounded up.
pub(crate) fn encode(key: u64, write: u64, size: usize) -> Vec<u8> {
    let mut value = vec![0; size.max(VALUE_BYTES_MIN) - 8];
    if let Some((number, filler)) = value.split_first_chunk_mut::<8>() {
        *number = write.to_le_bytes();
        // Random bytes, so that nothing on the way can compress them.
        Rng::with_seed(key ^ write.rotate_left(32)).fill(filler);
    }

    let sum = checksum(key, &value);
    value.extend_from_slice(&sum.to_le_bytes());
    value
}

/// Returns the number of the write that produced `value`. None if the value is corrupt, or was
/// written for another key.
pub(crate) fn decode(key: u64, value: &[u8]) -> Option<u64> {
    let (body, sum) = value.split_last_chunk::<8>()?;
    let write = u64::from_le_bytes(*body.first_chunk::<8>()?);
    (u64::from_le_bytes(*sum) == checksum(key, body)).then_some(write)
}

/// FNV-1a over words of 8 bytes, which is fast and detects every changed or missing byte.
fn checksum(key: u64, bytes: &[u8]) -> u64 {
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    let mix = |sum: u64, word: u64| {
        let sum = (sum ^ word).wrapping_mul(PRIME);
        sum ^ (sum >> 29)
    };

    let start = mix(mix(0xcbf2_9ce4_8422_2325, key), bytes.len() as u64);
    let (words, rest) = bytes.as_chunks::<8>();
    let sum = words
        .iter()
        .fold(start, |sum, word| mix(sum, u64::from_le_bytes(*word)));
    rest.iter()
        .fold(sum, |sum, byte| mix(sum, u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_value_of_the_same_key_is_accepted() {
        for size in [16, 17, 33, 40, 256] {
            let value = encode(7, 99, size);
            assert_eq!(value.len(), size);
            assert_eq!(decode(7, &value), Some(99));
            assert_eq!(decode(8, &value), None, "another key");
            assert_eq!(decode(7, &value[..size - 1]), None);
            for at in 0..size {
                let mut corrupt = value.clone();
                corrupt[at] ^= 1;
                assert_eq!(decode(7, &corrupt), None, "byte {at} of {size}");
            }
        }
        assert_eq!(decode(0, b""), None);
    }
}
