//! Optional: moves leadership away from a node that is alive, but cannot do its work.
//!
//! Plain Raft replaces only a leader that is silent. A leader with a full disk still sends
//! heartbeats, so it stays, and the cluster accepts no writes. Only the driver can see such
//! problems. It reports them with these functions, and the core decides who should lead.
//!
//! | problem | report it with | see the result in |
//! | --- | --- | --- |
//! | the disk is full | [`storage_full`] | [`Status::full`](crate::Status::full) |
//! | a disk operation hangs | [`set_disk_wait`] | [`is_disk_stalled`] |
//! | the disk or the CPU is slow | [`set_delays`] | [`slow_members`] |
//! | clients cannot connect | [`set_unusable`] | [`preferred_leaders`] |
//! | a connection for entries fails | [`bulk_connection_lost`] | [`is_replication_stalled`] |
//! | the leader cannot be reached | [`leader_unreachable`] | an earlier election |
//!
//! Each report is an input, so take the effects afterwards. Safety depends on none of them.

use crate::raft::Raft;

pub use crate::election::transfer::preferred_leaders;
pub use crate::extensions::health::disk_full::storage_full;
pub use crate::extensions::health::disk_stall::{Stalls, is_disk_stalled, set_disk_wait};
pub use crate::extensions::health::replication_stall::{
    bulk_connection_lost, is_replication_stalled,
};
pub use crate::extensions::health::slow_leader_succession::SlowLeader;
pub use crate::extensions::health::slow_members::{
    CpuWait, Delays, Slowness, set_delays, slow_members,
};
pub use crate::extensions::health::unreachable_by_clients::set_unusable;

/// Ends the wait of [`leader_presumed_dead`](Raft::leader_presumed_dead), because the driver's
/// attempt to reconnect to the leader has failed too. This does nothing if the node has heard
/// from the leader since.
pub fn leader_unreachable(raft: &mut Raft) {
    if raft.leader.is_some() && raft.election_timer.is_leader_disconnected {
        raft.step(|raft| raft.campaign_soon(0, None));
    }
}
