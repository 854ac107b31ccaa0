//! Remembers the IP addresses of the members' host names, for a restart while DNS is down. See
//! `docs/operations/members.md`.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_node_disk::{ResolvedNames, WatchedFiles};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tracing::warn;

/// The delay before a failed write of the file `resolved-names` is retried.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The last DNS answer for the host name of each peer.
pub(crate) struct NameCache(watch::Sender<ResolvedNames>);

impl NameCache {
    /// Reads the answers that the previous start saved, and starts a task that saves each change.
    /// The task ends after the cache is dropped. An unreadable file counts as missing.
    pub(crate) fn open(files: &WatchedFiles, dir: &Path) -> (Self, JoinHandle<()>) {
        let on_disk = ResolvedNames::read(dir).unwrap_or_else(|error| {
            warn!(%error, "cannot read {}; replacing it", ResolvedNames::path(dir).display());
            None
        });

        let (names, changes) = watch::channel(on_disk.clone().unwrap_or_default());
        let writer = save_changes(changes, on_disk, files.clone(), dir.to_owned());
        (Self(names), tokio::spawn(writer))
    }

    /// Returns the IP address that a host name last resolved to, possibly before this start.
    pub(super) fn last_resolved_address(&self, name: &str) -> Option<SocketAddr> {
        self.0.borrow().sockets.get(name).copied()
    }

    /// Records the IP addresses of the members' host names. `None` keeps a name's previous address.
    pub(super) fn set_resolved_addresses<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, Option<SocketAddr>)>,
    ) {
        let mut resolved = ResolvedNames::default();
        for (name, socket) in names {
            if let Some(socket) = socket.or(self.last_resolved_address(name)) {
                resolved.sockets.insert(name.to_owned(), socket);
            }
        }

        if *self.0.borrow() != resolved {
            self.0.send_replace(resolved);
        }
    }
}

/// Writes each change to the file `resolved-names`, whose current content is `on_disk`.
async fn save_changes(
    mut changes: watch::Receiver<ResolvedNames>,
    mut on_disk: Option<ResolvedNames>,
    files: WatchedFiles,
    dir: PathBuf,
) {
    let mut has_warned = false;
    loop {
        let names = changes.borrow_and_update().clone();
        if on_disk.as_ref() != Some(&names) {
            match write_file(names.clone(), files.clone(), dir.clone()).await {
                Ok(()) => on_disk = Some(names),
                Err(_) if has_warned => {}
                Err(error) => {
                    has_warned = true;
                    let path = ResolvedNames::path(&dir);
                    warn!(%error, "cannot write {}; trying again each second", path.display());
                }
            }
        }

        if let Ok(Err(_)) = timeout(WRITE_RETRY_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

async fn write_file(names: ResolvedNames, files: WatchedFiles, dir: PathBuf) -> io::Result<()> {
    spawn_blocking(move || names.write(&files, &dir)).await?
}
