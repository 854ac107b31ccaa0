//! A client of our own protocol, through a `raft-cli shell` that must last for the whole run.

use std::fs;
use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::protocol::{Condition, Item, NoReply, Protocol, list, text};
use crate::local::Shell;
use crate::soak::cluster::Cluster;

/// The timeout of a request. Most requests outlast an election, and the client retries them then.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Native {
    shell: Shell,
    /// The shell reads a transaction only from a file.
    transaction: NamedTempFile,
}

impl Native {
    pub(super) fn new(cluster: &Cluster, user: &str) -> Result<Native> {
        Ok(Native {
            shell: cluster.client(user).with_timeout(TIMEOUT).shell()?,
            transaction: NamedTempFile::new_in(&cluster.folder)?,
        })
    }

    /// Runs a command in the shell. Each error in the reply becomes an `Err`, except a missing
    /// lease.
    pub(super) fn ask(&mut self, line: &str) -> Result<Value> {
        let reply = self.shell.ask(line)?;
        match reply.pointer("/error/code").and_then(Value::as_str) {
            None | Some("not_found") => Ok(reply),
            Some("unavailable" | "unknown") => Err(NoReply::because(reply)),
            Some(_) => bail!("`{line}` has failed: {reply}"),
        }
    }

    fn finds_lease(&mut self, line: &str) -> Result<bool> {
        Ok(self.ask(line)?.get("error").is_none())
    }
}

impl Protocol for Native {
    fn get(&mut self, key: &str) -> Result<Option<Item>> {
        let reply = self.ask(&format!("get {key}"))?;
        if reply.get("found") == Some(&json!(false)) {
            return Ok(None);
        }
        item(&reply).map(Some)
    }

    fn put_if(&mut self, condition: Condition<'_>, puts: &[(&str, &str)]) -> Result<bool> {
        let condition = match condition {
            Condition::Version(key, version) => json!({ "key": key, "version": version }),
            Condition::CreateRevision(key, revision) => {
                json!({ "key": key, "create_revision": revision })
            }
        };
        let puts = puts
            .iter()
            .map(|(key, value)| json!({ "put": key, "value": value }));
        let transaction = json!({ "if": [condition], "then": Value::from_iter(puts) });

        // A new file, because ext4 writes one to the disk at once if it was truncated.
        let file = self.transaction.path();
        fs::remove_file(file)?;
        fs::write(file, transaction.to_string())?;

        let reply = self.ask(&format!("txn '{}'", file.display()))?;
        Ok(text(&reply, "/branch")? == "then")
    }

    fn grant(&mut self, ttl: Duration) -> Result<String> {
        let reply = self.ask(&format!("lease grant {}s", ttl.as_secs()))?;
        Ok(text(&reply, "/lease")?.to_owned())
    }

    fn attach(&mut self, key: &str, lease: &str) -> Result<bool> {
        self.finds_lease(&format!("put {key} '' --lease {lease}"))
    }

    fn renew(&mut self, lease: &str) -> Result<bool> {
        self.finds_lease(&format!("lease keep-alive {lease}"))
    }

    fn revoke(&mut self, lease: &str) -> Result<()> {
        self.ask(&format!("lease revoke {lease}")).map(drop)
    }
}

pub(super) fn item(json: &Value) -> Result<Item> {
    Item::parse(json, |text| Ok(text.to_owned()))
}

/// Parses the reply to `range`.
pub(super) fn items(range: &Value) -> Result<Vec<Item>> {
    list(range, "/kvs").iter().map(item).collect()
}
