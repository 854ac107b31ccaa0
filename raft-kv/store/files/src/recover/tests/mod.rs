//! Recovers corrupt directories on a simulated disk, and compares the results with a model.

mod corruption_scenarios;
mod model_cluster;
mod random_corruption;
