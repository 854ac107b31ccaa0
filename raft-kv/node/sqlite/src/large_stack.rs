//! Gives SQLite a stack that is large enough for its limits.
//!
//! SQLite recurses over patterns, expressions, subqueries and triggers, and their depths multiply.
//! The threads that call it belong to the node, to tokio or to the application, and their stacks
//! usually have only 2 MiB.

use std::sync::{Mutex, PoisonError};

use corosensei::stack::DefaultStack;

/// The address space of each stack. Only the pages that SQLite has touched take memory.
const STACK_BYTES: usize = if usize::BITS < 64 {
    32 << 20
} else {
    256 << 20
};

/// The pool of idle stacks. They are reused and never freed, because mapping a stack takes about as
/// long as a small statement.
static IDLE_STACKS: Mutex<Vec<DefaultStack>> = Mutex::new(Vec::new());

/// Runs `work` on the current thread, but on a large stack from the pool.
///
/// # Panics
/// If the process has no address space left.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let new_stack =
        || DefaultStack::new(STACK_BYTES).expect("there is address space for SQLite's stack");
    let idle_stacks = || IDLE_STACKS.lock().unwrap_or_else(PoisonError::into_inner);
    let idle_stack = idle_stacks().pop();
    let mut stack = idle_stack.unwrap_or_else(new_stack);

    let result = corosensei::on_stack(&mut stack, work);
    idle_stacks().push(stack);
    result
}
