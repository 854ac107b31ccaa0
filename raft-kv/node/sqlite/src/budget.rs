//! Bounds the bytes that a command writes, equally on all nodes.
//!
//! The growth of the file is no measure, because the pages of members differ. SQLite's hooks are
//! none either: they miss indexes, sorts and temporary tables. But a step stores at most one row,
//! in any of these, and SQLite can refuse rows above a size. So steps times size is a bound.
//!
//! Most commands end in their first attempt, which allows the largest rows and few steps. One that
//! needs more steps is undone. It runs again with all of its steps, and rows of at most 2 KiB.
//! Whenever it meets a larger row, it runs again with four times the size and a quarter of the
//! steps. This decides which commands succeed, so it is part of the format of commands.

use std::iter;

use crate::command::Rejection;

/// The size of the largest value, and of the largest row.
pub(crate) const VALUE_BYTES_MAX: i32 = 8 << 20;
/// SQLite does not check the size of a row that fits in a buffer that it already has. On some nodes
/// that may be a lookaside slot of 1,200 bytes, so this must be more.
const SMALL_ROW_BYTES: i32 = 2 << 10;
/// Leaves space for the head of the output, within the 2 MiB that a node allows.
const OUTPUT_BYTES_MAX: usize = (2 << 20) - 64;

/// What one attempt at a command may still use.
pub(crate) struct Budget {
    /// The limit of the command.
    steps_max: u64,
    /// The limit on each row and each value.
    pub(crate) row_bytes_max: i32,
    pub(crate) steps_left: u64,
    pub(crate) output_bytes_left: usize,
}

impl Budget {
    /// For the first attempt.
    pub(crate) fn first(steps_max: u64) -> Self {
        Self::new(steps_max, VALUE_BYTES_MAX)
    }

    /// For the further attempts, in their order.
    pub(crate) fn further(steps_max: u64) -> impl Iterator<Item = Self> {
        iter::successors(Some(SMALL_ROW_BYTES), |bytes| Some(4 * bytes))
            .take_while(|bytes| *bytes < VALUE_BYTES_MAX)
            .map(move |bytes| Self::new(steps_max, bytes))
    }

    pub(crate) fn new(steps_max: u64, row_bytes_max: i32) -> Self {
        Self {
            steps_max,
            row_bytes_max,
            steps_left: steps_max / weight(row_bytes_max),
            output_bytes_left: OUTPUT_BYTES_MAX,
        }
    }

    /// The error for a command whose last attempt has no steps left.
    pub(crate) fn exhausted(&self) -> Rejection {
        if self.row_bytes_max == SMALL_ROW_BYTES {
            return too_many_steps();
        }

        Rejection::Limit(format!(
            "the request could write too many bytes: it has a row or value of more than {} KiB, \
             so it may take only {} steps; add an index, split the work, or raise `step_limit`",
            self.row_bytes_max / 4 / 1024,
            self.steps_max / weight(self.row_bytes_max),
        ))
    }
}

/// How many times a step counts.
fn weight(row_bytes_max: i32) -> u64 {
    (row_bytes_max / SMALL_ROW_BYTES).unsigned_abs().into()
}

pub(crate) fn too_many_steps() -> Rejection {
    let why = "the request takes too many steps; add an index, split the work, or raise \
               `step_limit`";
    Rejection::Limit(why.into())
}
