//! Corrupts the files of all nodes at once, at the end of a run.

use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use raft_core::repair;
use raft_log::SnapshotId;
use raft_log::advanced::SUPERBLOCK;
use raft_log::salvage::{End, Salvage};
use raft_log_sim::{SimDisk, records};

use super::Fault;
use super::corruption::{DataState, is_history_file};
use super::last_write_corruption::LastWrite;
use super::targeted_corruption::OneCopyPlan;
use crate::app::App;
use crate::coverage::Mark;
use crate::invariants::check_invariant;
use crate::node::host::dir;
use crate::world::{Checked, World};

const NODES_REPAIR_EACH_OTHER: &str = "L9 damaged nodes repair each other";

/// Which parts of the files to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pattern {
    /// Any tenth of each file. This may destroy every copy of some data.
    Anywhere,
    /// Any tenth of each file, except for the log of one node, and the snapshot and the data files
    /// of another. The log continues that snapshot.
    Sparing { log: usize, snapshot: usize },
    /// Entries and blocks of the common snapshot are corrupted round-robin, each on one node.
    InTurns,
    /// Entries next to truncations, changes of term and borders of segments keep only one copy.
    /// Other records and history files are corrupted too.
    OneCopy,
}

impl<A: App> World<A> {
    /// Checks L9. If a copy of everything is left, the cluster must recover. Otherwise, it may also
    /// stay stopped, but each corrupt node must say what it lacks.
    pub(crate) fn corrupt_all_nodes(&mut self, intact_hosts: &[usize]) -> Checked {
        let mut rng = Rng::with_seed(self.rngs.disk.u64(..));
        if !self.setup.faults.has(Fault::Rot) {
            return Ok(());
        }

        for _ in 0..3 {
            let is_harmless = self.cause_truncation(intact_hosts, &mut rng)?;
            if !is_harmless && rng.u8(0..4) > 0 {
                break;
            }
        }

        let members = self.members_among(intact_hosts);
        if members.len() < 3 {
            return Ok(());
        }
        let hosts: &[usize] = &members.iter().flatten().copied().collect::<Vec<_>>();
        let pattern = match rng.u8(0..6) {
            // Only this pattern needs no copy on a member that is gone.
            _ if hosts.len() < members.len() => Pattern::OneCopy,
            0 => Pattern::Anywhere,
            1 if self.have_equal_snapshots(hosts) => Pattern::InTurns,
            1 | 2 => self
                .draw_sparing_pattern(hosts, &mut rng)
                .unwrap_or(Pattern::Anywhere),
            _ => Pattern::OneCopy,
        };

        // The nodes stop in the middle of their work, with different logs.
        if pattern == Pattern::Anywhere {
            self.resume_clients();
            self.run_until(self.now() + Duration::from_millis(rng.u64(0..2000)))?;
            self.app.set_clients_paused(true);
        }

        self.corrupt_and_restart(hosts, pattern, &mut rng)?;
        let all_have_lost = hosts
            .iter()
            .all(|&host| self.hosts[host].data_state != DataState::Intact);
        let timeout = self.setup.tuning.election_timeout;

        // A crash during the repair must not end it.
        self.run_until(self.now() + timeout * 2 + timeout.mul_f64(rng.f64() / 4.0))?;
        if let Some(host) = rng.choice(hosts).copied().filter(|_| rng.bool()) {
            self.kill_process(host, "killed");
            self.power_cycle(host);
            self.start(host)?;
        }

        // A member that still repairs earlier corruption was spared, and may be the leader.
        let has_healed = self.wait_for(timeout * 100, NODES_REPAIR_EACH_OTHER, |world| {
            let leader = world.leader(intact_hosts);
            world.have_caught_up(&[hosts, leader.as_slice()].concat())
        });
        match has_healed {
            Ok(()) if all_have_lost => self.hit_mark(Mark::RepairedWithoutLeader),
            Ok(()) => {}
            Err(violation)
                if violation.invariant == NODES_REPAIR_EACH_OTHER
                    && pattern == Pattern::Anywhere =>
            {
                return self.check_losses_reported(hosts);
            }
            Err(violation) => return Err(violation),
        }

        self.run_clients(30)?;
        self.stop_clients()?;
        self.wait_for_databases(intact_hosts)
    }

    /// Lets the clients work, and runs until this number of their operations have succeeded.
    pub(super) fn run_clients(&mut self, operations: u64) -> Checked {
        let goal = self.app.acknowledged_count() + operations;
        self.resume_clients();

        let wait_timeout = self.setup.tuning.election_timeout * 60;
        self.wait_for_acknowledged(wait_timeout, goal)
    }

    pub(super) fn snapshots_of(&self, hosts: &[usize]) -> Vec<Option<SnapshotId>> {
        let snapshot = |host: &usize| self.hosts[*host].process.as_ref()?.reader.snapshot();
        hosts.iter().map(snapshot).collect()
    }

    fn have_equal_snapshots(&self, hosts: &[usize]) -> bool {
        let snapshots = self.snapshots_of(hosts);
        snapshots.iter().all(|snapshot| *snapshot == snapshots[0])
    }

    fn draw_sparing_pattern(&self, hosts: &[usize], rng: &mut Rng) -> Option<Pattern> {
        let first_and_snapshot = |host: usize| {
            let reader = &self.hosts[host].process.as_ref()?.reader;
            let snapshot = reader.snapshot().map_or(0, |id| id.index);
            Some((reader.first_index(), snapshot))
        };

        let pairs = hosts
            .iter()
            .flat_map(|a| hosts.iter().map(move |b| (*a, *b)));
        let fits = |&(log, snapshot): &(usize, usize)| {
            let both = first_and_snapshot(log).zip(first_and_snapshot(snapshot));
            log != snapshot && both.is_some_and(|((first, _), (_, last))| first <= last + 1)
        };

        let (log, snapshot) = rng.choice(pairs.filter(fits).collect::<Vec<_>>())?;
        Some(Pattern::Sparing { log, snapshot })
    }

    /// Stops the nodes, corrupts their files, and starts them again.
    fn corrupt_and_restart(&mut self, hosts: &[usize], pattern: Pattern, rng: &mut Rng) -> Checked {
        self.record_fault(format!("all nodes are damaged: {pattern:?}"));
        for &host in hosts {
            self.kill_process(host, "killed");
        }

        let disks: Vec<_> = hosts
            .iter()
            .map(|&host| self.hosts[host].disk.clone())
            .collect();
        let one_copy = (pattern == Pattern::OneCopy).then(|| OneCopyPlan::draw(&disks, rng));

        for (position, (&host, disk)) in hosts.iter().zip(disks).enumerate() {
            let last_write = LastWrite::find(&disk);
            // Databases differ between nodes, so they cannot repair each other block by block.
            for file in disk
                .files()
                .iter()
                .filter(|file| file.parent() == Some(dir()))
            {
                let is_of_log = has_extension(file, "seg") || file.ends_with(SUPERBLOCK);
                let before = disk.content(file).unwrap_or_default();
                match pattern {
                    Pattern::Sparing { log, .. } if is_of_log && log == host => {}
                    Pattern::Sparing { snapshot, .. } if !is_of_log && snapshot == host => {}
                    Pattern::InTurns => corrupt_round_robin(&disk, file, position, hosts.len()),
                    Pattern::OneCopy if !is_history_file(file) => {
                        if let Some(one_copy) = &one_copy
                            && has_extension(file, "seg")
                        {
                            one_copy.corrupt_segment(position, &disk, file, rng);
                        }
                    }
                    // A bad sector costs a whole page, and cannot be undone.
                    _ if !is_of_log && rng.u8(0..4) == 0 => {
                        disk.break_sector(file, rng.u64(0..=before.len() as u64));
                    }
                    _ => corrupt_one_tenth(&disk, file, rng),
                }

                // Without the ends of their logs, the nodes cannot know that they have everything.
                if pattern != Pattern::Anywhere && is_of_log && !is_log_end_known(&disk) {
                    disk.rot(file, |bytes| *bytes = before);
                }
            }

            // No intact witness is left, so nothing is promised for a write that a node forgets.
            if let Some(last_write) = last_write {
                last_write.restore(&disk);
            }

            self.hosts[host].data_state = DataState::Corrupt {
                may_reject_start: false,
            };
            self.hosts[host].was_corrupted = true;
        }

        hosts.iter().try_for_each(|&host| self.start(host))
    }

    /// Checks that each node which lacks entries says what it could not find.
    fn check_losses_reported(&mut self, hosts: &[usize]) -> Checked {
        self.hit_mark(Mark::StoppedByDamage);

        for &host in hosts {
            let Some(replica) = self.hosts[host]
                .process
                .as_ref()
                .map(|process| &process.replica)
            else {
                continue;
            };
            let Some(raft) = replica.raft().filter(|raft| raft.leader().is_none()) else {
                continue;
            };

            let is_explained = replica
                .missing_repair_data()
                .is_some_and(|missing| missing.silent_nodes.is_empty());
            check_invariant(
                repair::claim(raft).is_none() || is_explained,
                NODES_REPAIR_EACH_OTHER,
                || {
                    let node = host + 1;
                    let next = raft.last().index.next();
                    format!(
                        "node {node} lacks entry {next}: {:?}",
                        replica.missing_repair_data()
                    )
                },
            )?;
        }

        self.stop_clients()
    }
}

fn has_extension(file: &Path, extension: &str) -> bool {
    file.extension().is_some_and(|found| found == extension)
}

fn corrupt_one_tenth(disk: &SimDisk, file: &Path, rng: &mut Rng) {
    let tenth = rng.usize(0..10);
    disk.rot(file, |bytes| {
        let range = bytes.len() * tenth / 10..bytes.len() * (tenth + 1) / 10;
        bytes[range].iter_mut().for_each(|byte| *byte ^= 0x55);
    });
}

/// Corrupts every `node_count`th block or entry, starting with number `position`.
fn corrupt_round_robin(disk: &SimDisk, file: &Path, position: usize, node_count: usize) {
    disk.rot(file, |bytes| {
        if has_extension(file, "snap") {
            // The header, each block, and the footer.
            let starts = [0].into_iter().chain((512..bytes.len() - 20).step_by(4096));
            for at in starts
                .chain([bytes.len() - 1])
                .skip(position)
                .step_by(node_count)
            {
                bytes[at] ^= 1;
            }
        }

        if has_extension(file, "seg") {
            for record in records(bytes) {
                if record
                    .entry
                    .is_some_and(|id| id.index as usize % node_count == position)
                {
                    bytes[record.bytes.start] ^= 1;
                }
            }
        }
    });
}

fn is_log_end_known(disk: &SimDisk) -> bool {
    let salvage = Salvage::open_with(disk.fork(), dir());
    salvage.is_ok_and(|salvage| salvage.end != End::Unknown)
}
