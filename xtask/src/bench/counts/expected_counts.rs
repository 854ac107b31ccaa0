//! The file with the expected counts, and the comparison with it.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, bail, ensure};

/// How far a count may rise.
pub(super) const LIMIT_PERCENT: f64 = 3.0;
/// How many times as high a count may be in a grown store.
const GROWTH_MAX: f64 = 2.0;
pub(super) const RENEW_HINT: &str = "renew the file with `cargo xtask bench counts --write`";

const NAMES: [&str; 3] = ["instructions", "allocations", "system calls"];
const HEADER: &str = "\
# What one operation costs on three nodes together. See docs/reference/performance.md.
# Written by `cargo xtask bench counts --write`.";

/// The counts of one operation, in the order of [`NAMES`].
pub(super) type Counts = [f64; 3];

#[derive(Debug, Default, PartialEq)]
pub(super) struct ExpectedCounts {
    /// What the counts depend on besides our code, as lines of the form `name: version`.
    pub tools: Vec<String>,
    pub loads: BTreeMap<String, Counts>,
}

impl ExpectedCounts {
    pub(super) fn parse(text: &str) -> Result<ExpectedCounts> {
        let mut figures = ExpectedCounts::default();
        for line in text.lines() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            if line.contains(':') {
                figures.tools.push(line.to_owned());
            } else {
                let (load, counts) = parse_row(line).with_context(|| format!("in `{line}`"))?;
                figures.loads.insert(load.to_owned(), counts);
            }
        }
        Ok(figures)
    }

    /// Fails unless counts from these tools can be compared with the figures.
    pub(super) fn check_tools(&self, tools: &[String]) -> Result<()> {
        ensure!(
            self.tools == tools,
            "the figures cannot be compared, because they are from other tools\n  \
             in the file: {}\n  installed:   {}\n{RENEW_HINT}, before you change any code",
            self.tools.join(", "),
            tools.join(", ")
        );
        Ok(())
    }

    /// Describes each count of a load that has risen too far.
    pub(super) fn rises(&self, load: &str, counts: Counts) -> Vec<String> {
        let Some(expected) = self.loads.get(load) else {
            return vec![format!("{load}: the file lacks this load")];
        };

        let mut rises = Vec::new();
        for ((name, &old), new) in NAMES.iter().zip(expected).zip(counts) {
            let rise = change_percent(old, new);
            if rise > LIMIT_PERCENT {
                rises.push(format!(
                    "{load}: {name} rose by {rise:.1} %, from {old:.2} to {new:.2}"
                ));
            }
        }
        rises
    }

    /// How the counts of a load differ from the figures, for the end of its row.
    pub(super) fn changes(&self, load: &str, counts: Counts) -> String {
        let pairs = self.loads.get(load).into_iter().flatten().zip(counts);
        let changes = pairs.map(|(&old, new)| format!("{:+7.1} %", change_percent(old, new)));
        changes.collect()
    }
}

impl fmt::Display for ExpectedCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}\n\n{}\n\n{}", self.tools.join("\n"), heading())?;
        for (load, counts) in &self.loads {
            writeln!(f, "{}", row(load, *counts))?;
        }
        Ok(())
    }
}

/// Describes each count of a load that grows with the store.
pub(super) fn growth(load: &str, usual: Counts, grown: Counts) -> Vec<String> {
    let mut growth = Vec::new();
    for ((name, usual), grown) in NAMES.iter().zip(usual).zip(grown) {
        if grown > GROWTH_MAX * usual {
            growth.push(format!("{load}: {name} grew from {usual:.2} to {grown:.2}"));
        }
    }
    growth
}

pub(super) fn heading() -> String {
    let names = NAMES.map(|name| format!("{name:>14}"));
    format!("{:26}{}", "# load", names.concat())
}

pub(super) fn row(load: &str, [instructions, allocations, system_calls]: Counts) -> String {
    format!("{load:26}{instructions:14.0}{allocations:14.2}{system_calls:14.3}")
}

fn parse_row(line: &str) -> Result<(&str, Counts)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [load, first, second, third] = words[..] else {
        bail!("expected a load and three counts");
    };
    Ok((load, [first.parse()?, second.parse()?, third.parse()?]))
}

fn change_percent(old: f64, new: f64) -> f64 {
    100.0 * (new - old) / old
}

/// The median of each count.
pub(super) fn medians([mut medians, second, third]: [Counts; 3]) -> Counts {
    for ((median, second), third) in medians.iter_mut().zip(second).zip(third) {
        let mut sorted = [*median, second, third];
        sorted.sort_by(f64::total_cmp);
        *median = sorted[1];
    }
    medians
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures() -> ExpectedCounts {
        ExpectedCounts {
            tools: vec!["compiler: rustc 1.95.0".to_owned()],
            loads: [("put".to_owned(), [1000.0, 50.25, 0.625])].into(),
        }
    }

    #[test]
    fn expected_counts_survive_a_round_trip_through_text() {
        assert_eq!(
            ExpectedCounts::parse(&figures().to_string()).unwrap(),
            figures()
        );
    }

    #[test]
    fn parse_error_names_the_malformed_row() {
        for row in ["put 1 2", "put 1 2 many"] {
            let error = ExpectedCounts::parse(row).unwrap_err();
            assert_eq!(error.to_string(), format!("in `{row}`"));
        }
    }

    #[test]
    fn count_fails_only_if_it_rises_beyond_the_limit() {
        assert!(figures().rises("put", [1030.0, 10.0, 0.625]).is_empty());
        assert_eq!(
            figures().rises("put", [1031.0, 10.0, 1.25]),
            [
                "put: instructions rose by 3.1 %, from 1000.00 to 1031.00",
                "put: system calls rose by 100.0 %, from 0.62 to 1.25"
            ]
        );
    }

    #[test]
    fn counter_that_more_than_doubles_in_a_larger_store_is_reported() {
        let growth = growth("put", [10.0, 10.0, 10.0], [20.0, 20.5, 5.0]);
        assert_eq!(growth, ["put: allocations grew from 10.00 to 20.50"]);
    }

    #[test]
    fn workload_missing_from_the_expected_counts_file_is_reported() {
        let rises = figures().rises("get", [1.0; 3]);
        assert_eq!(rises, ["get: the file lacks this load"]);
    }

    #[test]
    fn counts_from_another_compiler_are_not_compared() {
        let check = |version| figures().check_tools(&[format!("compiler: rustc {version}")]);

        check("1.95.0").unwrap();
        assert!(
            check("1.96.0")
                .unwrap_err()
                .to_string()
                .contains(RENEW_HINT)
        );
    }

    #[test]
    fn median_across_runs_is_computed_separately_for_each_counter() {
        let turns = [[2.0, 90.0, 7.0], [1.0, 5.0, 99.0], [30.0, 4.0, 8.0]];
        assert_eq!(medians(turns), [2.0, 5.0, 8.0]);
    }
}
