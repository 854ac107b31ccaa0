//! `cargo xtask`: the development commands. Each has its own module in the library.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use xtask::{bench, bugs, ci, kubernetes, package, search, sim, spec};
use xtask_cluster::demo;

/// Development commands for this repository
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    Cluster(demo::Arguments),
    Bench(bench::Arguments),
    Search(search::Arguments),
    Sim(sim::Arguments),
    Spec(spec::Arguments),
    Bugs(bugs::Arguments),
    Kubernetes(kubernetes::Arguments),
    Package(package::Arguments),
    Ci(ci::Arguments),
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().verb {
        Verb::Cluster(arguments) => demo::run(&arguments),
        Verb::Bench(arguments) => bench::run(&arguments),
        Verb::Search(arguments) => search::run(&arguments),
        Verb::Sim(arguments) => sim::run(&arguments),
        Verb::Spec(arguments) => spec::run(&arguments),
        Verb::Bugs(arguments) => bugs::run(&arguments),
        Verb::Kubernetes(arguments) => kubernetes::run(&arguments),
        Verb::Package(arguments) => package::run(&arguments),
        Verb::Ci(arguments) => ci::run(&arguments),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
