//! Watchers that must see every transaction of all writers once, and in order.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use xtask_testing::http::Lines;

use super::client_process::ClientProcess;
use super::clients::{Clients, Workload};
use super::etcd::{self, Etcd};
use super::ledger::HEADS;
use super::native_client;
use super::protocol::{Item, NoReply, list};
use crate::local::Client;
use crate::soak::lock;

const SILENCE_MAX: Duration = Duration::from_secs(10);
const SILENT: &str = "no change has arrived";

/// Where the changes come from.
pub(super) enum Source {
    /// One process, which must survive all events.
    RaftCli(ClientProcess),
    /// A process that is restarted if it is silent, because it reads the CA only at its start.
    Etcdctl(Etcd, Option<ClientProcess>),
    /// A stream, which the watcher continues at the next node if it breaks.
    Json(Etcd, Option<Box<Lines>>),
}

impl Source {
    pub(super) fn raft_cli(client: &Client) -> Result<Source> {
        let arguments = ["-o", "json", "watch", "--prefix", HEADS, "--rev=1"];
        ClientProcess::start(client.command().args(arguments)).map(Source::RaftCli)
    }

    /// Waits for a message. A new watch starts at the revision `from`.
    fn receive(&mut self, from: u64) -> Result<Vec<Item>> {
        match self {
            Source::RaftCli(process) => match process.read(SILENCE_MAX)? {
                Some(change) => Ok(vec![native_client::item(&change)?]),
                None => Err(NoReply::because(SILENT)),
            },
            Source::Etcdctl(etcd, process) => receive_grpc(etcd, process, from),
            Source::Json(etcd, stream) => receive_json(etcd, stream, from),
        }
    }
}

fn receive_grpc(etcd: &Etcd, running: &mut Option<ClientProcess>, from: u64) -> Result<Vec<Item>> {
    let mut process = match running.take() {
        Some(process) => process,
        None => ClientProcess::start(etcd.etcdctl().args([
            "watch",
            "--prefix",
            HEADS,
            &format!("--rev={from}"),
        ]))?,
    };
    let message = process
        .read(SILENCE_MAX)
        .and_then(|line| line.context(SILENT))
        .map_err(NoReply::because)?;
    ensure!(
        message.get("CompactRevision") == Some(&json!(0)),
        "revision {from} is lost: {message}"
    );

    *running = Some(process);
    changes(&message, "/Events")
}

fn receive_json(etcd: &mut Etcd, open: &mut Option<Box<Lines>>, from: u64) -> Result<Vec<Item>> {
    let mut stream = match open.take() {
        Some(stream) => stream,
        None => Box::new(etcd.watch(&json!({
            "key": etcd::encode(HEADS),
            "range_end": etcd::encode(&format!("{HEADS}~")),
            "start_revision": from,
            "progress_notify": true,
        }))?),
    };
    let Some(line) = stream.next() else {
        return Err(NoReply::because("the stream has ended"));
    };
    let message: Value = serde_json::from_str(&line.map_err(NoReply::because)?)?;
    ensure!(
        message.pointer("/result/compact_revision").is_none(),
        "revision {from} is lost: {message}"
    );
    if message.get("error").is_some() || message.pointer("/result/canceled").is_some() {
        return Err(NoReply::because(message));
    }

    *open = Some(stream);
    changes(&message, "/result/events")
}

fn changes(message: &Value, pointer: &str) -> Result<Vec<Item>> {
    let events = list(message, pointer).iter();
    events.map(|event| etcd::item(&event["kv"])).collect()
}

/// The changes that a watcher has seen.
#[derive(Default)]
struct Seen {
    revision: u64,
    versions: BTreeMap<String, u64>,
}

impl Seen {
    fn add(&mut self, change: &Item) -> Result<()> {
        let version = self.versions.entry(change.key.clone()).or_default();
        ensure!(
            change.mod_revision > self.revision,
            "{change:?} came after revision {}",
            self.revision
        );
        ensure!(
            change.version == *version + 1,
            "{change:?} came after version {version}"
        );
        ensure!(
            change.value == change.version.to_string(),
            "no client has written {change:?}"
        );

        *version = change.version;
        self.revision = change.mod_revision;
        Ok(())
    }
}

pub(super) struct Watcher {
    name: &'static str,
    source: Source,
    seen: Seen,
}

impl Watcher {
    pub(super) fn new(name: &'static str, source: Source) -> Watcher {
        Watcher {
            name,
            source,
            seen: Seen::default(),
        }
    }
}

impl Workload for Watcher {
    fn step(&mut self, clients: &Clients) -> Result<Duration> {
        lock(&clients.watched).insert(self.name, self.seen.revision);

        for change in self.source.receive(self.seen.revision + 1)? {
            self.seen.add(&change)?;
            clients.cases.add("watched changes", 1);
        }
        Ok(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::super::faulty_store::assert_violation;
    use super::*;

    #[test]
    fn repeated_missing_and_wrong_changes_are_found() {
        let change = |key: &str, version, value: &str, mod_revision| Item {
            key: key.to_owned(),
            value: value.to_owned(),
            version,
            mod_revision,
            create_revision: 1,
        };
        let mut seen = Seen::default();
        seen.add(&change("a", 1, "1", 5)).unwrap();

        assert_violation(seen.add(&change("a", 1, "1", 5)), "after revision 5");
        assert_violation(seen.add(&change("b", 1, "1", 4)), "after revision 5");
        assert_violation(seen.add(&change("a", 3, "3", 7)), "after version 1");
        assert_violation(seen.add(&change("a", 2, "1", 7)), "no client");
        seen.add(&change("a", 2, "2", 7)).unwrap();
    }
}
