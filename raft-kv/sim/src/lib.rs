//! Simulates whole clusters under faults, and checks that they stay consistent.
//!
//! A run takes place in one thread. The protocol, the log, the node and the client are the
//! production code, on simulated disks, networks and clocks. All random numbers come from the seed,
//! so equal seeds give equal runs.
//!
//! ```no_run
//! use raft_kv_sim::{Setup, run_kv};
//!
//! // The seed decides the size of the cluster, its clients and its faults.
//! let report = run_kv(&Setup::draw(7), false);
//! assert!(report.violation.is_none(), "{:?}", report.violation);
//! ```
//!
//! - [`run_kv`] simulates the key-value store.
//! - [`run_workload`] simulates your own state machine. The README has a complete example.
//! - [`run_database`] simulates a state machine on disk: [`Chain`], or your own.
//! - [`linearizability`] checks the history of any system.
//! - [`shrink`] makes a failing run smaller. [`trace_json`] and [`html`] show it.
//! - [`trace_tla`] writes a run for the TLA+ specification of the core.
//! - [`scripted`] has a node that the tests of raft-kv drive step by step.
//!
//! In a run of the key-value store, three to six clients read and write single keys. In half of the
//! runs, up to eight more clients use transactions, leases, locks and watches. The linearizability
//! checker takes the order of the operations from the log.

#![allow(
    clippy::indexing_slicing,
    reason = "machines and clients are numbered from 0 and never removed; a wrong number is a bug of the simulator and ends the run"
)]

mod app;
mod catch_up;
mod clock;
mod coverage;
mod database;
mod event_queue;
mod faults;
pub mod html;
mod invariants;
mod kv;
pub mod linearizability;
mod network;
mod node;
mod random;
mod run;
pub mod scripted;
mod setup;
mod shrink;
mod trace;
pub mod trace_json;
pub mod trace_tla;
mod workload;
mod world;

pub use coverage::{Mark, Marks};
pub use database::{Chain, ChainDatabase, DatabaseWorkload, run_database};
pub use event_queue::Time;
pub use faults::{Fault, Faults, Occurrence, UnknownFault};
pub use invariants::Violation;
pub use kv::run_kv;
pub use run::{Report, keep_panics_quiet};
pub use setup::{Coordination, Setup, Tuning};
pub use shrink::shrink;
pub use trace::{NodeState, Outcome, Record, TraceEvent};
pub use workload::{Workload, run_workload};

/// The example of the README compiles.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
