//! Decides from the metrics of a node whether it raises a false alarm.
//!
//! The alarms are those of `docs/alerts.yml`. This check leaves out the alarms about elections,
//! latencies and use of limits, which faults and a busy machine rightly raise, and the alarms that
//! need days.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use xtask_testing::http::Http;

/// The alarms that no event of a run justifies.
const NEVER_EXPECTED_ALARMS: [&str; 3] = [
    "raft_kv_diverged_members",
    "raft_kv_budget_shortages_total",
    r#"raft_kv_task_failures_total{task="files"}"#,
];

/// The alarms that only corruption of the node's own files justifies.
const CORRUPTION_ALARMS: [&str; 8] = [
    "raft_kv_repaired",
    "raft_kv_repairs_total",
    "raft_kv_damaged_files",
    "raft_kv_entries_lost",
    r#"raft_kv_task_failures_total{task="check"}"#,
    r#"raft_kv_task_failures_total{task="receive"}"#,
    r#"raft_kv_task_failures_total{task="snapshot"}"#,
    r#"raft_kv_task_failures_total{task="state"}"#,
];

/// The alarm that only mixed releases, or corruption of the node's own state, justify.
pub(super) const NOT_COMPARABLE: &str = "raft_kv_state_not_comparable";

/// The alarms that an event or a busy machine may raise, but that must clear again.
const TEMPORARY_ALARMS: [&str; 4] = [
    NOT_COMPARABLE,
    "raft_kv_certificates_failed",
    "raft_kv_disk_hanging_seconds",
    "raft_kv_task_failing",
];

/// The metrics of a node that are whole numbers, by name with labels.
pub(super) struct Metrics(BTreeMap<String, u64>);

/// Whether the run has corrupted the files of a process, and whether they are repaired.
pub(super) enum InjectedCorruption {
    None,
    Unrepaired,
    /// The metrics after the last repair. Counters keep their values.
    Repaired(Metrics),
}

/// Which releases the members run.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Releases {
    #[default]
    Equal,
    Mixed,
}

impl Metrics {
    pub(super) fn fetch(port: u16, tls_dir: &Path) -> Result<Metrics> {
        let response = Http::mutual_tls(&format!("127.0.0.1:{port}"), tls_dir)?.get("/metrics")?;
        Ok(Metrics::parse(str::from_utf8(&response.success()?)?))
    }

    fn parse(text: &str) -> Metrics {
        let lines = text.lines().filter(|line| line.starts_with("raft_kv_"));
        let series = lines.filter_map(|line| {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        });
        Metrics(series.collect())
    }

    /// The value of a series, or the sum over all labels. Fails if there is no such metric, so that
    /// a new name cannot turn a check off.
    pub(super) fn sum(&self, name: &str) -> Result<u64> {
        let labelled = format!("{name}{{");
        let series = self
            .0
            .iter()
            .filter(|(series, _)| *series == name || series.starts_with(&labelled));
        let values: Vec<u64> = series.map(|(_, value)| *value).collect();

        ensure!(!values.is_empty(), "there is no metric {name}");
        Ok(values.iter().sum())
    }

    pub(super) fn ensure_zero(&self, name: &str) -> Result<()> {
        let value = self.sum(name)?;
        ensure!(value == 0, "{name} is {value}");
        Ok(())
    }

    pub(super) fn check_alarms_ended(&self) -> Result<()> {
        TEMPORARY_ALARMS
            .iter()
            .try_for_each(|name| self.ensure_zero(name))
    }

    /// Fails if there is an alarm that neither the injected corruption nor mixed releases explain.
    pub(super) fn check_alarms(
        &self,
        corruption: &InjectedCorruption,
        releases: Releases,
    ) -> Result<()> {
        for name in NEVER_EXPECTED_ALARMS {
            self.ensure_zero(name)?;
        }

        if releases == Releases::Equal && !matches!(corruption, InjectedCorruption::Unrepaired) {
            self.ensure_zero(NOT_COMPARABLE)?;
        }

        for name in CORRUPTION_ALARMS {
            match corruption {
                InjectedCorruption::None => self.ensure_zero(name)?,
                InjectedCorruption::Unrepaired => {}
                InjectedCorruption::Repaired(earlier) => {
                    let before = earlier.sum(name)?;
                    let now = self.sum(name)?;
                    ensure!(
                        now <= before,
                        "{name} has risen from {before} to {now} since the last repair"
                    );
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Releases::{Equal, Mixed};
    use super::*;

    /// Returns metrics in which all alarms are 0, except the one in `line`.
    fn metrics(line: &str) -> Metrics {
        let names = [
            &NEVER_EXPECTED_ALARMS[..],
            &CORRUPTION_ALARMS,
            &TEMPORARY_ALARMS,
        ]
        .concat();
        Metrics::parse(&format!("{} 0\n{line}", names.join(" 0\n")))
    }

    #[test]
    fn repair_without_injected_corruption_is_a_false_alarm() {
        let repairs = |count| metrics(&format!("raft_kv_repairs_total{{kind=\"data\"}} {count}"));
        assert!(
            repairs(0)
                .check_alarms(&InjectedCorruption::None, Equal)
                .is_ok()
        );
        assert!(
            repairs(1)
                .check_alarms(&InjectedCorruption::None, Equal)
                .is_err()
        );
        assert!(
            repairs(1)
                .check_alarms(&InjectedCorruption::Unrepaired, Equal)
                .is_ok()
        );

        let repaired = InjectedCorruption::Repaired(repairs(1));
        assert!(repairs(1).check_alarms(&repaired, Equal).is_ok());
        assert!(repairs(2).check_alarms(&repaired, Equal).is_err());
    }

    #[test]
    fn injected_corruption_does_not_excuse_replica_divergence() {
        let diverged = metrics("raft_kv_diverged_members 1");
        assert!(
            diverged
                .check_alarms(&InjectedCorruption::Unrepaired, Equal)
                .is_err()
        );
    }

    #[test]
    fn state_not_comparable_alarm_is_allowed_only_during_an_upgrade_or_repair() {
        let alarm = metrics("raft_kv_state_not_comparable 1");
        assert!(
            alarm
                .check_alarms(&InjectedCorruption::None, Equal)
                .is_err()
        );
        assert!(alarm.check_alarms(&InjectedCorruption::None, Mixed).is_ok());
        assert!(
            alarm
                .check_alarms(&InjectedCorruption::Unrepaired, Equal)
                .is_ok()
        );

        assert!(alarm.check_alarms_ended().is_err());
        assert!(metrics("").check_alarms_ended().is_ok());
    }

    #[test]
    fn a_missing_metric_is_a_failure() {
        assert!(
            Metrics::parse("")
                .check_alarms(&InjectedCorruption::None, Equal)
                .is_err()
        );
    }
}
