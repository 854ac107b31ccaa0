//! The parts of a node and of a client that the simulator (`raft-kv-sim`) runs. They are no API,
//! and change at any time.

/// Connections from other nodes.
pub mod accept {
    pub use crate::node::accept::{decode_frame, disconnected_event};
}
/// Answers to clients.
pub mod response {
    pub use crate::node::server::reads::{StoreRead, read_store};
    pub use crate::node::server::response::for_command;
    pub use crate::node::status::header;
}
/// Restoring backups.
pub mod backup {
    pub use crate::backup::restore::restore_with;
}
/// Fixed times of a node.
pub mod config {
    pub use crate::node::ticks::{TICK, tick_times, ticks_in};
}
/// The data directory.
pub mod disk {
    pub use crate::node::disk::check::check;
    pub use crate::node::disk::restored_state::LoadedState;
    pub use crate::node::disk::{Directory, fetch, load, open_with, restore};
}
/// Admission of requests.
pub mod admission {
    pub use crate::node::server::admission::{Admission, Admitted, MachineKind, Observed, decode};
}
/// Handshakes with other nodes.
pub mod handshake {
    pub use crate::node::handshake::{HandshakePolicy, SharedHandshakePolicy};
}
/// Events of the node loop.
pub mod inbox {
    pub use crate::node::replica::events::{DiskEvent, FoundDamage, PeerEvent};
    pub use crate::node::server::requests::Context;
    pub use crate::node::status::Inspection;
}
/// Settings of the network.
pub mod network {
    pub use crate::node::network::network;
}
/// Snapshot files.
pub mod snapshot {
    pub use crate::node::replica::events::{WorkerResult, Written};
    pub use crate::node::snapshot::restore;
    pub use crate::node::workers::{Lane, Task, Worker};
}
/// The status of a node.
pub mod status {
    pub use crate::node::status::of_machine;
}
/// Watchers of clients.
pub mod watchers {
    pub use crate::node::server::watchers::{
        Bounds, Notification, Notifications, OldRead, WatchId, Watchers,
    };
}
