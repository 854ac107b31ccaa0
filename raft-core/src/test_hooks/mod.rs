//! Access to the state of the core for the state space search in `raft-core/search`.
//!
//! Only the feature `test-hooks` compiles this module. A driver has no use for it.
//!
//! - `canonical_state.rs`: maps states that behave alike to one representative.
//! - `symmetry.rs`: exchanges node ids in a state.

mod canonical_state;
mod symmetry;

pub use canonical_state::RequestNumbers;
pub use symmetry::Permutation;
