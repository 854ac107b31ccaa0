//! Lets the clients of one process take turns when they connect to an address.
//!
//! They share a thread, and a TLS handshake takes it a millisecond. If thousands began at once,
//! every renewal and response would wait for seconds, and clients and nodes would take each other
//! for dead.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// How many attempts to one address have their turn at a time. At an RTT of 100 ms, that is still
/// 200 connections a second.
const TURNS_MAX: usize = 64;
/// After this time, an attempt continues without its turn, so that hung ones block no others.
const TURN_DURATION_MAX: Duration = Duration::from_secs(1);

/// The turns of each address to which a client is connecting.
static TURNS: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Runs an attempt to connect to `address` when it has its turn.
pub(crate) async fn in_turn<T>(address: &str, attempt: impl Future<Output = T>) -> T {
    let turns = turns_of(address);
    let turn = turns.acquire().await.expect("nobody closes the semaphore");

    let mut attempt = pin!(attempt);
    if let Ok(result) = timeout(TURN_DURATION_MAX, &mut attempt).await {
        return result;
    }
    drop(turn);
    attempt.await
}

fn turns_of(address: &str) -> Arc<Semaphore> {
    // The mutex is never poisoned, because no code panics while holding it.
    let mut all = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(turns) = all.get(address).and_then(Weak::upgrade) {
        return turns;
    }

    all.retain(|_, turns| turns.strong_count() > 0);
    let turns = Arc::new(Semaphore::new(TURNS_MAX));
    all.insert(address.to_owned(), Arc::downgrade(&turns));
    turns
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_wait_only_for_their_own_address_and_not_for_long() {
        let begun = Arc::new(AtomicUsize::new(0));
        for _ in 0..3 * TURNS_MAX {
            let begun = begun.clone();
            tokio::spawn(in_turn("frozen:1", async move {
                begun.fetch_add(1, Ordering::Relaxed);
                pending::<()>().await;
            }));
        }

        sleep(TURN_DURATION_MAX / 2).await;
        in_turn("other:1", async {}).await;
        assert_eq!(begun.load(Ordering::Relaxed), TURNS_MAX);

        sleep(TURN_DURATION_MAX).await;
        assert_eq!(begun.load(Ordering::Relaxed), 2 * TURNS_MAX);
    }
}
