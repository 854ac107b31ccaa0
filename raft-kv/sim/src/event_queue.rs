//! The queue of simulated events.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// Simulated time since the start of the run.
pub type Time = Duration;

/// Events sorted by time. Events with the same time keep the order in which they were scheduled.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    now: Time,
    scheduled_count: u64,
    heap: BinaryHeap<Reverse<ScheduledEvent<E>>>,
}

#[derive(Debug)]
struct ScheduledEvent<E> {
    at: Time,
    number: u64,
    event: E,
}

impl<E> PartialEq for ScheduledEvent<E> {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl<E> Eq for ScheduledEvent<E> {}

impl<E> PartialOrd for ScheduledEvent<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for ScheduledEvent<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

impl<E> ScheduledEvent<E> {
    fn key(&self) -> (Time, u64) {
        (self.at, self.number)
    }
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        Self {
            now: Time::ZERO,
            scheduled_count: 0,
            heap: BinaryHeap::new(),
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Schedules an event. If `at` is in the past, the event happens now.
    pub(crate) fn schedule(&mut self, at: Time, event: E) {
        // Events at the same time happen in this order, so that a run can be repeated.
        let number = self.scheduled_count;
        self.scheduled_count += 1;

        let at = at.max(self.now);
        self.heap
            .push(Reverse(ScheduledEvent { at, number, event }));
    }

    pub(crate) fn schedule_in(&mut self, delay: Duration, event: E) {
        self.schedule(self.now + delay, event);
    }

    /// Advances the time to the next event before `end` and returns the event. Without one,
    /// advances to `end`.
    pub(crate) fn next(&mut self, end: Time) -> Option<E> {
        match self.heap.peek() {
            Some(Reverse(next)) if next.at < end => {}
            _ => {
                self.now = self.now.max(end);
                return None;
            }
        }

        let Reverse(next) = self.heap.pop()?;
        self.now = next.at;
        Some(next.event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_scheduling_order() {
        let at = Duration::from_secs;
        let mut events = EventQueue::new();
        for (time, event) in [(3, "d"), (1, "a"), (2, "b"), (2, "c"), (9, "late")] {
            events.schedule(at(time), event);
        }

        let seen: Vec<_> = std::iter::from_fn(|| events.next(at(5))).collect();
        assert_eq!(seen, ["a", "b", "c", "d"]);
        assert_eq!(events.now(), at(5));

        events.schedule(at(1), "past");
        assert_eq!(events.next(at(6)), Some("past"));
        assert_eq!(events.now(), at(5));
    }
}
