//! Runs the clients, each on its own thread, and tracks their progress.
//!
//! A client repeats a step that checks its own results. A step may fail with [`NoReply`], and any
//! other error ends the run.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::compactor::Compactor;
use super::etcd::Etcd;
use super::leases::LeaseClient;
use super::ledger::Writer;
use super::locks::{Contender, Locker};
use super::native_client::Native;
use super::protocol::{NoReply, Protocol};
use super::users::{ETCD, NATIVE};
use super::watches::{Source, Watcher};
use crate::abort;
use crate::soak::cluster::Cluster;
use crate::soak::coverage::Cases;
use crate::soak::lock;

const WRITERS_PER_PROTOCOL: u8 = 3;
const BACKOFF: Duration = Duration::from_millis(200);

pub(super) trait Workload: Send {
    /// Makes some requests, and checks the replies. Returns the pause before the next step.
    fn step(&mut self, clients: &Clients) -> Result<Duration>;
}

/// The state that the clients share with each other and with the schedule.
#[derive(Default)]
pub(crate) struct Clients {
    pub(super) cases: Cases,
    /// The number of acknowledged transactions of each writer.
    pub(super) written: Mutex<BTreeMap<String, u64>>,
    /// The last revision that each watcher has seen.
    pub(super) watched: Mutex<BTreeMap<&'static str, u64>>,
    /// No compaction begins while another thread holds this lock.
    pub(super) history: Mutex<()>,
    progress: Mutex<BTreeMap<String, Progress>>,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct Progress {
    has_made_step: bool,
    last_error: String,
}

/// Runs all clients until `schedule` returns.
pub(crate) fn run_beside<T>(
    cluster: &mut Cluster,
    schedule: impl FnOnce(&mut Cluster, &Clients) -> Result<T>,
) -> Result<T> {
    let clients = &Clients {
        cases: cluster.cases.clone(),
        ..Clients::default()
    };
    let workloads = workloads(cluster)?;

    let outcome = thread::scope(|scope| {
        for (name, mut workload) in workloads {
            lock(&clients.progress).insert(name.clone(), Progress::default());
            scope.spawn(move || {
                abort::on_error(clients.repeat(&name, &mut *workload).context(name))
            });
        }

        let outcome = clients
            .wait_for_progress()
            .and_then(|()| schedule(cluster, clients));
        clients.is_stopping.store(true, Ordering::Relaxed);
        abort::on_error(outcome)
    });

    // A client may have failed in its last step.
    abort::check()?;
    outcome
}

fn workloads(cluster: &mut Cluster) -> Result<BTreeMap<String, Box<dyn Workload>>> {
    let mut random = cluster.random.fork();
    let connect = |user| -> Result<Box<dyn Protocol>> {
        if user == NATIVE {
            Ok(Box::new(Native::new(cluster, user)?))
        } else {
            Ok(Box::new(Etcd::new(cluster, user)))
        }
    };
    let mut all = BTreeMap::<String, Box<dyn Workload>>::new();

    for user in [NATIVE, ETCD] {
        for number in 1..=WRITERS_PER_PROTOCOL {
            let name = format!("{user}-{number}");
            let writer = Writer::new(&name, connect(user)?, random.fork());
            all.insert(format!("the writer {name}"), Box::new(writer));
        }

        let client = LeaseClient::new(connect(user)?, random.fork());
        all.insert(format!("the {user} client with leases"), Box::new(client));
    }

    for (user, locker) in [
        (NATIVE, Locker::RaftCli(cluster.client(NATIVE))),
        (ETCD, Locker::Etcdctl(Etcd::new(cluster, ETCD))),
    ] {
        let contender = Contender::new(locker, connect(user)?, random.fork());
        all.insert(format!("the {user} client with locks"), Box::new(contender));
    }

    for (name, source) in [
        (
            "the native watcher",
            Source::raft_cli(&cluster.client(NATIVE))?,
        ),
        (
            "the gRPC watcher",
            Source::Etcdctl(Etcd::new(cluster, ETCD), None),
        ),
        (
            "the JSON watcher",
            Source::Json(Etcd::new(cluster, ETCD), None),
        ),
    ] {
        all.insert(name.to_owned(), Box::new(Watcher::new(name, source)));
    }

    let compactor = Compactor::new(Native::new(cluster, "admin")?);
    all.insert("the compactor".to_owned(), Box::new(compactor));
    Ok(all)
}

impl Clients {
    /// Waits until each client has completed another step.
    pub(crate) fn wait_for_progress(&self) -> Result<()> {
        for progress in lock(&self.progress).values_mut() {
            *progress = Progress::default();
        }

        abort::retry("all clients to make progress", || {
            for (name, progress) in lock(&self.progress).iter() {
                ensure!(
                    progress.has_made_step,
                    "{name} is stuck: {}",
                    progress.last_error
                );
            }
            Ok(())
        })
    }

    pub(crate) fn wait_for_watches(&self, revision: u64) -> Result<()> {
        abort::retry(
            &format!("all watchers to reach revision {revision}"),
            || {
                for (name, seen) in lock(&self.watched).iter() {
                    ensure!(*seen >= revision, "{name} is at revision {seen}");
                }
                Ok(())
            },
        )
    }

    pub(super) fn acknowledged(&self) -> BTreeMap<String, u64> {
        lock(&self.written).clone()
    }

    fn repeat(&self, name: &str, workload: &mut dyn Workload) -> Result<()> {
        while !self.is_stopping.load(Ordering::Relaxed) {
            let outcome = workload.step(self);
            abort::sleep(self.record(name, outcome)?)?;
        }
        Ok(())
    }

    /// Returns the pause before the next step.
    fn record(&self, name: &str, outcome: Result<Duration>) -> Result<Duration> {
        let mut all = lock(&self.progress);
        let progress = all.get_mut(name).expect("each client has an entry");

        match outcome {
            Ok(pause) => {
                progress.has_made_step = true;
                Ok(pause)
            }
            Err(error) if error.is::<NoReply>() => {
                progress.last_error = error.to_string();
                self.cases.add("requests without a reply", 1);
                Ok(BACKOFF)
            }
            Err(error) => Err(error),
        }
    }
}
