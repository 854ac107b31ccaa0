//! The command line of `cargo xtask`. Each command has its own module.

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use xtask_cluster::demo;

use crate::{
    bench, ci, crates, fuzz, kubernetes, long, mutants, package, pods, portability, robustness,
    search, sim, soak, spec, test,
};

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
    Test(test::Arguments),
    Ci(ci::Arguments),
    Long(long::Arguments),
    Bench(bench::Arguments),
    Search(search::Arguments),
    Sim(sim::Arguments),
    Spec(spec::Arguments),
    Mutants(mutants::Arguments),
    Fuzz(fuzz::Arguments),
    Kubernetes(kubernetes::Arguments),
    Pods(pods::Arguments),
    Robustness(robustness::Arguments),
    Soak(soak::Arguments),
    SoakApp(soak::app::Arguments),
    Package(package::Arguments),
    Crates(crates::Arguments),
    Portability(portability::Arguments),
}

impl Verb {
    /// Whether the command reads `/proc`, or uses programs that only Linux has.
    fn needs_linux(&self) -> bool {
        matches!(
            self,
            Verb::Long(_)
                | Verb::Bench(_)
                | Verb::Kubernetes(_)
                | Verb::Pods(_)
                | Verb::Robustness(_)
                | Verb::Soak(_)
                | Verb::SoakApp(_)
                | Verb::Package(_)
                | Verb::Portability(_)
        )
    }
}

/// Runs the command that the arguments of this process name.
///
/// # Errors
/// If the command fails, or cannot work on this system.
pub fn run() -> Result<()> {
    let verb = Arguments::parse().verb;
    ensure!(
        cfg!(target_os = "linux") || !verb.needs_linux(),
        "this command needs Linux; run it in a container or a virtual machine"
    );

    match verb {
        Verb::Cluster(arguments) => demo::run(&arguments),
        Verb::Test(arguments) => test::run(&arguments),
        Verb::Ci(arguments) => ci::run(&arguments),
        Verb::Long(arguments) => long::run(&arguments),
        Verb::Bench(arguments) => bench::run(&arguments),
        Verb::Search(arguments) => search::run(&arguments),
        Verb::Sim(arguments) => sim::run(&arguments),
        Verb::Spec(arguments) => spec::run(&arguments),
        Verb::Mutants(arguments) => mutants::run(&arguments),
        Verb::Fuzz(arguments) => fuzz::run(&arguments),
        Verb::Kubernetes(arguments) => kubernetes::run(&arguments),
        Verb::Pods(arguments) => pods::run(&arguments),
        Verb::Robustness(arguments) => robustness::run(&arguments),
        Verb::Soak(arguments) => soak::run(&arguments),
        Verb::SoakApp(arguments) => soak::app::run(&arguments),
        Verb::Package(arguments) => package::run(&arguments),
        Verb::Crates(arguments) => crates::run(&arguments),
        Verb::Portability(arguments) => portability::run(&arguments),
    }
}
