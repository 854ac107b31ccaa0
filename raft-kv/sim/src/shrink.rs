//! Shrinks a failing run while the same invariant is violated. The result is shorter, and has fewer
//! nodes, clients and faults.

use std::time::Duration;

use crate::faults::Occurrence;
use crate::run::Report;
use crate::setup::{Coordination, Setup};

/// Shrinks a failing run with at most `runs_max` attempts, and returns the smallest failing run.
pub fn shrink(failed: Report, runs_max: usize, run: impl Fn(&Setup) -> Report) -> Report {
    let Some(violation) = &failed.violation else {
        return failed;
    };

    let mut shrinker = Shrinker {
        invariant: violation.invariant,
        runs_left: runs_max,
        best: failed,
        run,
    };

    // Shorten the run first, because all other attempts are faster if the run is short.
    shrinker.shrink_horizon();
    shrinker.remove_fault_classes();
    shrinker.reduce_nodes_and_clients();
    shrinker.remove_single_faults();
    // Shorten the run again, because the smaller run may fail earlier.
    shrinker.shrink_horizon();
    shrinker.best
}

struct Shrinker<R> {
    invariant: &'static str,
    runs_left: usize,
    best: Report,
    run: R,
}

impl<R: Fn(&Setup) -> Report> Shrinker<R> {
    /// Runs a smaller setup. If it fails in the same way, it becomes the best one so far.
    fn try_setup(&mut self, setup: &Setup) -> bool {
        if self.runs_left == 0 || *setup == self.best.setup {
            return false;
        }

        self.runs_left -= 1;
        let report = (self.run)(setup);

        let same = report
            .violation
            .as_ref()
            .is_some_and(|violation| violation.invariant == self.invariant);
        if same {
            self.best = report;
        }
        same
    }

    fn modified_setup(&self, change: impl FnOnce(&mut Setup)) -> Setup {
        let mut setup = self.best.setup.clone();
        change(&mut setup);
        setup
    }

    /// Ends the faults right before the violation. If the violation follows after the faults, ends
    /// them as early as possible.
    fn shrink_horizon(&mut self) {
        let ended = self.best.ended;
        if ended < self.best.setup.horizon {
            let setup =
                self.modified_setup(|setup| setup.horizon = ended + Duration::from_micros(1));
            self.try_setup(&setup);
            return;
        }

        let mut step = self.best.setup.horizon / 2;
        while step > Duration::from_millis(100) {
            let setup = self.modified_setup(|setup| setup.horizon -= step);
            if !self.try_setup(&setup) {
                step /= 2;
            }
            step = step.min(self.best.setup.horizon / 2);
        }
    }

    fn remove_fault_classes(&mut self) {
        for fault in self.best.setup.faults.iter() {
            let setup = self.modified_setup(|setup| setup.faults = setup.faults.without(fault));
            self.try_setup(&setup);
        }
    }

    fn reduce_nodes_and_clients(&mut self) {
        for nodes in 1..self.best.setup.nodes {
            let setup = self.modified_setup(|setup| setup.nodes = nodes);
            if self.try_setup(&setup) {
                break;
            }
        }

        for leave_out in [
            (|coordination| coordination.transactors = 0) as fn(&mut Coordination),
            |coordination| coordination.lockers = 0,
            |coordination| coordination.watchers = 0,
        ] {
            let setup = self.modified_setup(|setup| leave_out(&mut setup.coordination));
            self.try_setup(&setup);
        }

        for clients in 1..self.best.setup.clients {
            let setup = self.modified_setup(|setup| setup.clients = clients);
            if self.try_setup(&setup) {
                break;
            }
        }
    }

    /// Removes faults: first halves of them, then quarters, and so on (delta debugging, Zeller and
    /// Hildebrandt 2002).
    fn remove_single_faults(&mut self) {
        let mut all: Vec<Occurrence> = self.best.occurrences.clone();
        let mut parts = 2;
        while !all.is_empty() && self.runs_left > 0 {
            let size = all.len().div_ceil(parts);
            let mut begin = 0;
            let mut smaller = false;
            while begin < all.len() {
                let end = (begin + size).min(all.len());
                let rest: Vec<_> = all[..begin].iter().chain(&all[end..]).copied().collect();
                let setup = self.modified_setup(|setup| setup.only = Some(rest.clone()));
                if self.try_setup(&setup) {
                    all = rest;
                    smaller = true;
                } else {
                    begin = end;
                }
            }

            if !smaller && size == 1 {
                return;
            }
            parts = if smaller {
                parts.max(2)
            } else {
                (parts * 2).min(all.len().max(1))
            };
        }
    }
}
