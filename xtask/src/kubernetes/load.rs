//! The requests of a cluster's machines and controllers, and a ledger of what they have written.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::api::Api;
use super::informer::Informer;
use super::object::{EVENT, Kind, LEASE, NAMESPACE, NODE, Object, Objects, POD};
use crate::abort;

/// The number of threads that write the objects of one kind. Each object belongs to one of them.
const WRITERS: usize = 8;

/// The kubelet renews its Lease at this interval.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// The interval of lists. A list of Nodes needs a progress notification, because no Node changes.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// The last acknowledged state of each object.
pub(super) type Ledger = [(&'static Kind, Objects); 3];

/// The objects, in one share for each writer.
pub(super) struct Load<'a> {
    api: &'a Api,
    nodes: Vec<Vec<Object>>,
    leases: Vec<Vec<Object>>,
    pods: Vec<Vec<Object>>,
}

/// The state that the threads of the load share.
struct Run<'a> {
    api: &'a Api,
    has_ended: AtomicBool,
}

/// The work of a thread.
type Task<'a> = Box<dyn FnOnce() -> Result<()> + Send + 'a>;

impl<'a> Load<'a> {
    pub(super) fn create(api: &'a Api, machines: usize, pods: usize) -> Result<Load<'a>> {
        api.write(&NAMESPACE, &Object::namespace())?;
        let create = |kind: &Kind, count: usize| {
            abort::in_parallel(0..WRITERS.min(count), |writer| {
                let share = (writer..count).step_by(WRITERS);
                share.map(|_| api.write(kind, &new_object())).collect()
            })
        };

        Ok(Load {
            api,
            nodes: create(&NODE, machines)?,
            leases: create(&LEASE, machines)?,
            pods: create(&POD, pods)?,
        })
    }

    pub(super) fn ledger(&self) -> Ledger {
        let kinds = [
            (&NODE, &self.nodes),
            (&LEASE, &self.leases),
            (&POD, &self.pods),
        ];
        kinds.map(|(kind, shares)| {
            let objects = shares.iter().flatten().cloned();
            (kind, objects.map(|one| (one.name.clone(), one)).collect())
        })
    }

    /// Runs the load until `faults` returns. `churn` Pods change per second.
    pub(super) fn run(
        &mut self,
        churn: usize,
        faults: impl FnOnce() -> Result<()> + Send,
    ) -> Result<()> {
        let api = self.api;
        let start = |(kind, _)| Informer::start(api, kind);
        let mut informers = abort::in_parallel(self.ledger(), start)?;

        let run = &Run {
            api,
            has_ended: AtomicBool::new(false),
        };

        let pods = self.pods.iter().map(Vec::len).sum();
        // Each share of the Pods has its own thread. Together, they make `churn` changes per
        // second.
        let pod_interval = Duration::from_secs_f64(self.pods.len() as f64 / churn as f64);
        let mut tasks: Vec<Task<'_>> = vec![
            Box::new(|| run.until_the_end_of(faults)),
            Box::new(move || run.list(pods)),
        ];
        for share in &mut self.leases {
            tasks.push(Box::new(|| run.renew_leases(share)));
        }
        for share in &mut self.pods {
            tasks.push(Box::new(move || run.change_pods(share, pod_interval)));
        }
        for informer in &mut informers {
            let follow = move || run.every(Duration::ZERO, |_| informer.follow(api));
            tasks.push(Box::new(follow));
        }

        abort::in_parallel(tasks, |task| task())?;

        // The informers may still lag. Compare them with the ledger only now that nothing changes
        // any more.
        let pairs = informers.iter_mut().zip(self.ledger());
        abort::in_parallel(pairs, |(informer, (_, all))| informer.catch_up(api, &all))?;
        Ok(())
    }
}

impl Run<'_> {
    fn until_the_end_of(&self, faults: impl FnOnce() -> Result<()>) -> Result<()> {
        faults()?;
        self.has_ended.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn renew_leases(&self, leases: &mut [Object]) -> Result<()> {
        self.every(RENEWAL_INTERVAL.div_f64(leases.len() as f64), |_| {
            leases.rotate_left(1);
            let mut next = leases.first_mut().into_iter();
            next.try_for_each(|lease| self.update(&LEASE, lease))
        })
    }

    /// Updates Pods, and replaces every fifth one.
    fn change_pods(&self, pods: &mut [Object], interval: Duration) -> Result<()> {
        self.every(interval, |step| {
            let pod = fastrand::choice(pods.iter_mut()).expect("no share is empty");
            if step % 5 > 0 {
                return self.update(&POD, pod);
            }

            self.api.delete(&POD, pod)?;
            *pod = self.api.write(&POD, &new_object())?;
            write_event(self.api)
        })
    }

    fn update(&self, kind: &Kind, object: &mut Object) -> Result<()> {
        object.updates += 1;
        *object = self.api.write(kind, object)?;
        Ok(())
    }

    fn list(&self, pods: usize) -> Result<()> {
        let list = |kind| match self.api.list(kind) {
            Ok(list) => Ok(Some(list.objects.len())),
            // The node was killed in the middle of its response. The API server does not retry
            // then.
            Err(error) if format!("{error:#}").contains("error reading from server") => Ok(None),
            Err(error) => Err(error.context("a list has failed")),
        };

        self.every(LIST_INTERVAL, |_| {
            list(&NODE)?;
            let listed = list(&POD)?.unwrap_or(pods);

            // Each writer may be between a deletion and a creation.
            let possible = pods.saturating_sub(WRITERS)..=pods;
            ensure!(
                possible.contains(&listed),
                "a list has {listed} of {pods} Pods"
            );
            Ok(())
        })
    }

    /// Runs `step` at least once, and then at an interval until the load ends. After a delay, it
    /// catches up.
    fn every(&self, interval: Duration, mut step: impl FnMut(u32) -> Result<()>) -> Result<()> {
        // The threads should not all write at the same moment.
        let start = Instant::now()
            + interval
                .min(Duration::from_secs(1))
                .mul_f64(fastrand::f64());

        let mut number = 0;
        while number == 0 || !self.has_ended.load(Ordering::Relaxed) {
            let left = (start + interval * number).saturating_duration_since(Instant::now());
            abort::sleep(left.min(Duration::from_millis(100)))?;
            if Instant::now() >= start + interval * number {
                step(number)?;
                number += 1;
            }
        }
        Ok(())
    }
}

/// An object with a name that was never used.
fn new_object() -> Object {
    Object::named(format!("{:016x}", fastrand::u64(..)))
}

/// Creates an Event. Events are the only objects that end with a lease of the store.
pub(super) fn write_event(api: &Api) -> Result<()> {
    api.write(&EVENT, &new_object()).map(drop)
}
