//! The components of a [`Replica`](crate::Replica). Each component owns its state, and has no
//! reference to the replica.
//!
//! A component receives its dependencies as arguments: usually the [`LocalNode`], which holds the
//! Raft core and the time, and the [`Outbox`] for its actions.

pub(crate) mod addresses;
pub(crate) mod announcer;
pub(crate) mod apply_lag;
pub(crate) mod backlog;
pub(crate) mod commit_broadcast;
pub(crate) mod comparison;
pub(crate) mod damage;
pub(crate) mod defragment;
pub(crate) mod delays;
pub(crate) mod fetch_server;
pub(crate) mod local_node;
pub(crate) mod log_repair;
pub(crate) mod machine_clock;
mod outbox;
pub(crate) mod pings;
pub(crate) mod preferred_leader;
pub(crate) mod readability;
pub(crate) mod reads;
pub(crate) mod shutdown;
pub(crate) mod snapshot_transfer;
pub(crate) mod snapshots;
pub(crate) mod standby;
pub(crate) mod strangers;
#[cfg(test)]
mod testing;
pub(crate) mod unapplied;
pub(crate) mod upgrade;
pub(crate) mod wiped;
pub(crate) mod writes;

pub(crate) use local_node::LocalNode;
pub(crate) use outbox::Outbox;
