//! Checks that members report replica divergence, and raise no false alarm (I30, L12). Also checks
//! what they serve meanwhile.
//!
//! A node that really diverged would break most other invariants. So the simulator falsifies the
//! hashes that one node sends and receives, which looks the same to all members. In some runs it
//! falsifies those of all nodes, so that no majority agrees.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::{Index, MemberId};
use raft_kv_api::{Operation, Put};
use raft_node_protocol::{Availability, Command, Exclusion, wire};
use raft_node_replica::wire::HashReport;
use raft_node_replica::{Backend, Divergence, NotApplied, WriteFailure};
use tokio::sync::oneshot;

use super::Faults;
use crate::app::{App, LocalRequest};
use crate::coverage::Mark;
use crate::invariants::check_invariant;
use crate::world::{Checked, World};

/// The shortest time between two scans of a database, in election timeouts.
pub(crate) const DIVERGENCE_CHECK_TIMEOUTS: u32 = 10;

/// What the simulator knows about the divergence checks.
#[derive(Debug, Default)]
pub(crate) struct DivergenceChecks {
    falsified: Option<Falsified>,
    may_diverge: bool,
    /// The newest entry after which two members have compared their states.
    compared_index: Index,
    /// The sender and the receiver of each report since the last check, without duplicates.
    reports: BTreeSet<(MemberId, MemberId)>,
}

/// A member whose hashes are falsified, so that it seems to diverge.
#[derive(Clone, Copy, Debug)]
struct Falsified {
    member: MemberId,
    entry: u64,
    /// Whether only the output of that entry differs. Otherwise, all states from there on do.
    is_output: bool,
    /// Whether all other members differ from each other too.
    is_without_majority: bool,
}

impl Falsified {
    /// The number that is added to the hashes of `member`.
    fn offset(self, member: MemberId) -> u64 {
        if self.is_without_majority {
            member.node.0
        } else {
            u64::from(member == self.member)
        }
    }

    /// Whether the difference proves that a node is wrong, so that the nodes must act on it.
    fn is_proven<A: App>(self) -> bool {
        self.is_output || A::Backend::HAS_EXACT_STATE_HASH
    }
}

impl DivergenceChecks {
    /// Whether the simulator has made members seem to diverge.
    pub(crate) fn may_diverge(&self) -> bool {
        self.may_diverge
    }

    /// Records a hash report before its delivery, and falsifies it if it is from or to the chosen
    /// member.
    pub(crate) fn on_report(&mut self, from: MemberId, to: MemberId, report: &mut HashReport) {
        self.reports.insert((from, to));
        let Some(falsified) = self.falsified else {
            return;
        };
        let offset = falsified.offset(from).wrapping_sub(falsified.offset(to));

        let hashes = if falsified.is_output {
            &mut report.output_sums
        } else {
            &mut report.state_hashes
        };
        for (_, hash) in hashes.iter_mut().filter(|(at, _)| *at >= falsified.entry) {
            *hash = hash.wrapping_add(offset);
        }
    }
}

impl<A: App> World<A> {
    fn divergence(&self, host: usize) -> Option<&Divergence> {
        self.hosts[host].process.as_ref()?.replica.divergence()
    }

    /// Checks I30 at the end of a round.
    pub(crate) fn check_no_divergence(&mut self, host: usize) -> Checked {
        if let Some(process) = &self.hosts[host].process
            && process.replica.last_compared_index() > self.divergence_checks.compared_index
        {
            self.divergence_checks.compared_index = process.replica.last_compared_index();
            self.hit_mark(Mark::StatesCompared);
        }

        let divergence = self.divergence(host);
        check_invariant(
            divergence.is_none() || self.divergence_checks.may_diverge,
            "I30 no member reports a difference",
            || format!("node {} reports {divergence:?}", host + 1),
        )
    }

    /// Checks L12 in some runs, in an idle cluster that has recovered from all faults.
    pub(crate) fn check_divergence(&mut self) -> Checked {
        let is_wanted = A::HAS_SESSIONS && self.rngs.nodes.u8(0..3) == 0;
        if !is_wanted || self.setup.faults == Faults::NONE {
            return Ok(());
        }
        // A copy of a database is a witness only after a divergence check.
        if self.setup.has_database {
            self.run_election_timeouts(3 * DIVERGENCE_CHECK_TIMEOUTS)?;
        }
        let Some((leader, voters)) = self.running_voters() else {
            return Ok(());
        };

        let diverged_host = voters[self.rngs.nodes.usize(..voters.len())];
        let falsified = Falsified {
            member: self.hosts[diverged_host]
                .member
                .expect("a voter is a member"),
            entry: self.checks.committed() + 1,
            is_output: self.rngs.nodes.bool(),
            is_without_majority: self.rngs.nodes.u8(0..3) == 0,
        };
        self.record_fault(format!("{falsified:?}"));
        self.divergence_checks.falsified = Some(falsified);
        self.divergence_checks.may_diverge = true;

        // The next leader appends the falsified entry, as its no-op.
        let installed = self.marks.count(Mark::SnapshotInstalled);
        if let Some(process) = &mut self.hosts[leader].process {
            let _ = process.replica.transfer_leadership(None);
            self.schedule_round(leader);
        }
        self.run_election_timeouts(3 * DIVERGENCE_CHECK_TIMEOUTS)?;

        let have_all_applied = self.checks.committed() >= falsified.entry
            && self.marks.count(Mark::SnapshotInstalled) == installed;
        if falsified.is_without_majority {
            if have_all_applied {
                self.check_writes_without_majority(falsified)?;
            }
            let running = (0..self.hosts.len()).filter(|&host| self.hosts[host].process.is_some());
            self.end_divergence(&running.collect::<Vec<_>>())?;
        } else {
            if have_all_applied {
                self.check_divergence_reported(falsified, diverged_host, &voters)?;
                self.check_outvoted_member(falsified, diverged_host, &voters)?;
            }
            self.end_divergence(&[diverged_host])?;
        }
        self.check_idle_members_send_no_hashes(&voters)
    }

    fn check_divergence_reported(
        &mut self,
        falsified: Falsified,
        diverged_host: usize,
        voters: &[usize],
    ) -> Checked {
        for &host in voters {
            let divergence = self.divergence(host);
            let is_right = divergence.is_some_and(|divergence| {
                divergence.entries.contains(&falsified.entry)
                    && divergence.has_different_outputs == falsified.is_output
                    && divergence.is_outvoted == (host == diverged_host)
                    && (host == diverged_host || divergence.members == [falsified.member.node])
            });
            check_invariant(is_right, "L12 all voters report a difference", || {
                format!("node {} reports {divergence:?} for {falsified:?}", host + 1)
            })?;
        }

        self.hit_mark(if falsified.is_output {
            Mark::OutputsDiffered
        } else {
            Mark::StatesDiffered
        });
        Ok(())
    }

    /// Checks that only the outvoted member refuses to serve, and that clients do without it.
    fn check_outvoted_member(
        &mut self,
        falsified: Falsified,
        diverged_host: usize,
        voters: &[usize],
    ) -> Checked {
        let is_proven = falsified.is_proven::<A>();
        for &host in voters {
            let expected = if host == diverged_host && is_proven {
                Availability::Excluded(Exclusion::Outvoted)
            } else {
                Availability::Serving
            };
            let process = self.hosts[host].process.as_ref();
            let actual = process.map(|process| process.replica.availability());
            check_invariant(
                actual == Some(expected),
                "L12 only an outvoted member refuses",
                || format!("node {} is {actual:?} for {falsified:?}", host + 1),
            )?;
        }
        self.hosts[diverged_host].serving.is_outvoted = is_proven;

        // A restart does not cure a state. It would end a difference in one output.
        if !falsified.is_output {
            self.kill_process(diverged_host, "killed");
            self.start(diverged_host)?;
        }

        self.resume_clients();
        let goal = self.app.acknowledged_count() + 10;
        self.wait_for_acknowledged(Duration::from_secs(120), goal)?;
        self.stop_clients()?;

        // From here on, a snapshot or a restart may replace what the simulator has falsified.
        self.hosts[diverged_host].serving.is_outvoted = false;
        Ok(())
    }

    /// Checks that the leader rejects writes while all members differ, until an operator accepts
    /// that.
    fn check_writes_without_majority(&mut self, falsified: Falsified) -> Checked {
        const NAME: &str = "L12 writes need a majority that agrees";
        let Some((leader, _)) = self.running_voters() else {
            return Ok(());
        };

        if falsified.is_proven::<A>() {
            let put = Operation::Put(Put::new("diverged", ""), Vec::new());
            let failure = self.write_at(leader, &Command::without_session(put))?;
            let is_rejected = matches!(
                failure,
                Some(WriteFailure::NotApplied(NotApplied::Conflict(_)))
            );
            check_invariant(is_rejected, NAME, || {
                format!("a write ends with {failure:?}")
            })?;

            let failure = self.write_at(leader, &Command::accept_divergence())?;
            check_invariant(failure.is_none(), NAME, || {
                format!("the acceptance ends with {failure:?}")
            })?;
        }

        let process = self.hosts[leader].process.as_ref();
        let verdict = process.and_then(|process| process.replica.verdict());
        check_invariant(verdict.is_none(), NAME, || {
            format!("the leader has the verdict {verdict:?} for {falsified:?}")
        })
    }

    /// Sends a command to a node, and returns its failure, if any.
    fn write_at(
        &mut self,
        host: usize,
        command: &Command<Operation>,
    ) -> Checked<Option<WriteFailure>> {
        let (sender, mut result) = oneshot::channel();
        let waiter = A::test_write_waiter(sender).expect("commands have sessions");
        self.submit_local_request(
            host,
            LocalRequest::Write(wire::encode_command(command), waiter),
        );

        self.run_election_timeouts(DIVERGENCE_CHECK_TIMEOUTS)?;
        Ok(result
            .try_recv()
            .unwrap_or(Err(WriteFailure::Unknown))
            .err())
    }

    /// Restarts the diverged nodes with true hashes, and waits until no node reports a divergence.
    fn end_divergence(&mut self, diverged_hosts: &[usize]) -> Checked {
        for &host in diverged_hosts {
            self.kill_process(host, "killed");
        }
        // Their last reports are still on their way.
        self.run_election_timeouts(1)?;
        self.divergence_checks.falsified = None;
        for &host in diverged_hosts {
            self.start(host)?;
        }

        let timeout = self.setup.tuning.election_timeout * 10 * DIVERGENCE_CHECK_TIMEOUTS;
        self.wait_for(timeout, "L12 a difference ends with its cause", |world| {
            let mut processes = world.hosts.iter().flat_map(|host| &host.process);
            processes.all(|process| {
                process.replica.divergence().is_none() && process.replica.verdict().is_none()
            })
        })?;
        self.run_election_timeouts(3 * DIVERGENCE_CHECK_TIMEOUTS)?;
        self.divergence_checks.may_diverge = false;
        Ok(())
    }

    /// Waits for a time without reports between these nodes. The last leases may still expire.
    fn check_idle_members_send_no_hashes(&mut self, hosts: &[usize]) -> Checked {
        let members: Vec<_> = hosts
            .iter()
            .filter_map(|&host| self.hosts[host].member)
            .collect();
        for _ in 0..10 {
            self.divergence_checks.reports.clear();
            self.run_election_timeouts(2 * DIVERGENCE_CHECK_TIMEOUTS)?;

            let reports = &mut self.divergence_checks.reports;
            reports.retain(|(from, to)| members.contains(from) && members.contains(to));
            if reports.is_empty() {
                break;
            }
        }

        let reports = &self.divergence_checks.reports;
        check_invariant(
            reports.is_empty(),
            "L12 idle members compare nothing",
            || format!("there are still reports between {reports:?}"),
        )
    }

    fn run_election_timeouts(&mut self, count: u32) -> Checked {
        self.run_until(self.now() + self.setup.tuning.election_timeout * count)
    }
}
