//! Counts the rows in which raft-kv is twice as fast as etcd, and those in which etcd is ahead.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use super::WALL_TIME;
use crate::clients::generators::SERVER_CPU_TIME;
use crate::cluster::Side;
use crate::table::Table;

/// The share of etcd's wall time or CPU time that a row should reach.
const GOAL: f64 = 0.5;

/// The comparison of all rows with etcd. A row that has failed in any turn reaches nothing.
pub(super) struct Summary<'a> {
    /// The rows that have not failed, the worst first.
    compared: Vec<Ratios<'a>>,
    failed: &'a BTreeSet<String>,
}

/// The medians of raft-kv ÷ etcd in a row.
struct Ratios<'a> {
    row: &'a str,
    wall: f64,
    cpu: f64,
}

impl Ratios<'_> {
    fn better(&self) -> f64 {
        self.wall.min(self.cpu)
    }
}

impl<'a> Summary<'a> {
    /// Returns `None` if etcd was not measured.
    pub(super) fn new(
        table: &Table,
        rows: impl Iterator<Item = &'a str>,
        failed: &'a BTreeSet<String>,
    ) -> Option<Self> {
        let mut compared = Vec::new();
        for row in rows.filter(|row| !failed.contains(*row)) {
            let ratio = |column| table.median_ratio(row, Side::RaftKv, Side::Etcd, column);
            compared.push(Ratios {
                row,
                wall: ratio(WALL_TIME)?,
                cpu: ratio(SERVER_CPU_TIME)?,
            });
        }

        compared.sort_by(|a, b| b.better().total_cmp(&a.better()));
        Some(Summary { compared, failed })
    }

    /// The rows in which both ratios are above a limit.
    fn above(&self, limit: f64) -> &[Ratios<'a>] {
        let count = self
            .compared
            .partition_point(|ratios| ratios.better() > limit);
        &self.compared[..count]
    }
}

impl Display for Summary<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let missed = self.above(GOAL);
        if !missed.is_empty() || !self.failed.is_empty() {
            writeln!(
                out,
                "| above half of etcd's times | wall ratio | CPU ratio |"
            )?;
            writeln!(out, "| --- | --- | --- |")?;
            for row in self.failed {
                writeln!(out, "| {row} | failed | failed |")?;
            }
            for Ratios { row, wall, cpu } in missed {
                writeln!(out, "| {row} | {wall:.2} | {cpu:.2} |")?;
            }
            writeln!(out)?;
        }

        let all = self.compared.len() + self.failed.len();
        let reached = self.compared.len() - missed.len();
        let behind = self.above(1.0).len();
        writeln!(
            out,
            "Rows that reach half of etcd's wall time or CPU time: {reached} of {all}"
        )?;
        write!(out, "Rows in which etcd is ahead in both: {behind}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_better_ratio_decides_and_a_failed_row_reaches_nothing() {
        let rows = [
            ("half", 5.0, 30.0),
            ("close", 20.0, 10.0),
            ("behind", 11.0, 12.0),
            ("broken", 1.0, 1.0),
        ];
        let mut table = Table::default();
        for (row, wall, cpu) in rows {
            let sample = |wall, cpu| vec![(WALL_TIME, wall), (SERVER_CPU_TIME, cpu)];
            table.add(row, Side::RaftKv, sample(wall, cpu));
            table.add(row, Side::Etcd, sample(10.0, 10.0));
        }

        let failed = BTreeSet::from(["broken".to_owned()]);
        let summary = Summary::new(&table, rows.iter().map(|(row, ..)| *row), &failed);
        assert_eq!(
            summary.unwrap().to_string(),
            "| above half of etcd's times | wall ratio | CPU ratio |\n\
             | --- | --- | --- |\n\
             | broken | failed | failed |\n\
             | behind | 1.10 | 1.20 |\n\
             | close | 2.00 | 1.00 |\n\
             \n\
             Rows that reach half of etcd's wall time or CPU time: 1 of 4\n\
             Rows in which etcd is ahead in both: 1"
        );
    }
}
