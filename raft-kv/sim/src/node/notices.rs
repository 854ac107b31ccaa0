//! Handles a node's notices, such as changes of its role, and its fatal errors.

use raft_core::{Event as CoreEvent, RoleName};
use raft_node_replica::ticks::ticks_in;
use raft_node_replica::{Fatal, Notice};

use crate::app::App;
use crate::coverage::Mark;
use crate::invariants::Violation;
use crate::node::database::is_injected_error;
use crate::trace::TraceEvent;
use crate::world::{Checked, World};

impl<A: App> World<A> {
    pub(crate) fn on_notice(&mut self, host: usize, notice: &Notice) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        process
            .handshake
            .0
            .update_identity_and_members(process.replica.identity(), None);

        match notice {
            Notice::Core(CoreEvent::RoleChanged { term, role, .. }) => {
                let leads = *role == RoleName::Leader;
                let led = std::mem::replace(&mut process.was_leader, leads);
                let deposed = led && !leads && process.replica.open_request_count() > 0;
                let member = process.replica.identity().member;
                let role = *role;
                let term = *term;

                if leads && !led {
                    self.checks.on_leader(host, member, term)?;
                    self.marks.hit(Mark::Election);
                }
                if deposed {
                    self.hit_mark(Mark::LeaderDeposed);
                }

                self.record(Some(host), TraceEvent::Role { role, term });
            }
            Notice::Core(CoreEvent::DiskStalled { .. }) => self.hit_mark(Mark::StalledLeader),
            Notice::Core(CoreEvent::Paused { elapsed_ticks }) => {
                let timeout = ticks_in(self.setup.tuning.election_timeout);
                if u64::from(*elapsed_ticks) > timeout {
                    self.hit_mark(Mark::LongPause);
                }
            }
            Notice::Core(CoreEvent::EntriesLost { member }) => {
                self.hit_mark(Mark::EntriesSentAgain);
                return self.checks.on_loss_reported(host, *member);
            }
            Notice::Core(CoreEvent::EntriesForgotten { .. }) => {
                let member = process.replica.identity().member;
                self.hit_mark(Mark::ForgettingProved);
                return self.checks.on_loss_reported(host, member);
            }
            Notice::Core(CoreEvent::VoterSilent { member }) => {
                return self.on_survey_timeout(host, Some(*member));
            }
            Notice::Core(CoreEvent::BestLogAbandoned { .. }) => {
                return self.on_survey_timeout(host, None);
            }
            Notice::Core(CoreEvent::ReplicationStalled { .. }) => {
                self.hit_mark(Mark::ReplicationStalled);
            }
            Notice::Core(CoreEvent::Removed { .. }) => self.hit_mark(Mark::Removed),
            Notice::Core(CoreEvent::MembershipCommitted { .. }) => {
                self.on_membership_committed(host);
            }
            Notice::ClusterFormed { .. } if self.hosts[host].joins => {
                self.hit_mark(Mark::Joined);
                self.rejoined(host);
            }
            Notice::LeaderSilent { .. } => self.hit_mark(Mark::LeaderSilent),
            Notice::MemberStarted { .. } => self.hit_mark(Mark::UnstartedMemberBound),
            Notice::PartsRepaired { .. } => self.hit_mark(Mark::ValuesRepaired),
            Notice::ReplacingVoter { voter, .. } => return self.check_replacement(host, *voter),
            Notice::ReadmittingMember { old, .. } => {
                return self.check_voter_was_silent(host, *old);
            }
            Notice::ReturningLeadership { .. } => {
                let begun = (self.now(), self.checks.election_count());
                self.replacements.leadership_returns.push(begun);
            }
            Notice::VersionUpgraded { .. } => self.hit_mark(Mark::VersionRaised),
            Notice::MemberWiped { .. } => self.hit_mark(Mark::WipedKeptOut),
            _ => {}
        }

        Ok(())
    }

    /// A node reports that it cannot continue. This is correct if its disk was wiped.
    pub(crate) fn on_fatal_error(&mut self, host: usize, why: Fatal) -> Checked {
        let why_text = why.to_string();
        if matches!(why, Fatal::Database(_)) && is_injected_error(&why_text) {
            return self.disk_failed(host, &why_text);
        }

        self.kill_process(host, &why_text);

        if self.hosts[host].wiped && matches!(why, Fatal::CannotBootstrap(_)) {
            self.hit_mark(Mark::WipedKeptOut);
            self.hosts[host].is_abandoned = true;
            return Ok(());
        }

        if matches!(why, Fatal::Apply { .. }) {
            return self.on_release_too_old(host, &why_text);
        }

        let invariant = match why {
            Fatal::Forked(_) => "I32 no node reports a fork",
            _ => "a node does not stop by itself",
        };
        Err(Violation {
            invariant,
            what: format!("node {} stops: {why_text}", host + 1),
        })
    }

    /// A node knows that its membership is committed.
    fn on_membership_committed(&mut self, host: usize) {
        let raft = self.hosts[host]
            .process
            .as_ref()
            .and_then(|process| process.replica.raft());
        if raft.is_some_and(|raft| raft.membership().is_joint()) {
            self.hit_mark(Mark::Joint);
        }
    }
}
