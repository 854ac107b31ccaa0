//! The persistent state (paper fig. 2): how a node writes it, waits for those writes, and starts
//! from it.
//!
//! - `storage.rs`: the `Storage` trait for drivers, and an implementation in memory.
//! - `pending_writes.rs`: the writes in progress, and therefore what is durable.
//! - `outbox.rs`: holds each message until the state that it reports is durable.
//! - `open.rs`: starts a node on a `Storage`, whether that is empty or not.
//! - `bootstrap.rs`: the first start, in a new cluster or to join an existing one.
//! - `recover.rs`: a restart from the stored state.

pub(crate) mod bootstrap;
pub(crate) mod open;
pub(crate) mod outbox;
pub(crate) mod pending_writes;
pub(crate) mod recover;
pub(crate) mod storage;
