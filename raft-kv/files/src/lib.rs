//! The history files and data files of the key-value store.
