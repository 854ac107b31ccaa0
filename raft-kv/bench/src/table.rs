//! Collects the samples of all turns, and prints them as a Markdown table.
//!
//! Each case has a row for each side, and a row of ratios for each pair of sides. A cell has the
//! median and the quartiles. A ratio compares samples of the same turn, because the speed of a
//! machine changes less within a turn than between turns.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use hdrhistogram::Histogram;

use crate::cluster::Side;

/// The columns that say how far a measurement can be trusted. Their ratios would mean nothing.
const WITHOUT_RATIO: [&str; 4] = [
    "errors",
    "other cores",
    "machine stops/s",
    "longest stop µs",
];

/// The results of one measurement, by column.
pub(crate) type Sample = Vec<(&'static str, f64)>;

/// The columns for latencies in microseconds.
pub(crate) fn quantiles(latencies: &Histogram<u64>) -> Sample {
    let quantiles = [("p50 µs", 0.5), ("p99 µs", 0.99), ("p99.9 µs", 0.999)];
    let column = |(name, quantile)| (name, latencies.value_at_quantile(quantile) as f64);
    quantiles.map(column).into()
}

/// A table of results. Cases and columns are in the order of their first sample.
#[derive(Default)]
pub(crate) struct Table {
    columns: Vec<&'static str>,
    cases: Vec<Case>,
    /// A text below the table.
    summary: Option<String>,
}

struct Case {
    name: String,
    samples: BTreeMap<Side, Vec<Sample>>,
}

impl Table {
    /// Adds a sample, and prints it as progress.
    pub(crate) fn add(&mut self, name: &str, side: Side, sample: Sample) {
        let mut progress = format!("  {name}, {side}");
        for &(column, value) in &sample {
            progress += &format!("; {column}: {}", format_number(value));
            if !self.columns.contains(&column) {
                self.columns.push(column);
            }
        }
        eprintln!("{progress}");

        let existing = self.cases.iter().position(|case| case.name == name);
        let position = existing.unwrap_or_else(|| {
            self.cases.push(Case {
                name: name.to_owned(),
                samples: BTreeMap::new(),
            });
            self.cases.len() - 1
        });
        self.cases[position]
            .samples
            .entry(side)
            .or_default()
            .push(sample);
    }

    /// The median of a cell, if it was measured.
    pub(crate) fn median(&self, name: &str, side: Side, column: &str) -> Option<f64> {
        let case = self.cases.iter().find(|case| case.name == name)?;
        let [_, median, _] = quartiles(case.values(side, column))?;
        Some(median)
    }

    /// The median of the ratios `side ÷ other` in a column, if both sides were measured.
    pub(crate) fn median_ratio(
        &self,
        name: &str,
        side: Side,
        other: Side,
        column: &str,
    ) -> Option<f64> {
        let case = self.cases.iter().find(|case| case.name == name)?;
        let [_, median, _] = quartiles(case.ratios(side, other, column))?;
        Some(median)
    }

    /// Sets the text below the table.
    pub(crate) fn set_summary(&mut self, summary: String) {
        self.summary = Some(summary);
    }

    fn write_row(
        &self,
        out: &mut Formatter<'_>,
        name: &str,
        label: &str,
        values: impl Fn(&str) -> Vec<f64>,
    ) -> fmt::Result {
        write!(out, "| {name} | {label} |")?;
        for column in &self.columns {
            write!(out, " {} |", cell(values(column)))?;
        }
        writeln!(out)
    }
}

impl Case {
    /// The values of a column in all turns.
    fn values(&self, side: Side, column: &str) -> Vec<f64> {
        let cells = self.samples.get(&side).into_iter().flatten().flatten();
        cells
            .filter(|(name, _)| *name == column)
            .map(|(_, value)| *value)
            .collect()
    }

    /// The ratios of a column in all turns.
    fn ratios(&self, side: Side, other: Side, column: &str) -> Vec<f64> {
        if WITHOUT_RATIO.contains(&column) {
            return Vec::new();
        }

        let pairs = self
            .values(side, column)
            .into_iter()
            .zip(self.values(other, column));
        let ratios = pairs.map(|(value, other)| value / other);
        ratios.filter(|ratio| ratio.is_finite()).collect()
    }
}

impl Display for Table {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        writeln!(out, "| | side | {} |", self.columns.join(" | "))?;
        writeln!(out, "|{}", " --- |".repeat(self.columns.len() + 2))?;

        for case in &self.cases {
            let sides: Vec<Side> = case.samples.keys().copied().collect();
            for (number, &side) in sides.iter().enumerate() {
                let name = if number == 0 { &case.name } else { "" };
                self.write_row(out, name, &side.to_string(), |column| {
                    case.values(side, column)
                })?;
            }

            for (number, &side) in sides.iter().enumerate() {
                for &other in &sides[number + 1..] {
                    let label = format!("{side} ÷ {other}");
                    self.write_row(out, "", &label, |column| case.ratios(side, other, column))?;
                }
            }
        }

        if let Some(summary) = &self.summary {
            write!(out, "\n{summary}")?;
        }
        Ok(())
    }
}

fn cell(values: Vec<f64>) -> String {
    match quartiles(values).map(|values| values.map(format_number)) {
        None => String::new(),
        Some([lower, median, upper]) if lower == upper => median,
        Some([lower, median, upper]) => format!("{median} ({lower}–{upper})"),
    }
}

/// The lower quartile, the median and the upper quartile. Between two values, it interpolates.
fn quartiles(mut values: Vec<f64>) -> Option<[f64; 3]> {
    values.sort_by(f64::total_cmp);
    let last = values.len().checked_sub(1)?;

    Some([0.25, 0.5, 0.75].map(|share| {
        let position = share * last as f64;
        let below = values[position.floor() as usize];
        let above = values[position.ceil() as usize];
        below + (above - below) * position.fract()
    }))
}

/// Formats a number with about three digits, or with all digits before the point.
fn format_number(value: f64) -> String {
    match value {
        0.0 | 100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        1.0.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_compares_samples_of_the_same_turn() {
        let mut table = Table::default();
        for (ours, theirs) in [(10.0, 10.0), (30.0, 5.0), (20.0, 5.0)] {
            table.add("put", Side::Etcd, vec![("x", theirs), ("errors", 1.0)]);
            table.add("put", Side::RaftKv, vec![("x", ours), ("errors", 0.0)]);
        }
        table.add("sync", Side::Limit, vec![("x", 1.0)]);
        table.add("sync", Side::Limit, vec![("x", 5.0)]);

        assert_eq!(
            table.to_string(),
            "| | side | x | errors |\n\
             | --- | --- | --- | --- |\n\
             | put | raft-kv | 20.0 (15.0–25.0) | 0 |\n\
             |  | etcd | 5.00 (5.00–7.50) | 1.00 |\n\
             |  | raft-kv ÷ etcd | 4.00 (2.50–5.00) |  |\n\
             | sync | limit | 3.00 (2.00–4.00) |  |\n"
        );
    }
}
