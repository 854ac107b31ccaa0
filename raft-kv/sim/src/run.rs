//! The phases of a run: fault injection, then a period without faults in which the cluster has to
//! recover.

use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use raft_kv_state::Store;
use raft_node_replica::Backend;
use raft_node_replica::unstarted_members::is_unstarted;

use crate::app::{App, HistoryResult};
use crate::coverage::Marks;
use crate::event_queue::Time;
use crate::faults::corruption::DataState;
use crate::faults::{Fault, Occurrence};
use crate::invariants::Violation;
use crate::network::Endpoint;
use crate::node::backend::SimBackend;
use crate::node::process::Process;
use crate::setup::Setup;
use crate::trace::Record;
use crate::world::{Checked, World};

/// How often a wait checks its condition, in virtual time.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The minimum number of acknowledged operations. A run with fewer proves too little.
const ACKNOWLEDGED_MIN: u64 = 200;
/// The longest time that a client operation may take, even if it cannot succeed.
pub(crate) const OPERATION_DURATION_MAX: Duration = Duration::from_secs(20);
/// The longest time that a watcher may make no progress. After that, it is stuck or up to date.
const WATCHER_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The setup that was simulated.
    pub setup: Setup,
    /// The first violation, if there was one.
    pub violation: Option<Violation>,
    /// Why the check of the history gave up, if it did.
    pub inconclusive: Option<String>,
    /// A hash of all trace records. Equal setups have equal hashes.
    pub hash: u64,
    /// The number of trace records.
    pub steps: u64,
    /// The simulated time at the end.
    pub ended: Time,
    /// The number of acknowledged client operations.
    pub acknowledged: u64,
    /// The number of client operations that overlapped with another one on the same key.
    pub concurrent: u64,
    /// The number of committed entries.
    pub committed: u64,
    /// The number of terms that had a leader.
    pub elections: usize,
    /// The coverage marks that were hit.
    pub marks: Marks,
    /// The faults that occurred.
    pub occurrences: Vec<Occurrence>,
    /// The last trace records. With a complete trace, all of them.
    pub records: Vec<Record>,
}

impl Report {
    /// Whether the run proves too little: it took less than a minute, or fewer than 200 operations
    /// were acknowledged.
    #[must_use]
    pub fn is_vacuous(&self) -> bool {
        self.ended < Duration::from_secs(60) || self.acknowledged < ACKNOWLEDGED_MIN
    }
}

/// Simulates a run.
pub(crate) fn run<A: App>(setup: &Setup, app: A, whole_trace: bool) -> Report {
    let mut world = World::new(setup.clone(), app, whole_trace);
    // A panic is a violation too, and its seed must be reported.
    let outcome = catch_unwind(AssertUnwindSafe(|| world.run_to_end()));

    let mut inconclusive = None;
    let violation = match outcome {
        Ok(Ok(HistoryResult::Passed)) => None,
        Ok(Ok(HistoryResult::Inconclusive(what))) => {
            inconclusive = Some(what);
            None
        }
        Ok(Ok(HistoryResult::Violated(violation)) | Err(violation)) => Some(violation),
        Err(panic) => Some(Violation {
            invariant: "nothing panics",
            what: panic_message(panic.as_ref()),
        }),
    };

    Report {
        setup: setup.clone(),
        violation,
        inconclusive,
        hash: world.trace.hash(),
        steps: world.trace.steps(),
        ended: world.now(),
        acknowledged: world.app.acknowledged_count(),
        concurrent: world.app.concurrent_count(),
        committed: world.checks.committed(),
        elections: world.checks.election_count(),
        marks: world.marks.clone(),
        occurrences: std::mem::take(&mut world.occurrences),
        records: world.trace.take(),
    }
}

thread_local! {
    /// The location of the last panic in this thread.
    static PANIC_LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Stops panics from printing. A run reports its panic with the location. Only for binaries that do
/// nothing but simulate.
pub fn keep_panics_quiet() {
    std::panic::set_hook(Box::new(|panic| {
        let location = panic.location().map(ToString::to_string);
        PANIC_LOCATION.with(|kept| *kept.borrow_mut() = location.unwrap_or_default());
    }));
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let location = PANIC_LOCATION.with(RefCell::take);
    let what = panic
        .downcast_ref::<&str>()
        .map(ToString::to_string)
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".into());

    if location.is_empty() {
        what
    } else {
        format!("{what} ({location})")
    }
}

impl<A: App> World<A> {
    /// Runs the time with faults, then the recovery, then checks the history of the clients.
    fn run_to_end(&mut self) -> Checked<HistoryResult> {
        let horizon = self.setup.horizon;
        self.run_until(horizon)?;
        self.check_health_under_frozen_faults()?;
        let intact_hosts = self.recover()?;

        let hosts = self.hosts.iter().filter(|host| !host.was_corrupted);
        let stores = hosts.filter_map(|host| {
            let replica = &host.process.as_ref()?.replica;
            let store = replica.backend().key_value_store()?.clone();
            Some((store, replica.backend().history_keeper()?.archive().clone()))
        });
        let stores: Vec<_> = stores.collect();
        let result = self.app.check_history(&stores, &mut self.marks);

        // These checks come last, because corruption may stop the cluster for good. I4 to I6 still
        // show a lost entry.
        if let HistoryResult::Passed = result {
            self.check_divergence()?;
            self.corrupt_one_database(&intact_hosts)?;
            self.corrupt_all_nodes(&intact_hosts)?;
        }
        Ok(result)
    }

    /// Checks that the nodes get the whole history since the last compaction. If faults may have
    /// destroyed a part of it, they must at least end their search for it.
    fn wait_for_history(&mut self, intact_hosts: &[usize]) -> Checked {
        let may_be_lost = self.setup.may_lose_history();
        let is_settled = |process: &Process<A>| {
            let keeper = process.replica.backend().history_keeper();
            let memory = process
                .replica
                .backend()
                .key_value_store()
                .map(Store::history);
            keeper.zip(memory).is_none_or(|(keeper, memory)| {
                let archive = keeper.archive();
                if may_be_lost {
                    // A removed node has no leader, and asks nobody.
                    !archive.is_fetching(memory) || !process.replica.view().has_live_leader
                } else {
                    archive.oldest_revision(memory) == memory.compacted_revision()
                }
            })
        };

        // A node that has asked in vain during the faults pauses for a long time.
        let invariant = "L8 every node has the history since the last compaction";
        self.wait_for(Duration::from_secs(240), invariant, |world| {
            let processes = intact_hosts.iter().map(|&host| &world.hosts[host].process);
            processes.flatten().all(is_settled)
        })
    }

    /// Runs as long as watchers make progress. They may have waited for the history, and read it
    /// slowly if its files are very small.
    fn wait_for_watchers(&mut self) -> Checked {
        loop {
            let before = self.app.watched_revisions();
            self.run_until(self.now() + WATCHER_PAUSE_MAX)?;
            if self.app.watched_revisions() <= before {
                return Ok(());
            }
        }
    }

    /// Checks liveness (L1 to L11). The faults end, and a majority of the nodes continues. The
    /// others join later or stay down. There has to be one leader that stays, requests have to
    /// succeed, and all nodes have to catch up. Returns the nodes that still have their data.
    fn recover(&mut self) -> Checked<Vec<usize>> {
        let (mut intact_hosts, running_hosts) = self.end_faults()?;
        let timeout = self.setup.tuning.election_timeout;

        self.wait_for(
            timeout * 20 + Duration::from_secs(5),
            "L1 a leader is elected",
            |world| world.leader(&running_hosts).is_some(),
        )?;

        // An earlier leader may still lose its leadership, because of messages that were lost
        // during the faults.
        let settled = self.now() + timeout * 4;
        self.run_until(settled)?;
        self.wait_for(timeout * 20, "L1 a leader is elected", |world| {
            world.leader(&running_hosts).is_some()
        })?;

        let elections = self.checks.election_count();
        let acknowledged = self.app.acknowledged_count();
        // While a member is missing, an upgrade cannot complete. Commands that need it fail at
        // their time limit, and delay the others of their clients.
        let upgrade_waits =
            self.setup.faults.has(Fault::Upgrade) && self.is_member_missing(&running_hosts);
        let wait_timeout = if upgrade_waits {
            timeout * 20 + OPERATION_DURATION_MAX
        } else {
            timeout * 20
        };
        let wait_timeout = wait_timeout + self.time_for_backlog(&running_hosts);
        self.wait_for_acknowledged(wait_timeout, acknowledged + 10)?;

        // If the faults left time for few operations, wait until there are enough to check.
        self.wait_for_acknowledged(Duration::from_secs(120), ACKNOWLEDGED_MIN)?;

        self.stop_clients()?;
        // A leader waits up to eight election timeouts before it sends a snapshot again.
        let wait_timeout = timeout * 20 + self.time_for_backlog(&running_hosts);
        let stranded_hosts = self.catch_up_or_stop_stranded(wait_timeout, &running_hosts)?;
        intact_hosts.retain(|host| !stranded_hosts.contains(host));

        // The last membership change may complete only now, and change the leader.
        let elections = if self.setup.changes_members() {
            self.checks.election_count()
        } else {
            elections
        };

        let start = self.now();
        self.run_until(start + timeout * 30)?;
        let since = self.checks.election_count() - elections;
        // A return to a preferred voter is an election on purpose, also if it began just before
        // this wait. L13 checks that these end.
        let is_return = |election: usize| {
            let mut returns = self.replacements.leadership_returns.iter();
            returns.any(|&(at, before)| before == election && at + timeout >= start)
        };
        if !(elections..elections + since).all(is_return) {
            return Err(Violation {
                invariant: "L1 a leader stays",
                what: format!("{since} elections without faults"),
            });
        }

        // The nodes that were left out come back.
        for &host in intact_hosts
            .iter()
            .filter(|host| !running_hosts.contains(host))
        {
            self.hosts[host].is_abandoned = false;
            self.start(host)?;
        }

        // A snapshot may take several seconds, because some seeds send it in very small chunks.
        self.wait_for(timeout * 60, "L4 nodes that come back catch up", |world| {
            world.have_caught_up(&intact_hosts)
        })?;

        self.wait_for(timeout * 20, "L5 pending promotions finish", |world| {
            world.have_promoted_all(&intact_hosts)
        })?;
        self.wait_for(timeout * 20, "L6 the cluster version rises", |world| {
            world.is_version_upgraded(&intact_hosts)
        })?;

        self.wait_for_databases(&intact_hosts)?;
        self.check_no_false_alarm(&intact_hosts)?;
        self.check_dead_voters(&intact_hosts)?;
        self.check_slow_nodes()?;
        self.check_orchestration(&intact_hosts)?;
        self.wait_for_history(&intact_hosts)?;
        self.wait_for_watchers()?;
        self.app.on_cluster_recovered(&intact_hosts);

        Ok(intact_hosts)
    }

    /// Checks L2. Runs until `goal` operations have succeeded since the start of the run.
    pub(crate) fn wait_for_acknowledged(&mut self, wait_timeout: Duration, goal: u64) -> Checked {
        const NAME: &str = "L2 requests succeed";
        let operations = goal.saturating_sub(self.app.acknowledged_count());
        match self.wait_for(wait_timeout, NAME, |world| {
            world.app.acknowledged_count() >= goal
        }) {
            Err(violation) if violation.invariant == NAME && self.is_upgrade_blocked() => {}
            result => return result,
        }

        // The leader has to reject commands that need the newer version, and each occupies its
        // client until its time limit. Repeat the whole check with commands that can succeed.
        self.stop_clients()?;
        self.app.stop_newer_commands();
        self.resume_clients();

        let goal = self.app.acknowledged_count() + operations;
        self.wait_for(wait_timeout, NAME, |world| {
            world.app.acknowledged_count() >= goal
        })
    }

    /// Lets the clients finish their operations, and begin no new ones.
    pub(crate) fn stop_clients(&mut self) -> Checked {
        self.app.set_clients_paused(true);
        self.wait_for(
            OPERATION_DURATION_MAX,
            "I19 every operation ends",
            |world| world.app.open_operation_count() == 0,
        )
    }

    /// Ends all faults. Returns the nodes that still have their data, and the nodes among them that
    /// continue now. All others are stopped.
    fn end_faults(&mut self) -> Checked<(Vec<usize>, Vec<usize>)> {
        self.heal_all();
        self.faults_ended_at = Some(self.now());
        self.upgrade_all();

        let changes = self.setup.changes_members();
        // Without membership changes, the spare nodes never join.
        let cluster_size = if changes {
            self.hosts.len()
        } else {
            self.setup.nodes
        };

        for host in 0..cluster_size {
            // Only a start shows whether a corrupt node can repair itself.
            if let DataState::Corrupt { .. } = self.hosts[host].data_state {
                self.kill_process(host, "killed");
                self.start(host)?;
            }
        }

        let intact_hosts: Vec<usize> = (0..cluster_size)
            .filter(|&host| {
                !self.hosts[host].wiped && self.hosts[host].data_state != DataState::StartRejected
            })
            .collect();

        let majority = cluster_size / 2 + 1;
        let rng = &mut self.rngs.nodes;
        // While the membership may change, it is unknown which nodes are a majority. A node that
        // has forgotten something needs survey responses from all voters.
        let with_all = rng.bool() || changes || self.rollbacks.rolled_back_host().is_some();
        let mut running_hosts = intact_hosts.clone();
        // A node that has lost the end of its log votes only after the next election.
        running_hosts.retain(|&host| with_all || self.hosts[host].data_state == DataState::Intact);
        while !with_all && running_hosts.len() > majority {
            let out = rng.usize(0..running_hosts.len());
            running_hosts.remove(out);
        }

        for host in (0..cluster_size).filter(|host| !running_hosts.contains(host)) {
            self.hosts[host].has_power = false;
            self.kill_process(host, "stopped for good");
            self.hosts[host].is_abandoned = true;
            self.power_cycle(host);
        }

        for &host in &running_hosts {
            self.start(host)?;
        }

        // Nothing waits for the stopped nodes.
        self.release_packets();
        Ok((intact_hosts, running_hosts))
    }

    /// Runs until the condition holds, or reports a violation after `wait_timeout`.
    pub(crate) fn wait_for(
        &mut self,
        wait_timeout: Duration,
        invariant: &'static str,
        condition: impl Fn(&Self) -> bool,
    ) -> Checked {
        let end = self.now() + wait_timeout;
        while !condition(self) {
            if self.now() >= end {
                return Err(self.timed_out(invariant, wait_timeout));
            }
            self.run_until(self.now() + POLL_INTERVAL)?;
        }
        Ok(())
    }

    pub(crate) fn timed_out(&self, invariant: &'static str, wait_timeout: Duration) -> Violation {
        Violation {
            invariant,
            what: format!("not within {wait_timeout:?}: {}", self.describe_nodes()),
        }
    }

    pub(crate) fn leader(&self, running_hosts: &[usize]) -> Option<usize> {
        let leads = |host: &&usize| {
            let process = self.hosts[**host].process.as_ref();
            // A hanging disk can delay the end of a node that was told to stop.
            process.is_some_and(|process| process.leads() && process.stop_requested_at.is_none())
        };
        running_hosts.iter().find(leads).copied()
    }

    /// Returns the machine of each member, or `None` if it is not intact or not among `hosts`. The
    /// list is empty unless there are several voters.
    pub(crate) fn members_among(&self, hosts: &[usize]) -> Vec<Option<usize>> {
        let leader = self
            .leader(hosts)
            .and_then(|leader| self.hosts[leader].process.as_ref());
        let raft = leader
            .and_then(|process| process.replica.raft())
            .filter(|raft| raft.membership().voters().len() > 1);
        let members = raft.iter().flat_map(|raft| raft.membership().members());

        let host_of = |member| {
            hosts
                .iter()
                .copied()
                .find(|&host| self.hosts[host].is_intact(member))
        };
        members.map(|(member, _)| host_of(member)).collect()
    }

    /// Returns whether no running member waits to be bound to its node, or for its promotion.
    fn have_promoted_all(&self, hosts: &[usize]) -> bool {
        let leader = self.leader(hosts);
        let process = leader.and_then(|leader| self.hosts[leader].process.as_ref());
        let raft = process.and_then(|process| process.replica.raft());

        raft.is_some_and(|raft| {
            hosts.iter().all(|&host| {
                let here = self.hosts[host].member;
                here.is_none_or(|here| {
                    let known = raft.membership().member(here.node);
                    let is_promotable = known.is_some_and(|known| {
                        known.incarnation == here.incarnation && known.promote
                    });
                    !is_promotable && !is_unstarted(raft.membership(), here.node)
                })
            })
        })
    }

    /// Describes the state of all nodes in a violation.
    fn describe_nodes(&self) -> String {
        let nodes = (0..self.hosts.len()).map(|host| {
            let machine = &self.hosts[host];
            let state = match (&machine.process, machine.is_abandoned) {
                (Some(process), _) => {
                    let view = process.replica.view();
                    let replica = &process.replica;
                    let problem = replica.backend().report().problems.into_iter().next();
                    let lacks = match (replica.missing_repair_data(), problem) {
                        (Some(missing), _) => format!(" ({})", missing.description),
                        (None, Some(problem)) => format!(" ({problem})"),
                        (None, None) => String::new(),
                    };
                    format!(
                        "{:?} term {} applied {}{lacks}",
                        view.role, view.term, view.applied
                    )
                }
                (None, true) => "gone".into(),
                (None, false) => "down".into(),
            };
            format!("node {} {state}", host + 1)
        });

        let open = self.app.open_operation_count();
        let links = self.net.connections_of(Endpoint::Host(0)).len();
        let nodes: Vec<_> = nodes.collect();

        // A deposed leader may not know it yet. If several nodes lead, this shows only the first.
        let members = (0..self.hosts.len())
            .find_map(|host| {
                let process = self.hosts[host].process.as_ref();
                let raft = process.filter(|process| process.leads())?.replica.raft()?;
                Some(format!("the leader's membership: {:?}", raft.membership()))
            })
            .unwrap_or_default();

        format!(
            "{}; {open} operations open, {links} connections at node 1; {members}",
            nodes.join(", ")
        )
    }
}
