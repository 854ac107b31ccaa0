//! `cargo xtask cluster`, without the other development commands. So a first start compiles less.

use std::process::ExitCode;

use clap::Parser;
use xtask_cluster::demo;

#[derive(Parser)]
#[command(name = "cargo xtask cluster", bin_name = "cargo xtask cluster")]
struct CommandLine {
    #[command(flatten)]
    demo: demo::Arguments,
}

fn main() -> ExitCode {
    match demo::run(&CommandLine::parse().demo) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
