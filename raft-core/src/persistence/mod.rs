//! The persistent state of figure 2: how a node writes it, waits for those writes, and starts from it.

pub(crate) mod bootstrap;
pub(crate) mod open;
pub(crate) mod outbox;
pub(crate) mod pending_writes;
pub(crate) mod recover;
pub(crate) mod storage;
