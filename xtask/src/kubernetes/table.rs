//! The results of a run, and the table that shows them.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::api::Metrics;
use super::load::Samples;

/// The results for one store.
pub(super) struct Table {
    rows: Vec<(String, String)>,
    failures: Vec<String>,
}

impl Table {
    pub(super) fn new(store: &str) -> Table {
        Table {
            rows: vec![(String::new(), store.to_owned())],
            failures: Vec::new(),
        }
    }

    pub(super) fn text(&mut self, what: &str, value: impl ToString) {
        self.rows.push((what.to_owned(), value.to_string()));
    }

    pub(super) fn time(&mut self, what: &str, time: Duration) {
        self.text(what, format!("{:.2} s", time.as_secs_f64()));
    }

    /// Adds how long the API server has waited for the store on average, between two readings of
    /// its metrics. Their buckets are too wide for a median.
    pub(super) fn store_latency(&mut self, operation: &str, before: &Metrics, after: &Metrics) {
        let label = format!("operation=\"{operation}\"");
        let [before, after] = [before, after].map(|metrics| metrics.store_requests(&[&label]));
        let mean = (after.0 - before.0).checked_div(after.1 - before.1);
        let what = format!("  {operation} in the store, mean");
        self.text(&what, format!("{} ms", milliseconds(mean.as_ref())));
    }

    /// Adds the median, the 99th percentile and the maximum of each kind of request.
    pub(super) fn latencies(&mut self, samples: &mut Samples) {
        for (what, times) in &mut samples.latencies {
            times.sort();
            let last = times.len().saturating_sub(1);
            let at = |percent: usize| milliseconds(times.get((last * percent).div_ceil(100)));
            let what = format!("  {what}, p50 / p99 / max");
            let values = [50, 99, 100].map(at);
            self.text(&what, format!("{} ms", values.join(" / ")));
        }

        self.text("  requests", samples.latencies.values().flatten().count());
    }

    /// Adds the numbers of things that should not happen.
    pub(super) fn incidents(
        &mut self,
        samples: &Samples,
        before: &Metrics,
        after: &Metrics,
    ) -> Result<()> {
        let fills = [before, after]
            .map(|metrics| metrics.sum("apiserver_watch_cache_initializations_total", &[]));
        let [fills_before, fills_after] = fills.map(|fills| fills as usize);
        ensure!(
            fills_before > 0,
            "the API server has no metrics of its caches"
        );

        let reads = "apiserver_watch_cache_consistent_read_total";
        let fallbacks = after.sum(reads, &["fallback=\"true\""]);
        // A busy machine can cause this, so it is no failure.
        self.text("  lists that waited 3 s for the cache in vain", fallbacks);
        self.text("  lists whose node was killed", samples.interrupted_lists);

        self.must_be_zero("failed lists", samples.failed_lists);
        self.must_be_zero("expired watches (410)", samples.expired_watches);
        self.must_be_zero("caches that were filled again", fills_after - fills_before);

        // The first of these checks runs after five minutes.
        let checks = |status| after.sum("apiserver_storage_consistency_checks_total", &[status]);
        self.text("  passed consistency checks", checks("\"success\""));
        self.text("  consistency checks without a result", checks("\"error\""));
        self.must_be_zero("failed consistency checks", checks("\"failure\"") as usize);
        Ok(())
    }

    fn must_be_zero(&mut self, what: &str, count: usize) {
        self.text(&format!("  {what}"), count);
        if count > 0 {
            self.failures.push(format!("{what}: {count}"));
        }
    }

    /// Fails if something has happened that must not.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(self.failures.is_empty(), "{}", self.failures.join("; "));
        Ok(())
    }
}

fn milliseconds(time: Option<&Duration>) -> String {
    match time.map(|time| time.as_secs_f64() * 1e3) {
        Some(ms) if ms < 100.0 => format!("{ms:.1}"),
        Some(ms) => format!("{ms:.0}"),
        None => "-".to_owned(),
    }
}

/// Prints the results side by side. All tables have the same rows.
pub(super) fn print(tables: &[Table]) {
    println!();
    let rows = tables.first().into_iter().flat_map(|first| &first.rows);
    for (row, (what, _)) in rows.enumerate() {
        print!("{what:<50}");
        for (_, value) in tables.iter().filter_map(|table| table.rows.get(row)) {
            print!("{value:>24}");
        }
        println!();
    }
}
