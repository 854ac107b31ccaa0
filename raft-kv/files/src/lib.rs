//! The history files and data files of the key-value store.
//!
//! This crate is internal. Applications use `raft-kv`.
//!
//! - [`history`]: old revisions, for watches and for reads of the past.
//! - [`data`]: the keys of a large store. Its snapshot only lists them.
//! - [`block_file`]: the format that both kinds of files share.
//! - [`snapshot_trailer`]: the checksums and parity with which a corrupt snapshot can be read.
//! - [`fetch_objects`]: the items and changes that members fetch from each other's files.
//!
//! [`StoreBackend`] connects them to a node. It decides without I/O, and a [`StoreWorker`] runs its
//! jobs.

#![allow(missing_docs)]

mod backend;
pub mod blocks;
pub mod data;
mod directory;
pub mod history;
mod machine;
pub mod objects;
pub mod trailer;
mod verify;
mod worker;

pub use backend::StoreBackend;
pub use directory::StoreFiles;
pub use machine::{HoldsStore, StoreImage};
pub use verify::verify;
pub use worker::{
    ItemsStored, StoreJob, StoreObjectToRead, StoreResult, StoreWorker, take_snapshot,
};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
