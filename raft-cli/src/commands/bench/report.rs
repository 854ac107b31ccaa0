//! The results of `bench`, as text and as JSON.

use raft_kv_api::counted;
use serde_json::{Value, json};

use super::load::{LoadResults, Op, RequestCounts};
use crate::failure::{Exit, Failure};

/// The results of a run, and its settings.
pub(super) struct BenchReport {
    pub(super) op: Op,
    pub(super) clients: u32,
    pub(super) connections: usize,
    pub(super) value_size: u32,
    pub(super) keys: u32,
    pub(super) interrupted: bool,
    pub(super) results: LoadResults,
}

impl BenchReport {
    fn ops_per_second(&self) -> f64 {
        let seconds = self.results.elapsed.as_secs_f64();
        self.results.counts.ops as f64 / seconds.max(f64::EPSILON)
    }

    fn latency_quantile_us(&self, quantile: f64) -> u64 {
        self.results.latencies.value_at_quantile(quantile)
    }

    /// Returns a failure if a reply violated a guarantee, or if too many requests failed for a
    /// useful result.
    pub(super) fn failure(&self) -> Option<Failure> {
        let counts = &self.results.counts;
        if let Some(violation) = &counts.first_violation {
            let count = counted(counts.violations, "wrong answer");
            let message = format!("{count}; the first: {violation}");
            return Some(Failure::new(Exit::Other, message));
        }

        let failed = counts.errors + counts.unknown_outcomes;
        let exit = match counts.unknown_outcomes {
            0 => Exit::Unavailable,
            _ => Exit::Other,
        };
        let first_error = counts.first_error.as_deref();

        // Fail if no request has completed, unless the run was interrupted before any error.
        if counts.ops == 0 && !(self.interrupted && failed == 0) {
            let reason = first_error.unwrap_or("too little time");
            let message = format!("no request was answered during the measurement: {reason}");
            return Some(Failure::new(exit, message));
        }

        if failed <= counts.ops {
            return None;
        }
        let message = format!(
            "only {} of {} requests succeeded, so the results are not meaningful; first error: {}",
            counts.ops,
            failed + counts.ops,
            first_error.unwrap_or_default()
        );
        Some(Failure::new(exit, message))
    }

    pub(super) fn json(&self) -> Value {
        let LoadResults {
            counts,
            latencies,
            elapsed,
        } = &self.results;
        json!({
            "op": self.op.name(),
            "interrupted": self.interrupted,
            "clients": self.clients,
            "connections": self.connections,
            "value_size": self.value_size,
            "keys": self.keys,
            "seconds": (elapsed.as_secs_f64() * 1000.0).round() / 1000.0,
            "ops": counts.ops,
            "puts": counts.puts,
            "gets": counts.ops - counts.puts,
            "errors": counts.errors,
            "unknown": counts.unknown_outcomes,
            "wrong": counts.violations,
            "ops_per_second": (self.ops_per_second() * 10.0).round() / 10.0,
            "mean_us": latencies.mean().round(),
            "p50_us": self.latency_quantile_us(0.5),
            "p90_us": self.latency_quantile_us(0.9),
            "p99_us": self.latency_quantile_us(0.99),
            "p999_us": self.latency_quantile_us(0.999),
            "max_us": latencies.max(),
        })
    }

    pub(super) fn text(&self) -> String {
        let counts = &self.results.counts;
        let mut text = format!(
            "{} {} by {} over {} in {:.1} s{}, values of {} bytes, {}\n",
            counts.ops,
            match self.op {
                Op::Put => "puts",
                Op::Get => "linearizable gets",
                Op::Mix => "puts and linearizable gets",
            },
            counted(self.clients, "client"),
            counted(self.connections, "connection"),
            self.results.elapsed.as_secs_f64(),
            // Label an interrupted run, whose results cover less time than was asked for.
            if self.interrupted {
                ", interrupted"
            } else {
                ""
            },
            self.value_size,
            counted(self.keys, "key"),
        );
        text += &format!("{:.0} per second\n\n", self.ops_per_second());

        for (name, quantile) in [
            ("p50", 0.5),
            ("p90", 0.9),
            ("p99", 0.99),
            ("p99.9", 0.999),
            ("max", 1.0),
        ] {
            text += &format!(
                "  {name:<6} {:>10}\n",
                format_micros(self.latency_quantile_us(quantile))
            );
        }
        text.push('\n');
        text += &self.render_histogram();

        let RequestCounts {
            errors,
            unknown_outcomes,
            violations,
            ..
        } = counts;
        text += &format!(
            "\n{}, {}, {}\n",
            counted(*errors, "error"),
            counted(*unknown_outcomes, "unknown outcome"),
            counted(*violations, "wrong answer")
        );
        if let Some(error) = &counts.first_error {
            text += &format!("first error: {error}\n");
        }
        text
    }

    /// Renders the latency histogram, with one bar for each power of two.
    fn render_histogram(&self) -> String {
        const BAR_WIDTH_CHARS: u64 = 40;
        let latencies = &self.results.latencies;
        if latencies.is_empty() {
            return String::new();
        }

        let mut bars: Vec<(u64, u64)> = Vec::new();
        let mut low = 1;
        while low <= latencies.max() {
            bars.push((low, latencies.count_between(low, low * 2 - 1)));
            low *= 2;
        }
        let highest = bars
            .iter()
            .map(|(_, count)| *count)
            .max()
            .unwrap_or(0)
            .max(1);

        let mut text = String::new();
        // Skip only the leading empty bars, because a gap between latencies is of interest.
        for (low, count) in bars.iter().skip_while(|(_, count)| *count == 0) {
            let length = (count * BAR_WIDTH_CHARS).div_ceil(highest);
            let bar = "#".repeat(usize::try_from(length).unwrap_or_default());
            let from = format_micros(*low);
            let to = format_micros(low * 2);
            text += format!("  {from:>8} .. {to:<8} {count:>9} {bar}").trim_end();
            text.push('\n');
        }
        text
    }
}

fn format_micros(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} us"),
        1_000..1_000_000 => format!("{:.2} ms", micros as f64 / 1e3),
        _ => format!("{:.2} s", micros as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::commands::bench::load::latency_histogram;

    fn report(counts: RequestCounts, interrupted: bool) -> BenchReport {
        BenchReport {
            op: Op::Put,
            clients: 2,
            connections: 1,
            value_size: 256,
            keys: 10,
            interrupted,
            results: LoadResults {
                counts,
                latencies: latency_histogram(),
                elapsed: Duration::from_secs(2),
            },
        }
    }

    #[test]
    fn report_shows_counts_and_latencies_in_text_and_json() {
        let counts = RequestCounts {
            ops: 4,
            puts: 4,
            unknown_outcomes: 1,
            first_error: Some("gone".into()),
            ..RequestCounts::default()
        };
        let mut report = report(counts, false);
        for micros in [100, 100, 100, 300] {
            report.results.latencies.record(micros).unwrap();
        }
        let json = report.json();
        assert_eq!(json["ops"], json!(4));
        assert_eq!(json["ops_per_second"], json!(2.0));
        assert_eq!(json["p50_us"], json!(100));
        assert_eq!(json["max_us"], json!(300));
        assert_eq!((&json["errors"], &json["unknown"]), (&json!(0), &json!(1)));
        let text = report.text();
        assert!(text.contains("64 us .. 128 us           3 ####"), "{text}");
        assert!(text.contains("first error: gone"), "{text}");
        assert!(
            text.starts_with("4 puts by 2 clients over 1 connection in 2.0 s"),
            "{text}"
        );
        assert!(text.contains("\n0 errors, 1 unknown outcome, 0 wrong answers\n"));
    }

    #[test]
    fn a_run_with_mostly_failed_requests_is_a_failure() {
        let exit = |ops, errors, unknown_outcomes, interrupted| {
            let counts = RequestCounts {
                ops,
                errors,
                unknown_outcomes,
                ..RequestCounts::default()
            };
            let failure = report(counts, interrupted).failure();
            failure.map(|failure| failure.exit)
        };
        assert_eq!(exit(10, 10, 0, false), None);
        assert_eq!(exit(10, 11, 0, false), Some(Exit::Unavailable));
        assert_eq!(exit(10, 9, 2, false), Some(Exit::Other));
        assert_eq!(exit(0, 0, 0, false), Some(Exit::Unavailable));
        assert_eq!(exit(0, 3, 0, true), Some(Exit::Unavailable));
        assert_eq!(exit(0, 0, 0, true), None);
    }
}
