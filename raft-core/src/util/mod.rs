//! General-purpose data structures and a random number generator.
//!
//! - `dequeue_if.rs`: removes the first item of a queue if it meets a condition.
//! - `rng.rs`: a seeded pseudo-random generator.
//! - `small_map.rs`: a sorted map for a few keys.

pub(crate) mod dequeue_if;
pub(crate) mod rng;
pub(crate) mod small_map;
