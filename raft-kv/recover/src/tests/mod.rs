//! Recovers corrupt directories on a simulated disk, and compares the results with a model.

mod cases;
mod cluster;
mod random;
