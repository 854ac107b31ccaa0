//! Finds the leader of any cluster, and repeats requests safely.
