//! A sorted map for a few keys, such as the nodes of a cluster. For these sizes, a linear search in
//! contiguous memory is faster than a tree.

use alloc::vec::Vec;
use core::fmt;

/// A map that stores its key-value pairs in a vector, sorted by key.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct SmallMap<K, V>(Vec<(K, V)>);

impl<K: Ord + Copy, V> SmallMap<K, V> {
    /// The position of `key`, or where to insert it.
    fn position(&self, key: &K) -> Result<usize, usize> {
        for (at, (other, _)) in self.0.iter().enumerate() {
            if other >= key {
                return if other == key { Ok(at) } else { Err(at) };
            }
        }
        Err(self.0.len())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let pair = self.0.iter().find(|(other, _)| other == key);
        pair.map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let pair = self.0.iter_mut().find(|(other, _)| other == key);
        pair.map(|(_, value)| value)
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.position(key).is_ok()
    }

    /// Inserts a pair, and returns the key's old value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.position(&key) {
            Ok(at) => self
                .0
                .get_mut(at)
                .map(|(_, old)| core::mem::replace(old, value)),
            Err(at) => {
                self.0.insert(at, (key, value));
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.position(key).ok()?;
        Some(self.0.remove(at).1)
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain_mut(|(key, value)| keep(key, value));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K, V> IntoIterator for SmallMap<K, V> {
    type Item = (K, V);
    type IntoIter = alloc::vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.0.iter().map(|(key, value)| (key, value)))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeMap;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn small_map_behaves_like_a_btree_map(
            steps in prop::collection::vec((0u8..3, 0u8..8, any::<u8>()), 0..60),
        ) {
            let mut small = SmallMap::default();
            let mut map = BTreeMap::new();
            for (operation, key, value) in steps {
                match operation {
                    0 => prop_assert_eq!(small.insert(key, value), map.insert(key, value)),
                    1 => prop_assert_eq!(small.remove(&key), map.remove(&key)),
                    _ => {
                        small.retain(|&other, _| other != key);
                        map.retain(|&other, _| other != key);
                    }
                }
                prop_assert!(small.iter().eq(map.iter()));
                prop_assert_eq!(small.len(), map.len());
                for key in 0..9 {
                    prop_assert_eq!(small.get(&key), map.get(&key));
                    prop_assert_eq!(small.get_mut(&key), map.get_mut(&key));
                    prop_assert_eq!(small.contains_key(&key), map.contains_key(&key));
                }
            }
        }
    }
}
