//! Limits the number of tests that run nodes in this process at the same time.
//!
//! All nodes of a process share one thread for handshakes. With the nodes of 64 tests, it can fall
//! so far behind that no cluster forms.

use std::sync::{Condvar, Mutex};
use std::thread;

static FREE_SLOTS: Mutex<usize> = Mutex::new(8);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    /// Each test has its own thread, so the slot is released when the test ends.
    static SLOT: Slot = Slot::acquire();
}

/// Waits until the current test has a slot.
pub(crate) fn wait_for_slot() {
    // The thread of a test has the test's name. Its other threads must not wait for a second slot.
    if thread::current()
        .name()
        .is_some_and(|name| name.contains("::"))
    {
        SLOT.with(|_| ());
    }
}

struct Slot;

impl Slot {
    fn acquire() -> Slot {
        let free = FREE_SLOTS.lock().unwrap();
        *RELEASED.wait_while(free, |free| *free == 0).unwrap() -= 1;
        Slot
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *FREE_SLOTS.lock().unwrap() += 1;
        RELEASED.notify_one();
    }
}
