//! Limits how many web UI tabs are rendered concurrently. One user gets at most half of the
//! permits, and so cannot starve the other users.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Semaphore;

/// The maximum number of tabs that are rendered concurrently. Each has one read in flight.
const CONCURRENT_RENDERS_MAX: usize = 4;

/// The node's permits for rendering tabs, with a share for each user.
pub(super) struct RenderLimiter {
    node_permits: Semaphore,
    /// The permits of each user who has a request in progress.
    permits_by_user: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl RenderLimiter {
    pub(super) fn new() -> Self {
        Self {
            node_permits: Semaphore::new(CONCURRENT_RENDERS_MAX),
            permits_by_user: Mutex::default(),
        }
    }

    /// Waits for a permit to render a tab for `user`. Dropping the result releases the permit.
    pub(super) async fn acquire(&self, user: &str) -> impl Send + use<'_> {
        // The semaphores are never closed, so both results are permits.
        let user_permit = self.user_semaphore(user).acquire_owned().await;
        let node_permit = self.node_permits.acquire().await;
        (user_permit, node_permit)
    }

    fn user_semaphore(&self, user: &str) -> Arc<Semaphore> {
        let mut shares = self
            .permits_by_user
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        shares.retain(|_, share| Arc::strong_count(share) > 1);

        let new_semaphore = || Arc::new(Semaphore::new(CONCURRENT_RENDERS_MAX / 2));
        shares
            .entry(user.to_owned())
            .or_insert_with(new_semaphore)
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_user_cannot_take_all_render_permits() {
        let limiter = RenderLimiter::new();
        let try_acquire_as = |user| timeout(Duration::from_secs(1), limiter.acquire(user));

        let web_permits = [limiter.acquire("web").await, limiter.acquire("web").await];
        assert!(try_acquire_as("web").await.is_err());

        let _admin_permits = [
            try_acquire_as("admin").await.unwrap(),
            try_acquire_as("admin").await.unwrap(),
        ];
        assert!(try_acquire_as("worker").await.is_err());

        drop(web_permits);
        assert!(try_acquire_as("worker").await.is_ok());
    }
}
