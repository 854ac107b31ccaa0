//! Renders a run as a self-contained HTML page with a space-time diagram, for
//! `cargo xtask sim --seed S --html FILE`.
//!
//! Time goes to the right. Each node has a lane with a bar that shows its role: full for a leader,
//! hatched for a candidate, hollow for a pre-candidate, a line for a follower, nothing while its
//! process is down. Messages are arrows. A lost message ends in a cross, and a duplicate is dotted.
//! Disconnected links are bands over all lanes. A node has its own band while it is paused, or
//! while its disk is slow, stuck or full. Client operations are below the nodes. A violation is
//! marked where it was found. It is also shown at the top, with the command that replays it.
//!
//! The strip at the top shows the whole run. Drag in it to select a part. Point at anything to see
//! all its fields, and click to pin it. For a write, this also highlights its way from step to
//! step. Heartbeats and messages that confirm reads are hidden by default. If there are too many
//! messages to distinguish, some are left out, and the page says so.
//!
//! The address may end in `#step=813` (select a step), `#step=813&span=40` (and show 40
//! milliseconds), `#from=1000&to=2000`, `&heartbeats=1`, `&theme=dark`.

mod compress_trace;
#[cfg(test)]
mod tests;

use crate::run::Report;
use crate::trace_json::{Field, Lines};
use compress_trace::Packer;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("style.css");
/// The page's scripts, in the order of their dependencies.
const SCRIPTS: [&str; 6] = [
    include_str!("model.js"),
    include_str!("theme.js"),
    include_str!("draw.js"),
    include_str!("overview.js"),
    include_str!("panel.js"),
    include_str!("page.js"),
];

/// Returns the page of a run. The run needs a complete trace.
#[must_use]
pub fn page(report: &Report) -> String {
    let title = format!("seed {}", report.setup.seed);
    let mut page = String::new();
    let mut rest = PAGE;

    // Inserted text may contain `{{`, so only the template is searched.
    while let Some((before, after)) = rest.split_once("{{") {
        page.push_str(before);
        let (placeholder, behind) = after.split_once("}}").unwrap_or((after, ""));
        match placeholder {
            "title" => page.push_str(&title),
            "style" => page.push_str(STYLE),
            "data" => page.push_str(&data(report)),
            "script" => SCRIPTS.iter().for_each(|script| page.push_str(script)),
            _ => {}
        }
        rest = behind;
    }

    page.push_str(rest);
    page
}

/// Returns the data for the scripts as JSON. It contains no `<`, because that could end the script
/// element.
fn data(report: &Report) -> String {
    let setup = &report.setup;
    let nanos = |time: crate::Time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let violation = report.violation.as_ref().map(|violation| {
        Field::from([
            ("invariant", violation.invariant.into()),
            ("what", violation.what.clone().into()),
        ])
    });

    let about = Field::from([
        // As text, because JavaScript rounds numbers above 2^53.
        ("seed", setup.seed.to_string().into()),
        ("nodes", setup.nodes.into()),
        ("clients", setup.clients().into()),
        ("faults", setup.faults.to_string().into()),
        ("horizon_ns", nanos(setup.horizon).into()),
        ("latency_ns", nanos(setup.tuning.latency.1).into()),
        ("ended_ns", nanos(report.ended).into()),
        ("acknowledged", report.acknowledged.into()),
        ("committed", report.committed.into()),
        ("elections", report.elections.into()),
        ("hash", format!("{:016x}", report.hash).into()),
        ("command", setup.command().into()),
        ("violation", violation.into()),
        ("inconclusive", report.inconclusive.clone().into()),
        (
            "first_step",
            report
                .records
                .first()
                .map_or(1, |record| record.step)
                .into(),
        ),
    ]);

    let mut lines = Lines::default();
    let mut packer = Packer::default();
    for record in &report.records {
        packer.record(lines.line(record));
    }

    let about = serde_json::to_string(&about).unwrap_or_else(|_| "{}".into());
    packer.finish(&about).replace('<', "\\u003c")
}
