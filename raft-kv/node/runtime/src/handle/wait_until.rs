//! Implements `Handle::wait_until`, which waits until the state meets a condition.
//!
//! Each check is a read in the node loop. So the pause between two checks grows with the number of
//! waiters: a few waiters react immediately, and many still leave the loop time for commands.

use std::time::Duration;

use raft_core::Index;
use raft_node_replica::Freshness;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// The rate limit on repeated checks, for all waiters of a node together. Each waiter may make four
/// more checks as its deadline approaches.
const CONDITION_CHECKS_PER_MS_MAX: u64 = 10;

/// Repeats `check` after changes of `applied`, until it returns true. The caller ends the wait at
/// `deadline`.
pub(super) async fn wait_for_condition<F, E>(
    applied: &watch::Sender<Index>,
    deadline: Instant,
    check: impl Fn(Freshness) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<bool, E>>,
{
    // Subscribe before the first check, so that no change is missed.
    let mut changes = applied.subscribe();
    let mut freshness = Freshness::LinearizableHere;
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let time_limit = time_left();

    while !check(freshness).await? {
        let pause =
            Duration::from_millis(applied.receiver_count() as u64 / CONDITION_CHECKS_PER_MS_MAX);
        if !pause.is_zero() {
            // Shorten the pause near the deadline, or a condition that was met long before would be
            // missed.
            let pause_max = (time_left() / 2).max(time_limit / 16);
            sleep(pause.min(pause_max)).await;
        }

        changes.changed().await.expect("the sender is borrowed");
        freshness = Freshness::Stale;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::timeout_at;

    use super::*;

    /// Counts the checks of one waiter while 100 entries are applied within a simulated second.
    async fn count_checks(other_waiters: usize, limit: Duration) -> u32 {
        let applied = watch::Sender::new(Index::ZERO);
        let _others = vec![applied.subscribe(); other_waiters];
        let apply = async {
            for index in 1..=100 {
                sleep(Duration::from_millis(10)).await;
                applied.send_replace(Index(index));
            }
        };

        let checks = Cell::new(0);
        let check = |_| async {
            checks.set(checks.get() + 1);
            Ok::<_, ()>(*applied.borrow() == Index(100))
        };
        let deadline = Instant::now() + limit;
        let met = timeout_at(deadline, wait_for_condition(&applied, deadline, check));

        assert_eq!(tokio::join!(met, apply).0, Ok(Ok(())));
        checks.get()
    }

    #[tokio::test(start_paused = true)]
    async fn single_waiter_checks_every_change_but_many_waiters_are_throttled() {
        let limit = Duration::from_secs(10);
        assert_eq!(count_checks(0, limit).await, 101);
        assert!(count_checks(10_000, limit).await <= 3);
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_waiter_rechecks_its_condition_before_the_deadline() {
        assert!(count_checks(50_000, Duration::from_millis(1200)).await <= 6);
    }
}
