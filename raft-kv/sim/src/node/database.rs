//! The database of a node: the faults that aim at it, and the checks that look into it.
//!
//! A node replaces a database that is corrupt or behind, which would hide most mistakes. So I28
//! demands that this is never necessary, unless a fault has corrupted the disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use raft_core::{Index, LogId};
use raft_log_sim::{Fault as DiskFault, Keep, Operation};
use raft_node_database::DATABASE_DIR;
use raft_node_disk::{BackendFiles, ScrubDepth, ScrubProgress};
use raft_node_replica::{Backend, Fatal, WorkerResult};

use crate::app::App;
use crate::coverage::Mark;
use crate::faults::Fault;
use crate::invariants::check_invariant;
use crate::node::backend::SimBackend;
use crate::node::disk::lost_power;
use crate::node::host::dir;
use crate::world::{Checked, World};

const KEEPS_STATE: &str = "I28 a database is intact, and not behind the snapshot";
const REPLACES_SAFELY: &str = "I29 a fetched database is durable, and loses no applied entry";

/// Returns whether a file belongs to the database in use.
pub(crate) fn is_database_file(file: &Path) -> bool {
    file.starts_with(dir().join(DATABASE_DIR))
}

/// Returns whether a file is being fetched to replace the database in use.
fn is_staged(file: &Path) -> bool {
    file.starts_with(dir().join(DATABASE_DIR).with_extension("staged"))
}

/// Returns whether an injected fault of the disk explains an error.
pub(crate) fn is_injected_error(why: &str) -> bool {
    lost_power(why) || why.contains("simulated I/O error")
}

/// Lets a scrub run at full speed.
struct Unpaced;

impl ScrubProgress for Unpaced {
    fn add_bytes(&mut self, _: u64) -> bool {
        true
    }

    fn add_files(&mut self, _: u64) {}
}

impl<A: App> World<A> {
    /// May aim a fault at a thread that is about to replace the files of the database. The
    /// replacement takes about a dozen operations, which random faults would seldom hit.
    pub(crate) fn inject_fault_into_replacement(&mut self, host: usize) {
        self.hit_mark(Mark::DatabaseFetched);

        let (class, fault) = match self.rngs.disk.u8(0..4) {
            0 | 1 => (Fault::Power, DiskFault::PowerLoss),
            2 => (Fault::DiskError, DiskFault::Io),
            _ => return,
        };
        if !self.faults_active || !self.setup.faults.has(class) {
            return;
        }
        self.hit_mark(Mark::ReplacementDisturbed);

        let disk = &self.hosts[host].disk;
        let rng = &mut self.rngs.disk;
        let staged = disk.files().into_iter().filter(|file| is_staged(file));
        // After a failed sync, a file looks complete, but only in the cache.
        if fault == DiskFault::Io
            && rng.bool()
            && let Some(file) = rng.choice(staged.collect::<Vec<_>>())
        {
            disk.fail_next(Operation::SyncAll, &file, fault);
        } else {
            disk.fail(disk.operations() + rng.u64(1..20), fault);
        }
    }

    /// Checks the database that a thread has just installed, if it has succeeded (I29).
    pub(crate) fn check_installed_database(
        &self,
        host: usize,
        result: Option<&WorkerResult<A::Backend>>,
    ) -> Checked {
        let machine = &self.hosts[host];
        let (Some(process), Some(WorkerResult::Backend(result))) = (&machine.process, result)
        else {
            return Ok(());
        };
        if !A::Backend::has_installed_database(result) {
            return Ok(());
        }

        // A real power cut seldom follows before the next transfer has hidden the loss.
        let after_power_cut = machine.disk.fork();
        after_power_cut.restart(Keep::Nothing);
        let durable = A::applied_on_disk(&after_power_cut);
        let installed = A::applied_on_disk(&machine.disk);
        let node = host + 1;
        check_invariant(durable == installed, REPLACES_SAFELY, || {
            format!("node {node} has installed {installed:?}, and a power cut leaves {durable:?}")
        })?;

        // Any intact database is better than a corrupt one.
        let passed = process.replica.view().applied;
        let is_recent = matches!(installed, Some(Ok(index)) if index >= passed);
        check_invariant(is_recent || machine.was_corrupted, REPLACES_SAFELY, || {
            format!("node {node} has applied entry {passed}, and installs {installed:?}")
        })
    }

    /// Checks that a thread stops its node only because of a fault.
    pub(crate) fn check_database_result(
        &self,
        host: usize,
        result: Option<&WorkerResult<A::Backend>>,
    ) -> Checked {
        let Some(WorkerResult::Fatal(Fatal::Database(why))) = result else {
            return Ok(());
        };

        // No engine could keep its promises if the next process saw what a failed sync has dropped.
        self.hosts[host].disk.evict();
        check_invariant(
            is_injected_error(why),
            "a node does not stop by itself",
            || format!("the database of node {} fails: {why}", host + 1),
        )
    }

    /// Checks that the database of a starting node is not behind its snapshot (I28).
    pub(crate) fn check_database_at_start(&mut self, host: usize, snapshot: LogId) -> Checked {
        let machine = &self.hosts[host];
        let Some(applied) = A::applied_on_disk(&machine.disk) else {
            return Ok(());
        };

        let has_state = applied.as_ref().is_ok_and(|index| *index >= snapshot.index);
        if !has_state && machine.was_corrupted {
            self.hit_mark(Mark::DatabaseLostState);
            return Ok(());
        }
        check_invariant(has_state, KEEPS_STATE, || {
            let node = host + 1;
            format!("node {node} has a snapshot of {snapshot}, and its database {applied:?}")
        })
    }

    /// Checks the database of a node after a round (I5, I28).
    pub(crate) fn check_database(&mut self, host: usize) -> Checked {
        let machine = &self.hosts[host];
        let Some(process) = machine.process.as_ref().filter(|_| self.setup.has_database) else {
            return Ok(());
        };

        let corrupt_files = process.replica.backend().report().corrupt_files;
        check_invariant(
            corrupt_files.is_empty() || machine.was_corrupted,
            KEEPS_STATE,
            || format!("node {} reports {corrupt_files:?}", host + 1),
        )?;

        for (index, hash) in process.replica.state_hashes() {
            self.checks.on_state(host, Index(index), hash)?;
        }
        Ok(())
    }

    /// Lets a running node scan its database. Returns whether the database is corrupt or behind.
    pub(crate) fn lacks_database(&self, host: usize) -> bool {
        let process = self.hosts[host].process.as_ref();
        let Some(process) = process.filter(|_| self.setup.has_database) else {
            return false;
        };

        let backend = process.replica.backend();
        let depth = ScrubDepth::Content(&mut Unpaced);
        process.snapshots.data.scrub(&backend.file_list(), depth);
        backend.status().is_blocked || !backend.report().corrupt_files.is_empty()
    }

    /// Checks L11: the members among these nodes get intact databases with equal content.
    pub(crate) fn wait_for_databases(&mut self, hosts: &[usize]) -> Checked {
        if !self.setup.has_database {
            return Ok(());
        }

        let are_equal = |world: &Self| {
            let members: Vec<usize> = world.members_among(hosts).into_iter().flatten().collect();
            let processes = members.iter().flat_map(|&host| &world.hosts[host].process);
            let hashes: BTreeSet<u64> = processes
                .map(|process| A::state_hash(process.replica.backend()))
                .collect();

            world.have_caught_up(hosts)
                && hashes.len() <= 1
                && !members.iter().any(|&host| world.lacks_database(host))
        };
        let invariant = "L11 all members have intact databases with equal content";
        self.wait_for(Duration::from_secs(60), invariant, are_equal)
    }
}
