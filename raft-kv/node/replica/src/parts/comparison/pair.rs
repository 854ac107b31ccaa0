//! Compares this node's output and state hashes with those of one other member.
//!
//! The two members began their sums of output hashes at different entries. While their outputs are
//! equal, the *offset* between their sums stays the same. So any two entries for which both have a
//! sum compare all outputs between them, however many reports were lost.

use crate::wire::{Difference, HashReport};

/// The result of comparing this node's hashes with one peer's.
#[derive(Debug, Default)]
pub(super) struct Pair {
    /// The XOR of both members' run ids. The next three fields are reset when it changes.
    runs: u64,
    outputs: Option<Offset>,
    /// The highest index at which the two members' states were compared.
    pub(super) states_compared: u64,
    /// The highest index at which the two members' states were equal.
    pub(super) states_equal: u64,
    pub(super) difference: Option<Difference>,
    /// The index at which the peer copied its database from a member. See
    /// [`HashReport::copied_at`].
    pub(super) copied_at: u64,
    /// The highest index at which the states were equal, kept across restarts of the peer.
    last_equal: u64,
}

/// The offset between two members' sums of output hashes.
#[derive(Clone, Copy, Debug)]
struct Offset {
    /// The index after which the outputs have been compared, up to `index`.
    since: u64,
    index: u64,
    value: u64,
}

impl Pair {
    pub(super) fn compare(&mut self, own: &HashReport, other: &HashReport) {
        let runs = own.run ^ other.run;
        if runs != self.runs {
            *self = Self {
                runs,
                difference: self.difference,
                copied_at: self.copied_at,
                last_equal: self.last_equal,
                ..Self::default()
            };
        }
        if other.copied_at != self.copied_at {
            self.copied_at = other.copied_at;
            self.last_equal = 0;
        }

        if own.format == other.format {
            self.compare_outputs(&own.outputs, &other.outputs);
            self.compare_states(&own.states, &other.states);
        }
        if let Some(reported) = other.difference {
            self.add(reported);
        }

        if self
            .difference
            .is_some_and(|difference| self.has_ended(difference))
        {
            self.difference = None;
        }
    }

    fn compare_outputs(&mut self, own: &[(u64, u64)], other: &[(u64, u64)]) {
        for (index, value) in offsets(own, other) {
            match self.outputs {
                Some(known) if index <= known.index => continue,
                Some(known) if value != known.value => {
                    self.found(known.index, index, Some(self.runs));
                }
                _ => {}
            }
            let since = self.outputs.map_or(index, |known| known.since);
            self.outputs = Some(Offset {
                since,
                index,
                value,
            });
        }
    }

    fn compare_states(&mut self, own: &[(u64, u64)], other: &[(u64, u64)]) {
        for (index, offset) in offsets(own, other) {
            if index <= self.states_compared {
                continue;
            }

            self.states_compared = index;
            if offset == 0 {
                self.states_equal = index;
                self.last_equal = index;
            } else {
                self.found(self.states_equal, index, None);
            }
        }
    }

    fn found(&mut self, after: u64, at: u64, outputs_in: Option<u64>) {
        self.add(Difference {
            after,
            first_seen: at,
            last_seen: at,
            outputs_in,
            outvoted: None,
        });
    }

    fn add(&mut self, new: Difference) {
        let known = self.difference.get_or_insert(new);
        if new.first_seen < known.first_seen {
            known.after = new.after;
            known.first_seen = new.first_seen;
        } else if known.outputs_in == Some(self.runs) && new.outputs_in.is_none() {
            // The states may have differed before any output did.
            known.after = known.after.min(new.after);
        }
        known.last_seen = known.last_seen.max(new.last_seen);
        known.outvoted = known.outvoted.or(new.outvoted);

        if known.outputs_in != Some(self.runs) {
            known.outputs_in = new.outputs_in.or(known.outputs_in);
        }
    }

    /// Whether a difference is resolved, which takes equal states. Equal states do not explain
    /// different outputs, whose cause remains until one of the two members begins another run.
    fn has_ended(&self, difference: Difference) -> bool {
        self.states_equal >= difference.last_seen && difference.outputs_in != Some(self.runs)
    }

    /// Whether a state that was copied at index `copied_at` may have inherited its difference from
    /// this peer. That is ruled out if the difference began after the copy.
    pub(super) fn may_be_inherited(&self, copied_at: u64) -> bool {
        copied_at > 0 && copied_at >= self.last_equal
    }

    /// Whether this peer agrees with this node at the index where a third member differs.
    pub(super) fn is_witness(&self, third: Difference) -> bool {
        let has_compared = match (third.outputs_in, self.outputs) {
            (Some(_), Some(outputs)) => {
                outputs.since < third.first_seen && outputs.index >= third.first_seen
            }
            _ => self.states_equal >= third.first_seen,
        };
        self.difference.is_none() && has_compared
    }
}

/// The indexes that are in both lists, each with the offset between its two hashes.
fn offsets(own: &[(u64, u64)], other: &[(u64, u64)]) -> impl Iterator<Item = (u64, u64)> {
    own.iter().filter_map(|&(index, hash)| {
        let position = other.binary_search_by_key(&index, |&(at, _)| at).ok()?;
        let (_, other_hash) = other.get(position)?;
        Some((index, other_hash.wrapping_sub(hash)))
    })
}
