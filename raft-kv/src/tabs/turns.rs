//! Limits how many tabs are drawn at the same time. One user gets at most half of the turns, and
//! cannot keep the others out.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Semaphore;

/// The most tabs that are drawn at the same time. Each has one open read.
const DRAWING_MAX: usize = 4;

/// The turns of a node.
pub(super) struct Turns {
    all: Semaphore,
    /// The share of each user who has an open request.
    shares: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            all: Semaphore::new(DRAWING_MAX),
            shares: Mutex::default(),
        }
    }

    /// Waits for a turn. It lasts until the result is dropped.
    pub(super) async fn wait(&self, user: &str) -> impl Send + use<'_> {
        // The semaphores are never closed, so both results are permits.
        let own = self.share_of(user).acquire_owned().await;
        let common = self.all.acquire().await;
        (own, common)
    }

    fn share_of(&self, user: &str) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        shares.retain(|_, share| Arc::strong_count(share) > 1);

        let new = || Arc::new(Semaphore::new(DRAWING_MAX / 2));
        shares.entry(user.to_owned()).or_insert_with(new).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_user_cannot_keep_the_others_out() {
        let turns = Turns::new();
        let try_as = |user| timeout(Duration::from_secs(1), turns.wait(user));

        let of_web = [turns.wait("web").await, turns.wait("web").await];
        assert!(try_as("web").await.is_err());

        let _of_admin = [
            try_as("admin").await.unwrap(),
            try_as("admin").await.unwrap(),
        ];
        assert!(try_as("worker").await.is_err());

        drop(of_web);
        assert!(try_as("worker").await.is_ok());
    }
}
