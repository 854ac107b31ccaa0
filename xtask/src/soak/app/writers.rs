//! Writers that add and list their notes at random nodes, and check each response at once.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{iter, thread};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use super::connection::{Connection, Outcome};
use super::history::History;
use crate::abort;
use crate::soak::cluster::{Cluster, IDS};
use crate::soak::coverage::Cases;
use crate::soak::lock;

pub(super) const ACKNOWLEDGED: &str = "writes acknowledged";
pub(super) const REJECTED: &str = "writes refused";
pub(super) const UNKNOWN: &str = "writes of unknown outcome";
pub(super) const READS: &str = "reads checked";

const WRITERS: usize = 8;
/// The longest pause between two writes. Unoptimized nodes keep up with this pace.
const PAUSE_MILLIS_MAX: u64 = 200;
const WRITES_PER_CONNECTION: usize = 8;
const PADDING_BYTES_MAX: usize = 400;

pub(crate) struct Writers {
    histories: [Mutex<History>; WRITERS],
    endpoints: Vec<String>,
    cases: Cases,
    must_stop: AtomicBool,
}

/// The last position that each writer had seen at some moment.
pub(crate) struct SeenPositions([usize; WRITERS]);

impl Writers {
    pub(crate) fn new(cluster: &Cluster) -> Writers {
        Writers {
            histories: Default::default(),
            endpoints: IDS.map(|id| cluster.local.endpoint(id)).collect(),
            cases: cluster.cases.clone(),
            must_stop: AtomicBool::new(false),
        }
    }

    /// Writes until `events` returns.
    pub(crate) fn during<T>(
        &self,
        mut random: Rng,
        events: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let outcome = thread::scope(|scope| {
            for writer in 0..WRITERS {
                let random = random.fork();
                scope.spawn(move || {
                    let outcome = self.write(writer, random);
                    abort::on_error(outcome.with_context(|| format!("writer {writer}")))
                });
            }

            let outcome = abort::on_error(events());
            self.must_stop.store(true, Ordering::Relaxed);
            outcome
        });
        abort::check().and(outcome)
    }

    pub(crate) fn seen(&self) -> SeenPositions {
        SeenPositions(
            self.histories
                .each_ref()
                .map(|history| lock(history).count()),
        )
    }

    /// Waits until this number of further writes were acknowledged.
    pub(crate) fn wait_acknowledged(&self, count: u64) -> Result<()> {
        let before = self.cases.count(ACKNOWLEDGED);
        abort::retry(&format!("{count} writes"), || {
            self.cases.require(ACKNOWLEDGED, before + count)
        })
    }

    /// Checks that a node has all notes that the writers had `seen`, and contradicts none of them.
    pub(crate) fn check(&self, endpoint: &str, seen: &SeenPositions) -> Result<()> {
        let mut connection = abort::retry(&format!("the program at {endpoint}"), || {
            Connection::open(endpoint)
        })?;

        for (writer, count) in seen.0.into_iter().enumerate() {
            let listing = abort::retry("a read", || match connection.list(writer) {
                Ok(outcome) => outcome.done().map(Ok),
                Err(failure) => Ok(Err(failure)),
            })??;
            let checked = lock(self.history(writer)).listed(&listing, count);
            checked.with_context(|| format!("writer {writer} at {endpoint}"))?;
        }
        Ok(())
    }

    fn write(&self, writer: usize, mut random: Rng) -> Result<()> {
        while !self.must_stop.load(Ordering::Relaxed) {
            let endpoint = random.choice(&self.endpoints).expect("there are nodes");
            match Connection::open(endpoint) {
                Ok(connection) => self.use_connection(connection, writer, &mut random)?,
                Err(_) => abort::sleep(Duration::from_millis(10))?,
            }
        }
        Ok(())
    }

    /// Reads the notes that the writer has just added at another node. Then writes, until a write
    /// fails.
    fn use_connection(
        &self,
        mut connection: Connection,
        writer: usize,
        random: &mut Rng,
    ) -> Result<()> {
        let history = self.history(writer);
        let seen = lock(history).count();
        let Outcome::Done(listing) = connection.list(writer)? else {
            return abort::sleep(Duration::from_millis(10));
        };
        lock(history).listed(&listing, seen)?;
        self.cases.add(READS, 1);

        for _ in 0..WRITES_PER_CONNECTION {
            abort::sleep(Duration::from_millis(random.u64(..PAUSE_MILLIS_MAX)))?;
            let note = unique_note(random);
            lock(history).sent(&note);

            match connection.add(writer, &note)? {
                Outcome::Done(position) => {
                    lock(history).acknowledged(position, &note)?;
                    self.cases.add(ACKNOWLEDGED, 1);
                }
                Outcome::Rejected(why) => {
                    lock(history).rejected(&note).context(why)?;
                    self.cases.add(REJECTED, 1);
                    break;
                }
                Outcome::Unknown(_) => {
                    self.cases.add(UNKNOWN, 1);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Checks that the writers have seen the note at each position. A gap could hide a duplicated
    /// note.
    pub(crate) fn check_complete(&self) -> Result<()> {
        for (writer, history) in self.histories.iter().enumerate() {
            ensure!(
                !lock(history).has_gap(),
                "writer {writer} has not seen all its notes"
            );
        }
        Ok(())
    }

    fn history(&self, writer: usize) -> &Mutex<History> {
        self.histories.get(writer).expect("each writer has one")
    }
}

fn unique_note(random: &mut Rng) -> String {
    let length = 20 + random.usize(..PADDING_BYTES_MAX);
    iter::repeat_with(|| random.alphanumeric())
        .take(length)
        .collect()
}
