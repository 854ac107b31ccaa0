//! Limits how many web UI tabs are rendered concurrently. One user gets at most half of the
//! permits, and so cannot starve the other users.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Semaphore;

/// The maximum number of tabs that are rendered concurrently. Each has one read in flight.
const DRAWING_MAX: usize = 4;

/// The node's permits for rendering tabs, with a share for each user.
pub(super) struct Turns {
    all: Semaphore,
    /// The permits of each user who has a request in progress.
    shares: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            all: Semaphore::new(DRAWING_MAX),
            shares: Mutex::default(),
        }
    }

    /// Waits for a permit to render a tab for `user`. Dropping the result releases the permit.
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
