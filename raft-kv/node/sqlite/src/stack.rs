//! Gives SQLite a stack that is large enough for its limits.
//!
//! SQLite recurses over patterns, expressions, subqueries and triggers, and their depths multiply.
//! The threads that call it belong to the node, to tokio or to the program, and usually have 2 MiB.

use std::sync::{Mutex, PoisonError};

use corosensei::stack::DefaultStack;

/// This is address space. Only the pages that SQLite has touched take memory.
const STACK_BYTES: usize = if usize::BITS < 64 {
    32 << 20
} else {
    256 << 20
};

/// Mapping a stack takes about as long as a small statement. So they are kept: as many as were ever
/// in use at once.
static UNUSED: Mutex<Vec<DefaultStack>> = Mutex::new(Vec::new());

/// Runs `work` on this thread, with another stack.
///
/// # Panics
/// If the process has no address space left.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let new = || DefaultStack::new(STACK_BYTES).expect("there is address space for SQLite's stack");
    let unused = || UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    let kept = unused().pop();
    let mut stack = kept.unwrap_or_else(new);

    let result = corosensei::on_stack(&mut stack, work);
    unused().push(stack);
    result
}
