//! The backend for an in-memory state machine, whose only file is its snapshot.

use std::any::Any;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Poll;
use std::{iter, mem};

use bytes::Bytes;
use raft_core::{Entry, Index, LogId, Payload, Term};
use raft_node_machine::hash::{StateScan, StateScanResult};
use raft_node_machine::{AnyMachine, Sessions, StateMachine, StateSnapshot, with_read_back};
use raft_node_protocol::release::Release;

use super::{
    Applied, Backend, BackendReport, BackendStatus, Context, DownloadPriority, HashEvent,
    IncomingSnapshot, SessionBackend, SnapshotRequest, SnapshotStateStatus,
};
use crate::components::divergence_check::hashes::is_hash_request;
use crate::fetch::Download;
use crate::{Fatal, ObjectToRead};

/// A state machine that is in memory, and writes all of its state to a snapshot.
#[derive(Debug, Default)]
pub struct MemoryBackend<M> {
    pub machine: M,
}

impl<M: StateMachine> Backend for MemoryBackend<M> {
    type Output = M::Output;
    type Image = StateSnapshot;
    type State = M;
    type Job = StateScan<M>;
    type JobResult = (Index, Result<StateScanResult, String>);
    type Object = Infallible;
    type FileList = ();

    const HAS_EXACT_STATE_HASH: bool = false;

    fn release(&self) -> Release {
        self.machine.release()
    }

    fn status(&self) -> BackendStatus {
        BackendStatus {
            versions: self.machine.format_versions(),
            is_waiting_for_job: false,
            is_applying: false,
            applies_on_thread: false,
            has_write_backlog: false,
            is_blocked: false,
            is_unusable: false,
            reuses_state: false,
            copied_at: Index::ZERO,
        }
    }

    fn report(&self) -> BackendReport {
        BackendReport {
            problems: Vec::new(),
            corrupt_files: Vec::new(),
            is_file_list_complete: true,
            awaited_lanes: Vec::new(),
            garbage_since: None,
            snapshot_interval_factor: 1,
            hash_format: self.machine.hash_format(),
            defers_snapshots: self.machine.defers_snapshots(),
            compacts_after_upgrade: true,
        }
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine.state_hash()
    }

    fn check_command(&self, _: &Bytes) -> Result<(), String> {
        Ok(())
    }

    fn apply(
        &mut self,
        entry: &Entry,
        following: &[Entry],
        context: &mut Context<'_, Self>,
    ) -> Poll<Result<Applied<M::Output>, Fatal>> {
        let output = apply_entry(&mut self.machine, entry)?;
        let applied = Applied::with_hash(output, &self.machine);

        if is_hash_request(entry) && self.machine.state_hash().is_none() {
            context.offer_hash_scan(following, || StateScan::new(&self.machine, entry.id));
        }
        Poll::Ready(Ok(applied))
    }

    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        self.machine.tick(leading, elapsed_ms)
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        self.machine.upgrade_command(version)
    }

    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_, Self>) {
        let last = request.head.snapshot.last;
        let image = with_read_back(self.machine.snapshot(), last, self.machine.empty());
        context.write_snapshot(request, image);
    }

    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, Self>,
    ) -> SnapshotStateStatus {
        if snapshot.parts.is_some() {
            return context.reject_snapshot_with_parts(snapshot);
        }
        SnapshotStateStatus::Present
    }

    fn empty_state(&self) -> M {
        self.machine.empty()
    }

    fn install(&mut self, mut state: M) -> M {
        state.activate();
        mem::replace(&mut self.machine, state)
    }

    fn object_to_read(&mut self, _: &[u8]) -> Option<ObjectToRead<Infallible>> {
        Some(ObjectToRead::Unknown)
    }

    fn downloads(&mut self, _: DownloadPriority) -> impl Iterator<Item = &mut Download> {
        iter::empty()
    }

    fn file_list(&self) {}

    fn on_job_result(
        &mut self,
        (at, scanned): Self::JobResult,
        _: &mut Context<'_, Self>,
    ) -> Option<HashEvent<Self::Job>> {
        Some(HashEvent::ScanEnded(at, scanned))
    }

    fn poll(&mut self, _: &mut Context<'_, Self>) {}
}

impl SessionBackend for MemoryBackend<Sessions<AnyMachine>> {
    fn session_count(&self) -> usize {
        self.machine.session_count()
    }

    fn backup(&self, last: LogId) -> StateSnapshot {
        with_read_back(self.machine.backup_snapshot(), last, self.machine.empty())
    }
}

/// Applies an entry to a state machine, and returns the output of its command.
///
/// # Errors
/// The state machine has failed or panicked. It may be half changed, and must not be used any more.
/// Skipping the entry would make this replica diverge from the others.
pub fn apply_entry<M: StateMachine>(
    machine: &mut M,
    entry: &Entry,
) -> Result<Option<M::Output>, Fatal> {
    let at = entry.id;
    let Payload::Command(command) = &entry.payload else {
        machine.skip(at);
        return Ok(None);
    };

    match catch_unwind(AssertUnwindSafe(|| machine.apply(at, command))) {
        Ok(Ok(output)) => Ok(Some(output)),
        Ok(Err(error)) => Err(Fatal::Apply { at, error }),
        Err(panic) => Err(Fatal::ApplyPanicked {
            at,
            message: panic_message(&*panic),
        }),
    }
}

/// Extracts the message from a panic's payload, or returns "no message".
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
        .to_owned()
}
