//! A thread that exists only while it has work, so that a process can have many idle nodes.
//!
//! The first job starts the thread, which runs the jobs in order. After an idle timeout, the thread
//! saves its state for its successor, and exits. So at most one thread works at a time.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use raft_node_replica::Backend;

use super::{report_thread_failure, spawn_thread};
use crate::inbox::LocalQueue;

/// An on-demand thread exits after this long without a job. Starting a thread takes less than a
/// thousandth of this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The function that runs one job. It may take further jobs from the queue.
type RunJob<J> = Box<dyn FnMut(J, &Receiver<J>) + Send>;

/// A job queue whose thread runs only while there are jobs. After the queue is dropped, the thread
/// finishes the remaining jobs, and exits.
pub(crate) struct OnDemandThread<J, T: Backend> {
    name: &'static str,
    idle_timeout: Duration,
    events: LocalQueue<T>,
    jobs: Sender<J>,
    state: Arc<Mutex<ThreadState<J>>>,
}

struct ThreadState<J> {
    /// The runner, parked between two threads. `None` while a thread owns it.
    parked_runner: Option<JobRunner<J>>,
    /// The thread that was started last.
    thread: Option<JoinHandle<()>>,
}

/// The job receiver and the job function, which each thread hands over to its successor.
struct JobRunner<J> {
    jobs: Receiver<J>,
    work: RunJob<J>,
}

impl<J: Send + 'static, T: Backend> OnDemandThread<J, T> {
    /// Creates the queue without starting a thread. If `work` panics, or no thread can be started,
    /// the failure is sent to `events`, and the node stops.
    pub(crate) fn new(
        name: &'static str,
        events: LocalQueue<T>,
        work: impl FnMut(J, &Receiver<J>) + Send + 'static,
    ) -> Self {
        let (sender, jobs) = mpsc::channel();
        let work = Box::new(work);
        let state = ThreadState {
            parked_runner: Some(JobRunner { jobs, work }),
            thread: None,
        };

        Self {
            name,
            idle_timeout: IDLE_TIMEOUT,
            events,
            jobs: sender,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Queues a job, and starts the thread if it does not run.
    pub(crate) fn submit(&self, job: J) {
        // Send the job before taking the lock, so that a thread that is about to exit sees it.
        // Sending fails only after a failure that stops the node.
        let _ = self.jobs.send(job);

        let mut state = lock(&self.state);
        let Some(runner) = state.parked_runner.take() else {
            return;
        };

        let shared = self.state.clone();
        let idle_timeout = self.idle_timeout;
        let run = move || runner.run(&shared, idle_timeout);
        match spawn_thread(self.name, self.events.clone(), run) {
            Ok(thread) => state.thread = Some(thread),
            Err(error) => {
                let reason = format!("it cannot be started: {error}; raise the limit on threads");
                report_thread_failure(&self.events, self.name, &reason);
            }
        }
    }

    /// Waits until the remaining jobs are done, and everything that `work` owns is dropped.
    pub(crate) fn join(self) {
        drop(self.jobs);
        let thread = lock(&self.state).thread.take();
        if let Some(thread) = thread {
            // A panic of the thread has already been logged.
            let _ = thread.join();
        }
        drop(lock(&self.state).parked_runner.take());
    }
}

impl<J> JobRunner<J> {
    fn run(mut self, state: &Mutex<ThreadState<J>>, idle_timeout: Duration) {
        loop {
            let job = match self.jobs.recv_timeout(idle_timeout) {
                Ok(job) => job,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    // Check the queue again under the lock: a job may have arrived since the
                    // timeout, and its sender relies on this thread.
                    let mut state = lock(state);
                    let Ok(job) = self.jobs.try_recv() else {
                        state.parked_runner = Some(self);
                        return;
                    };
                    job
                }
            };
            (self.work)(job, &self.jobs);
        }
    }
}

/// Locks the shared state. The mutex is never poisoned, because no code panics while holding it.
fn lock<J>(state: &Mutex<ThreadState<J>>) -> MutexGuard<'_, ThreadState<J>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::thread;

    use super::*;
    use crate::AnyService;
    use crate::inbox::inbox;

    /// Submits each job while the previous job's thread is exiting, or soon after.
    #[test]
    fn idle_thread_exit_loses_neither_jobs_nor_worker_state() {
        let (inbox, _receivers) = inbox::<AnyService>();
        let (done, results) = mpsc::channel();
        let mut sum = 0;
        let mut lane = OnDemandThread::new("lane", inbox.local, move |job: u64, _| {
            sum += job;
            done.send((sum, thread::current())).unwrap();
        });
        lane.idle_timeout = Duration::ZERO;

        let mut threads = HashSet::new();
        let mut job = 0;
        while threads.len() < 200 {
            job += 1;
            lane.submit(job);
            let (sum, thread) = results.recv_timeout(Duration::from_secs(60)).unwrap();
            assert_eq!((sum, thread.name()), (job * (job + 1) / 2, Some("lane")));
            threads.insert(thread.id());
        }

        lane.join();
        let after_join = results.try_recv().unwrap_err();
        assert_eq!(after_join, mpsc::TryRecvError::Disconnected);
    }
}
