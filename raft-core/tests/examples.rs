//! Runs the examples, which check their own results.

#[path = "../examples/embed.rs"]
mod embed;

#[path = "../examples/snapshots_and_members.rs"]
mod snapshots_and_members;

#[path = "../examples/three_nodes.rs"]
mod three_nodes;

#[test]
fn embed_example_runs() {
    embed::main();
}

#[test]
fn three_nodes_example_recovers_a_killed_node() {
    three_nodes::main();
}

#[test]
fn snapshots_and_members_example_runs() {
    snapshots_and_members::main();
}
