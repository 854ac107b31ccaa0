//! Waits until the state meets a condition.
//!
//! Each check is a read in the node loop. So the pause between two checks grows with the number of
//! waiters: a few react at once, and a crowd leaves the loop time for commands.

use std::time::Duration;

use raft_core::Index;
use raft_node_replica::Freshness;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// All waiters of a node together repeat about 10,000 checks per second.
const PAUSE_PER_WAITER: Duration = Duration::from_micros(100);

/// Repeats `check` after changes of `applied`, until it returns true. The caller ends the wait at
/// `deadline`.
pub(super) async fn wait<F, E>(
    applied: &watch::Sender<Index>,
    deadline: Instant,
    check: impl Fn(Freshness) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<bool, E>>,
{
    // Subscribed before the first check, so that no change is missed.
    let mut changes = applied.subscribe();
    let mut freshness = Freshness::LinearizableHere;

    while !check(freshness).await? {
        // A pause past the deadline would hide a condition that was met in time.
        let pause_max = deadline.saturating_duration_since(Instant::now()) / 2;
        let waiters = u32::try_from(applied.receiver_count()).unwrap_or(u32::MAX);
        sleep(pause_max.min(PAUSE_PER_WAITER * waiters)).await;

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

    /// How often one waiter checks, until 100 entries are applied within a simulated second.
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
        let met = timeout_at(deadline, wait(&applied, deadline, check));

        assert_eq!(tokio::join!(met, apply).0, Ok(Ok(())));
        checks.get()
    }

    #[tokio::test(start_paused = true)]
    async fn one_waiter_sees_each_change_and_a_crowd_checks_rarely() {
        let limit = Duration::from_secs(10);
        assert_eq!(count_checks(0, limit).await, 101);
        assert!(count_checks(10_000, limit).await <= 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_makes_no_waiter_miss_its_deadline() {
        assert!(count_checks(50_000, Duration::from_millis(1200)).await <= 6);
    }
}
