//! Moves leadership away from a node that is alive, but cannot do its work.
//!
//! - `peer_health.rs`: followers report their health to the leader.
//! - `disk_full.rs`: a node with a full disk rejects commands, but still takes part in elections.
//! - `disk_stall.rs`: a leader whose disk hangs steps down.
//! - `replication_stall.rs`: a leader whose entries reach no quorum steps down.
//! - `slow_members.rs`: the leader finds members with a slow disk or too little CPU time.
//! - `unreachable_by_clients.rs`: a node that clients cannot connect to avoids leadership.
//! - `impaired_leader.rs`: a full, slow or unusable leader transfers its leadership.
//! - `slow_leader_succession.rs`: leadership stops moving if every leader becomes slow.

pub(crate) mod disk_full;
pub(crate) mod disk_stall;
mod impaired_leader;
pub(crate) mod peer_health;
pub(crate) mod replication_stall;
pub(crate) mod slow_leader_succession;
pub(crate) mod slow_members;
pub(crate) mod unreachable_by_clients;
