//! The releases of locks and leases that run in the background, for [`Client::close`].
//!
//! [`Client::close`]: crate::Client::close

use tokio::sync::watch;

/// Counts the releases that have begun and not yet ended. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Releases(watch::Sender<()>);

/// A release in progress. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Release {
    _counted: watch::Receiver<()>,
}

impl Releases {
    /// Begins a release. Call this where the lock or lease is dropped, and not in the task that
    /// releases it, because that task may not run before the client is closed.
    pub(crate) fn begin(&self) -> Release {
        Release {
            _counted: self.0.subscribe(),
        }
    }

    /// Waits until no release is in progress.
    pub(crate) async fn ended(&self) {
        self.0.closed().await;
    }
}
