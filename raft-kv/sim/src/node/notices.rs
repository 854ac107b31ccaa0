//! Handles a node's notices, such as changes of its role, and its fatal errors.

use raft_core::{Event as CoreEvent, RoleName};
use raft_node_replica::ticks::ticks_in;
use raft_node_replica::{Fatal, Notice};

use crate::app::App;
use crate::coverage::Mark;
use crate::invariants::Violation;
use crate::node::database::is_injected;
use crate::trace::TraceEvent;
use crate::world::{Checked, World};

impl<A: App> World<A> {
    pub(crate) fn notice(&mut self, host: usize, notice: &Notice) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        process.handshake.0.update(process.replica.identity(), None);

        match notice {
            Notice::Core(CoreEvent::RoleChanged { term, role, .. }) => {
                let leads = *role == RoleName::Leader;
                let led = std::mem::replace(&mut process.led, leads);
                let deposed = led && !leads && process.replica.open_requests() > 0;
                let member = process.replica.identity().member;
                let role = *role;
                let term = *term;

                if leads && !led {
                    self.checks.on_leader(host, member, term)?;
                    self.marks.hit(Mark::Election);
                }
                if deposed {
                    self.hit(Mark::LeaderDeposed);
                }

                self.record(Some(host), TraceEvent::Role { role, term });
            }
            Notice::Core(CoreEvent::DiskStalled { .. }) => self.hit(Mark::StalledLeader),
            Notice::Core(CoreEvent::Paused { elapsed_ticks }) => {
                let timeout = ticks_in(self.setup.tuning.election_timeout);
                if u64::from(*elapsed_ticks) > timeout {
                    self.hit(Mark::LongPause);
                }
            }
            Notice::Core(CoreEvent::EntriesLost { member }) => {
                self.hit(Mark::EntriesSentAgain);
                return self.checks.on_loss_reported(host, *member);
            }
            Notice::Core(CoreEvent::EntriesForgotten { .. }) => {
                let member = process.replica.identity().member;
                self.hit(Mark::ForgettingProved);
                return self.checks.on_loss_reported(host, member);
            }
            Notice::Core(CoreEvent::VoterSilent { member }) => {
                return self.on_survey_timeout(host, Some(*member));
            }
            Notice::Core(CoreEvent::BestLogAbandoned { .. }) => {
                return self.on_survey_timeout(host, None);
            }
            Notice::Core(CoreEvent::ReplicationStalled { .. }) => {
                self.hit(Mark::ReplicationStalled);
            }
            Notice::Core(CoreEvent::Removed { .. }) => self.hit(Mark::Removed),
            Notice::Core(CoreEvent::MembershipCommitted { .. }) => self.settled(host),
            Notice::Formed { .. } if self.hosts[host].joins => {
                self.hit(Mark::Joined);
                self.rejoined(host);
            }
            Notice::PartsRepaired { .. } => self.hit(Mark::ValuesRepaired),
            Notice::Replacing { voter, .. } => return self.check_replacement(host, *voter),
            Notice::Readmitting { old, .. } => return self.check_giving_up(host, *old),
            Notice::ReturningLeadership { .. } => {
                let begun = (self.now(), self.checks.elections());
                self.replacements.returns.push(begun);
            }
            Notice::VersionRaised { .. } => self.hit(Mark::VersionRaised),
            Notice::Wiped { .. } => self.hit(Mark::WipedKeptOut),
            _ => {}
        }

        Ok(())
    }

    /// A node reports that it cannot continue. This is correct if its disk was wiped.
    pub(crate) fn fatal(&mut self, host: usize, why: Fatal) -> Checked {
        let why_text = why.to_string();
        if matches!(why, Fatal::Database(_)) && is_injected(&why_text) {
            return self.disk_failed(host, &why_text);
        }

        self.kill_process(host, &why_text);

        if self.hosts[host].wiped && matches!(why, Fatal::CannotBootstrap(_)) {
            self.hit(Mark::WipedKeptOut);
            self.hosts[host].abandoned = true;
            return Ok(());
        }

        if matches!(why, Fatal::Apply { .. }) {
            return self.too_old(host, &why_text);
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
    fn settled(&mut self, host: usize) {
        let raft = self.hosts[host]
            .process
            .as_ref()
            .and_then(|process| process.replica.raft());
        if raft.is_some_and(|raft| raft.membership().is_joint()) {
            self.hit(Mark::Joint);
        }
    }
}
