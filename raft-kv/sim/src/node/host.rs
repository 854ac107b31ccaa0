//! A machine, and the start and the end of its node process.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Config, Incarnation, LogId, MemberId, NodeId, SnapshotPolicy};
use raft_kv_state::StoreSnapshotError;
use raft_log::{Log, OpenError, Options};
use raft_log_sim::{Keep, SimDisk};
use raft_node_disk::{BackendFiles, Directory, DirectoryError, LoadError, snapshot};
use raft_node_machine::wire::SnapshotFile;
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::fetch::FetchConfig;
use raft_node_replica::ticks::ticks_in;
use raft_node_replica::{
    Backend, ClusterOrigin, RecoveredDisk, Replica, ReplicaConfig, StartParams, type_conversions,
};
use raft_node_runtime::{HandshakePolicy, SharedHandshakePolicy};

use crate::app::{App, AppReplica};
use crate::clock::Clock;
use crate::coverage::Mark;
use crate::event_queue::Time;
use crate::faults::corruption::DataState;
use crate::faults::divergence::DIVERGENCE_CHECK_TIMEOUTS;
use crate::faults::standby::REPLACE_AFTER_TIMEOUTS;
use crate::invariants::{StoredLog, check_invariant};
use crate::network::Endpoint;
use crate::node::backend::{OpenFiles, SimBackend};
use crate::node::database::is_injected_error;
use crate::node::disk::lost_power;
use crate::node::process::Process;
use crate::node::serving::ServingRecord;
use crate::random::random_duration;
use crate::trace::TraceEvent;
use crate::world::{Checked, Event, World};

/// The size of the largest command that the simulated nodes accept.
pub(crate) const COMMAND_BYTES_MAX: usize = 4000;

/// The data directory. Each machine has its own disk.
pub(crate) fn dir() -> &'static Path {
    Path::new("/data")
}

/// Returns the address of a node.
pub(crate) fn address(host: usize) -> String {
    format!("node{}:1", host + 1)
}

/// Returns another address of the same node, to which an operator can move its member.
pub(crate) fn second_address(host: usize) -> String {
    format!("node{}:2", host + 1)
}

/// Returns the node with this address.
pub(crate) fn host_at(address: &str) -> Option<usize> {
    let (number, _port) = address.strip_prefix("node")?.split_once(':')?;
    number.parse::<usize>().ok()?.checked_sub(1)
}

/// A machine with its disk, its clock, and the process of a node.
pub(crate) struct Host<A: App> {
    pub(crate) disk: SimDisk,
    pub(crate) clock: Clock,
    /// Whether the machine has power.
    pub(crate) has_power: bool,
    pub(crate) process: Option<Process<A>>,
    /// The number of processes that the machine has started. Events for an earlier process are
    /// ignored.
    pub(crate) epoch: u64,
    pub(crate) paused: bool,
    /// The events that arrived while the process was suspended.
    pub(crate) deferred: Vec<Event>,
    /// The cluster version that the release supports. Changes take effect at the next start.
    pub(crate) version_max: u16,
    /// Whether the node was downgraded to the older release.
    pub(crate) downgraded: bool,
    /// Whether the node starts as a new member, and not as an initial member.
    pub(crate) joins: bool,
    /// Whether the node is never started again, because its data was corrupted or lost.
    pub(crate) is_abandoned: bool,
    /// Whether a fault has ever corrupted the node's disk. Its history may have gaps then.
    pub(crate) was_corrupted: bool,
    pub(crate) data_state: DataState,
    /// Whether the last process closed its log.
    pub(crate) has_closed_log: bool,
    /// Whether a fault has left bytes after the end of the intact log, which the next start trims.
    pub(crate) has_garbage_after_log: bool,
    /// The member that the data directory belongs to.
    pub(crate) member: Option<MemberId>,
    /// Whether the node's disk was wiped. Then it must be kept out until it is added as a new
    /// member.
    pub(crate) wiped: bool,
    /// The factor by which disk operations are slowed down.
    pub(crate) disk_slowdown: u32,
    /// How long the process waits for a CPU before each round, on average.
    pub(crate) cpu_wait: Duration,
    /// The disk hangs until this time.
    pub(crate) stalled_until: Time,
    pub(crate) serving: ServingRecord,
}

impl<A: App> Host<A> {
    pub(crate) fn new(joins: bool, version_max: u16) -> Self {
        Self {
            disk: SimDisk::new(),
            clock: Clock::new(Duration::ZERO),
            has_power: true,
            process: None,
            epoch: 0,
            paused: false,
            deferred: Vec::new(),
            version_max,
            downgraded: false,
            joins,
            is_abandoned: false,
            was_corrupted: false,
            data_state: DataState::Intact,
            has_closed_log: false,
            has_garbage_after_log: false,
            member: None,
            wiped: false,
            disk_slowdown: 1,
            cpu_wait: Duration::ZERO,
            stalled_until: Time::ZERO,
            serving: ServingRecord::default(),
        }
    }
}

impl<A: App> Host<A> {
    /// Returns whether the machine is this member and still has all of its data.
    pub(crate) fn is_intact(&self, member: MemberId) -> bool {
        self.data_state == DataState::Intact && self.member == Some(member)
    }
}

impl<A: App> World<A> {
    pub(crate) fn initial_members(&self) -> NodeAddresses {
        (0..self.setup.nodes)
            .map(|host| (NodeId(host as u64 + 1), address(host)))
            .collect()
    }

    /// Returns the process id of the node on this machine, which no other start has.
    pub(crate) fn process_id(&self, host: usize) -> u64 {
        ((host as u64) << 32) | self.hosts[host].epoch
    }

    /// Returns the process if it is still the one with this number.
    pub(crate) fn process(&mut self, host: usize, epoch: u64) -> Option<&mut Process<A>> {
        let host = self.hosts.get_mut(host)?;
        host.process.as_mut().filter(|_| host.epoch == epoch)
    }

    /// Starts the process of a node with the data on its disk.
    pub(crate) fn start(&mut self, host: usize) -> Checked {
        let machine = &mut self.hosts[host];
        if machine.process.is_some() || machine.is_abandoned {
            return Ok(());
        }

        machine.has_power = true;
        // Events for earlier processes are ignored from now on.
        machine.epoch += 1;

        if !self.repair(host)? {
            return Ok(());
        }

        let files = self.hosts[host].disk.clone();
        let options = self.log_options();
        let id = host as u64 + 1;
        let fresh = Incarnation(self.rngs.nodes.u64(1..));
        let backend = self.new_backend(host);
        match raft_node_disk::open_with(files, dir(), id, options, &backend, || fresh) {
            Ok(directory) => self.start_process(host, directory, backend),
            Err(error) if self.is_caused_by_garbage(host, &error) => {
                // A real node repairs its log in this case.
                self.mark_corrupt(host, &[]);
                self.start(host)
            }
            Err(error) => self.on_open_error(host, &error),
        }
    }

    /// Whether garbage that was injected after the end of the log explains this error. A node
    /// trims such garbage, unless another of its files was torn too.
    fn is_caused_by_garbage(&self, host: usize, error: &DirectoryError) -> bool {
        let host = &self.hosts[host];
        let is_corruption = matches!(
            error,
            DirectoryError::Open {
                source: OpenError::Corrupt { .. },
                ..
            }
        );
        is_corruption && host.has_garbage_after_log && host.data_state == DataState::Intact
    }

    pub(crate) fn new_backend(&self, host: usize) -> A::Backend {
        let machine = &self.hosts[host];
        (self.app).new_backend(&self.setup, host, &machine.disk, machine.version_max)
    }

    pub(crate) fn log_options(&self) -> Options {
        let mut options = Options::default();
        options.segment_bytes = self.setup.tuning.segment_bytes;
        options.record_bytes_max = 4096;
        // A thread would make the run depend on the machine.
        options.advanced.background = false;
        options
    }

    /// The data directory could not be opened. After an I/O error, the node is started again.
    pub(crate) fn on_open_error(&mut self, host: usize, error: &DirectoryError) -> Checked {
        let io = matches!(
            error,
            DirectoryError::Open {
                source: OpenError::Io(_),
                ..
            }
        );

        let why = error.to_string();
        self.record(Some(host), TraceEvent::Refused { why: why.clone() });

        if io || lost_power(&why) {
            // The disk failed, was full or lost power while it was opened. Opening writes to the
            // log, so that may have left an incomplete write.
            self.hosts[host].has_closed_log = false;
            if lost_power(&why) {
                self.power_cycle(host);
            } else {
                self.hosts[host].disk.kill();
            }
            self.start_in(host, Duration::from_millis(500));
            return Ok(());
        }

        Err(crate::invariants::Violation {
            invariant: "a node starts after a crash",
            what: format!("node {} does not start: {why}", host + 1),
        })
    }

    fn origin(&self, host: usize) -> ClusterOrigin {
        if self.hosts[host].joins {
            ClusterOrigin::Join
        } else {
            ClusterOrigin::Bootstrap(self.initial_members())
        }
    }

    fn start_process(
        &mut self,
        host: usize,
        directory: Directory<OpenFiles<A::Backend>, SimDisk>,
        mut backend: A::Backend,
    ) -> Checked {
        self.check_end_of_log(host, directory.trimmed_tail.is_some())?;
        let Directory {
            log,
            reader,
            backend_files,
            member,
            boot,
            raft_state,
            ..
        } = directory;

        let held = match self.read_log(host, &reader, raft_state.as_ref()) {
            Ok(held) => held,
            Err(why) => return self.disk_failed(host, &why),
        };

        self.check_log_after_corruption(host, member, &held)?;
        self.checks.on_start(host, member, boot, &held)?;

        self.begin_serving_record(host, member);

        let before = self.hosts[host].data_state;
        self.update_claim_state(host);
        self.rollbacks
            .on_start(host, self.faults_ended_at.is_none());
        self.end_rollback_if_recovered(host);
        self.hosts[host].member = Some(member);
        if raft_state.is_some() {
            self.rejoined(host);
        }

        let snapshot = raft_state.as_ref().and_then(|disk| disk.snapshot.clone());
        let held_log = raft_state.as_ref().map_or_else(Vec::new, starts_of_terms);
        let start = StartParams {
            member,
            boot,
            origin: self.origin(host),
            disk: raft_state,
        };

        let config = ReplicaConfig {
            listed_address: self.initial_members().remove(&member.node),
            ..self.replica_config()
        };
        let file = snapshot.map(|(file, _)| file);
        let is_loaded = self.restore_state(host, &log, &backend_files, file, &mut backend)?
            && self.attach_files(host, &backend_files, start.disk.as_ref(), &mut backend)?;
        if !is_loaded {
            // Corruption of values or of a database would go unnoticed at the next start.
            if self.setup.tuning.has_large_values || self.setup.has_database {
                self.hosts[host].data_state = before;
            }
            return Ok(());
        }

        self.schedule_scrub_after_start(host, before, &backend_files);
        let mut replica = Replica::start(config, start, backend).map_err(|error| {
            crate::invariants::Violation {
                invariant: "a node starts after a crash",
                what: format!("node {} does not start: {error}", host + 1),
            }
        })?;

        if let Some(verdict) = self.hosts[host].serving.verdict {
            replica.remember_verdict(verdict);
        }
        if let Some(status) = replica.status() {
            self.checks.on_started(host, &status)?;
        }

        let handshake = self.new_handshake_policy(host, &replica);
        let now = self.now();
        let started = self.hosts[host].clock.local_time(now);
        let disk = self.hosts[host].disk.clone();
        self.hosts[host].process = Some(Process::new(
            replica,
            log,
            backend_files,
            disk,
            reader,
            handshake,
            started,
        ));

        let event = TraceEvent::Started {
            boot: boot.0,
            log: held_log,
        };
        self.record(Some(host), event);
        self.carry_out_actions(host)
    }

    /// If the data of the host was corrupt, checks the log with which its node starts.
    fn check_log_after_corruption(
        &mut self,
        host: usize,
        member: MemberId,
        held: &StoredLog,
    ) -> Checked {
        if let DataState::Corrupt { .. } = self.hosts[host].data_state {
            if let Some(kept) = self.rollbacks.last_required_entry(host) {
                self.checks.on_lost_write(host, member, held, kept)?;
            } else {
                self.checks.on_repair(host, member, held)?;
            }
        }
        Ok(())
    }

    fn new_handshake_policy(&self, host: usize, replica: &AppReplica<A>) -> SharedHandshakePolicy {
        let handshake = SharedHandshakePolicy(Arc::new(HandshakePolicy::new(
            replica.identity(),
            replica.release().clone(),
            self.process_id(host),
        )));
        handshake.0.set_advertised_address(address(host));
        handshake
    }

    /// Only a log that was not closed may end with an incomplete write.
    fn check_end_of_log(&mut self, host: usize, trimmed: bool) -> Checked {
        let closed = std::mem::take(&mut self.hosts[host].has_closed_log);
        let has_garbage = std::mem::take(&mut self.hosts[host].has_garbage_after_log);

        if trimmed {
            self.hit_mark(Mark::TornTail);
        }

        if trimmed && closed && !has_garbage {
            return Err(crate::invariants::Violation {
                invariant: "a closed log is complete",
                what: format!("the log of node {} ends with an incomplete write", host + 1),
            });
        }
        Ok(())
    }

    fn replica_config(&mut self) -> ReplicaConfig {
        let seed = self.rngs.nodes.u64(..);
        let tuning = &self.setup.tuning;
        ReplicaConfig {
            writes_max: tuning.writes_max,
            backlog_bytes_max: tuning.backlog_bytes_max,
            fetch: FetchConfig {
                response_bytes: tuning.response_bytes,
                window: tuning.window,
                ..FetchConfig::new(ticks_in(tuning.heartbeat) as u32)
            },
            replace_after_ticks: ticks_in(tuning.election_timeout * REPLACE_AFTER_TIMEOUTS),
            readmit_after_ticks: (self.setup.is_orchestrated)
                .then_some(ticks_in(tuning.election_timeout * REPLACE_AFTER_TIMEOUTS)),
            divergence_check_ticks: A::HAS_SESSIONS.then_some(ticks_in(
                tuning.election_timeout * DIVERGENCE_CHECK_TIMEOUTS,
            )),
            // A real store does not check its replay. Here it does in half of the starts, so that
            // all kinds of faults can show a false alarm.
            build: (self.setup.has_database || seed.is_multiple_of(2)).then(Default::default),
            ..ReplicaConfig::new(self.core_config(seed))
        }
    }

    /// Gives the backend its files, which opens a database. Returns false if the disk fails.
    fn attach_files(
        &mut self,
        host: usize,
        data: &OpenFiles<A::Backend>,
        log: Option<&RecoveredDisk>,
        backend: &mut A::Backend,
    ) -> Checked<bool> {
        if let Err(error) = data.attach(backend, log) {
            if let DirectoryError::Open { .. } = error {
                return self.on_open_error(host, &error).map(|()| false);
            }

            let why = error.to_string();
            check_invariant(
                is_injected_error(&why),
                "a node starts after a crash",
                || format!("node {} does not start: {why}", host + 1),
            )?;
            self.on_unreadable_disk(host, why);
            return Ok(false);
        }

        if let Some((file, _)) = log.and_then(|log| log.snapshot.as_ref()) {
            self.check_database_at_start(host, file.last)?;
        }
        Ok(true)
    }

    /// Restores the snapshot into a new backend. Returns false if it cannot be read.
    fn restore_state(
        &mut self,
        host: usize,
        log: &Log<SimDisk>,
        data: &OpenFiles<A::Backend>,
        snapshot: Option<SnapshotFile>,
        backend: &mut A::Backend,
    ) -> Checked<bool> {
        let Some(file) = snapshot else {
            return Ok(true);
        };

        let mut state = backend.empty_state();
        let restored = snapshot::restore(&log.snapshots(), data, file, &mut state, &|| false);
        if let Err(error) = restored {
            let why = error.to_string();
            // Unless the machine has lost power, nothing explains this.
            if matches!(error, LoadError::MissingParts(_)) && !lost_power(&why) {
                return Err(crate::invariants::Violation {
                    invariant: "I25 the data files have all items of the snapshot",
                    what: format!("node {} does not start: {why}", host + 1),
                });
            }

            // After a downgrade, the snapshot may have a newer version.
            if matches!(&error, LoadError::Io(error) if needs_newer_release(error)) {
                self.record(Some(host), TraceEvent::Refused { why: why.clone() });
                self.hosts[host].disk.kill();
                self.on_release_too_old(host, &why)?;
            } else {
                self.on_unreadable_disk(host, why);
            }
            return Ok(false);
        }

        if let Some(hash) = A::Backend::hash_of(&state) {
            self.checks.on_restored(host, file.last, hash)?;
        }
        backend.install(state);
        self.hit_mark(Mark::SnapshotRestored);
        Ok(true)
    }

    /// A wiped node is in the cluster again, as a new member.
    pub(crate) fn rejoined(&mut self, host: usize) {
        if std::mem::take(&mut self.hosts[host].wiped) {
            self.hit_mark(Mark::Replaced);
        }
    }

    /// The disk could be opened but not read. The node is started again.
    fn on_unreadable_disk(&mut self, host: usize, why: String) {
        let power = lost_power(&why);
        self.record(Some(host), TraceEvent::Refused { why });

        if power {
            self.power_cycle(host);
        } else {
            self.hit_mark(Mark::DiskFailed);
            self.hosts[host].disk.kill();
        }

        self.start_in(host, Duration::from_millis(500));
    }

    /// Reads the whole log of a node at its start.
    fn read_log(
        &mut self,
        host: usize,
        reader: &raft_log::Reader<SimDisk>,
        disk: Option<&RecoveredDisk>,
    ) -> Result<StoredLog, String> {
        let Some(disk) = disk else {
            return Ok(StoredLog::default());
        };

        let mut entries = Vec::new();
        while disk.base.index.0 + (entries.len() as u64) < disk.last.0 {
            let from = disk.base.index.0 + entries.len() as u64 + 1;
            let records = reader
                .read(from, 1 << 20)
                .map_err(|error| format!("node {}: {error}", host + 1))?;
            entries.extend(
                type_conversions::entries_from_records(records)
                    .map_err(|error| error.to_string())?,
            );
        }

        Ok(StoredLog {
            hard_state: Some(disk.hard_state),
            base: disk.base,
            snapshot: disk.snapshot.as_ref().map(|(_, snapshot)| snapshot.clone()),
            entries,
        })
    }

    fn core_config(&self, seed: u64) -> Config {
        let tuning = &self.setup.tuning;
        let ticks = |time: Duration| ticks_in(time) as u32;

        let mut config = Config::new(seed);
        config.election_timeout_ticks = ticks(tuning.election_timeout);
        config.heartbeat_ticks = ticks(tuning.heartbeat);
        config.batch_bytes_max = tuning.batch_bytes_max;
        config.inflight_appends_max = tuning.inflight_appends_max;
        config.log_cache_bytes_max = tuning.log_cache_bytes_max;
        config.command_bytes_max = COMMAND_BYTES_MAX;
        let mut policy = SnapshotPolicy::new();
        policy.entries_max = tuning.snapshot.0;
        policy.retained_entries = tuning.snapshot.1;
        config.snapshots = Some(policy);
        config
    }

    pub(crate) fn start_in(&mut self, host: usize, delay: Duration) {
        self.events.schedule_in(delay, Event::Start { host });
    }

    /// Kills the process.
    pub(crate) fn kill_process(&mut self, host: usize, how: &str) {
        let Some(process) = self.take_process(host) else {
            return;
        };

        // Kill the disk's handles first, because a killed process removes no temporary files.
        self.hosts[host].disk.kill();
        drop(process);
        self.process_ended(host, how);
    }

    /// Removes the process from its machine.
    pub(crate) fn take_process(&mut self, host: usize) -> Option<Process<A>> {
        // Clients may already have responses to these entries.
        self.report_applied(host);
        self.app.node_stopped(host);

        let machine = &mut self.hosts[host];
        let process = machine.process.take()?;
        machine.paused = false;
        machine.deferred.clear();
        Some(process)
    }

    /// Closes the connections of an ended process. If the machine has power, the other ends notice.
    pub(crate) fn process_ended(&mut self, host: usize, how: &str) {
        self.record(Some(host), TraceEvent::Ended { how: how.into() });
        self.drop_connections(Endpoint::Host(host));
    }

    /// Restarts the disk after a power loss. Any part of the unsynced data may survive.
    pub(crate) fn power_cycle(&mut self, host: usize) {
        let keep = match self.rngs.disk.u8(0..4) {
            0 => Keep::Nothing,
            1 => Keep::All,
            _ => Keep::Random(self.rngs.disk.u64(..)),
        };

        self.hosts[host].disk.restart(keep);
    }

    /// Turns the machine off, and on again later.
    pub(crate) fn power_off(&mut self, host: usize) {
        self.hosts[host].has_power = false;
        self.kill_process(host, "power loss");
        self.power_cycle(host);

        let most = Duration::from_secs(4);
        let delay = random_duration(&mut self.rngs.disk, Duration::from_millis(50), most);
        self.start_in(host, delay);
    }

    /// Ends the process after a disk failure, and starts it again.
    pub(crate) fn disk_failed(&mut self, host: usize, why: &str) -> Checked {
        self.hit_mark(Mark::DiskFailed);
        self.kill_process(host, why);
        self.start_in(host, Duration::from_millis(200));
        Ok(())
    }
}

/// Returns whether a snapshot needs a newer release of the key-value store.
fn needs_newer_release(error: &std::io::Error) -> bool {
    let cause = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<StoreSnapshotError>());
    matches!(cause, Some(StoreSnapshotError::ClusterVersionTooNew { .. }))
}

/// Returns the first entry of each term in the log, and the last entry.
fn starts_of_terms(disk: &RecoveredDisk) -> Vec<LogId> {
    let starts = disk
        .term_starts
        .iter()
        .map(|&(index, term)| LogId { index, term });
    let last = disk.term_starts.last().map(|&(_, term)| LogId {
        index: disk.last,
        term,
    });

    let mut log: Vec<LogId> = starts.chain(last).collect();
    log.dedup();
    log
}

#[cfg(test)]
mod tests {
    use raft_log::advanced::SUPERBLOCK;
    use raft_log::inspect::Inspection;

    use super::*;
    use crate::faults::Faults;
    use crate::kv::Kv;
    use crate::setup::{Coordination, Setup};

    const HOST: usize = 2;
    const MINUTE: Duration = Duration::from_secs(60);

    /// A cluster with a killed node, whose disk has garbage after the log and a torn superblock.
    fn cluster_with_garbage_and_torn_superblock() -> World<Kv> {
        let setup = Setup {
            nodes: 3,
            faults: Faults::NONE,
            coordination: Coordination::NONE,
            ..Setup::draw(11)
        };
        let mut world = World::new(setup.clone(), Kv::new(&setup), false);
        world.wait_for_acknowledged(MINUTE, 10).unwrap();
        world.stop_clients().unwrap();
        world.kill_process(HOST, "killed");

        let disk = &world.hosts[HOST].disk;
        let inspection = Inspection::open_with(disk.fork(), dir()).unwrap();
        let end = inspection.verify().unwrap().end;
        disk.rot(&dir().join(format!("{:020}.seg", end.segment)), |segment| {
            segment[end.offset as usize..].fill(0xab);
        });
        disk.rot(&dir().join(SUPERBLOCK), |copies| copies[20] ^= 1);
        world
    }

    #[test]
    fn node_repairs_injected_garbage_beside_a_torn_superblock() {
        let mut world = cluster_with_garbage_and_torn_superblock();
        world.hosts[HOST].has_garbage_after_log = true;

        world.start(HOST).unwrap();

        assert!(world.hosts[HOST].process.is_some());
        world.wait_for_catch_up(MINUTE, &[0, 1, 2]).unwrap();
    }

    #[test]
    fn corruption_that_no_fault_explains_is_a_violation() {
        let mut world = cluster_with_garbage_and_torn_superblock();

        let violation = world.start(HOST).unwrap_err();

        assert_eq!(violation.invariant, "a node starts after a crash");
    }
}
