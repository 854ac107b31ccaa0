//! Checks a history whose order is known. This needs no search, and so no budget.

use super::verdict::{Line, Violation};
use super::{Model, Operation};

/// The number of operations that a violation shows before the wrong one.
const OPERATIONS_SHOWN_MAX: usize = 12;

/// Checks that this order explains every response. Each operation must have the response that the
/// model gives at its position. No operation may come after one that started only when the first
/// had ended.
///
/// If the check succeeds, the history is linearizable.
///
/// # Errors
///
/// Returns the first operation that does not fit. A different order may still explain the history.
pub fn check_order<M: Model>(
    model: &M,
    order: &[&Operation<M::Input, M::Output>],
) -> Result<(), Box<Violation>> {
    let violation = |at: usize, reason: String| {
        let before = order
            .get(at.saturating_sub(OPERATIONS_SHOWN_MAX)..at)
            .unwrap_or_default();
        Box::new(Violation {
            reason,
            placed: before.iter().map(|other| Line::of(model, other)).collect(),
            rejected: order
                .get(at)
                .map(|other| Line::of(model, other))
                .into_iter()
                .collect(),
        })
    };

    let mut states = vec![model.initial()];
    let mut asked_last = 0;
    for (at, operation) in order.iter().enumerate() {
        if operation
            .returned()
            .is_some_and(|returned| returned < asked_last)
        {
            let reason =
                format!("an operation that is ordered before it started only at {asked_last}");
            return Err(violation(at, reason));
        }
        asked_last = asked_last.max(operation.invoked);

        // After an operation without a response, several states can be possible.
        let next: Vec<M::State> = states
            .iter()
            .flat_map(|state| model.step(state, &operation.input, operation.output()))
            .collect();
        if next.is_empty() {
            let reason = format!("it does not fit {:?}", states.first());
            return Err(violation(at, reason));
        }

        states = next;
    }

    Ok(())
}
