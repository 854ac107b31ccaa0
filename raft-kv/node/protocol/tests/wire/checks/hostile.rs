//! Malicious input: no decoder panics or uses much memory, and accepted values can be encoded
//! again.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;

use super::damage::{apply, damage};
use super::{Value, crafted, join, samples};

/// Two bytes can encode a list element of a hundred bytes in memory. A growing list uses up to
/// three times the size of its elements.
const BYTES_FOR_A_BYTE: usize = 160;

/// The memory that does not depend on the input, such as that reserved for a list.
const OTHER_BYTES: usize = 16 << 10;

fn number() -> impl Strategy<Value = (u64, usize)> {
    let extreme = prop_oneof![
        Just(u32::MAX),
        Just(0x7fff_ffff),
        Just(1 << 17),
        Just((1 << 17) + 1),
        any::<u32>()
    ];
    extreme.prop_map(|number| (number.into(), 4))
}

/// Decodes the bytes, checks the memory and the result, and returns whether they are valid.
fn decode(alike: &Value, bytes: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(bytes);
    let length = bytes.len();
    let mut decoded = None;
    let memory = allocation_counter::measure(|| decoded = Some(alike.decode_alike(bytes)));
    let taken = memory.bytes_max as usize;
    assert!(
        taken <= OTHER_BYTES + BYTES_FOR_A_BYTE * length,
        "{taken} bytes were allocated to decode {length}"
    );
    let Some(Ok(value)) = decoded else {
        return false;
    };
    // postcard accepts several encodings of a number, so compare the values and not the bytes.
    let again = value
        .decode_alike(join(&value.encode()))
        .expect("what was encoded decodes");
    assert_eq!(again, value);
    true
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn malicious_bytes_cause_no_panic_and_little_memory() {
    for (at, (alike, bytes, good)) in crafted().into_iter().enumerate() {
        assert_eq!(
            decode(&alike, &bytes),
            good,
            "input {at} of {} bytes",
            bytes.len()
        );
    }

    let samples = samples();
    let any_bytes = prop::collection::vec(any::<u8>(), 0..300);
    let damages = prop::collection::vec(damage(number()), 1..4);
    let cases = (any::<Index>(), any_bytes, damages, 0..=3usize);
    let config = ProptestConfig {
        cases: 5000,
        failure_persistence: None,
        ..Default::default()
    };
    proptest!(config, |((sample, mut noise, damages, valid_bytes) in cases)| {
        let value = &sample.get(&samples).1;
        let mut bytes = join(&value.encode()).to_vec();
        for damage in &damages {
            apply(damage, &mut bytes);
        }
        decode(value, &bytes);
        // Random bytes with a wrong version, kind or protocol would be refused at once.
        for (byte, valid) in noise.iter_mut().zip(join(&value.encode())).take(valid_bytes) {
            *byte = valid;
        }
        decode(value, &noise);
    });
}
