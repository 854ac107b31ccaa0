//! Coverage counters of a soak test. A run that has not reached its cases proves nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};

use super::lock;

/// How often each named case has occurred. Clones share the counters.
#[derive(Clone, Default)]
pub(super) struct Cases(Arc<Mutex<BTreeMap<String, u64>>>);

impl Cases {
    pub(super) fn add(&self, case: &str, count: u64) {
        *lock(&self.0).entry(case.to_owned()).or_default() += count;
    }

    pub(super) fn set(&self, case: &str, count: u64) {
        lock(&self.0).insert(case.to_owned(), count);
    }

    pub(super) fn count(&self, case: &str) -> u64 {
        lock(&self.0).get(case).copied().unwrap_or(0)
    }

    pub(super) fn require(&self, case: &str, least: u64) -> Result<()> {
        let count = self.count(case);
        ensure!(
            count >= least,
            "the run proves too little: it had {count} {case}, and needs {least}"
        );
        Ok(())
    }

    pub(super) fn print(&self) {
        println!();
        for (case, count) in lock(&self.0).iter() {
            println!("{count:>9}  {case}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_fails_if_a_required_case_occurred_too_rarely() {
        let cases = Cases::default();
        cases.add("kills", 2);
        cases.add("kills", 1);

        assert!(cases.require("kills", 3).is_ok());
        assert!(cases.require("kills", 4).is_err());
        assert!(cases.require("backups", 1).is_err());
    }
}
