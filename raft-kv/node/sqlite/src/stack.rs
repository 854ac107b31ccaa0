//! Gives SQLite a stack that is large enough for its limits.
//!
//! SQLite recurses over patterns, expressions, subqueries and triggers, and their depths multiply.
//! The threads that call it belong to the node, to tokio or to the program, and usually have 2 MiB.

/// This is address space. Only the pages that SQLite touches take memory, and only during the call.
const STACK_BYTES: usize = if usize::BITS < 64 {
    32 << 20
} else {
    256 << 20
};

/// Runs `work` on this thread, with another stack. That takes about 20 µs.
///
/// # Panics
/// If the process has no address space left.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    stacker::grow(STACK_BYTES, work)
}
