//! Simulates state machines on disk. Each node has its database on its simulated disk, beside its
//! log, so a power cut can leave either of them ahead.

mod clients;
mod hash_chain;
mod journal;

use std::path::Path;

use bytes::Bytes;
use fastrand::Rng;
use raft_log_sim::SimDisk;
use raft_node_database::Database;

use crate::linearizability::Model;
use crate::run::{Report, run};
use crate::setup::{Coordination, Setup};
use clients::Clients;
pub use hash_chain::{Chain, ChainDatabase};

type Input<W> = <<W as DatabaseWorkload>::Model as Model>::Input;
type Output<W> = <<W as DatabaseWorkload>::Model as Model>::Output;
type Reader<W> = <<W as DatabaseWorkload>::Database as Database>::Reader;
type Error<W> = <<W as DatabaseWorkload>::Database as Database>::Error;

/// A database with its clients. The source of [`Chain`] is an example.
///
/// The engine must do all its I/O through the [`Files`](raft_log::Files) of the simulated disk,
/// and start no threads. Its errors must include the text of the disk's errors, by which the
/// simulator knows that a node had a reason to stop.
pub trait DatabaseWorkload {
    /// The database under test.
    type Database: Database;
    /// The model that determines which replies are correct.
    type Model: Model<Input: Clone>;

    /// Opens the database in a directory, or creates it if that is empty. `random` comes from the
    /// seed, and differs between nodes.
    ///
    /// # Errors
    /// Any error of the database.
    fn open(disk: &SimDisk, dir: &Path, random: u64) -> Result<Self::Database, Error<Self>>;

    /// Creates the model.
    fn model(&self) -> Self::Model;

    /// Returns a hash of the whole content. The nodes are compared by it at the end of a run.
    ///
    /// # Errors
    /// Any error of the database.
    fn content_hash(reader: &Reader<Self>) -> Result<u64, Error<Self>>;

    /// Generates a request.
    fn ask(&self, rng: &mut Rng) -> Input<Self>;

    /// Returns the command for a request, or `None` if [`read`](Self::read) serves it.
    fn command(&self, ask: &Input<Self>) -> Option<Bytes>;

    /// Converts the output of a command to a reply.
    fn written(&self, ask: &Input<Self>, output: &[u8]) -> Output<Self>;

    /// Serves a read from the database.
    ///
    /// # Errors
    /// Any error of the database. The client then asks another node.
    fn read(&self, reader: &Reader<Self>, ask: &Input<Self>) -> Result<Output<Self>, Error<Self>>;
}

/// Simulates a cluster whose state is a database. With `whole_trace`, the report has all records.
///
/// ```no_run
/// use raft_kv_sim::{Chain, Setup, run_database};
///
/// let report = run_database(&Setup::draw(7), Chain, false);
/// assert!(report.violation.is_none(), "{:?}", report.violation);
/// ```
pub fn run_database<W: DatabaseWorkload>(setup: &Setup, workload: W, whole_trace: bool) -> Report {
    let setup = &Setup {
        has_database: true,
        coordination: Coordination::NONE,
        ..setup.clone()
    };
    run(setup, Clients::new(setup, workload), whole_trace)
}
