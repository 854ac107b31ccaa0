//! The history files and data files of the key-value store.
//!
//! This crate is internal. Applications use `raft-kv`.
//!
//! - [`history`]: old revisions, for watches and for reads of the past.
//! - [`data`]: the keys of a large store. Its snapshot only lists them.
//! - [`block_file`]: the format that both kinds of files share.
//! - [`snapshot_trailer`]: the checksums and parity with which a corrupt snapshot can be read.
//! - [`fetch_objects`]: the items and changes that members fetch from each other's files.
//! - [`recover`]: a backup from whatever is readable in the files of stopped nodes.
//!
//! [`StoreBackend`] connects them to a node. It decides without I/O, and a [`StoreWorker`] runs its
//! jobs.
//!
//! The store uses no storage engine. fjall, lsm-tree and redb each took more CPU time than a whole
//! command takes here, and none of them counts the keys of a range without visiting them.

#![allow(missing_docs)]

mod backend;
pub mod block_file;
pub mod data;
mod data_directory;
pub mod fetch_objects;
pub mod history;
pub mod recover;
pub mod snapshot_trailer;
mod state_machine;
mod verify;
mod worker;

pub use backend::StoreBackend;
pub use data_directory::StoreFiles;
pub use state_machine::{HoldsStore, StoreImage};
pub use verify::verify;
pub use worker::{
    ItemsStored, StoreJob, StoreObjectToRead, StoreResult, StoreWorker, take_snapshot,
};
