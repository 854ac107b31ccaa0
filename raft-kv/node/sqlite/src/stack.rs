//! Gives SQLite a stack that is large enough for its limits.
//!
//! SQLite recurses over patterns, expressions, subqueries and triggers, and their depths multiply.
//! The threads that call it belong to the node, to tokio or to the program, and usually have 2 MiB.

use std::cell::Cell;

use corosensei::stack::DefaultStack;

/// This is address space. Only the pages that SQLite has touched take memory, until the thread ends.
const STACK_BYTES: usize = if usize::BITS < 64 {
    32 << 20
} else {
    256 << 20
};

thread_local! {
    /// Mapping a stack takes about as long as a small statement, so a thread keeps its own.
    static UNUSED: Cell<Option<DefaultStack>> = const { Cell::new(None) };
}

/// Runs `work` on this thread, with another stack.
///
/// # Panics
/// If the process has no address space left.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let new = || DefaultStack::new(STACK_BYTES).expect("there is address space for SQLite's stack");
    let mut stack = UNUSED.take().unwrap_or_else(new);

    let result = corosensei::on_stack(&mut stack, work);
    UNUSED.set(Some(stack));
    result
}
