//! Finds messages that can have no effect any more. They are lost at once, which leaves space for
//! others.

use raft_core::RoleName;

use super::request_renaming::OUTDATED;
use super::{MessageKind, Reduction, World};
use crate::node::{ForgottenState, Input};

/// Marks the number of a message as the input that this message arrives.
pub(super) const DELIVER: u32 = 1 << 31;

impl World {
    /// Whether responses with later terms can arrive at any time (`Action::LearnTerm`). While the
    /// membership changes, this would be wrong, because the responses of some nodes do not count.
    /// A rollback rules it out too, because a term or a vote on a disk is no longer final.
    pub(super) fn can_learn_terms_anytime(&self) -> bool {
        let is_membership_fixed =
            self.bounds.changes.is_empty() && self.bounds.wiped_node.is_none();
        self.reduction == Reduction::Full && is_membership_fixed && self.bounds.rollback.is_none()
    }

    /// The part of their state that nodes forget, because its effects can happen without it too.
    pub(super) fn forgotten_state(&self) -> ForgottenState {
        ForgottenState {
            leader_contact: self.reduction == Reduction::Full,
            rejections: self.can_learn_terms_anytime(),
        }
    }

    /// Whether a message can have no effect any more. The rules of the protocol select candidates,
    /// and the core confirms them.
    pub(super) fn is_obsolete(&mut self, nodes: &[u32], number: u32) -> bool {
        if !self.can_learn_terms_anytime() {
            return self.is_obsolete_response(nodes, number);
        }

        let message = self.messages.facts(number);
        let to = &self.nodes.facts(nodes[message.to]).facts;
        match message.kind {
            MessageKind::PreVote => false,
            MessageKind::Request => {
                // The term has passed, or the vote was given to another node and is on disk.
                let other = |vote| vote != message.from;
                let given = to.pending_writes == 0 && to.status.voted_for.is_some_and(other);
                let asks_in_vain =
                    message.asks_for_vote && message.term == to.status.term.0 && given;
                (message.term < to.status.term.0 || asks_in_vain)
                    && self.delivery_has_no_effect(nodes, number)
            }
            MessageKind::Survey | MessageKind::Vote | MessageKind::Response => {
                self.is_obsolete_response(nodes, number)
                    && self.delivery_has_no_effect(nodes, number)
            }
        }
    }

    /// Whether a message is a response to an earlier boot, term or campaign.
    fn is_obsolete_response(&self, nodes: &[u32], number: u32) -> bool {
        let message = self.messages.facts(number);
        let to = &self.nodes.facts(nodes[message.to]).facts;
        let term = to.status.term.0;
        let learns_terms_anytime = self.can_learn_terms_anytime();
        match message.kind {
            MessageKind::PreVote | MessageKind::Request => false,
            // `Action::Survey` repeats the request when it is needed.
            MessageKind::Survey => true,
            _ if message.request == OUTDATED || message.term < term => true,
            // A response with this term can arrive at any time anyway.
            _ if learns_terms_anytime && message.term > term => true,
            // A rejected candidate does the same as one that is still waiting.
            MessageKind::Vote if learns_terms_anytime && message.rejects_vote => true,
            MessageKind::Vote => {
                message.term == term && to.campaign != Some(message.request.number)
            }
            // Nobody leads a former term again.
            MessageKind::Response => {
                let role = to.status.role;
                learns_terms_anytime && role != RoleName::Leader && role != RoleName::Candidate
            }
        }
    }

    /// Whether the core does nothing but respond when this message arrives now, and nobody waits
    /// for the response.
    fn delivery_has_no_effect(&mut self, nodes: &[u32], number: u32) -> bool {
        let message = self.messages.facts(number);
        let to = nodes[message.to];
        let at = message.to;
        let term = message.term;
        let rejects_vote = message.rejects_vote;
        let envelope = self.messages.get(number);
        let later = term > self.nodes.facts(to).facts.status.term.0;

        let key = (to, number | DELIVER);
        if !self.steps.contains_key(&key) {
            let input = Input::Deliver(Box::new(envelope.clone()));
            self.compute_step(key, &input);
        }

        let Some(step) = &self.steps[&key] else {
            return true;
        };
        if step.violation.is_some() {
            return false;
        }

        let after = step.node;
        let sent = step.sent.clone();
        let facts = &self.nodes.facts(after).facts;
        // A later term can be heard at any time (`can_learn_terms_anytime`). So it is no effect of
        // this message that the node takes over the term.
        let same = if later {
            facts.status.term.0 == term
                && facts.status.role == RoleName::Follower
                && facts.log == self.nodes.facts(to).facts.log
        } else if rejects_vote {
            !facts.leads()
        } else {
            after == to
        };

        let mut changed = nodes.to_vec();
        changed[at] = after;
        same && (sent.iter()).all(|&response| self.is_obsolete_response(&changed, response))
    }
}
