//! The summary table at the end of `ci`, `long` and `portability`.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Outcome, needs};

/// The headings of [`Outcome::row`].
pub(crate) const HEADINGS: &str = "part          result          elapsed   CPU time";

impl Outcome {
    /// The line of this outcome in the summary table.
    pub(crate) fn row(&self) -> String {
        let verdict = if self.is_ok() {
            "ok"
        } else if self.error.is_some() {
            "FAILED"
        } else {
            "incomplete"
        };
        row(&self.name, verdict, self.elapsed, self.cpu_time)
    }
}

fn row(name: &str, verdict: &str, elapsed: Duration, cpu_time: Option<Duration>) -> String {
    let seconds = |time: Duration| format!("{:.0} s", time.as_secs_f64());
    let elapsed = seconds(elapsed);
    let cpu_time = cpu_time.map(seconds).unwrap_or_default();
    format!("{name:<12}  {verdict:<12}  {elapsed:>9}  {cpu_time:>9}")
}

/// Prints the result and the times of each part. If parts ran at the same time, `elapsed` is less
/// than their sum.
pub(crate) fn print_table(outcomes: &[Outcome], elapsed: Duration) {
    println!("\n{HEADINGS}");
    for outcome in outcomes {
        println!("{}", outcome.row());
    }

    let times = outcomes.iter().filter_map(|outcome| outcome.cpu_time);
    let total = times.reduce(Duration::saturating_add);
    println!("{}", row("total", "", elapsed, total));
}

/// Prints what could not run, and why parts have failed.
///
/// # Errors
/// If a part has failed. The message ends with the call of `cargo xtask COMMAND` that repeats all
/// such parts.
pub(crate) fn conclude(command: &str, outcomes: &[Outcome]) -> Result<()> {
    let not_run = outcomes.iter().flat_map(|outcome| &outcome.not_run);
    print!("{}", needs::summary(not_run));

    let mut failed = Vec::new();
    for Outcome { name, error, .. } in outcomes {
        if let Some(error) = error {
            println!("\n{name} FAILED: {error}");
            failed.push(name.as_str());
        }
    }

    ensure!(
        failed.is_empty(),
        "{} of {} parts failed. To repeat them:\n  cargo xtask {command} --only {}",
        failed.len(),
        outcomes.len(),
        failed.join(",")
    );
    Ok(())
}
