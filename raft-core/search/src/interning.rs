//! Interning: stores each different node, message and history once, with a number.
//!
//! There are far fewer of them than states. A state is then a few numbers, and the core has to
//! handle each combination of node and input only once.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// A fast hash function that is good enough for tables.
#[derive(Clone, Copy, Default)]
pub struct FastHasher(u64);

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, value: u8) {
        self.write_u64(u64::from(value));
    }

    fn write_u32(&mut self, value: u32) {
        self.write_u64(u64::from(value));
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }

    fn write_u64(&mut self, value: u64) {
        let mixed = (self.0.rotate_left(5) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 29);
    }
}

pub type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<FastHasher>>;

pub fn hash_of(value: &impl Hash) -> u64 {
    let mut mix = FastHasher::default();
    value.hash(&mut mix);
    mix.finish()
}

/// Values in the order of their first occurrence, each with its facts.
pub struct Interner<T, Facts> {
    values: Vec<(T, Facts)>,
    numbers: FastMap<u64, Vec<u32>>,
}

impl<T: Hash + Eq, Facts> Interner<T, Facts> {
    pub fn new() -> Self {
        Self {
            values: Vec::new(),
            numbers: FastMap::default(),
        }
    }

    /// Returns the number of `value`. Equal hashes are not enough: the values are compared too.
    pub fn intern(&mut self, value: T, facts: impl FnOnce(&T) -> Facts) -> u32 {
        let same_hash = self.numbers.entry(hash_of(&value)).or_default();
        let values = &self.values;
        let known = same_hash.iter().find(|&&at| values[at as usize].0 == value);
        if let Some(&known) = known {
            return known;
        }

        let number = u32::try_from(self.values.len()).expect("fewer than 2^32 of them");
        same_hash.push(number);
        let facts = facts(&value);
        self.values.push((value, facts));
        number
    }

    pub fn len(&self) -> usize {
        self.values.len()
    }

    pub fn get(&self, number: u32) -> &T {
        &self.values[number as usize].0
    }

    pub fn facts(&self, number: u32) -> &Facts {
        &self.values[number as usize].1
    }
}
