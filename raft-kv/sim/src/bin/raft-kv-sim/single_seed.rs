//! Runs a single seed and prints its details.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use raft_kv_sim::{Mark, Record, Report, html, shrink, trace_json, trace_tla};

use crate::arguments::{Arguments, simulate};

/// The maximum number of runs for shrinking.
const SHRINK_RUNS: usize = 400;

/// Runs a seed. Returns whether it succeeded.
pub(crate) fn run_seed(arguments: &Arguments, seed: u64) -> Result<bool, String> {
    let setup = arguments.setup(seed);
    let whole = arguments.trace.is_some() || arguments.html.is_some() || arguments.tla.is_some();
    let mut report = simulate(&setup, whole);

    println!(
        "seed {seed}: {} nodes, {} clients, {} of them for more than single keys, faults: {}",
        setup.nodes,
        setup.clients(),
        setup.coordination.clients(),
        setup.faults
    );
    println!(
        "{:.1} s of virtual time, {} operations acknowledged, {} entries committed, {} elections",
        report.ended.as_secs_f64(),
        report.acknowledged,
        report.committed,
        report.elections
    );
    println!("{} records, hash {:016x}", report.steps, report.hash);

    let marks: Vec<String> = Mark::ALL
        .into_iter()
        .filter(|mark| report.marks.count(*mark) > 0)
        .map(|mark| format!("{mark:?} {}", report.marks.count(mark)))
        .collect();
    println!("marks: {}", marks.join(", "));
    if let Some(what) = &report.inconclusive {
        println!("inconclusive: {what}");
    }

    let has_passed = report.violation.is_none();
    if !has_passed && arguments.shrink {
        println!("\nlooking for a smaller run…");
        report = shrink(report, SHRINK_RUNS, |setup| simulate(setup, false));
        // The attempts had no complete trace.
        if whole {
            report = simulate(&report.setup, true);
        }

        let setup = &report.setup;
        println!(
            "{} nodes, {} clients, {:.3} s, faults: {}, {} of them at moments",
            setup.nodes,
            setup.clients(),
            setup.horizon.as_secs_f64(),
            setup.faults,
            report.occurrences.len()
        );
    }

    print_failure(&report, arguments.last);

    if let Some(file) = &arguments.trace {
        write_to(file, |out| trace_json::write(&report.records, out))?;
    }
    if let Some(file) = &arguments.html {
        write_to(file, |out| out.write_all(html::page(&report).as_bytes()))?;
    }
    if let Some(file) = &arguments.tla {
        write_to(file, |out| trace_tla::write(&report.records, out))?;
    }

    Ok(has_passed)
}

/// Prints the violation of a run, if there is one.
pub(crate) fn print_failure(report: &Report, last: usize) {
    let Some(violation) = &report.violation else {
        return;
    };

    let seed = report.setup.seed;
    if last > 0 {
        println!("\nthe last events:");
        let skipped = report.records.len().saturating_sub(last);
        for record in report.records.iter().skip(skipped) {
            println!("{}", format_record(record));
        }
    }

    println!("\nseed {seed} violates {violation}");
    println!("replay: {}", report.setup.command());
}

/// Formats a trace record.
fn format_record(record: &Record) -> String {
    let node = record
        .node
        .map_or_else(|| "  -".into(), |node| format!("n{node:2}"));
    let what = format!("{:?}", record.what);
    let short: String = what.chars().take(200).collect();
    format!("{:>11.6} {node} {short}", record.at.as_secs_f64())
}

fn write_to(
    file: &Path,
    write: impl FnOnce(&mut BufWriter<File>) -> std::io::Result<()>,
) -> Result<(), String> {
    let failed = |error| format!("{}: {error}", file.display());
    let mut out = BufWriter::new(File::create(file).map_err(failed)?);
    write(&mut out).and_then(|()| out.flush()).map_err(failed)?;
    println!("wrote {}", file.display());
    Ok(())
}
