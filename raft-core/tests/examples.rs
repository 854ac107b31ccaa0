//! Runs the example, which checks its own result.

#[path = "../examples/embed.rs"]
mod embed;

#[test]
fn embed_example_runs() {
    embed::main();
}
