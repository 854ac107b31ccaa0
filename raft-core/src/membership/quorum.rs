//! Quorum calculations for votes and match indexes. No other file counts majorities. In a joint
//! configuration, every decision needs a majority of both the old and the new voters (paper §6).

use crate::membership::Membership;
use crate::raft::Raft;
use crate::types::NodeId;

/// The result of counting votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tally {
    /// A majority has agreed.
    Won,
    /// No majority can agree any more.
    Lost,
    /// The outstanding votes can still decide either way.
    Undecided,
}

/// The number of voters that are a majority of `n`.
pub(crate) fn majority(n: usize) -> usize {
    n / 2 + 1
}

/// The highest value that a majority has reached. For match indexes, this is the index up to which
/// entries are on a majority of disks.
pub(crate) fn majority_value(membership: &Membership, value: impl Fn(NodeId) -> u64) -> u64 {
    let half = |voters: &[NodeId], replaced: usize| {
        // Fast path for clusters of three.
        if let (&[a, b, c], 0) = (voters, replaced) {
            return median_of_three([value(a), value(b), value(c)]);
        }

        // This function runs for each acknowledgement, so it does not allocate. Clearing the large
        // array would take longer than the rest.
        let mut small;
        let mut large;
        let count = voters.len() + replaced;
        let values: &mut [u64] = if count <= 8 {
            small = [0; 8];
            small.get_mut(..count)?
        } else {
            large = [0; Membership::MEMBERS_MAX];
            large.get_mut(..count)?
        };

        // Leave the value 0 for old voters that were replaced by a new incarnation, because their
        // disks are lost.
        for (slot, &node) in values.iter_mut().zip(voters) {
            *slot = value(node);
        }

        // In ascending order, a majority has at least the value at this position.
        values.sort_unstable();
        let at = values.len().checked_sub(majority(values.len()))?;
        values.get(at).copied()
    };

    let new = half(membership.voters(), 0).unwrap_or(0);
    if !membership.is_joint() {
        return new;
    }

    let old = half(membership.outgoing(), membership.replaced().len());
    // The old and the new voters must both have reached the value, so the lower one counts.
    old.map_or(new, |old| old.min(new))
}

/// The median of three values, which is the highest value that a majority has reached.
fn median_of_three([a, b, c]: [u64; 3]) -> Option<u64> {
    let low = a.min(b);
    let high = a.max(b);
    let ascending = [low.min(c), high.min(low.max(c)), high.max(c)];
    ascending.get(3 - majority(3)).copied()
}

/// Counts the votes of the voters. `vote_of` returns `None` for a node that has not responded yet.
pub(crate) fn tally(membership: &Membership, vote_of: impl Fn(NodeId) -> Option<bool>) -> Tally {
    let half = |voters: &[NodeId], replaced: usize| {
        // Include the old voters that were replaced by a new incarnation. They count, but never
        // respond.
        let all = voters.len() + replaced;
        let needed = majority(all);
        let count = |wanted: bool| {
            let matching = voters.iter().filter(|&&node| vote_of(node) == Some(wanted));
            matching.count()
        };
        let yes = count(true);
        let no = count(false);

        if yes >= needed {
            Tally::Won
        } else if all - no < needed {
            // The remaining voters are no majority, so waiting for them is useless.
            Tally::Lost
        } else {
            Tally::Undecided
        }
    };

    let new = half(membership.voters(), 0);
    if !membership.is_joint() {
        return new;
    }

    let old = half(membership.outgoing(), membership.replaced().len());
    match (new, old) {
        // The old or the new voters alone can prevent a decision, but cannot make it.
        (Tally::Won, Tally::Won) => Tally::Won,
        (Tally::Lost, _) | (_, Tally::Lost) => Tally::Lost,
        _ => Tally::Undecided,
    }
}

impl Raft {
    /// Whether the voters for which `counts` is true are a quorum of the current membership.
    pub(crate) fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        tally(self.membership(), |node| Some(counts(node))) == Tally::Won
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Member, MembershipParts};
    use crate::types::{Incarnation, MemberId};
    use alloc::vec;
    use alloc::vec::Vec;
    use bytes::Bytes;
    use proptest::prelude::*;

    /// `replaced` are old voters whose node ids belong to new learners.
    fn membership(voters: &[u64], outgoing: &[u64], replaced: &[u64]) -> Membership {
        let mut all: Vec<u64> = [voters, outgoing, replaced].concat();
        all.sort_unstable();
        all.dedup();
        let member = |n: &u64| (NodeId(*n), Member::new(Incarnation(*n), Bytes::new()));
        let old = |n: &u64| MemberId {
            node: NodeId(*n),
            incarnation: Incarnation(100 + n),
        };
        Membership::from_parts(MembershipParts {
            members: all.iter().map(member).collect(),
            voters: voters.iter().copied().map(NodeId).collect(),
            outgoing: outgoing.iter().copied().map(NodeId).collect(),
            replaced: replaced.iter().map(old).collect(),
            ..MembershipParts::default()
        })
        .unwrap()
    }

    /// Joint decisions need a majority of both the old and the new voters.
    #[test]
    fn joint_quorum_needs_both_majorities() {
        let joint = membership(&[1, 2, 3], &[4, 5], &[]);
        let acked = |values: [u64; 5]| majority_value(&joint, |node| values[node.0 as usize - 1]);
        assert_eq!(acked([100, 101, 99, 100, 100]), 100);
        assert_eq!(
            acked([100, 101, 99, 0, 100]),
            0,
            "one half has acknowledged nothing"
        );
        assert_eq!(acked([100, 101, 99, 50, 70]), 50);

        let joint = membership(&[1, 2], &[3, 4], &[]);
        let votes = |ballots: [Option<bool>; 4]| tally(&joint, |node| ballots[node.0 as usize - 1]);
        let y = Some(true);
        let n = Some(false);
        let o = None;
        assert_eq!(votes([y, y, y, y]), Tally::Won);
        assert_eq!(votes([y, y, y, n]), Tally::Lost);
        assert_eq!(votes([y, y, o, o]), Tally::Undecided);
        assert_eq!(votes([y, n, o, o]), Tally::Lost);
    }

    proptest! {
        /// Compares the results with the definition of a majority.
        #[test]
        fn quorum_results_match_the_definition_of_a_majority(
            values in prop::collection::vec(0u64..6, 7),
            votes in prop::collection::vec(prop::option::of(any::<bool>()), 7),
            voters in prop::sample::subsequence(vec![1u64, 2, 3, 4, 5, 6, 7], 1..=7),
            outgoing in prop::sample::subsequence(vec![1u64, 2, 3, 4, 5, 6, 7], 0..=7),
            gone in prop::sample::subsequence(vec![1u64, 2, 3, 4, 5, 6, 7], 0..=3),
        ) {
            let gone: Vec<u64> = gone.into_iter().filter(|n| !outgoing.contains(n)).collect();
            let config = membership(&voters, &outgoing, &gone);
            // Replaced voters count as an eighth node, which never responds.
            let old: Vec<u64> = outgoing.iter().copied().chain(gone.iter().map(|_| 8)).collect();
            let halves: Vec<&Vec<u64>> = [&voters, &old].into_iter().filter(|h| !h.is_empty()).collect();
            let of = |n: u64| n as usize - 1;
            let mut values = values;
            let mut votes = votes;
            values.push(0);
            votes.push(None);

            let is_reached = |v: u64| halves.iter().all(|half| 2 * half.iter().filter(|&&n| values[of(n)] >= v).count() > half.len());
            let best = (0..6).rev().find(|&v| is_reached(v)).unwrap_or(0);
            prop_assert_eq!(majority_value(&config, |node| values[of(node.0)]), best);

            let won = |open_counts: bool| halves.iter().all(|half| {
                let granted = half.iter().filter(|&&n| votes[of(n)].unwrap_or(open_counts));
                2 * granted.count() > half.len()
            });
            let expected = if won(false) {
                Tally::Won
            } else if won(true) {
                Tally::Undecided
            } else {
                Tally::Lost
            };
            prop_assert_eq!(tally(&config, |node| votes[of(node.0)]), expected);
        }
    }
}
