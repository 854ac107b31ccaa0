//! Leader election (paper §5.2, §5.4.1), with pre-votes (thesis §9.6).
//!
//! - `timeout.rs`: the election timeout, which decides when an election starts.
//! - `candidate.rs`: asks for pre-votes and votes, and counts them.
//! - `voter.rs`: grants or rejects `PreVote` and `RequestVote`.
//! - `transitions.rs`: enters a new term, and becomes a follower or the leader.
//! - `transfer.rs`: leadership transfer with `TimeoutNow` (thesis §3.10).

mod candidate;
pub(crate) mod timeout;
pub(crate) mod transfer;
mod transitions;
pub(crate) mod voter;
