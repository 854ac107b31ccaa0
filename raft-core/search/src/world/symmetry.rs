//! Symmetry: states that only differ in node ids have one representative.

use raft_core::Membership;
use raft_core::test_hooks::Permutation;

use crate::interning::hash_of;

use super::{Bounds, NODES_MAX, NONE, Reduction, State, World};

/// A permutation of the node ids.
pub(super) struct Symmetry {
    /// The new position of each node.
    positions: Vec<usize>,
    permutation: Permutation,
}

/// The number of ways to arrange four nodes.
const PERMUTATIONS_MAX: usize = 24;

/// Nodes, messages and histories after each exchange, as far as they were computed.
#[derive(Default)]
pub(super) struct PermutedCache {
    nodes: Vec<[u32; PERMUTATIONS_MAX]>,
    messages: Vec<[u32; PERMUTATIONS_MAX]>,
    histories: Vec<[u32; PERMUTATIONS_MAX]>,
}

fn cached_image(
    images: &mut Vec<[u32; PERMUTATIONS_MAX]>,
    number: u32,
    symmetry: usize,
) -> &mut u32 {
    let at = number as usize;
    if at >= images.len() {
        images.resize(at + 1, [NONE; PERMUTATIONS_MAX]);
    }
    &mut images[at][symmetry]
}

/// All ways to exchange nodes, except for the one that changes nothing. If memberships change,
/// disks are lost, or only some nodes campaign, the nodes are not equivalent.
pub(super) fn all(
    members: &[raft_core::MemberId],
    base: &Membership,
    bounds: &Bounds,
) -> Vec<Symmetry> {
    let all_vote = members
        .iter()
        .all(|member| base.voters().contains(&member.node) && base.contains(*member));
    let all_campaign = (0..members.len()).all(|node| bounds.campaigners.contains(&node));
    if !all_vote || !all_campaign || !bounds.changes.is_empty() || bounds.wiped_node.is_some() {
        return Vec::new();
    }

    let mut symmetries = permutations(members.len());
    symmetries.retain(|positions| !positions.iter().copied().eq(0..members.len()));
    // A node that may read differs from one that may not.
    let readers = bounds.readers;
    symmetries.retain(|positions| readers.iter().all(|&at| readers.contains(&positions[at])));

    let symmetry = |positions: Vec<usize>| Symmetry {
        permutation: Permutation(
            members
                .iter()
                .zip(&positions)
                .map(|(&member, &to)| (member, members[to]))
                .collect(),
        ),
        positions,
    };
    symmetries.into_iter().map(symmetry).collect()
}

fn permutations(count: usize) -> Vec<Vec<usize>> {
    if count == 0 {
        return vec![Vec::new()];
    }

    let mut all = Vec::new();
    for shorter in permutations(count - 1) {
        for position in 0..count {
            let mut longer = shorter.clone();
            longer.insert(position, count - 1);
            all.push(longer);
        }
    }
    all
}

impl World {
    /// Hashes the parts of a state that the safety properties read, whatever the node ids.
    /// `stepped_down` adds the states in which some leaders have stepped down, because the
    /// properties demand more of a leader.
    pub fn safety_views(&self, state: &State, stepped_down: bool) -> Vec<u64> {
        let leading = (0..self.members.len())
            .filter(|&at| self.facts(state, at).leads())
            .fold(0, |mask, at| mask | 1_u32 << at);
        let mut masks = vec![leading];
        if stepped_down {
            masks = (0..=leading).filter(|mask| mask & !leading == 0).collect();
        }

        let same = Symmetry {
            positions: (0..self.members.len()).collect(),
            permutation: Permutation(Vec::new()),
        };

        let view = |leading: u32| {
            let symmetries = self.symmetries.iter().chain([&same]);
            let views = symmetries.map(|symmetry| {
                let mut nodes = vec![0; self.members.len()];
                for (at, &to) in symmetry.positions.iter().enumerate() {
                    let facts = self.facts(state, at);
                    let status = &facts.status;
                    nodes[to] = hash_of(&(
                        (
                            &facts.log,
                            &facts.disk,
                            facts.disk_term,
                            leading & 1 << at != 0,
                        ),
                        (status.term, status.commit, status.applied),
                    ));
                }
                let history = self
                    .history(state)
                    .permuted(&symmetry.permutation, &symmetry.positions);
                hash_of(&(nodes, history.without_action_counts()))
            });
            // The lowest hash is the same, whatever ids the nodes have.
            views.min().unwrap_or(0)
        };

        masks.into_iter().map(view).collect()
    }

    /// The representative of all states that only differ in node ids: the smallest of them.
    pub fn representative(&mut self, state: State) -> State {
        let mut least = state;
        if self.reduction != Reduction::Off {
            for symmetry in 0..self.symmetries.len() {
                least = self.min_with_permuted(least, &state, symmetry);
            }
        }
        least
    }

    /// Exchanges the nodes in this way. Returns the smaller one of the result and `least`.
    fn min_with_permuted(&mut self, least: State, state: &State, symmetry: usize) -> State {
        let mut image = State {
            nodes: [NONE; NODES_MAX],
            ..*state
        };
        for at in 0..self.members.len() {
            let to = self.symmetries[symmetry].positions[at];
            image.nodes[to] = self.image_of_node(state.nodes[at], symmetry);
        }
        if image.nodes > least.nodes {
            return least;
        }

        for message in image
            .messages
            .iter_mut()
            .filter(|message| **message != NONE)
        {
            *message = self.image_of_message(*message, symmetry);
        }
        image.messages.sort_unstable();
        image.history = self.image_of_history(state.history, symmetry);

        let order = |state: &State| (state.nodes, state.messages, state.history);
        if order(&image) < order(&least) {
            image
        } else {
            least
        }
    }

    fn image_of_node(&mut self, number: u32, symmetry: usize) -> u32 {
        let cached = *cached_image(&mut self.images.nodes, number, symmetry);
        if cached != NONE {
            return cached;
        }

        let image = self
            .nodes
            .get(number)
            .permuted(&self.symmetries[symmetry].permutation);
        let image = self.intern_node(image);
        *cached_image(&mut self.images.nodes, number, symmetry) = image;
        image
    }

    fn image_of_message(&mut self, number: u32, symmetry: usize) -> u32 {
        let cached = *cached_image(&mut self.images.messages, number, symmetry);
        if cached != NONE {
            return cached;
        }

        let mut image = self.messages.get(number).clone();
        image.permute(&self.symmetries[symmetry].permutation);
        let image = self.intern_message(image);
        *cached_image(&mut self.images.messages, number, symmetry) = image;
        image
    }

    fn image_of_history(&mut self, number: u32, symmetry: usize) -> u32 {
        let cached = *cached_image(&mut self.images.histories, number, symmetry);
        if cached != NONE {
            return cached;
        }

        let Symmetry {
            positions,
            permutation,
        } = &self.symmetries[symmetry];
        let image = self.histories.get(number).permuted(permutation, positions);
        let image = self.histories.intern(image, |_| ());
        *cached_image(&mut self.images.histories, number, symmetry) = image;
        image
    }
}
