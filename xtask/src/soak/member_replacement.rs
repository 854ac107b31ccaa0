//! Replaces members, in each of the ways that an operator can.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::cluster::{Cluster, IDS};
use super::wait_until;

#[derive(Clone, Copy, Debug)]
pub(super) enum Replacement {
    /// The node dies, and returns with its id and an empty directory.
    EmptyDisk,
    /// A node with another id becomes a voter, and then the old one is removed.
    NewNode,
    /// The node dies, and a standby takes its vote. The nodes need a short `--replace-after`.
    Standby,
}

impl Cluster {
    /// Replaces a member, and returns the id of its successor.
    pub(super) fn replace(&mut self, old: u8, way: Replacement) -> Result<u8> {
        self.announce(&format!("replace n{old}: {way:?}"));
        let members = self.local.ids();
        let unused = IDS
            .into_iter()
            .find(|id| !members.contains(id))
            .expect("there are more ids than members");

        let new = match way {
            Replacement::EmptyDisk => {
                self.kill(old)?;
                self.local.remove(old)?;
                self.join(old, "--force")?;
                self.wait_for_vote(old)?;
                old
            }
            Replacement::NewNode => {
                self.join(unused, "--voter")?;
                self.wait_for_vote(unused)?;
                self.remove_member(old)?;
                self.stop(old)?;
                self.local.remove(old)?;
                unused
            }
            Replacement::Standby => {
                self.join(unused, "--standby")?;
                self.wait_healthy()?;
                self.kill(old)?;
                self.local.remove(old)?;
                self.wait_for_vote(unused)?;
                self.remove_member(old)?;
                unused
            }
        };

        self.wait_healthy()?;
        self.cases.add("members replaced", 1);
        Ok(new)
    }

    fn join(&mut self, id: u8, option: &str) -> Result<()> {
        self.local.insert(id)?;
        self.start(id)?;
        // A node that replaces a member must already respond.
        self.metrics(id)?;

        let address = self.local.endpoint(id);
        wait_until(&format!("n{id} to be added"), || {
            self.admin(&format!("member add {id} {address} {option}"))
                .map(drop)
        })
    }

    fn wait_for_vote(&self, id: u8) -> Result<()> {
        wait_until(&format!("n{id} to vote"), || {
            let row = self.member(id)?.unwrap_or_default();
            ensure!(row.get("voter") == Some(&true.into()), "{row}");
            Ok(())
        })
    }

    fn remove_member(&self, id: u8) -> Result<()> {
        wait_until(&format!("n{id} to be removed"), || {
            // An attempt with an unknown outcome may have succeeded.
            if self.member(id)?.is_some() {
                self.admin(&format!("member remove {id}"))?;
            }
            Ok(())
        })
    }

    fn member(&self, id: u8) -> Result<Option<Value>> {
        let list = self.admin("member list")?;
        let rows = list.get("members").and_then(Value::as_array);
        ensure!(rows.is_some(), "no members in {list}");

        let mut rows = rows.into_iter().flatten();
        Ok(rows.find(|row| row.get("id") == Some(&id.into())).cloned())
    }
}
