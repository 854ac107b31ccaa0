//! The rows of the part "wide". An action that is a text has options of `etcd-load`, which has one
//! client unless they say otherwise.

mod api;
mod auth;
mod data;
mod shell;

use clap::ValueEnum;

use super::scenario::Scenario;

/// Lets the nodes finish the background work of their start or of earlier writes. Otherwise the
/// next row would pay for it.
const REST: &str = "-op idle -count 3";

/// A group of rows. Their names start with its name.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Suite {
    /// The JSON gateway, leases, locks, watches, deletions and monitoring, on three nodes
    Api,
    /// Single commands of raft-cli and etcdctl, on three nodes
    Shell,
    /// TLS, users, roles and logins, on three nodes
    Auth,
    /// Puts and gets of large values, on one node
    Values,
    /// Lists and replays of few and of many keys, also at a past revision, on one node
    Keys,
    /// Restarts, backups and maintenance of one node with 500 MB
    Big,
    /// A second node that catches up with 500 MB
    Join,
}

impl Suite {
    pub(super) fn scenarios(self, scale: Scale) -> Vec<Scenario> {
        match self {
            Suite::Api => api::scenarios(scale),
            Suite::Shell => vec![shell::scenario()],
            Suite::Auth => vec![auth::scenario(scale)],
            Suite::Values => [8, 64, 1024].map(|kib| data::values(scale, kib)).into(),
            Suite::Keys => vec![
                data::keys(scale, 1000, 1000),
                data::keys(scale, 500_000, 30_000),
            ],
            Suite::Big => vec![data::big(scale)],
            Suite::Join => vec![data::join(scale)],
        }
    }
}

/// The factors for the usual sizes.
#[derive(Clone, Copy)]
pub(super) struct Scale {
    pub(super) counts: f64,
    pub(super) values: f64,
}

impl Scale {
    /// Scales a number of things. The result is at least 1.
    fn count(self, usual: u32) -> u32 {
        multiply(usual, self.counts)
    }

    /// Scales the size of a value. The result is at least 1.
    fn bytes(self, usual: u32) -> u32 {
        multiply(usual, self.values)
    }
}

fn multiply(usual: u32, factor: f64) -> u32 {
    (f64::from(usual) * factor).round().max(1.0) as u32
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn rows_have_different_names_at_any_scale() {
        for factor in [0.01, 1.0, 100.0] {
            let scale = Scale {
                counts: factor,
                values: factor,
            };
            let mut names = BTreeSet::new();
            for suite in Suite::value_variants() {
                for row in suite.scenarios(scale).iter().flat_map(Scenario::rows) {
                    assert!(names.insert(row.to_owned()), "{row}");
                }
            }
        }
    }
}
