//! Compares this node's output and state hashes with those of one other member.
//!
//! The two members began their sums of output hashes at different entries. While their outputs are
//! equal, the *offset* between their sums stays the same. So any two entries for which both have a
//! sum compare all outputs between them, however many reports were lost.

use crate::wire::{Difference, HashReport};

/// The result of comparing this node's hashes with one peer's.
#[derive(Debug, Default)]
pub(super) struct PeerComparison {
    /// The XOR of both members' [`HashReport::run_id`], which changes when either resets its
    /// hashes. The next four fields are then reset too.
    run_ids_xor: u64,
    output_offset: Option<OutputSumOffset>,
    /// The first index at which the two members' outputs were seen to differ.
    pub(super) outputs_differed_at: Option<u64>,
    /// The highest index at which the two members' states were compared.
    pub(super) states_compared_at: u64,
    /// The highest index at which the two members' states were equal.
    pub(super) states_equal_at: u64,
    pub(super) difference: Option<Difference>,
    /// The index at which the peer copied its database from a member. See
    /// [`HashReport::copied_at`].
    pub(super) copied_at: u64,
    /// The highest index at which the states were equal, kept across restarts of the peer.
    last_equal_at: u64,
}

/// The offset between two members' sums of output hashes.
#[derive(Clone, Copy, Debug)]
struct OutputSumOffset {
    /// The index after which the outputs have been compared, up to `index`.
    since: u64,
    index: u64,
    value: u64,
}

impl PeerComparison {
    pub(super) fn compare(&mut self, own: &HashReport, other: &HashReport) {
        let run_ids_xor = own.run_id ^ other.run_id;
        if run_ids_xor != self.run_ids_xor {
            *self = Self {
                run_ids_xor,
                difference: self.difference,
                copied_at: self.copied_at,
                last_equal_at: self.last_equal_at,
                ..Self::default()
            };
        }
        if other.copied_at != self.copied_at {
            self.copied_at = other.copied_at;
            self.last_equal_at = 0;
        }

        if own.format == other.format {
            self.compare_outputs(&own.output_sums, &other.output_sums);
            self.compare_states(&own.state_hashes, &other.state_hashes);
        }
        if let Some(reported) = other.difference {
            self.merge_difference(reported);
        }

        if self
            .difference
            .is_some_and(|difference| self.is_difference_resolved(difference))
        {
            self.difference = None;
        }
    }

    /// Whether the two members differ, and one has restarted or replaced its state since their last
    /// comparison.
    pub(super) fn may_be_repaired(&self, own: &HashReport, other: &HashReport) -> bool {
        self.difference.is_some() && own.run_id ^ other.run_id != self.run_ids_xor
    }

    fn compare_outputs(&mut self, own: &[(u64, u64)], other: &[(u64, u64)]) {
        for (index, value) in hash_offsets(own, other) {
            match self.output_offset {
                Some(known) if index <= known.index => continue,
                Some(known) if value != known.value => {
                    self.record_difference(known.index, index, Some(self.run_ids_xor));
                    self.outputs_differed_at.get_or_insert(index);
                }
                _ => {}
            }
            let since = self.output_offset.map_or(index, |known| known.since);
            self.output_offset = Some(OutputSumOffset {
                since,
                index,
                value,
            });
        }
    }

    fn compare_states(&mut self, own: &[(u64, u64)], other: &[(u64, u64)]) {
        for (index, offset) in hash_offsets(own, other) {
            if index <= self.states_compared_at {
                continue;
            }

            self.states_compared_at = index;
            if offset == 0 {
                self.states_equal_at = index;
                self.last_equal_at = index;
            } else {
                self.record_difference(self.states_equal_at, index, None);
            }
        }
    }

    fn record_difference(&mut self, began_after: u64, at: u64, output_runs_xor: Option<u64>) {
        self.merge_difference(Difference {
            began_after,
            first_seen: at,
            last_seen: at,
            output_runs_xor,
            outvoted_node: None,
        });
    }

    fn merge_difference(&mut self, new: Difference) {
        let recorded = self.difference.get_or_insert(new);
        if new.first_seen < recorded.first_seen {
            recorded.began_after = new.began_after;
            recorded.first_seen = new.first_seen;
        } else if recorded.output_runs_xor == Some(self.run_ids_xor)
            && new.output_runs_xor.is_none()
        {
            // Move the start of the divergence back, because the states may have differed before
            // any output did.
            recorded.began_after = recorded.began_after.min(new.began_after);
        }
        recorded.last_seen = recorded.last_seen.max(new.last_seen);
        recorded.outvoted_node = recorded.outvoted_node.or(new.outvoted_node);

        if recorded.output_runs_xor != Some(self.run_ids_xor) {
            recorded.output_runs_xor = new.output_runs_xor.or(recorded.output_runs_xor);
        }
    }

    /// Whether a divergence is over: the states have been equal since it was last seen. If command
    /// outputs differed, one of the two members must also have restarted or replaced its state,
    /// because the cause remains until then.
    fn is_difference_resolved(&self, difference: Difference) -> bool {
        self.states_equal_at >= difference.last_seen
            && difference.output_runs_xor != Some(self.run_ids_xor)
    }

    /// Whether a state that was copied at index `copied_at` may have inherited its difference from
    /// this peer. That is ruled out if the difference began after the copy.
    pub(super) fn may_have_inherited_difference(&self, copied_at: u64) -> bool {
        copied_at > 0 && copied_at >= self.last_equal_at
    }

    /// Whether this peer agrees with this node at the index where a third member differs.
    pub(super) fn agrees_at_divergence(&self, third: Difference) -> bool {
        let has_compared = match (third.output_runs_xor, self.output_offset) {
            (Some(_), Some(outputs)) => {
                outputs.since < third.first_seen && outputs.index >= third.first_seen
            }
            _ => self.states_equal_at >= third.first_seen,
        };
        self.difference.is_none() && has_compared
    }

    /// Whether this peer has had this node's outputs around `index`. Its state may still serialize
    /// differently.
    pub(super) fn has_equal_outputs_at(&self, index: u64) -> bool {
        let covers_index =
            |outputs: OutputSumOffset| outputs.since < index && outputs.index >= index;
        let is_only_state = |difference: Difference| difference.output_runs_xor.is_none();
        self.output_offset.is_some_and(covers_index) && self.difference.is_none_or(is_only_state)
    }

    /// Whether this peer has had this node's state at `index` or later, and does not differ now.
    pub(super) fn has_equal_state_since(&self, index: u64) -> bool {
        self.difference.is_none() && self.states_equal_at >= index
    }
}

/// The indexes that are in both lists, each with the offset between its two hashes.
fn hash_offsets(own: &[(u64, u64)], other: &[(u64, u64)]) -> impl Iterator<Item = (u64, u64)> {
    own.iter().filter_map(|&(index, hash)| {
        let position = other.binary_search_by_key(&index, |&(at, _)| at).ok()?;
        let (_, other_hash) = other.get(position)?;
        Some((index, other_hash.wrapping_sub(hash)))
    })
}
