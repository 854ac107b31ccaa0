//! The options of the part "wide", which select its rows and scale their sizes.

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use super::scenario::Scenario;
use super::suites::{Scale, Suite};

/// The selection of rows, and their sizes.
#[derive(Args, Clone)]
#[command(next_help_heading = "Options of the part \"wide\"")]
pub(crate) struct WideOptions {
    /// Suites to measure, separated by commas [default: all]
    #[arg(long, value_delimiter = ',', value_enum)]
    #[arg(default_values_t = Suite::value_variants().to_vec(), hide_default_value = true)]
    suites: Vec<Suite>,
    /// Measure only the rows whose names contain this text; can be repeated [default: all]
    #[arg(long = "row", value_name = "TEXT")]
    rows: Vec<String>,
    /// Multiply the numbers of keys, revisions, leases, watches and roles by this factor
    #[arg(long, value_name = "FACTOR", default_value = "1", value_parser = factor)]
    scale: f64,
    /// Multiply the sizes of values by this factor
    #[arg(long, value_name = "FACTOR", default_value = "1", value_parser = factor)]
    value_scale: f64,
}

fn factor(text: &str) -> Result<f64> {
    let factor = text.parse()?;
    ensure!(
        (0.01..=100.0).contains(&factor),
        "choose a factor from 0.01 to 100"
    );
    Ok(factor)
}

impl WideOptions {
    /// Fails if a text of `--row` selects nothing.
    pub(crate) fn check(&self) -> Result<()> {
        let scenarios = self.selected_scenarios();
        for text in &self.rows {
            let mut rows = scenarios.iter().flat_map(Scenario::rows);
            ensure!(
                rows.any(|row| row.contains(text)),
                "no row of the chosen suites contains {text:?}"
            );
        }
        Ok(())
    }

    /// The scenarios with selected rows, without the steps that these rows do not need.
    pub(super) fn selected_scenarios(&self) -> Vec<Scenario> {
        let scale = Scale {
            counts: self.scale,
            values: self.value_scale,
        };
        let is_selected =
            |row: &str| self.rows.is_empty() || self.rows.iter().any(|text| row.contains(text));

        let suites = Suite::value_variants().iter();
        suites
            .filter(|suite| self.suites.contains(suite))
            .flat_map(|suite| suite.scenarios(scale))
            .filter_map(|scenario| scenario.select(is_selected))
            .collect()
    }
}
