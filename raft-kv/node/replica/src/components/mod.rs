//! The components of a [`Replica`](crate::Replica). Each component owns its state, and has no
//! reference to the replica.
//!
//! A component receives its dependencies as arguments: usually the [`LocalNode`], which holds the
//! Raft core and the time, and the [`Outbox`] for its actions.

pub(crate) mod apply_lag;
pub(crate) mod apply_queue;
pub(crate) mod availability;
pub(crate) mod backpressure;
pub(crate) mod commit_broadcast;
pub(crate) mod corruption_repair;
pub(crate) mod defragment;
pub(crate) mod disk_and_cpu_delays;
pub(crate) mod divergence_check;
pub(crate) mod fetch_server;
pub(crate) mod leader_silence;
pub(crate) mod local_node;
pub(crate) mod log_repair;
pub(crate) mod membership_announcer;
mod outbox;
pub(crate) mod peer_addresses;
pub(crate) mod peer_filter;
pub(crate) mod pings;
pub(crate) mod preferred_leader;
pub(crate) mod reads;
pub(crate) mod shutdown;
pub(crate) mod snapshot_transfer;
pub(crate) mod snapshots;
pub(crate) mod standby;
pub(crate) mod state_machine_clock;
#[cfg(test)]
mod testing;
pub(crate) mod version_upgrade;
pub(crate) mod voter_health;
pub(crate) mod wiped_members;
pub(crate) mod writes;

pub(crate) use local_node::LocalNode;
pub(crate) use outbox::Outbox;
