//! Simulates clusters of the key-value store. `cargo xtask sim` builds and runs it.

mod arguments;
mod campaign;
mod single_seed;

use std::process::ExitCode;

use clap::Parser;

use arguments::Arguments;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    raft_kv_sim::keep_panics_quiet();
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether all runs succeeded.
fn run(arguments: &Arguments) -> Result<bool, String> {
    match arguments.seed {
        Some(seed) => single_seed::run_seed(arguments, seed),
        None => campaign::run(arguments),
    }
}
