//! Renames boots and requests in nodes and messages, so that equivalent states become equal.

use raft_core::test_hooks::RequestNumbers;
use raft_core::{MemberId, NodeId};

use super::{Draft, World};
use crate::node::Node;

/// The boots and requests of a member that another part of the state contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Names {
    pub(super) boots: Vec<u64>,
    pub(super) requests: Vec<(u64, u64)>,
}

impl World {
    /// Renames boots and requests. Boots are numbered from 1 without gaps. The requests of the node
    /// that made a step are renamed as `stepped` says. All requests of earlier boots are treated
    /// alike.
    pub(super) fn rename(&mut self, draft: &mut Draft, stepped: Option<(usize, &RequestNumbers)>) {
        for at in 0..self.members.len() {
            let naming = self.naming(draft, at, stepped);
            for message in &mut draft.messages {
                *message = self.rename_message(&naming, *message);
            }
            for holder in 0..draft.nodes.len() {
                draft.nodes[holder] = self.rename_node(&naming, holder, draft.nodes[holder]);
            }
        }
    }

    fn naming<'a>(
        &self,
        draft: &Draft,
        at: usize,
        stepped: Option<(usize, &'a RequestNumbers)>,
    ) -> Naming<'a> {
        let identity = self.nodes.facts(draft.nodes[at]).facts.status.identity;
        let member = self.members[at];
        // A member whose disk was lost has no current boot.
        let current = if identity.member == member {
            identity.boot.0
        } else {
            0
        };

        let messages = draft
            .messages
            .iter()
            .map(|&message| self.messages.facts(message));
        let sent: Vec<(usize, u64)> = messages
            .filter(|message| message.from == member)
            .map(|message| (message.to, message.boot))
            .collect();

        Naming {
            at,
            member,
            current,
            used: sent
                .iter()
                .fold(1 << current, |used, (_, boot)| used | 1 << boot)
                & !1,
            sent,
            numbers: stepped.and_then(|(node, numbers)| (node == at).then_some(numbers)),
        }
    }

    fn rename_message(&mut self, naming: &Naming<'_>, message: u32) -> u32 {
        let facts = self.messages.facts(message);
        let mut boot = facts.boot;
        let mut request = facts.request;
        if facts.from == naming.member {
            boot = naming.boot(boot);
        }
        if facts.asker == naming.member {
            let from = facts.from.node;
            let to = self.members[facts.to].node;
            let peer = if facts.asker == facts.from { to } else { from };
            request = naming.request(request, Some(peer));
        }

        if (boot, request) == (facts.boot, facts.request) {
            return message;
        }

        let key = (message, boot, request);
        if let Some(&known) = self.renamed_messages.get(&key) {
            return known;
        }

        let mut envelope = self.messages.get(message).clone();
        envelope.from.boot.0 = boot;
        let (_, name) = envelope.request();
        (name.boot.0, name.number) = request;

        let number = self.number(envelope);
        self.renamed_messages.insert(key, number);
        number
    }

    fn rename_node(&mut self, naming: &Naming<'_>, holder: usize, node: u32) -> u32 {
        let names = &self.nodes.facts(node).names[naming.at];
        // The step has already renamed the node's own requests.
        let peer = (holder != naming.at).then_some(self.members[holder].node);
        let boot = |&boot: &u64| naming.heard(holder, boot);
        let request = |&id: &(u64, u64)| naming.request(id, peer);

        let same = names.boots.iter().all(|old| boot(old) == *old)
            && names.requests.iter().all(|old| request(old) == *old);
        if same {
            return node;
        }

        let new = Names {
            boots: names.boots.iter().map(boot).collect(),
            requests: names.requests.iter().map(request).collect(),
        };
        let key = (node, naming.at, new);
        if let Some(&known) = self.renamed_nodes.get(&key) {
            return known;
        }

        let mut renamed = self.nodes.get(node).clone();
        renamed
            .raft
            .rename(naming.member, &mut |old| old.0 = boot(&old.0), &mut |id| {
                (id.boot.0, id.number) = request(&(id.boot.0, id.number));
            });

        let number = self.node(renamed);
        self.renamed_nodes.insert(key, number);
        number
    }
}

/// How the boots and requests of one member are renamed.
struct Naming<'a> {
    at: usize,
    member: MemberId,
    /// The current boot, or 0 if the member is gone.
    current: u64,
    /// A bit for each boot that must be distinguished: the current one, and those of messages in
    /// flight.
    used: u64,
    /// The receiver and the boot of each message in flight.
    sent: Vec<(usize, u64)>,
    numbers: Option<&'a RequestNumbers>,
}

impl Naming<'_> {
    fn boot(&self, boot: u64) -> u64 {
        match boot {
            0 => 0,
            _ => u64::from((self.used & ((1 << boot) - 1)).count_ones()) + 1,
        }
    }

    /// The new number for the latest boot that `holder` knows. It only decides which messages to
    /// `holder` are outdated.
    fn heard(&self, holder: usize, boot: u64) -> u64 {
        if holder == self.at || self.current == 0 {
            return self.boot(boot);
        }
        let newer = self
            .sent
            .iter()
            .filter(|(to, sent)| *to == holder && *sent >= boot);
        let oldest = newer.map(|&(_, sent)| sent).min();
        self.boot(oldest.unwrap_or(self.current))
    }

    /// The new number of a request to `peer`. All requests of earlier boots are treated alike.
    fn request(&self, (boot, number): (u64, u64), peer: Option<NodeId>) -> (u64, u64) {
        if boot != self.current || boot == 0 {
            return (0, 0);
        }

        let renamed = (self.numbers.zip(peer)).map(|(numbers, peer)| numbers.rename(peer, number));
        (self.boot(boot), renamed.unwrap_or(number))
    }
}

/// The boots and requests of `member` that `node` stores.
pub(super) fn names(node: &Node, member: MemberId) -> Names {
    let mut names = Names::default();
    let Names { boots, requests } = &mut names;
    node.raft.clone().rename(
        member,
        &mut |boot| {
            boots.push(boot.0);
        },
        &mut |id| {
            requests.push((id.boot.0, id.number));
        },
    );
    names
}
