//! The grammar of durations in flags, environment variables and configuration files.

use std::time::Duration;

use fundu::{DurationParser, TimeUnit};

const PARSER: DurationParser<'static> = DurationParser::builder()
    .time_units(&[
        TimeUnit::MilliSecond,
        TimeUnit::Second,
        TimeUnit::Minute,
        TimeUnit::Hour,
        TimeUnit::Day,
    ])
    .parse_multiple(None)
    .allow_time_unit_delimiter()
    .disable_exponent()
    .disable_infinity()
    .build();

/// Parses numbers with the units `ms`, `s`, `m`, `h` and `d`, such as `500ms`, `1.5s` or `1m30s`.
/// Only 0 needs no unit. The result is rounded up to milliseconds.
///
/// # Errors
/// If `text` is not a valid duration. The error is a message for the user.
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    const EXPECTED: &str = "use numbers with units, such as 500ms, 1.5s, 1m30s, 1h or 2d";

    let text = text.trim();
    // The library would take a number without a unit for seconds, which the user may not mean.
    let has_unit = text.ends_with(|c: char| c.is_ascii_alphabetic());
    if !has_unit && text != "0" {
        return Err(EXPECTED);
    }

    let parsed = PARSER.parse(text).map_err(|_| EXPECTED)?;
    let time = Duration::try_from(parsed).map_err(|_| EXPECTED)?;
    let millis = u64::try_from(time.as_nanos().div_ceil(1_000_000));
    millis
        .map(Duration::from_millis)
        .map_err(|_| "use a shorter one")
}

/// Formats a duration, to the millisecond, so that [`parse`] accepts it.
#[must_use]
pub fn to_argument(time: Duration) -> String {
    match time.as_millis() {
        millis if millis % 1000 == 0 => format!("{}s", millis / 1000),
        millis => format!("{millis}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_formatted_duration_can_be_parsed() {
        for text in ["10s", "1500ms", "90s"] {
            assert_eq!(parse(text).map(to_argument), Ok(text.to_owned()));
        }
    }

    #[test]
    fn duration_formats_of_earlier_releases_and_etcdctl_are_accepted() {
        for (text, millis) in [
            ("0", 0),
            ("0s", 0),
            ("250ms", 250),
            ("2 s ", 2000),
            ("1.5s", 1500),
            (".5s", 500),
            ("1.s", 1000),
            ("0.5ms", 1),
            ("1m30s", 90_000),
            ("30s1m", 90_000),
            ("0.333h", 1_198_800),
            ("2d", 172_800_000),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn a_duration_needs_a_known_unit() {
        for text in [
            "",
            "5",
            "s",
            "-1s",
            "1m30",
            "5M",
            "1e3s",
            "inf",
            "18446744073709551616ms",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
