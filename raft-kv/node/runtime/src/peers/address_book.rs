//! Decides when an address in the setting `cluster` replaces the one in the membership, and
//! remembers the IP addresses of host names. See `docs/addresses.md`.
//!
//! The address that an operator gave last wins. So a changed entry of `cluster` replaces the
//! membership's address, until that address changes too.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_node_disk::{SavedAddresses, WatchedFiles};
use raft_node_replica::bootstrap::NodeAddresses;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

/// The delay before a failed write of the file `addresses` is retried.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The members' addresses from sources other than the membership: the configuration and saved DNS
/// results.
pub(crate) struct AddressBook {
    /// The addresses in the setting `cluster`.
    listed: NodeAddresses,
    /// The addresses in the membership when the node started.
    addresses_at_start: NodeAddresses,
    saved: watch::Sender<SavedAddresses>,
}

impl AddressBook {
    /// Creates the address book, by comparing the setting `cluster` (`listed`) with the value that
    /// the `previous` start saved. `current` and `initial` are the addresses in the node's newest
    /// and first membership.
    pub(crate) fn new(
        listed: NodeAddresses,
        previous: Option<&SavedAddresses>,
        current: &NodeAddresses,
        initial: &NodeAddresses,
    ) -> Self {
        let mut saved = previous.cloned().unwrap_or_default();
        let adopted = std::mem::take(&mut saved.adopted);
        for (node, address) in &listed {
            let is_newer = match previous {
                // An edited entry is outdated if it merely copies an address that the membership
                // adopted earlier.
                Some(previous) => {
                    previous.listed.get(node) != Some(address)
                        && !adopted.contains(&(*node, address.clone()))
                }
                // Without saved addresses, the entry counts as newer only if the member still has
                // its first address.
                None => current.get(node) == initial.get(node),
            };
            saved.listed.insert(*node, address.clone());
            if !is_newer {
                continue;
            }

            match current.get(node) {
                Some(old) if old != address => saved.replaced.insert(*node, old.clone()),
                _ => saved.replaced.remove(node),
            };
        }

        Self {
            listed,
            addresses_at_start: current.clone(),
            saved: watch::Sender::new(saved),
        }
    }

    /// The entries of `cluster` that replace addresses of the `current` membership.
    pub(crate) fn address_overrides(&self, current: &NodeAddresses) -> NodeAddresses {
        let mut replacements = NodeAddresses::new();
        for (node, replaced) in &self.saved.borrow().replaced {
            if current.get(node) == Some(replaced)
                && let Some(address) = self.listed.get(node)
            {
                replacements.insert(*node, address.clone());
            }
        }
        replacements
    }

    /// Records the addresses that the membership has adopted, and ends their replacements.
    /// `committed` may be an old membership that the node replays, so it counts only where
    /// `current` agrees.
    pub(crate) fn on_membership_committed(
        &self,
        committed: &NodeAddresses,
        current: &NodeAddresses,
    ) {
        self.update_saved_addresses(|saved| {
            saved.replaced.retain(|node, replaced| {
                current.get(node) == Some(replaced) || current.get(node) != committed.get(node)
            });

            saved.adopted.retain(|(node, _)| current.contains_key(node));
            for (node, address) in current {
                if committed.get(node) == Some(address)
                    && self.addresses_at_start.get(node) != Some(address)
                {
                    saved.adopted.insert((*node, address.clone()));
                }
            }
        });
    }

    /// Returns the IP address that a host name last resolved to, possibly before this start.
    pub(super) fn last_resolved_address(&self, address: &str) -> Option<SocketAddr> {
        self.saved.borrow().resolved.get(address).copied()
    }

    /// Records the IP addresses of the members' host names. `None` keeps a name's previous address.
    pub(super) fn set_resolved_addresses<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, Option<SocketAddr>)>,
    ) {
        let resolved = names
            .filter_map(|(name, socket)| {
                Some((
                    name.to_owned(),
                    socket.or(self.last_resolved_address(name))?,
                ))
            })
            .collect();
        self.update_saved_addresses(|saved| saved.resolved = resolved);
    }

    fn update_saved_addresses(&self, change: impl FnOnce(&mut SavedAddresses)) {
        self.saved.send_if_modified(|saved| {
            let before = saved.clone();
            change(saved);
            *saved != before
        });
    }

    /// Returns a task that writes each change to the file `addresses`, whose current content is
    /// `on_disk`. The task ends after the address book is dropped.
    pub(crate) fn persist_changes(
        &self,
        mut on_disk: Option<SavedAddresses>,
        files: WatchedFiles,
        dir: PathBuf,
    ) -> impl Future<Output = ()> + use<> {
        let mut changes = self.saved.subscribe();
        async move {
            let mut has_warned = false;
            loop {
                let saved = changes.borrow_and_update().clone();
                if on_disk.as_ref() != Some(&saved) {
                    match write_saved_addresses(saved.clone(), files.clone(), dir.clone()).await {
                        Ok(()) => on_disk = Some(saved),
                        Err(_) if has_warned => {}
                        Err(error) => {
                            has_warned = true;
                            let path = SavedAddresses::path(&dir);
                            warn!(%error, "cannot write {}; trying again each second", path.display());
                        }
                    }
                }

                if let Ok(Err(_)) = timeout(WRITE_RETRY_INTERVAL, changes.changed()).await {
                    return;
                }
            }
        }
    }
}

/// Reads the addresses that the previous start saved. An unreadable file counts as missing.
pub(crate) fn read_saved_addresses(dir: &Path) -> Option<SavedAddresses> {
    SavedAddresses::read(dir).unwrap_or_else(|error| {
        warn!(%error, "cannot read {}; replacing it", SavedAddresses::path(dir).display());
        None
    })
}

async fn write_saved_addresses(
    saved: SavedAddresses,
    files: WatchedFiles,
    dir: PathBuf,
) -> io::Result<()> {
    spawn_blocking(move || saved.write(&files, &dir)).await?
}

#[cfg(test)]
mod tests {
    use raft_core::NodeId;

    use super::*;

    fn member_2_at(address: &str) -> NodeAddresses {
        [(NodeId(2), address.to_owned())].into()
    }

    /// Starts a node in a cluster whose member 2 was first at `a`.
    fn start(listed: &str, current: &str, previous: Option<AddressBook>) -> AddressBook {
        let saved = previous.map(|book| book.saved.borrow().clone());
        AddressBook::new(
            member_2_at(listed),
            saved.as_ref(),
            &member_2_at(current),
            &member_2_at("a"),
        )
    }

    #[test]
    fn outdated_cluster_setting_does_not_override_membership_address() {
        for listed in ["a", "b"] {
            for previous in [None, Some(start(listed, listed, None))] {
                assert!(
                    start(listed, "c", previous)
                        .address_overrides(&member_2_at("c"))
                        .is_empty()
                );
            }
        }
    }

    #[test]
    fn address_configured_between_two_member_updates_does_not_override_membership() {
        let book = start("a", "a", None);
        book.on_membership_committed(&member_2_at("b"), &member_2_at("b"));
        book.on_membership_committed(&member_2_at("c"), &member_2_at("c"));
        assert!(
            start("b", "c", Some(book))
                .address_overrides(&member_2_at("c"))
                .is_empty()
        );
    }

    #[test]
    fn cluster_setting_overrides_initial_address_without_saved_addresses() {
        assert_eq!(
            start("b", "a", None).address_overrides(&member_2_at("a")),
            member_2_at("b")
        );
    }

    #[test]
    fn address_override_survives_restart_and_membership_replay() {
        let changed = start("a", "b", Some(start("b", "b", None)));
        let restarted = start("a", "b", Some(changed));
        restarted.on_membership_committed(&member_2_at("a"), &member_2_at("b"));
        restarted.on_membership_committed(&member_2_at("b"), &member_2_at("b"));
        assert_eq!(
            restarted.address_overrides(&member_2_at("b")),
            member_2_at("a")
        );
    }

    #[test]
    fn committed_member_update_ends_address_override_permanently() {
        let book = start("b", "a", None);
        assert!(book.address_overrides(&member_2_at("c")).is_empty());

        book.on_membership_committed(&member_2_at("a"), &member_2_at("c"));
        assert_eq!(book.address_overrides(&member_2_at("a")), member_2_at("b"));

        book.on_membership_committed(&member_2_at("c"), &member_2_at("c"));
        assert!(
            start("b", "a", Some(book))
                .address_overrides(&member_2_at("a"))
                .is_empty()
        );
    }
}
