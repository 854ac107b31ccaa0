//! Runs a database on disk as the state machine of a node.
//!
//! This crate is internal, and has no stable API. Applications use `raft-node`.
//!
//! The design rests on three rules:
//!
//! 1. The database stores its position in the log, and the sessions, in the same transaction as
//!    the effects of the commands.
//! 2. The database may be *ahead* of the replica, because it contains only committed entries. The
//!    replica then skips the entries that the database has already applied.
//! 3. The database must not be *behind* the snapshot in the log. So a snapshot is a sync of the
//!    database and a small file. A node that lacks the snapshot's state can use any image of a
//!    database that is at least as new.
//!
//! | module | runs | job |
//! | --- | --- | --- |
//! | `database`, `batch`, `image` | | what an application implements |
//! | `backend` | in the node loop | decide what to apply, offer and fetch; no I/O |
//! | `database_host`, `corruption`, `records`, `revocable`, `read_access` | on threads | use the open database |
//! | `files` | on threads | run the jobs, and replace the files of the database |
//! | `offline` | without a node | convert between an engine's files and a backup's state |
//! | `manifest`, `image_transfer`, `backup_format` | | formats |

mod backend;
mod backup_format;
mod batch;
mod corruption;
mod database;
mod database_host;
mod erased_database;
mod files;
mod image;
mod image_transfer;
mod manifest;
pub mod offline_backup;
mod read_access;
mod records;
mod revocable_handle;
#[cfg(test)]
mod testing;

pub use backend::{DatabaseBackend, Job, JobResult, Object};
pub use batch::{Batch, Command, Record};
pub use database::{Database, Fault, Scan};
pub use database_host::DatabaseHost;
pub use files::{DATABASE_DIR, DatabaseFiles, DatabaseWorker};
pub use image::Image;
pub use read_access::ReadAccess;
