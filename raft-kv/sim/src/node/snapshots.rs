//! The snapshot threads of a node. They take, send and receive snapshots, each with its own queue.
//! Their tasks are the production code.

use std::collections::VecDeque;

use raft_core::{LogId, NodeId};
use raft_kv_files::history::HistoryResult;
use raft_kv_files::{StoreJob, StoreResult};
use raft_log::Log;
use raft_log_sim::SimDisk;
use raft_node_disk::Worker;
use raft_node_replica::wire::{SnapshotMessage, SnapshotProgress};
use raft_node_replica::{BlockWriteResult, DiskEvent, Exit, Lane, WorkerJob, WorkerResult};

use crate::app::App;
use crate::coverage::Mark;
use crate::invariants::Violation;
use crate::node::backend::{OpenFiles, SimBackend};
use crate::node::disk::lost_power;
use crate::node::host::dir;
use crate::trace::TraceEvent;
use crate::world::{Checked, Event, World};

/// The snapshot threads of a process.
pub(crate) struct Snapshots<S: SimBackend> {
    worker: Worker<S::Files, SimDisk>,
    pub(crate) data: OpenFiles<S>,
    lanes: [VecDeque<WorkerJob<S>>; 5],
    /// The leader that was last told about the progress of a transfer.
    reported_to: Option<NodeId>,
    /// The highest number of stored blocks in a progress report.
    pub(crate) reported_blocks: u64,
}

impl<S: SimBackend> Snapshots<S> {
    pub(crate) fn new(log: &Log<SimDisk>, data: OpenFiles<S>, disk: SimDisk) -> Self {
        Self {
            worker: Worker::new(log.snapshots(), data.clone(), disk, dir()),
            data,
            lanes: Default::default(),
            reported_to: None,
            reported_blocks: 0,
        }
    }
}

impl<A: App> World<A> {
    pub(crate) fn start_job(&mut self, host: usize, job: WorkerJob<A::Backend>) {
        if let WorkerJob::Backend { job, .. } = &job {
            match A::Backend::store_job(job) {
                Some(StoreJob::StoreFetchedItems { .. }) => self.hit_mark(Mark::ItemsFetched),
                Some(StoreJob::LoadValues { .. }) => self.hit_mark(Mark::ValuesLoaded),
                Some(StoreJob::RemoveRetired { .. }) => self.hit_mark(Mark::DataFilesRemoved),
                _ => {}
            }
        }

        self.add_task(host, job);
    }

    pub(crate) fn record_transfer_progress(
        &mut self,
        host: usize,
        leader: NodeId,
        message: &SnapshotMessage,
    ) {
        if let SnapshotMessage::Progress {
            progress: SnapshotProgress::Fetching { blocks },
            ..
        } = message
            && let Some(process) = &mut self.hosts[host].process
        {
            let snapshots = &mut process.snapshots;
            snapshots.reported_blocks = snapshots.reported_blocks.max(*blocks);
            let earlier_leader = snapshots.reported_to.replace(leader);
            if earlier_leader != Some(leader) && *blocks > 0 {
                self.hit_mark(Mark::TransferResumed);
            }
        }
    }

    /// Checks that a node has given up only compacted revisions, unless it has a reason (I24).
    pub(crate) fn check_history_kept(&mut self, host: usize) -> Checked {
        let machine = &mut self.hosts[host];
        let Some(process) = machine.process.as_mut().filter(|_| !machine.was_corrupted) else {
            return Ok(());
        };
        let Some(keeper) = process.replica.backend().history_keeper() else {
            return Ok(());
        };
        let store = process.replica.backend().key_value_store();
        let Some(store) = store.filter(|_| keeper.bytes_max() == u64::MAX) else {
            return Ok(());
        };

        let oldest = keeper.archive().oldest_revision(store.history());
        match process.oldest_revision.replace(oldest) {
            Some(before) if oldest > before.max(store.history().compacted_revision()) => {
                Err(Violation {
                    invariant: "I24 a node keeps its history until it is compacted",
                    what: format!(
                        "node {} has lost revisions {before} to {}",
                        host + 1,
                        oldest - 1
                    ),
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks that a node stops for lack of items only if a fault has corrupted its disk (I25).
    pub(crate) fn check_data_files(&self, host: usize, exit: &Exit) -> Checked {
        let lacks_items = matches!(exit, Exit::PartsLost(_) | Exit::Snapshot(_));
        let machine = &self.hosts[host];
        let why = exit.to_string();
        let has_cause = machine.was_corrupted || lost_power(&why);

        if lacks_items && !has_cause && self.setup.tuning.has_large_values {
            Err(Violation {
                invariant: "I25 the data files have all items of the snapshot",
                what: format!("node {} stops: {exit}", host + 1),
            })
        } else {
            Ok(())
        }
    }

    /// Adds a task to the queue of its thread.
    pub(crate) fn add_task(&mut self, host: usize, task: WorkerJob<A::Backend>) {
        let lane = task.lane();
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        let queue = &mut process.snapshots.lanes[lane as usize];
        queue.push_back(task);
        if queue.len() == 1 {
            self.schedule_task(host, lane);
        }
    }

    fn schedule_task(&mut self, host: usize, lane: Lane) {
        let epoch = self.hosts[host].epoch;
        let operations = match lane {
            // These write a whole file and sync several times.
            Lane::SnapshotTake | Lane::StateWrite => 4,
            Lane::BlockRead | Lane::SnapshotReceive | Lane::StateRead => 1,
        };

        let delay = self.disk_time_of(host, operations);
        self.events
            .schedule_in(delay, Event::SnapshotTask { host, epoch, lane });
    }

    /// A thread runs its next task.
    pub(crate) fn run_task(&mut self, host: usize, epoch: u64, lane: Lane) -> Checked {
        let next = (self.process(host, epoch))
            .and_then(|process| process.snapshots.lanes[lane as usize].front());
        let installs_database = match next {
            Some(WorkerJob::Backend { job, .. }) => A::Backend::installs_database(job),
            _ => false,
        };
        if installs_database {
            self.inject_fault_into_replacement(host);
        }

        let Some(process) = self.process(host, epoch) else {
            return Ok(());
        };
        let snapshots = &mut process.snapshots;
        let Some(task) = snapshots.lanes[lane as usize].pop_front() else {
            return Ok(());
        };

        let more = !snapshots.lanes[lane as usize].is_empty();
        let result = snapshots.worker.run(task, &|| false);

        // Only the disk can tell: some tasks, such as removals, do not report their errors.
        let is_off = !self.hosts[host].disk.has_power();
        self.check_database_result(host, result.as_ref())?;
        if installs_database {
            self.check_installed_database(host, result.as_ref())?;
        }

        if let Some(process) = self.process(host, epoch) {
            process.inbox.disk.extend(result.map(DiskEvent::Worker));
        }
        self.schedule_round(host);
        if more {
            self.schedule_task(host, lane);
        }

        // The machine lost power during the task.
        if is_off {
            self.hit_mark(Mark::CrashInSnapshot);
            self.power_off(host);
        }

        Ok(())
    }

    /// Counts what a thread has done. Returns the last entry and the hash of a state that it has
    /// read from a snapshot.
    pub(crate) fn note_disk_event(
        &mut self,
        host: usize,
        event: &DiskEvent<A::Backend>,
    ) -> Option<(LogId, Option<u64>)> {
        match event {
            DiskEvent::Full(false) => self.hit_mark(Mark::DiskFull),
            DiskEvent::Worker(WorkerResult::SnapshotTaken {
                finished: Ok(_), ..
            }) => self.hit_mark(Mark::SnapshotTaken),
            DiskEvent::Worker(WorkerResult::Backend(result)) => {
                if let Some(StoreResult::History(HistoryResult::Received(Ok(Some(_))))) =
                    A::Backend::store_result(result)
                {
                    self.hit_mark(Mark::HistoryFetched);
                }
            }
            DiskEvent::Worker(WorkerResult::BlockWriteResult {
                written: BlockWriteResult::Durable(..),
                ..
            }) if !self.hears_leader(host) => self.hit_mark(Mark::SnapshotRepaired),
            DiskEvent::Worker(WorkerResult::SnapshotRestored { last, state }) => {
                return Some((*last, A::Backend::hash_of(state)));
            }
            _ => {}
        }
        None
    }

    fn hears_leader(&self, host: usize) -> bool {
        let process = self.hosts[host].process.as_ref();
        process.is_some_and(|process| process.replica.view().has_live_leader)
    }

    /// A received snapshot has replaced the state of a node.
    pub(crate) fn on_snapshot_installed(
        &mut self,
        host: usize,
        last: LogId,
        hash: Option<u64>,
    ) -> Checked {
        self.hit_mark(Mark::SnapshotInstalled);

        if let Some(process) = &mut self.hosts[host].process {
            process.oldest_revision = None;
        }

        self.record(Some(host), TraceEvent::Installed { last });
        hash.map_or(Ok(()), |hash| self.checks.on_restored(host, last, hash))
    }
}
