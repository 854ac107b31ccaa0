//! Tracks the locks and leases that are being released in the background, so that [`Client::close`]
//! can wait for them.
//!
//! [`Client::close`]: crate::Client::close

use tokio::sync::watch;

/// Counts the releases of locks and leases that are in progress. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingReleases(watch::Sender<()>);

/// A guard that counts the release of a lock or lease as pending, until the guard is dropped.
#[derive(Debug)]
pub(crate) struct ReleaseGuard {
    _counted_receiver: watch::Receiver<()>,
}

impl PendingReleases {
    /// Registers a pending release. Call this where the lock or lease is dropped, and not in the
    /// task that releases it, because that task may not run before the client is closed.
    pub(crate) fn begin(&self) -> ReleaseGuard {
        ReleaseGuard {
            _counted_receiver: self.0.subscribe(),
        }
    }

    /// Waits until no release is in progress.
    pub(crate) async fn wait_until_none(&self) {
        self.0.closed().await;
    }
}
