//! Collects the samples of all rounds, and prints their medians as a Markdown table.

use std::fmt::{self, Display, Formatter};

use hdrhistogram::Histogram;

use crate::cluster::Side;

/// The results of one measurement, by column.
pub(crate) type Sample = Vec<(&'static str, f64)>;

/// The columns for latencies in microseconds.
pub(crate) fn quantiles(latencies: &Histogram<u64>) -> Sample {
    let quantiles = [("p50 µs", 0.5), ("p99 µs", 0.99), ("p99.9 µs", 0.999)];
    let column = |(name, quantile)| (name, latencies.value_at_quantile(quantile) as f64);
    quantiles.map(column).into()
}

/// Rows and columns are in the order of their first sample.
#[derive(Default)]
pub(crate) struct Table {
    columns: Vec<&'static str>,
    rows: Vec<Row>,
}

struct Row {
    name: String,
    /// The samples of raft-kv, and those of the other side.
    sides: [Vec<Sample>; 2],
}

impl Table {
    /// Adds a sample, and prints it as progress.
    pub(crate) fn add(&mut self, name: &str, side: Side, sample: Sample) {
        let mut progress = format!("  {name}, {side:?}");
        for &(column, value) in &sample {
            progress += &format!("; {column}: {}", short(value));
            if !self.columns.contains(&column) {
                self.columns.push(column);
            }
        }
        eprintln!("{progress}");
        let known = self.rows.iter().position(|row| row.name == name);
        let row = known.unwrap_or_else(|| {
            let name = name.to_owned();
            let sides = Default::default();
            self.rows.push(Row { name, sides });
            self.rows.len() - 1
        });
        self.rows[row].sides[usize::from(side != Side::RaftKv)].push(sample);
    }
}

impl Row {
    /// The values of a column in all rounds, for each side.
    fn values(&self, column: &str) -> [Vec<f64>; 2] {
        self.sides.each_ref().map(|samples| {
            let cells = samples.iter().flatten().filter(|(name, _)| *name == column);
            cells.map(|(_, value)| *value).collect()
        })
    }

    /// The ratio of the medians, then the lowest and the highest ratio within a round.
    fn ratio(&self, column: &str) -> Option<String> {
        let [ours, theirs] = self.values(column);
        let rounds = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs);
        let least = short(rounds.clone().reduce(f64::min)?);
        let most = short(rounds.reduce(f64::max)?);
        let ratio = short(median(ours)? / median(theirs)?);
        Some(format!("{ratio} ({least}–{most})"))
    }
}

impl Display for Table {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        writeln!(out, "| | ratio | {} |", self.columns.join(" | "))?;
        writeln!(out, "|{}", " --- |".repeat(self.columns.len() + 2))?;
        for row in &self.rows {
            let ratio = self.columns.first().and_then(|first| row.ratio(first));
            write!(out, "| {} | {} |", row.name, ratio.unwrap_or_default())?;
            for column in &self.columns {
                let medians = row.values(column).into_iter().filter_map(median);
                let medians: Vec<String> = medians.map(short).collect();
                write!(out, " {} |", medians.join(" / "))?;
            }
            writeln!(out)?;
        }
        Ok(())
    }
}

/// For an even number of values, the median is the mean of the middle two.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let upper = values.get(values.len() / 2)?;
    Some((upper + values[(values.len() - 1) / 2]) / 2.0)
}

/// Formats a number with at least three digits.
fn short(value: f64) -> String {
    match value {
        0.0 | 100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_compares_medians_and_its_range_compares_rounds() {
        let mut table = Table::default();
        for (ours, theirs) in [(10.0, 10.0), (30.0, 5.0), (20.0, 10.0)] {
            table.add("put", Side::RaftKv, vec![("x", ours)]);
            table.add("put", Side::Etcd, vec![("x", theirs)]);
        }
        table.add("sync", Side::RaftKv, vec![("x", 1.0), ("y", 400.0)]);
        table.add("sync", Side::RaftKv, vec![("x", 4.0), ("y", 400.0)]);
        assert_eq!(
            table.to_string(),
            "| | ratio | x | y |\n| --- | --- | --- | --- |\n\
             | put | 2.00 (1.00–6.00) | 20.0 / 10.0 |  |\n| sync |  | 2.50 | 400 |\n"
        );
    }
}
