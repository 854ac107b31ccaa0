//! The reason in `#[ignore = "…"]`, which says when a test runs. `docs/internals/testing.md` lists
//! the marks.

use anyhow::{Result, bail};

/// When a test runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Tier {
    /// In `cargo test`.
    Quick,
    /// In `cargo xtask ci`, beside other work.
    Slow,
    /// In `cargo xtask ci`, while nothing else runs.
    Alone,
}

/// When a test runs, and what it needs besides Rust.
#[derive(Debug, PartialEq)]
pub(crate) struct Mark {
    pub(crate) tier: Tier,
    /// A list such as "curl, etcdctl".
    pub(crate) needs: Option<String>,
}

impl Mark {
    /// Parses the reason for which a test is ignored.
    ///
    /// # Errors
    /// If the reason is no mark. So no test can be switched off.
    pub(super) fn parse(reason: &str) -> Result<Mark> {
        let mut tier = Tier::Slow;
        let mut needs = None;

        for clause in reason.split("; ") {
            if clause == "runs alone" {
                tier = Tier::Alone;
            } else if let Some(list) = clause.strip_prefix("needs ") {
                needs = Some(list.to_owned());
            } else if !["slow", "use cargo xtask test"].contains(&clause) {
                bail!(
                    "`{clause}` is no reason to ignore a test; docs/internals/testing.md lists the marks"
                );
            }
        }
        Ok(Mark { tier, needs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignore_reason_is_parsed_into_tier_and_prerequisites() {
        for (reason, tier, needs) in [
            ("slow; use cargo xtask test", Tier::Slow, None),
            ("runs alone; use cargo xtask test", Tier::Alone, None),
            ("needs curl, etcdctl", Tier::Slow, Some("curl, etcdctl")),
            ("runs alone; needs curl", Tier::Alone, Some("curl")),
        ] {
            let needs = needs.map(str::to_owned);
            assert_eq!(Mark::parse(reason).unwrap(), Mark { tier, needs });
        }
    }

    #[test]
    fn unknown_ignore_reason_is_an_error() {
        for reason in ["", "flaky", "slow; flaky"] {
            assert!(Mark::parse(reason).is_err(), "{reason}");
        }
    }
}
