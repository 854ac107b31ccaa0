//! Prepares the next segment before it is needed, from a spare file if there is one. A thread does
//! this, or the caller itself if [`Options::background`](crate::Options::background) is off.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use crate::error::Failure;
use crate::files::Files;
use crate::recycle::SpareSegments;
use crate::segment::{Segment, SegmentDir};

/// Whether there is space on the disk for the next segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// The next segment is ready or being prepared. After [`Space::Full`], it is ready.
    Ready,
    /// There was no space for the next segment. The current one still takes records until it is
    /// full. Stop accepting new records now, and free space.
    Full,
}

type Prepared<F> = Result<Segment<F>, Failure>;

pub(crate) struct Preparer<F: Files> {
    segment_dir: SegmentDir<F>,
    /// The size of new segments.
    size: u32,
    spares: SpareSegments,
    stop: Arc<AtomicBool>,
    worker: Option<Worker<F>>,
    next: Next<F>,
    /// Whether the last finished attempt found no space. Does not change while another one runs.
    full: bool,
}

/// The next segment.
enum Next<F: Files> {
    None,
    /// The worker is preparing it.
    Ordered,
    Done(Prepared<F>),
}

#[derive(Clone, Copy)]
struct Order {
    number: u64,
    /// The number in the name of the spare file to use.
    spare: Option<u64>,
}

struct Worker<F: Files> {
    orders: Option<Sender<Order>>,
    results: Receiver<Prepared<F>>,
    thread: Option<JoinHandle<()>>,
}

impl<F: Files> Preparer<F> {
    pub(crate) fn new(segment_dir: SegmentDir<F>, size: u32, spares: SpareSegments) -> Self {
        Preparer {
            segment_dir,
            size,
            spares,
            stop: Arc::new(AtomicBool::new(false)),
            worker: None,
            next: Next::None,
            full: false,
        }
    }

    /// Starts the thread. If that fails, the callers continue to do its work.
    pub(crate) fn start_thread(&mut self) {
        let (orders, inbox) = channel::<Order>();
        let (outbox, results) = channel();
        let segment_dir = self.segment_dir.clone();
        let size = self.size;
        let stop = Arc::clone(&self.stop);

        let work = move || {
            // Ends when the `Preparer` is dropped, because that closes the channel.
            for order in inbox {
                let prepared = prepare(&segment_dir, order, size, &stop);
                if outbox.send(prepared).is_err() {
                    return;
                }
            }
        };

        let builder = std::thread::Builder::new().name("raft-log-prepare".into());
        match builder.spawn(work) {
            Ok(thread) => {
                self.worker = Some(Worker {
                    orders: Some(orders),
                    results,
                    thread: Some(thread),
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot start the thread that prepares segments; writes will pause at each new segment");
            }
        }
    }

    pub(crate) fn segment_dir(&self) -> &SegmentDir<F> {
        &self.segment_dir
    }

    /// Starts to prepare segment `number`, unless it is ready or in progress.
    ///
    /// Tries again if there was no space. Does not try again after any other failure, because a
    /// failed write or sync leaves the state of the disk unknown.
    pub(crate) fn order(&mut self, number: u64) {
        match &self.next {
            Next::Ordered | Next::Done(Ok(_)) => return,
            Next::Done(Err(failure)) if failure.is_permanent() => return,
            Next::None | Next::Done(Err(_)) => {}
        }

        let order = Order {
            number,
            spare: self.spares.take(number),
        };
        let orders = self
            .worker
            .as_ref()
            .and_then(|worker| worker.orders.as_ref());
        self.next = if orders.is_some_and(|orders| orders.send(order).is_ok()) {
            Next::Ordered
        } else {
            // There is no thread, or it has ended.
            Next::Done(prepare(&self.segment_dir, order, self.size, &self.stop))
        };
    }

    /// Takes over the files of compacted segments, each with its size if no reader uses it. Keeps
    /// some as spare files, and removes the others durably.
    pub(crate) fn recycle_or_remove(
        &mut self,
        compacted: impl IntoIterator<Item = (u64, Option<u32>)>,
    ) -> Result<(), Failure> {
        // A file of another size cannot be reused, nor one that a reader still needs.
        let with_use = |(number, size)| (number, size == Some(self.size));
        let released = compacted.into_iter().map(with_use).collect();
        let removed = self.spares.keep(released, self.full);
        self.segment_dir.remove(removed)
    }

    /// See [`Log::return_space`](crate::Log::return_space).
    pub(crate) fn return_space(&mut self, free_bytes: u64) -> Result<(), Failure> {
        let surplus = self.spares.take_surplus(self.size, free_bytes);
        self.segment_dir.remove(surplus)
    }

    /// Whether there is space, as far as known without waiting.
    pub(crate) fn space(&mut self) -> Space {
        self.poll();
        if self.full { Space::Full } else { Space::Ready }
    }

    /// Takes the failure of the last attempt, unless it was a lack of space.
    pub(crate) fn take_failure(&mut self) -> Option<Failure> {
        self.poll();
        match std::mem::replace(&mut self.next, Next::None) {
            Next::Done(Err(failure)) if failure.is_permanent() => Some(failure),
            next => {
                self.next = next;
                None
            }
        }
    }

    /// Takes the worker's result, if there is one.
    fn poll(&mut self) {
        if let (Next::Ordered, Some(worker)) = (&self.next, &self.worker)
            && let Ok(prepared) = worker.results.try_recv()
        {
            self.next = Next::Done(prepared);
        }

        match &self.next {
            Next::Done(Ok(_)) => self.full = false,
            Next::Done(Err(failure)) if failure.is_full() => self.full = true,
            // Nothing new is known about the space.
            Next::None | Next::Ordered | Next::Done(Err(_)) => {}
        }
    }

    /// Whether the worker is preparing a segment.
    pub(crate) fn is_ordered(&self) -> bool {
        matches!(self.next, Next::Ordered)
    }

    /// Returns segment `number` with space for `bytes`. Waits until it is ready.
    pub(crate) fn take(&mut self, number: u64, bytes: u64) -> Result<Segment<F>, Failure> {
        // Discard the failure of an earlier attempt, because there may be space now.
        if matches!(&self.next, Next::Done(Err(failure)) if failure.is_temporary()) {
            self.next = Next::None;
        }

        let mut prepared = self.wait(number);
        if is_full(&prepared) && !self.spares.is_empty() {
            // A compaction has freed files since the segment was ordered.
            prepared = self.wait(number);
        }

        let prepared = match prepared {
            // A batch that is larger than a segment gets a segment of its own size.
            Ok(segment) if u64::from(segment.header.size) < bytes => {
                return self.replace_by_larger(segment, bytes.next_multiple_of(4096) as u32);
            }
            prepared => prepared,
        };

        self.full = is_full(&prepared);
        if self.full
            && let Err(failure) = &prepared
        {
            // `space` must continue to report a full disk after the failure was taken.
            let source = std::io::Error::from(failure.source.kind());
            let again = Failure::new(failure.operation, &failure.file, source);
            self.next = Next::Done(Err(again));
        }
        prepared
    }

    /// The next result, ordered now if necessary.
    fn wait(&mut self, number: u64) -> Prepared<F> {
        self.order(number);
        match (std::mem::replace(&mut self.next, Next::None), &self.worker) {
            (Next::Done(prepared), _) => prepared,
            (Next::Ordered, Some(worker)) => match worker.results.recv() {
                Ok(prepared) => prepared,
                // The thread panicked in the code of the file system. Do its work here.
                Err(_) => self.segment_dir.create(number, self.size, &self.stop),
            },
            // `order` never returns in these states. Doing the work here is right all the same.
            (Next::None | Next::Ordered, _) => {
                self.segment_dir.create(number, self.size, &self.stop)
            }
        }
    }

    /// Creates a larger segment instead of the prepared one.
    ///
    /// The prepared file is renamed to the next number, as a spare file. If there is no space for
    /// the larger one, even without the spare files, it gets its name back: smaller batches still
    /// fit into it. They may do so only after the name is durable.
    fn replace_by_larger(&mut self, prepared: Segment<F>, size: u32) -> Prepared<F> {
        let number = prepared.header.number;
        let aside = number.saturating_add(1);
        // If the rename succeeds but its sync fails, the name on the disk is unknown. That is a
        // permanent failure, even if the disk is only full.
        self.segment_dir
            .rename(number, aside)
            .map_err(Failure::into_permanent)?;

        let mut larger = self.segment_dir.create(number, size, &self.stop);
        // The larger segment is needed now, the spare files only later.
        if is_full(&larger) && !self.spares.is_empty() {
            let removed = self.segment_dir.remove(self.spares.take_all());
            removed.map_err(Failure::into_permanent)?;
            larger = self.segment_dir.create(number, size, &self.stop);
        }

        // Smaller batches still fit into the prepared segment.
        if is_full(&larger) {
            self.segment_dir
                .rename(aside, number)
                .map_err(Failure::into_permanent)?;
            self.next = Next::Done(Ok(prepared));
        } else if larger.is_ok() {
            self.spares.keep_next(aside);
        }

        larger
    }
}

fn prepare<F: Files>(
    segment_dir: &SegmentDir<F>,
    order: Order,
    size: u32,
    stop: &AtomicBool,
) -> Prepared<F> {
    if let Some(spare) = order.spare {
        match segment_dir.recycle(order.number, size, spare) {
            // Another program has deleted the spare file, which had nothing that the log needs.
            Err(failure) if failure.source.kind() == ErrorKind::NotFound => {}
            recycled => return recycled,
        }
    }
    segment_dir.create(order.number, size, stop)
}

fn is_full<F: Files>(prepared: &Prepared<F>) -> bool {
    matches!(prepared, Err(failure) if failure.is_full())
}

impl<F: Files> Drop for Preparer<F> {
    /// Waits for the thread, so that it touches no file after the directory is unlocked.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // Closing the channel ends the thread, if it waits for the next order.
        if let Some(worker) = &mut self.worker {
            worker.orders = None;
            if let Some(thread) = worker.thread.take() {
                let _ = thread.join();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OsFiles;
    use crate::segment::segment_name;

    fn segment_dir(dir: &std::path::Path) -> SegmentDir<OsFiles> {
        SegmentDir {
            files: OsFiles,
            dir: dir.to_path_buf(),
            identity: b"test".as_slice().into(),
            epoch: 1,
            payload_max: 100,
            salvage_boot: None,
        }
    }

    #[test]
    fn a_spare_file_that_was_deleted_is_not_needed() {
        let home = tempfile::tempdir().unwrap();
        let mut spares = SpareSegments::default();
        spares.keep_next(1);
        let mut preparer = Preparer::new(segment_dir(home.path()), 4096, spares);
        assert!(preparer.take(2, 0).is_ok());
    }

    /// A failure stays until it is reported, even if another attempt would succeed.
    #[test]
    fn a_failed_segment_is_not_prepared_again() {
        let home = tempfile::tempdir().unwrap();
        let segment_dir = segment_dir(home.path());
        // A directory in the place of the file lets its creation fail.
        let obstacle = home.path().join(segment_name(1));
        std::fs::create_dir(&obstacle).unwrap();
        let mut preparer = Preparer::new(segment_dir, 4096, SpareSegments::default());
        preparer.order(1);
        std::fs::remove_dir(&obstacle).unwrap();
        preparer.order(1);
        assert!(preparer.take(1, 0).is_err());
        assert!(preparer.take(1, 0).is_ok());
    }
}
