//! The loads, and how each is measured.
//!
//! Each load gets a new cluster, so that its counts do not depend on the other selected loads.
//! Then the store grows, and the load is measured again.

use std::path::Path;

use anyhow::{Result, bail, ensure};

use super::binaries::NodeBinary;
use super::clients::Operation::{self, Get, LargePut, Lock, Page, Put, Range, UnrelatedPut, Watch};
use super::clients::etcd::EtcdClient;
use super::clients::locks::LockClient;
use super::clients::native::NativeClient;
use super::clients::{Client, KEYS, StateClient};
use super::expected_counts::{Counts, medians};
use super::nodes::{Nodes, Setup};
use super::profile::Profile;
use Api::{Etcd, Native, State};

pub(super) const LOADS: [Load; 23] = [
    Load::new("etcd-get", Etcd, Get),
    Load::new("etcd-get-32", Etcd, Get).in_batches(),
    Load::new("etcd-get-follower", Etcd, Get).at_follower(),
    Load::new("etcd-lock", Etcd, Lock { contenders: 1 }),
    Load::new("etcd-lock-handoff", Etcd, Lock { contenders: 8 }),
    Load::new("etcd-put", Etcd, Put),
    Load::new("etcd-put-32", Etcd, Put).in_batches(),
    Load::new("etcd-put-follower", Etcd, Put).at_follower(),
    Load::new("etcd-put-large", Etcd, LargePut),
    Load::new("etcd-range", Etcd, Range),
    Load::new("native-get", Native, Get),
    Load::new("native-get-32", Native, Get).in_batches(),
    Load::new("native-get-follower", Native, Get).at_follower(),
    Load::new("native-page", Native, Page),
    Load::new("native-page-past", Native, Page).after_overwriting(),
    Load::new("native-put", Native, Put),
    Load::new("native-put-32", Native, Put).in_batches(),
    Load::new("native-range", Native, Range),
    Load::new("native-watch", Native, Watch),
    Load::new("state-apply", State, Put),
    Load::new("state-apply-32", State, Put).in_batches(),
    Load::new("state-apply-follower", State, Put).at_follower(),
    Load::new("state-read", State, Get),
];

/// The history files in a sample of large puts. These puts also fill about one segment of the log.
const HISTORY_FILES: usize = 4;

/// A grown store has this many times the keys and the history.
const GROWTH_FACTOR: u64 = 10;
/// The watches of other keys in a grown store.
const IDLE_WATCHES: u64 = 1000;

/// The measured counts of a load.
pub(super) struct Measured {
    pub usual: Counts,
    /// The counts in a grown store. None for a `State`, and for large puts, whose history is in
    /// files.
    pub grown: Option<Counts>,
}

pub(super) struct Load {
    pub name: &'static str,
    api: Api,
    operation: Operation,
    batch_size: u64,
    is_at_follower: bool,
    /// Whether all keys are put again, so that a page has only values from the history.
    overwrites_keys: bool,
}

#[derive(Clone, Copy)]
enum Api {
    Etcd,
    Native,
    State,
}

impl Load {
    const fn new(name: &'static str, api: Api, operation: Operation) -> Load {
        Load {
            name,
            api,
            operation,
            batch_size: 1,
            is_at_follower: false,
            overwrites_keys: false,
        }
    }

    const fn in_batches(mut self) -> Load {
        self.batch_size = 32;
        self
    }

    const fn at_follower(mut self) -> Load {
        self.is_at_follower = true;
        self
    }

    const fn after_overwriting(mut self) -> Load {
        self.overwrites_keys = true;
        self
    }

    pub(super) fn binary(&self) -> NodeBinary {
        match self.api {
            Etcd | Native => NodeBinary::Store,
            State => NodeBinary::State,
        }
    }

    pub(super) fn measure(&self, setup: &Setup<'_>, dir: &Path) -> Result<Measured> {
        let mut nodes = Nodes::start(setup, dir)?;
        elect(&mut nodes)?;
        if self.binary() == NodeBinary::Store {
            fill(&nodes)?;
        }
        if self.overwrites_keys {
            fill(&nodes)?;
        }
        // The followers learn the commit index.
        nodes.pass_time()?;

        let mut run = Run {
            load: self,
            client: self.connect(&nodes)?,
            nodes,
            sent: 0,
        };
        let usual = run.medians()?;

        let mut grown = None;
        if self.binary() == NodeBinary::Store && self.operation != LargePut {
            let _watching = grow(&run.nodes, self.address(&run.nodes))?;
            grown = Some(run.medians()?);
        }

        run.nodes.finish()?;
        Ok(Measured { usual, grown })
    }

    /// The address to which the client connects.
    fn address<'a>(&self, nodes: &'a Nodes) -> &'a str {
        let [leader, follower, _] = &nodes.all;
        if self.is_at_follower {
            &follower.client_address
        } else {
            &leader.client_address
        }
    }

    fn connect(&self, nodes: &Nodes) -> Result<Box<dyn Client>> {
        let address = self.address(nodes);
        Ok(match (self.api, self.operation) {
            (Etcd, Lock { contenders }) => {
                Box::new(LockClient::connect(nodes, address, contenders)?)
            }
            (Etcd, _) => Box::new(EtcdClient::connect(nodes, address)?),
            (Native, _) => Box::new(NativeClient::connect(nodes, address)?),
            (State, _) => Box::new(StateClient::connect(address)?),
        })
    }
}

/// Lets time pass until there is a leader, and makes it the first of the nodes.
fn elect(nodes: &mut Nodes) -> Result<()> {
    for _ in 0..100 {
        nodes.pass_time()?;
        if NativeClient::connect(nodes, &nodes.all[0].address)?.is_at_leader(nodes)? {
            return Ok(());
        }
        nodes.all.rotate_left(1);
    }
    bail!("the nodes have elected no leader")
}

fn fill(nodes: &Nodes) -> Result<()> {
    let mut client = NativeClient::connect(nodes, &nodes.all[0].address)?;
    for first in (0..KEYS).step_by(100) {
        client.batch(nodes, Put, first..first + 100)?;
    }
    Ok(())
}

/// Adds unrelated keys with their history, and watches at one node. Returns the watching client.
fn grow(nodes: &Nodes, address: &str) -> Result<NativeClient> {
    let mut writer = NativeClient::connect(nodes, &nodes.all[0].address)?;
    for first in (0..(GROWTH_FACTOR - 1) * KEYS).step_by(500) {
        writer.batch(nodes, UnrelatedPut, first..first + 500)?;
    }
    nodes.pass_time()?;

    let mut watcher = NativeClient::connect(nodes, address)?;
    watcher.watch_idle_keys(nodes, IDLE_WATCHES)?;
    Ok(watcher)
}

/// A load on its cluster.
struct Run<'a> {
    load: &'a Load,
    nodes: Nodes,
    client: Box<dyn Client>,
    /// The number of requests so far.
    sent: u64,
}

impl Run<'_> {
    /// Returns the medians of three samples, after one that warms up.
    fn medians(&mut self) -> Result<Counts> {
        self.sample()?;
        Ok(medians([self.sample()?, self.sample()?, self.sample()?]))
    }

    fn sample(&mut self) -> Result<Counts> {
        let sent_before = self.sent;
        match self.load.operation {
            LargePut => self.fill_history_files()?,
            Get | Put if self.load.batch_size == 1 => self.send_batches(64)?,
            _ => self.send_batches(10)?,
        }

        let operations = (self.sent - sent_before) as f64;
        let profiles = self.nodes.profiles()?;
        let sum = |count: fn(&Profile) -> u64| profiles.iter().map(count).sum::<u64>();
        let totals = [
            sum(|profile| profile.instructions),
            sum(|profile| profile.allocations),
            sum(|profile| profile.system_calls),
        ];

        ensure!(!totals.contains(&0), "callgrind reports a count of zero");
        Ok(totals.map(|total| total as f64 / operations))
    }

    /// One put in about 60 pays for a history file. So a sample covers whole files.
    fn fill_history_files(&mut self) -> Result<()> {
        let files_before = self.nodes.history_files()?;
        for _ in 0..2000 {
            self.send_batches(1)?;
            if self.nodes.history_files()? >= files_before + HISTORY_FILES {
                return Ok(());
            }
        }
        bail!("the nodes have written too few history files")
    }

    fn send_batches(&mut self, count: u32) -> Result<()> {
        for _ in 0..count {
            let numbers = self.sent..self.sent + self.load.batch_size;
            self.sent = numbers.end;
            self.client
                .batch(&self.nodes, self.load.operation, numbers)?;
        }
        Ok(())
    }
}
