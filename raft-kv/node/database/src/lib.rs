//! Runs a database on disk as the state machine of a node.
//!
//! This crate is internal, and has no stable API. Programs use `raft-node`.
//!
//! Three rules hold everything together:
//!
//! 1. The database stores its position in the log, and the sessions, in the same transaction as
//!    the effects of the commands.
//! 2. The database may be *ahead* of the replica, because it contains only committed entries. The
//!    replica then passes over the entries that it has.
//! 3. It must not be *behind* the snapshot in the log. So a snapshot is a sync of the database and
//!    a small file, and any image that is at least as new serves a node that lacks its state.
//!
//! | module | runs | job |
//! | --- | --- | --- |
//! | `database`, `batch`, `image` | | what a program implements |
//! | `backend` | in the node loop | decide what to apply, offer and fetch; no I/O |
//! | `host`, `damage`, `records`, `loan`, `read_access` | on threads | use the open database |
//! | `files` | on threads | do the jobs, and replace the files of the database |
//! | `offline` | without a node | turn the files of an engine into a state, and back |
//! | `manifest`, `objects`, `backup` | | formats |

mod backend;
mod backup;
mod batch;
mod damage;
mod database;
mod engine;
mod files;
mod host;
mod image;
mod loan;
mod manifest;
mod objects;
pub mod offline;
mod read_access;
mod records;
#[cfg(test)]
mod testing;

pub use backend::{DatabaseBackend, Job, JobResult, Object};
pub use batch::{Batch, Command, Record};
pub use database::{Database, Fault, Scan};
pub use files::{DATABASE_DIR, DatabaseFiles, DatabaseWorker};
pub use host::Host;
pub use image::Image;
pub use read_access::ReadAccess;

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
