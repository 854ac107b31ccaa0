//! The notes as a `State`. Each release changes the types, and does no more than the rules of
//! `State` demand: it reads only the state and the commands of the release before.

pub(crate) mod v1;
pub(crate) mod v2;
pub(crate) mod v3;
pub(crate) mod v4;

use std::path::Path;

use anyhow::Result;
use raft_node::{Machine, NodeConfig, Replicated, State};

use crate::service::{Listing, Notes};

/// The state of one release. The output of a command is the position of its note.
pub(crate) trait Release: State<Output = u32> {
    fn command(writer: u32, note: String) -> Self::Command;

    /// The notes of a writer. `None` if it has none.
    fn listing(&self, writer: u32) -> Option<Listing>;
}

impl<T: Release> Notes for Replicated<T> {
    fn restore(config: &NodeConfig, backup: &Path) -> Result<()> {
        raft_node::restore_checked(config, backup, Machine::<T>::default())?;
        Ok(())
    }

    async fn open(config: NodeConfig) -> Result<Self> {
        Ok(Self::start(config).await?)
    }

    async fn add(&self, writer: u32, note: String) -> Result<u32> {
        Ok(self.apply(T::command(writer, note)).await?)
    }

    async fn list(&self, writer: u32) -> Result<Listing> {
        let listing = self.read(move |books| books.listing(writer)).await?;
        Ok(listing.unwrap_or_default())
    }
}
