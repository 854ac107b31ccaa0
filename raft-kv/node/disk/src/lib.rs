//! The data directory of a node: opens, checks, repairs and restores it.
