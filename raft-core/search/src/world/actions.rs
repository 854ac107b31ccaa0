//! The actions that are possible in a state, and the states that follow from them.

use raft_core::{RoleName, Term};

use super::obsolete_messages::DELIVER;
use super::request_renaming::Renaming;
use super::{Action, DraftState, MessageKind, NONE, Outcome, Reduction, State, Step, World};
use crate::node::Input;
use crate::safety::Facts;

impl World {
    /// All actions that are possible in a state.
    pub fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        for (message, _) in self.messages(state) {
            let mut stays = vec![false];
            if self.history(state).repeats < self.bounds.repeats {
                stays.push(true);
            }
            actions.extend(
                stays
                    .into_iter()
                    .map(|stays| Action::Deliver { message, stays }),
            );

            // With all reductions, messages stay in flight until there are too many.
            if self.reduction != Reduction::Full {
                actions.push(Action::Lose { message });
            }
        }

        let count = state.nodes.iter().take_while(|&&at| at != NONE).count();
        for at in 0..count {
            self.add_node_actions(state, at, count, &mut actions);
            self.add_node_faults(state, at, &mut actions);
        }
        actions
    }

    fn add_node_actions(&self, state: &State, at: usize, count: usize, actions: &mut Vec<Action>) {
        let bounds = &self.bounds;
        let node = self.facts(state, at);
        let history = self.history(state);

        if node.pending_writes > 0 {
            actions.push(Action::Persist(at));
        }
        actions.extend(
            node.awaited_voters
                .iter()
                .map(|&voter| Action::Survey(at, voter)),
        );

        // With all reductions, followers have never heard a leader. A leader counts as silent
        // exactly when this matters: before an action that only a follower can take, and before it
        // counts its own entries.
        let steps_down = node.leads() && node.pending_writes > 0;
        if steps_down || self.reduction != Reduction::Full && (node.leads() || node.hears_leader) {
            actions.push(Action::Silence(at));
        }

        if self.can_learn_terms_anytime() {
            let others = (0..count).filter(|&other| other != at);
            let terms = others.map(|other| self.facts(state, other).disk_term);
            let latest = terms.max().unwrap_or(0);
            let later = node.status.term.0 + 1..=latest;
            actions.extend(later.map(|term| Action::LearnTerm(at, term)));
        }

        let may_campaign = bounds.campaigners.contains(&at) && node.log.len() < bounds.entries;
        if may_campaign && node.status.term.0 < bounds.terms {
            if bounds.prevotes {
                actions.push(Action::Timeout(at));
            } else {
                let masks = (1..1 << count).filter(|mask: &u32| {
                    mask & (1 << at) == 0 && bounds.pre_vote_counts.contains(&mask.count_ones())
                });
                actions.extend(masks.map(|mask| Action::Campaign(at, mask)));
            }
        }

        if node.leads() {
            if bounds.proposals && node.log.len() < bounds.entries {
                actions.push(Action::Propose(at));
            }
            if history.heartbeats < bounds.heartbeats {
                actions.push(Action::Heartbeat(at));
            }
            if history.changes < bounds.changes_max {
                actions.push(Action::Change(at));
            }
        }

        let may_read = node.leads() || bounds.readers.contains(&at);
        if may_read && history.reads < bounds.reads && history.read.is_none() {
            actions.push(Action::Read(at));
        }
    }

    /// Adds the ways in which a node can restart.
    fn add_node_faults(&self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let bounds = &self.bounds;
        let node = self.facts(state, at);
        let history = self.history(state);

        actions.extend((0..node.disk_copies).map(|copy| Action::RollBack(at, copy)));
        if history.crashes < bounds.crashes {
            actions.extend((0..=node.pending_writes).map(|kept| Action::Restart(at, kept)));
        }
        if bounds.wiped_node == Some(at) && !history.wiped {
            actions.push(Action::Wipe(at));
        }
        if history.corruptions < bounds.corruptions {
            // A node that knows its end and keeps all entries has only crashed.
            actions.extend((0..node.disk.len()).map(|kept| Action::Corrupt(at, kept, true)));
            actions.extend((0..=node.disk.len()).map(|kept| Action::Corrupt(at, kept, false)));
        }
    }

    /// The states after an action. None if it is impossible.
    pub fn act(&mut self, state: &State, action: Action) -> Option<Outcome> {
        let mut draft = self.draft(state);
        match self.act_on(&mut draft, action) {
            Ok(false) => None,
            Ok(true) if self.adds_nothing(state, &draft) => None,
            Ok(true) => Some(Ok(self.finish_draft(draft))),
            Err(violation) => Some(Err(violation)),
        }
    }

    /// Whether only a message is gone, or a limited action was used.
    fn adds_nothing(&self, before: &State, after: &DraftState) -> bool {
        self.reduction == Reduction::Full
            && before.nodes[..after.nodes.len()] == after.nodes
            && (after.messages.iter()).all(|message| before.messages.contains(message))
            && self
                .history(before)
                .equals_with_no_more_faults(&after.history)
    }

    fn act_on(&mut self, draft: &mut DraftState, action: Action) -> Result<bool, String> {
        let (at, input) = match action {
            Action::Deliver { message, stays } => {
                if stays {
                    draft.history.repeats += 1;
                } else {
                    draft.messages.retain(|&other| other != message);
                }
                return self.deliver(draft, message);
            }
            Action::Lose { message } => {
                draft.messages.retain(|&other| other != message);
                return Ok(true);
            }
            Action::Campaign(at, mask) => return self.campaign(draft, at, mask),
            Action::Survey(at, voter) => return self.survey(draft, at, voter),
            Action::LearnTerm(at, term) => (at, Input::LearnTerm(Term(term))),
            Action::Silence(at) => (at, Input::Silence),
            Action::Persist(at) => (at, Input::Persist),
            Action::Restart(at, kept) => {
                // A restart ends the read.
                draft.history.read.take_if(|read| read.0 == at);
                draft.history.crashes += 1;
                (at, Input::Restart { kept })
            }
            Action::Timeout(at) => (at, Input::Timeout),
            Action::Heartbeat(at) => {
                draft.history.heartbeats += 1;
                (at, Input::Heartbeat)
            }
            Action::Propose(at) => (at, Input::Propose),
            Action::Read(at) => {
                draft.history.reads += 1;
                draft.history.read = Some((at, draft.history.committed.len()));
                (at, Input::Read)
            }
            Action::Change(at) => {
                let mut changes = self.bounds.changes.iter();
                let Some((_, change)) = changes.find(|(node, _)| *node == at) else {
                    return Ok(false);
                };
                draft.history.changes += 1;
                (at, Input::Change(change.clone()))
            }
            Action::Wipe(at) => {
                draft.history.wiped = true;
                (at, Input::Wipe)
            }
            Action::Corrupt(at, kept, knows_end) => {
                draft.history.corruptions += 1;
                (at, Input::Corrupt { kept, knows_end })
            }
            Action::RollBack(at, copy) => {
                let surveys = self.bounds.surveys;
                (at, Input::RollBack { copy, surveys })
            }
        };

        self.step(draft, at, input)
    }

    // ---- steps ----

    /// Delivers a message to the node with this address, even if it is meant for another
    /// incarnation.
    fn deliver(&mut self, draft: &mut DraftState, message: u32) -> Result<bool, String> {
        let facts = self.messages.facts(message);
        let to = facts.to;
        let later = facts.asks_for_vote.then_some(facts.term);
        let receiver = &self.nodes.facts(draft.nodes[to]).facts;
        let deposed = receiver.leads() && later > Some(receiver.status.term.0);

        if self.reduction == Reduction::Full && deposed {
            // A node only accepts this message after an election timeout without a leader.
            self.step(draft, to, Input::Silence)?;
        }

        let envelope = Box::new(self.messages.get(message).clone());
        self.apply_cached_step(draft, to, message | DELIVER, || Input::Deliver(envelope))
    }

    fn step(&mut self, draft: &mut DraftState, at: usize, input: Input) -> Result<bool, String> {
        if input.restarts() {
            self.rename(draft, at, Renaming::Restarted);
        }

        let number = self.inputs.intern(input.clone(), |_| ());
        self.apply_cached_step(draft, at, number, || input)
    }

    fn apply_cached_step(
        &mut self,
        draft: &mut DraftState,
        at: usize,
        number: u32,
        input: impl FnOnce() -> Input,
    ) -> Result<bool, String> {
        let key = (draft.nodes[at], number);
        if !self.steps.contains_key(&key) {
            self.compute_step(key, &input());
        }

        let Some(step) = &self.steps[&key] else {
            return Ok(false);
        };
        if let Some(violation) = &step.violation {
            return Err(violation.clone());
        }

        draft.nodes[at] = step.node;
        for &message in &step.sent {
            draft.messages.push(message);
        }

        let numbers = step.numbers.clone();
        let reads = step.reads;
        self.rename(draft, at, Renaming::Renumbered(&numbers));

        let facts: Vec<&Facts> = (draft.nodes.iter())
            .map(|&node| &self.nodes.facts(node).facts)
            .collect();
        draft
            .history
            .check_and_record_step(at, &facts, &self.base)?;

        if reads > 0
            && let Some((_, committed)) = draft.history.read.take()
            && facts[at].status.applied.0 < committed as u64
        {
            return Err(format!(
                "n{} answers a read from {} entries, {committed} were committed when it came in",
                at + 1,
                facts[at].status.applied
            ));
        }

        // The read has failed, or was lost with its node.
        if facts[at].status.open_reads == 0 {
            draft.history.read.take_if(|read| read.0 == at);
        }

        Ok(true)
    }

    /// Lets the core compute the step of a node.
    pub(super) fn compute_step(&mut self, key: (u32, u32), input: &Input) {
        let forgets = self.forgotten_state();
        let output = self.nodes.get(key.0).step(input, Some(&self.base), forgets);
        let step = output.map(|output| {
            let sent = output
                .sent
                .into_iter()
                .map(|envelope| self.intern_message(envelope));
            Box::new(Step {
                sent: sent.collect(),
                node: self.intern_node(output.node),
                numbers: output.numbers,
                reads: output.reads,
                violation: output.violation,
            })
        });

        self.steps.insert(key, step);
    }

    /// Delivers a request of this kind, and then its response. Returns whether both were sent.
    fn exchange(
        &mut self,
        draft: &mut DraftState,
        kind: MessageKind,
        requester: usize,
        peer: usize,
    ) -> Result<bool, String> {
        for (from, to) in [(requester, peer), (peer, requester)] {
            let is_wanted = |message: &&u32| {
                let facts = self.messages.facts(**message);
                facts.kind == kind && facts.to == to && facts.from.node == self.members[from].node
            };
            let Some(&message) = draft.messages.iter().find(is_wanted) else {
                return Ok(false);
            };

            draft.messages.retain(|&other| other != message);
            self.deliver(draft, message)?;
        }
        Ok(true)
    }

    /// A node repeats the requests of its survey, and one voter responds.
    fn survey(&mut self, draft: &mut DraftState, at: usize, voter: usize) -> Result<bool, String> {
        self.step(draft, at, Input::RepeatSurvey)?;
        self.exchange(draft, MessageKind::Survey, at, voter)
    }

    /// An election, including its pre-votes. The nodes that grant them have heard no leader for an
    /// election timeout.
    fn campaign(&mut self, draft: &mut DraftState, at: usize, mask: u32) -> Result<bool, String> {
        let term = self.nodes.facts(draft.nodes[at]).facts.status.term;
        let asked: Vec<usize> = (0..draft.nodes.len())
            .filter(|n| mask & (1 << n) != 0)
            .collect();

        for &node in &asked {
            self.step(draft, node, Input::Silence)?;
        }
        if !self.step(draft, at, Input::Timeout)? {
            return Ok(false);
        }

        for &node in &asked {
            self.exchange(draft, MessageKind::PreVote, at, node)?;
        }

        let others = |&message: &u32| self.messages.facts(message).kind != MessageKind::PreVote;
        draft.messages.retain(others);

        let after = &self.nodes.facts(draft.nodes[at]).facts.status;
        // A rejected node has at least learned a later term. But this can happen in other ways too.
        Ok(after.role == RoleName::Candidate
            || after.role == RoleName::Leader
            || after.term > term && !self.can_learn_terms_anytime())
    }
}
