//! Chooses the sessions to evict, or whose replies to drop, when all sessions together exceed a
//! limit.
//!
//! The victims belong to the user who uses the most, so one user cannot displace the others.
//! Sessions above their fair share go first, and among those the least recently used one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use raft_node_protocol::SessionId;

/// One session's use of a limited resource, such as bytes of cached replies.
pub(super) struct SessionUsage<'a> {
    pub(super) session: SessionId,
    pub(super) owner: &'a [u8],
    pub(super) last_used: u64,
    pub(super) amount: u64,
}

/// Chooses the sessions to evict or trim, until the rest leave an eighth of the limit free. With
/// that margin, few commands have to scan all sessions.
pub(super) fn choose_victims<'a>(
    usages: impl Iterator<Item = SessionUsage<'a>>,
    limit: u64,
    fair_share: u64,
) -> Vec<SessionId> {
    let mut by_owner = BTreeMap::<_, Vec<_>>::new();
    for usage in usages.filter(|usage| usage.amount > 0) {
        by_owner.entry(usage.owner).or_default().push(usage);
    }

    let mut total = 0;
    let mut owners = BinaryHeap::new();
    for (&owner, usages) in &mut by_owner {
        usages.sort_unstable_by_key(|usage| (usage.amount > fair_share, Reverse(usage.last_used)));
        let amount: u64 = usages.iter().map(|usage| usage.amount).sum();
        owners.push((amount, owner));
        total += amount;
    }

    let mut chosen = Vec::new();
    while total > limit - limit / 8 {
        let (amount, owner) = owners.pop().expect("the total belongs to some owner");
        let usage = by_owner
            .get_mut(owner)
            .and_then(Vec::pop)
            .expect("the owner with the highest usage has a session");
        owners.push((amount - usage.amount, owner));
        total -= usage.amount;
        chosen.push(usage.session);
    }
    chosen
}
