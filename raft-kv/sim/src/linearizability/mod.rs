//! Checks whether a history is linearizable: whether its responses are those of a single machine
//! that executes one operation at a time, each at some moment between its request and its response
//! (Herlihy and Wing 1990; Raft paper, section 8).
//!
//! A [`Model`] specifies this machine, and a [`History`] has the requests and responses of the
//! clients. [`check`] searches for an order that explains all responses. An operation without a
//! response may take effect at any time after its request, or never.
//!
//! ```
//! use raft_kv_sim::linearizability::{History, Model, Verdict, check};
//!
//! /// A register that is read (`None`) and written.
//! struct Register;
//!
//! impl Model for Register {
//!     type Input = Option<u32>;
//!     type Output = u32;
//!     type State = u32;
//!     type Next = Option<u32>;
//!
//!     fn initial(&self) -> u32 {
//!         0
//!     }
//!
//!     fn step(&self, state: &u32, input: &Option<u32>, output: Option<&u32>) -> Option<u32> {
//!         match (input, output) {
//!             (Some(written), _) => Some(*written),
//!             (None, Some(read)) => (read == state).then_some(*state),
//!             (None, None) => Some(*state),
//!         }
//!     }
//! }
//!
//! let mut history = History::new();
//! let write = history.invoke(1, Some(7), 10);
//! let read = history.invoke(2, None, 12);
//! history.complete(read, 7, 14);
//! // The write was applied, although it has no response: a client has read its value.
//! assert!(check(&Register, &history, 1000).is_linearizable());
//!
//! // A later read cannot return the old value.
//! let late = history.invoke(2, None, 20);
//! history.complete(late, 0, 22);
//! let Verdict::NotLinearizable(violation) = check(&Register, &history, 1000) else { panic!() };
//! println!("{violation}");
//! # let _ = write;
//! ```
//!
//! # The search
//!
//! The search is depth first, one operation at a time (Wing and Gong 1993). It remembers the
//! visited states, together with the operations that led to them (Lowe 2017). In the worst case it
//! takes exponential time, so it has a budget. If the budget is used up, the result is
//! [`Verdict::Inconclusive`]. These rules keep it short:
//!
//! - The next operation has to start before the first response that is not placed yet.
//! - Pending operations, which have no response, are tried last, and only if they change the state.
//!   Of equal ones, the earliest goes first.
//!
//! # A known order
//!
//! [`check_order`] checks a given order, without a search. The simulator takes the order of the
//! key-value store from its log, and checks it with the model in [`kv`].

mod bit_set;
mod history;
mod known_order;
pub mod kv;
mod search;
mod verdict;

use std::fmt::Debug;
use std::hash::Hash;

pub use history::{History, Operation, OperationId, Outcome};
pub use known_order::check_order;
pub use search::check;
pub use verdict::{Line, Verdict, Violation};

/// A sequential specification: what a correct system replies if it executes one operation at a
/// time.
pub trait Model {
    /// A request.
    type Input: PartialEq + Debug;
    /// A response.
    type Output: Debug;
    /// The state between two operations.
    type State: Clone + Eq + Hash + Debug;
    /// The possible states after an operation. Use `Option` if there is at most one, otherwise
    /// `Vec` or an array.
    type Next: IntoIterator<Item = Self::State>;

    /// Returns the state at the beginning of every history.
    fn initial(&self) -> Self::State;

    /// Returns the states that `input` can lead to if the response is `output`. There are none if
    /// this response is impossible in `state`.
    ///
    /// If `output` is `None`, the response is unknown. Then this returns the states for all
    /// possible responses.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Self::Next;

    /// Describes an operation in messages.
    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        match output {
            Some(output) => format!("{input:?} -> {output:?}"),
            None => format!("{input:?} -> ?"),
        }
    }
}
