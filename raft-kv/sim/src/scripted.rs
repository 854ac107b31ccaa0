//! A node that a test drives step by step. It is for the tests of raft-kv itself, and its types are
//! those of internal crates.
//!
//! In a simulated run, the seed decides when a round begins, a write ends and a message arrives.
//! Here, only the test does: the clock stands still, every write is durable at once, and messages
//! go to the test. So a test can fail each single operation of a disk, stop between two steps of a
//! repair, or begin with a state that breaks the invariants of a run.
//!
//! A scripted node takes actions and writes the log with the same code as the node of a run. Reads
//! of the log and the worker are the production code.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use raft_core::{FetchJob, PersistJob};
use raft_log::writer::OwnedBatch;
use raft_log::{Log, Reader, WriteError};
use raft_log_sim::SimDisk;
use raft_node_disk::{BackendFiles, Directory, Worker};
use raft_node_replica::{
    Action, ClusterOrigin, DiskEvent, Exit, Replica, ReplicaConfig, ReplicaError, StartParams,
};

use crate::node::disk::commit;
use crate::node::process::next_action;

/// A replica with its disk. `W` and `R` are the waiters of writes and reads.
pub struct ScriptedNode<D: BackendFiles<SimDisk>, W = (), R = ()> {
    /// The replica, to which the test passes requests and messages directly.
    pub replica: Replica<D::Backend, W, R>,
    /// The time since the start. The replica learns it in [`Self::advance`].
    pub now: Duration,
    /// How long the node takes to apply an entry.
    pub apply_time_per_entry: Duration,
    /// The writes of a node without a disk, except those with a snapshot.
    pub writes: Vec<OwnedBatch>,
    /// While this is set, writes to the log wait.
    pub is_disk_paused: bool,
    waiting_jobs: Vec<PersistJob>,
    files: Option<Files<D>>,
    worker: Option<Worker<D, SimDisk>>,
}

struct Files<D: BackendFiles<SimDisk>> {
    log: Log<SimDisk>,
    reader: Reader<SimDisk>,
    data: D,
}

/// Why a node cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum StopReason {
    /// The log cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The log cannot be read.
    #[error("{0}")]
    Read(String),
    /// The replica has stopped with an error.
    #[error(transparent)]
    Exit(#[from] Exit),
}

impl<D: BackendFiles<SimDisk>, W, R> ScriptedNode<D, W, R> {
    /// Starts a node from an open data directory, whose state is loaded. Its jobs go to the test.
    pub fn start(
        directory: Directory<D, SimDisk>,
        origin: ClusterOrigin,
        config: ReplicaConfig,
        backend: D::Backend,
    ) -> Result<Self, ReplicaError> {
        let start = StartParams {
            member: directory.member,
            boot: directory.boot,
            origin,
            disk: directory.raft_state,
        };
        let replica = Replica::start(config, start, backend)?;

        let files = Files {
            log: directory.log,
            reader: directory.reader,
            data: directory.backend_files,
        };
        Ok(Self {
            files: Some(files),
            ..Self::without_disk(replica)
        })
    }

    /// Creates a node without a disk, so that the test can act as the disk. Its jobs and its reads
    /// of the log go to the test.
    pub fn without_disk(replica: Replica<D::Backend, W, R>) -> Self {
        Self {
            replica,
            now: Duration::ZERO,
            apply_time_per_entry: Duration::ZERO,
            writes: Vec::new(),
            is_disk_paused: false,
            waiting_jobs: Vec::new(),
            files: None,
            worker: None,
        }
    }

    /// Starts the worker, so that the node runs its background jobs itself, synchronously.
    ///
    /// # Panics
    ///
    /// If the node has no disk.
    pub fn start_worker(&mut self, disk: SimDisk, dir: &Path) {
        let files = self.files.as_ref().expect("a worker needs a disk");
        let (snapshots, data) = (files.log.snapshots(), files.data.clone());
        self.worker = Some(Worker::new(snapshots, data, disk, dir));
    }

    /// Lets time pass, and carries out no action.
    pub fn advance(&mut self, time: Duration) {
        self.now += time;
        self.replica.advance(self.now);
    }

    /// Carries out actions until there are none. `script` gets every action that the node does not
    /// carry out itself, such as messages and responses.
    pub fn settle(
        &mut self,
        mut script: impl FnMut(&mut Replica<D::Backend, W, R>, Action<D::Backend, W, R>),
    ) -> Result<(), StopReason> {
        for job in std::mem::take(&mut self.waiting_jobs) {
            self.persist(job)?;
        }

        let clock = Cell::new(self.now);
        while let Some(action) = next_action(&mut self.replica, &clock, self.apply_time_per_entry) {
            if let Some(action) = self.carry_out(action)? {
                script(&mut self.replica, action);
            }
        }
        Ok(())
    }

    /// Carries out an action, or returns it if the test has to handle it.
    fn carry_out(
        &mut self,
        action: Action<D::Backend, W, R>,
    ) -> Result<Option<Action<D::Backend, W, R>>, StopReason> {
        let event = match (action, &self.files, &mut self.worker) {
            (Action::Persist(job), ..) => return self.persist(job).map(|()| None),
            (Action::FetchLog(job), Some(files), _) => Some(files.fetch(job)?),
            (Action::RunJob(job), _, Some(worker)) => {
                worker.run(job, &|| false).map(DiskEvent::Worker)
            }
            (Action::Fatal(why), ..) => return Err(Exit::Fatal(why).into()),
            (action, ..) => return Ok(Some(action)),
        };

        if let Some(event) = event {
            event.pass_to(&mut self.replica)?;
        }
        Ok(None)
    }

    fn persist(&mut self, job: PersistJob) -> Result<(), StopReason> {
        if self.is_disk_paused {
            self.waiting_jobs.push(job);
            return Ok(());
        }

        let id = job.id;
        match &mut self.files {
            Some(files) => commit(&mut files.log, &[self.replica.log_batch(job)])?,
            // There is no file for the mark of a snapshot.
            None if job.snapshot.is_some() => {}
            None => self.writes.push(self.replica.log_batch(job)),
        }

        self.replica.persisted(id);
        Ok(())
    }
}

impl<D: BackendFiles<SimDisk>> Files<D> {
    fn fetch(&self, job: FetchJob) -> Result<DiskEvent<D::Backend>, StopReason> {
        raft_node_disk::fetch_entries(&self.reader, job).map_err(StopReason::Read)
    }
}

impl<D: BackendFiles<SimDisk>, W, R> std::fmt::Debug for ScriptedNode<D, W, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScriptedNode")
            .field("now", &self.now)
            .finish_non_exhaustive()
    }
}
