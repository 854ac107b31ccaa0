//! The simulator's command-line options.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use raft_kv_sim::{
    Chain, Coordination, Faults, Occurrence, Report, Setup, UnknownFault, run_database, run_kv,
};

/// Simulate whole clusters under faults, and check every result
///
/// A seed determines a run completely: nodes, clients, settings, faults and timing. The same seed
/// always gives the same run. Without --seed, many seeds run on all cores.
#[derive(Parser, Clone, Debug)]
#[command(name = "cargo xtask sim", bin_name = "cargo xtask sim")]
pub(crate) struct Arguments {
    /// Run only this seed, and print details
    #[arg(long, value_name = "S", value_parser = seed)]
    pub(crate) seed: Option<u64>,
    /// Number of seeds to run [default: 100; with --minutes: no limit]
    #[arg(long, value_name = "N", conflicts_with = "seed", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seeds: Option<u64>,
    /// First seed
    #[arg(long, value_name = "S", default_value = "1", value_parser = seed, conflicts_with = "seed")]
    pub(crate) first: u64,
    /// Stop after this number of minutes
    #[arg(long, value_name = "M", conflicts_with = "seed")]
    pub(crate) minutes: Option<f64>,
    /// Save progress in this file, and continue from it
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    pub(crate) resume: Option<PathBuf>,
    /// Number of parallel runs [default: one per core]
    #[arg(long, value_name = "N", conflicts_with = "seed")]
    pub(crate) jobs: Option<usize>,
    /// Print only the hash of each run; it is the same in every build
    #[arg(long, conflicts_with_all = ["seed", "resume", "minutes"])]
    pub(crate) hashes: bool,
    /// Fail if a coverage mark was never reached
    #[arg(long, conflicts_with_all = ["seed", "resume"])]
    pub(crate) marks: bool,
    /// Simulate a database on disk instead of the key-value store
    #[arg(long, conflicts_with = "coordination")]
    pub(crate) database: bool,
    /// Let the clients send linearizable reads to all nodes
    #[arg(long, conflicts_with_all = ["database", "tla"])]
    pub(crate) reads_at_all_nodes: bool,
    /// Put clients behind a load balancer, readmit wiped nodes, and give voters priorities
    #[arg(long, conflicts_with_all = ["database", "tla"])]
    pub(crate) orchestrated: bool,
    /// Number of nodes [default: 1, 3 or 5, chosen by the seed]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(crate) nodes: Option<u8>,
    /// Number of clients [default: chosen by the seed]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=32))]
    pub(crate) clients: Option<u8>,
    /// Numbers of clients that run transactions, hold locks and watch, and length of the history in
    /// revisions [default: chosen by the seed]
    #[arg(long, value_name = "T,L,W,R", value_parser = coordination)]
    pub(crate) coordination: Option<Coordination>,
    /// Allow only these kinds of faults: `all`, `none`, or a list; `all,-rot` excludes one
    #[arg(
        long,
        value_name = "LIST",
        default_value = "all",
        allow_hyphen_values = true
    )]
    pub(crate) faults: Faults,
    /// Use exactly these kinds of faults
    #[arg(long, value_name = "LIST", conflicts_with = "faults")]
    pub(crate) exactly: Option<Faults>,
    /// Inject only these single faults, such as `kill.0,power.3`, or `none`; --shrink prints such a
    /// list
    #[arg(long, value_name = "LIST", value_parser = only)]
    pub(crate) only: Option<Only>,
    /// Number of events to print before a failure
    #[arg(long, value_name = "N", default_value = "40")]
    pub(crate) last: usize,
    /// If the run fails, search for a smaller one that fails in the same way
    #[arg(long, requires = "seed")]
    pub(crate) shrink: bool,
    /// Seconds of virtual time with faults
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) horizon: Option<Duration>,
    /// Write the trace to this file, one JSON object per line
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub(crate) trace: Option<PathBuf>,
    /// Write the run to this file as an interactive timeline for a browser
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub(crate) html: Option<PathBuf>,
    /// Write the trace to this file in TLA+, as `cargo xtask spec` checks it
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub(crate) tla: Option<PathBuf>,
}

/// A list of single faults.
#[derive(Clone, Debug)]
pub(crate) struct Only(pub Vec<Occurrence>);

fn only(text: &str) -> Result<Only, UnknownFault> {
    if text == "none" {
        return Ok(Only(Vec::new()));
    }

    text.split(',')
        .map(str::parse)
        .collect::<Result<_, _>>()
        .map(Only)
}

/// Parses the format that `Setup::command` prints.
fn coordination(text: &str) -> Result<Coordination, String> {
    let wrong = || "four numbers with commas, like 1,2,0,300".to_owned();
    let numbers: Vec<u64> = text
        .split(',')
        .map(|number| number.parse().map_err(|_| wrong()))
        .collect::<Result<_, _>>()?;
    let &[transactors, lockers, watchers, history_revisions_max] = numbers.as_slice() else {
        return Err(wrong());
    };

    let count = |number: u64| {
        let count = usize::try_from(number).ok().filter(|count| *count <= 32);
        count.ok_or_else(|| "at most 32 clients of a kind".to_owned())
    };

    Ok(Coordination {
        transactors: count(transactors)?,
        lockers: count(lockers)?,
        watchers: count(watchers)?,
        history_revisions_max,
    })
}

/// Parses a duration of at most an hour.
fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "it is no number of seconds")?;
    Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|time| *time <= Duration::from_secs(3600))
        .ok_or_else(|| "from 0 to 3600 seconds".into())
}

/// Parses a decimal or hexadecimal seed.
fn seed(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    parsed.map_err(|error| format!("{error}; a seed is a number, like 17 or 0x11"))
}

/// Simulates the state machine that a setup names.
pub(crate) fn simulate(setup: &Setup, whole_trace: bool) -> Report {
    if setup.has_database {
        run_database(setup, Chain, whole_trace)
    } else {
        run_kv(setup, whole_trace)
    }
}

impl Arguments {
    /// Returns the setup of a run.
    pub(crate) fn setup(&self, seed: u64) -> Setup {
        let mut setup = Setup::draw(seed);
        setup.faults = match self.exactly {
            Some(faults) => faults,
            // `--faults` only excludes classes. The seed has decided which ones there are.
            None => setup.faults.and(self.faults),
        };

        if self.database {
            setup.has_database = true;
            setup.coordination = Coordination::NONE;
        }
        setup.reads_at_all_nodes = self.reads_at_all_nodes;
        setup.is_orchestrated = self.orchestrated;
        if let Some(nodes) = self.nodes {
            setup.nodes = nodes.into();
        }
        if let Some(clients) = self.clients {
            setup.clients = clients.into();
        }
        if let Some(coordination) = self.coordination {
            setup.coordination = coordination;
        }
        setup.only = self.only.as_ref().map(|only| only.0.clone());
        if let Some(seconds) = self.horizon {
            setup.horizon = seconds;
        }

        setup
    }
}
