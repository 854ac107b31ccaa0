//! `cargo xtask test`: runs tests, also those that `cargo test` leaves out.
//!
//! `cargo test -p CRATE` chooses the features of that crate alone, and so compiles much again. This
//! command compiles what `cargo test` compiles, and then chooses among the binaries.

mod ignore_marks;
mod test_binary;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;

pub(crate) use self::ignore_marks::Tier;
pub(crate) use self::test_binary::{Options, Test, TestBinary};
use crate::cargo::{self, Binaries};
use crate::checks::{all_pass, needs};

/// The time after which a test binary counts as hanging: several times what the slowest one takes.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(30);

/// Run the tests of one crate or of all, including the slow ones
///
/// Use the build of `cargo test`, and run the tests about time one by one. Leave the examples in
/// the documentation to `cargo test --doc`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  cargo xtask test -p raft-log
  cargo xtask test -p raft-kv failing_disk::
  cargo xtask test -p xtask partition::        # real clusters under faults")]
pub struct Arguments {
    /// Test only this crate
    #[arg(short, long, value_name = "CRATE")]
    package: Option<String>,
    /// Run only the tests whose names contain one of these texts
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Run only the tests that `cargo test` runs
    #[arg(long)]
    quick: bool,
}

/// Runs the selected tests.
///
/// # Errors
/// A test fails or cannot run, or none is selected.
pub fn run(arguments: &Arguments) -> Result<()> {
    let filters = &arguments.filters;
    ensure!(
        !filters.iter().any(|filter| filter.starts_with('-')),
        "this command passes no options to the tests; to see their output, set RUST_TEST_NOCAPTURE=1"
    );

    let binaries = match &arguments.package {
        Some(package) => TestBinary::of_package(package)?,
        None => TestBinary::all(&[])?,
    };

    let is_wanted = |test: &Test| {
        let is_named =
            filters.is_empty() || filters.iter().any(|filter| test.name.contains(filter));
        is_named && (!arguments.quick || test.mark.tier == Tier::Quick)
    };
    let result = run_selected(&binaries, is_wanted, &Options::default());

    let not_run = needs::take_skipped();
    print!("{}", needs::summary(not_run.iter()));
    result?;
    ensure!(not_run.is_empty(), "some tests could not run; see above");
    Ok(())
}

/// Runs some tests for `cargo xtask ci`.
pub(crate) fn ci(binaries: &[TestBinary], is_wanted: impl Fn(&Test) -> bool) -> Result<()> {
    let options = Options {
        timeout: Some(TIMEOUT),
        ..Options::default()
    };
    run_selected(binaries, is_wanted, &options)
}

/// Runs some tests of each binary, also after a failure.
pub(crate) fn run_selected(
    binaries: &[TestBinary],
    is_wanted: impl Fn(&Test) -> bool,
    options: &Options,
) -> Result<()> {
    let mut results = Vec::new();
    for binary in binaries {
        let mut tests = binary.tests()?;
        tests.retain(&is_wanted);
        if !tests.is_empty() {
            results.push(binary.run(&tests, options));
        }
    }

    ensure!(!results.is_empty(), "no test matches");
    all_pass(results)
}

/// Builds `raft-kv` and `raft-cli` as `cargo test` does, with all features. They get a folder of
/// their own, because `cargo xtask cluster` puts others where cargo has put these.
///
/// # Errors
/// If the build fails.
pub fn binaries() -> Result<Binaries> {
    let build = ["test", "--no-run", "--quiet"];
    let mut build = cargo::command(&build);
    let built = Binaries::built_by(build.args(["--test=raft-kv", "--test=raft-cli"]))?;

    let folder = built.server.parent().context("a program has no folder")?;
    built.kept_in(&folder.join("tested"))
}
