//! Measures the wall time and the servers' CPU time of each feature that raft-kv shares with etcd.
//!
//! Many rows change the data, so each turn starts each scenario on new clusters. For each step, the
//! sides take turns, and the first side changes. Meanwhile the others get no requests.

mod options;
mod participant;
mod scenario;
mod suites;
mod summary;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};

pub(crate) use self::options::WideOptions;
use self::participant::Participant;
use self::scenario::{Scenario, Step};
use self::summary::Summary;
use crate::cluster::Side;
use crate::run::Run;
use crate::table::{Sample, Table};

const WALL_TIME: &str = "wall µs/op";

/// Measures all turns of the selected rows, and puts their summary below the table.
///
/// # Errors
/// If a cluster does not start, or a row has failed. After a failed row, all rows that do not need
/// it are still measured.
pub(crate) async fn measure(run: &Run, table: &mut Table) -> Result<()> {
    let scenarios = run.wide.selected_scenarios();
    let mut failed = BTreeSet::new();
    for turn in 0..run.turns {
        for scenario in &scenarios {
            play(run, scenario, turn, table, &mut failed).await?;
        }
        eprintln!("Wide: turn {} of {} is done", turn + 1, run.turns);
    }

    let rows = scenarios.iter().flat_map(Scenario::rows);
    if let Some(summary) = Summary::new(table, rows, &failed) {
        table.set_summary(summary.to_string());
    }
    ensure!(failed.is_empty(), "some rows have failed; see above");
    Ok(())
}

/// Runs the steps of a scenario on new clusters, and adds the rows that fail to `failed`.
async fn play(
    run: &Run,
    scenario: &Scenario,
    turn: u32,
    table: &mut Table,
    failed: &mut BTreeSet<String>,
) -> Result<()> {
    let mut participants = BTreeMap::new();
    for side in run.sides(turn) {
        participants.insert(side, Participant::start(run, side, scenario).await?);
    }

    for (position, step) in scenario.steps.iter().enumerate() {
        let sides = run.sides(turn + position as u32);
        match perform_on_all(step, sides, &mut participants).await {
            Ok(samples) => {
                let Some(row) = &step.row else { continue };
                for (side, sample) in samples {
                    table.add(row, side, sample);
                }
            }
            Err(error) if step.is_needed => {
                eprintln!("error: {error:#}\nThe later rows on these clusters fail too.");
                let rest = &scenario.steps[position..];
                failed.extend(rest.iter().filter_map(|step| step.row.clone()));
                break;
            }
            Err(error) => {
                eprintln!("error: {error:#}");
                failed.extend(step.row.clone());
            }
        }
    }
    Ok(())
}

/// Returns the samples of all sides or of none, because a ratio needs both of the same turn.
async fn perform_on_all(
    step: &Step,
    sides: Vec<Side>,
    participants: &mut BTreeMap<Side, Participant<'_>>,
) -> Result<Vec<(Side, Sample)>> {
    let mut samples = Vec::new();
    for side in sides {
        let participant = participants.get_mut(&side).expect("it was started");
        let sample = participant.perform(&step.action).await;
        samples.push((side, sample.with_context(|| format!("{step}, {side}"))?));
    }
    Ok(samples)
}
