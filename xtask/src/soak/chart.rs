//! Draws the resources of the nodes over time, as an SVG for light and dark pages.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::cluster::{NEVER_REPLACED, NEVER_STOPPED};
use super::resource_growth::{Resource, STORE_RESOURCES, Sample};

const PLOT_WIDTH: f64 = 300.0;
const PLOT_HEIGHT: f64 = 100.0;
/// A line has at most this number of points. Each is the mean of its samples.
const POINTS_MAX: usize = 150;

const STYLE: &str = "\
  .card { fill: #ffffff; stroke: #d0d7de } text { fill: #22262c } .soft { fill: #5c646e }
  path, polyline { fill: none; stroke-linejoin: round } .grid { stroke: #e1e5ea }
  .kept { stroke: #1f5fa8; stroke-width: 2 } .killed { stroke: #c9772b }
  @media (prefers-color-scheme: dark) {
    .card { fill: #15181c; stroke: #2e343b } text { fill: #e3e6ea } .soft { fill: #9da6b0 }
    .grid { stroke: #2e343b } .kept { stroke: #6fb0f5 } .killed { stroke: #d9964f }
  }";

struct Point {
    minute: f64,
    amount: f64,
}

/// Writes the chart to `file`. `caption` is one line of plain text.
pub(super) fn save(file: &Path, samples: &[Sample], caption: &str) -> Result<()> {
    fs::write(file, draw(samples, caption))
        .with_context(|| format!("cannot write {}", file.display()))
}

fn draw(samples: &[Sample], caption: &str) -> String {
    let mut panels = String::new();
    for (number, resource) in STORE_RESOURCES.iter().enumerate() {
        let x = 56 + number % 2 * 368;
        let y = 50 + number / 2 * 172;
        let panel = panel(samples, resource);
        panels += &format!("<g transform=\"translate({x} {y})\">\n{panel}</g>\n");
    }

    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 760 418" font-family="system-ui, -apple-system, Segoe UI, Helvetica, Arial, sans-serif" font-size="12" role="img">
<!-- Made by `cargo xtask soak`. -->
<title>Memory, disk, file descriptors and threads of two nodes over time</title>
<style>
  {STYLE}
</style>
<rect class="card" x="0.5" y="0.5" width="759" height="417" rx="10"/>
{panels}<path class="kept" d="M24 370h24"/><text x="56" y="374">a node that never restarts</text>
<path class="killed" d="M250 370h24"/><text x="282" y="374">a node that is killed and restarted</text>
<text class="soft" x="24" y="398">{caption}</text>
</svg>
"#
    )
}

fn panel(samples: &[Sample], resource: &Resource) -> String {
    let killed = line(samples, NEVER_REPLACED, resource);
    let kept = line(samples, NEVER_STOPPED, resource);
    let highest = killed
        .iter()
        .chain(&kept)
        .map(|point| point.amount)
        .fold(1.0, f64::max);
    let top = (highest / 20.0).ceil() * 20.0;
    let minutes = samples.last().map_or(1.0, minute);
    let x = |minute: f64| minute / minutes * PLOT_WIDTH;
    let y = |amount: f64| (1.0 - amount / top) * PLOT_HEIGHT;

    let name = resource.name;
    let mut elements = vec![format!(
        r#"<text x="-32" y="-18" font-weight="650" font-size="14">{name}</text>"#
    )];
    for amount in [0.0, top / 2.0, top] {
        let y = y(amount);
        elements.push(format!(r#"<path class="grid" d="M0 {y}h{PLOT_WIDTH}"/>"#));
        elements.push(format!(
            r#"<text class="soft" x="-8" y="{y}" dy="4" text-anchor="end">{amount}</text>"#
        ));
    }
    let step = (minutes as usize / 25 + 1) * 5;
    for minute in (0..=minutes as usize).step_by(step) {
        let x = x(minute as f64);
        elements.push(format!(r#"<text class="soft" x="{x:.1}" y="{PLOT_HEIGHT}" dy="17" text-anchor="middle">{minute} min</text>"#));
    }

    for (class, line) in [("killed", killed), ("kept", kept)] {
        let position = |point: &Point| format!("{:.1},{:.1}", x(point.minute), y(point.amount));
        let points = line.iter().map(position).collect::<Vec<_>>().join(" ");
        elements.push(format!(r#"<polyline class="{class}" points="{points}"/>"#));
    }
    elements.join("\n") + "\n"
}

fn line(samples: &[Sample], node: u8, resource: &Resource) -> Vec<Point> {
    let own: Vec<&Sample> = samples
        .iter()
        .filter(|sample| sample.node == node)
        .collect();
    let mean = |group: &[&Sample]| {
        let count = group.len() as f64;
        let amounts = group.iter().map(|sample| (resource.amount)(&sample.usage));
        Point {
            minute: group.iter().copied().map(minute).sum::<f64>() / count,
            amount: amounts.sum::<f64>() / count,
        }
    };
    own.chunks(own.len() / POINTS_MAX + 1).map(mean).collect()
}

fn minute(sample: &Sample) -> f64 {
    sample.at.as_secs_f64() / 60.0
}
