//! The `locks` command: lists locks and elections, with their holders and queues.
//!
//! The store has no concept of locks. A lock is recognized by a key `NAME/LEASE` that is bound to
//! the lease in its name. All keys under `NAME/` are then its queue, the oldest first.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv_api::{KeyRange, KeyValue, counted, escape};
use raft_kv_client::Client;
use raft_kv_client::raw::{self, lock_queue};
use raft_kv_command_line::quoting::{quote, quote_option};
use serde_json::{Value, json};

use crate::arg_parsers::{format_lease_id, non_empty_name_parser};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{DisplayKey, bytes_json, format_table, print_note, truncate_value_to};

/// The maximum number of lock queues that are read at the same time.
const CONCURRENT_READS_MAX: usize = 256;
/// The maximum number of clients of one lock that are listed. The others are only counted.
const LISTED_CLIENTS_PER_LOCK_MAX: usize = 1000;
/// The most bytes of a value in the table. That is enough for a long host name, a user and a time.
const VALUE_SHOWN_BYTES: usize = 150;

/// List locks and elections, with their holders and queues
///
/// Print the holders of each lock, then the waiting clients in the order in which they will get it.
/// VALUE says who has run a `raft-cli lock` and when, or is what a candidate of an election
/// publishes. The locks of etcd's clients are listed too.
///
/// A key without a lease never expires: it blocks the lock until it is deleted.
///
/// Without NAME or --prefix, this command scans all keys, and needs permission to read them.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli locks                      all locks
  raft-cli locks nightly              one lock
  raft-cli locks --prefix jobs/       locks whose names start with jobs/")]
pub(crate) struct LocksArgs {
    /// Name of one lock or election
    #[arg(value_parser = non_empty_name_parser())]
    pub(crate) name: Option<OsString>,
    /// List the locks whose names start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with = "name")]
    prefix: Option<OsString>,
    /// List every lock, which is the default
    #[arg(long, conflicts_with_all = ["name", "prefix"])]
    all: bool,
}

/// The holders of a lock, and the clients that wait for it.
struct LockQueue {
    name: Bytes,
    /// The maximum number of clients that may hold the lock at the same time.
    limit: usize,
    /// The keys of the clients that hold the lock. Never empty.
    holders: Vec<KeyValue>,
    /// The keys of the waiting clients, oldest first. A long queue is truncated.
    waiting: Vec<KeyValue>,
    /// The number of all waiting clients.
    waiting_count: u64,
}

impl LockQueue {
    /// Whether any key in the queue belongs to a client of the lock, and is not an unrelated key.
    fn has_client(&self) -> bool {
        let mut keys = self.holders.iter().chain(&self.waiting);
        keys.any(|kv| lock_queue::lock_name(kv) == Some(&self.name))
    }
}

pub(super) async fn locks(context: &mut Context, args: LocksArgs) -> Outcome {
    let names = match &args.name {
        Some(name) => BTreeSet::from([Bytes::copy_from_slice(name.as_encoded_bytes())]),
        None => {
            let prefix = args.prefix.clone().unwrap_or_default().into_encoded_bytes();
            find_lock_names(&context.client_without_deadline(), prefix.into()).await?
        }
    };

    let reads = stream::iter(names).map(|name| read_queue(context, name));
    let queues: Vec<_> = reads.buffered(CONCURRENT_READS_MAX).try_collect().await?;
    let queues: Vec<LockQueue> = queues.into_iter().flatten().collect();

    if context.output.is_json() {
        let locks: Vec<Value> = queues.iter().map(queue_json).collect();
        context.output.write_json(&json!({ "locks": locks }))?;
    } else if queues.is_empty() {
        print_note("no lock is held");
        if let Some(name) = &args.name {
            suggest_prefix(name);
        }
    } else if let (Some(name), [queue]) = (&args.name, &queues[..])
        && !queue.has_client()
    {
        print_unrelated_keys_note(name, queue);
        suggest_prefix(name);
    } else {
        let heading = ["LOCK", "STATE", "TOKEN", "KEY", "VALUE"];
        let rows: Vec<Vec<String>> = queues.iter().flat_map(queue_rows).collect();
        context
            .output
            .write_text(format_table(&heading, &["TOKEN"], &rows))?;
    }
    Ok(())
}

/// Prints a note about a queue that has only unrelated keys. Usually, the user has named a folder
/// instead of a lock.
fn print_unrelated_keys_note(name: &OsStr, queue: &LockQueue) {
    let name = quote(name);
    let count = counted(
        queue.waiting_count + queue.holders.len() as u64,
        "other key",
    );
    let first = DisplayKey(queue.holders.first().map_or(&[], |kv| &kv.key));

    print_note(format_args!(
        "no client holds the lock {name}, but {count} would block it, first {first}"
    ));
}

fn suggest_prefix(name: &OsStr) {
    let prefix = quote_option("--prefix", name);
    print_note(format_args!("NAME is one lock; for several, use {prefix}"));
}

/// Finds the locks whose names start with `prefix`. Each page is read at the newest revision, so a
/// compaction does not disturb the search.
async fn find_lock_names(client: &Client, prefix: Bytes) -> Result<BTreeSet<Bytes>, Failure> {
    let mut names = BTreeSet::new();
    let mut unread = KeyRange::Prefix(prefix.clone());

    loop {
        let (page, _) = client
            .range(unread.clone())
            .keys_only()
            .first_page()
            .await?;
        // Filter the lock names by the prefix again: `jobs/` matches the keys of the lock `jobs`,
        // but not its name.
        let page_names = page
            .kvs
            .iter()
            .filter_map(lock_queue::lock_name)
            .filter(|name| name.starts_with(&prefix));
        names.extend(page_names.map(Bytes::copy_from_slice));

        match page.kvs.last() {
            Some(last) if page.more => unread = unread.after(&last.key, false),
            _ => return Ok(names),
        }
    }
}

/// Reads the clients of a lock. None if it is free.
async fn read_queue(context: &Context, name: Bytes) -> Result<Option<LockQueue>, Failure> {
    // Read only the front of the queue. The reply still counts the clients that it leaves out.
    let query = lock_queue::front_query(&name, LISTED_CLIENTS_PER_LOCK_MAX);
    let (_, listed) = raw::read(&context.client_without_deadline(), query, false).await?;
    let Some(oldest) = listed.kvs.first() else {
        return Ok(None);
    };

    let limit = lock_queue::limit(&name, &oldest.key);
    let mut holders = listed.kvs;
    let waiting = holders.split_off(lock_queue::holder_count(&name, &holders));
    Ok(Some(LockQueue {
        waiting_count: listed.count.saturating_sub(holders.len() as u64),
        name,
        limit,
        holders,
        waiting,
    }))
}

fn queue_json(queue: &LockQueue) -> Value {
    let client = |kv: &KeyValue| {
        json!({
            "key": bytes_json(&kv.key),
            "value": bytes_json(&kv.value),
            "token": kv.create_revision,
            "lease": (kv.lease != 0).then(|| format_lease_id(kv.lease)),
        })
    };
    json!({
        "name": bytes_json(&queue.name),
        "limit": queue.limit,
        "holder": queue.holders.first().map(client),
        "holders": queue.holders.iter().map(client).collect::<Vec<_>>(),
        "waiting": queue.waiting.iter().map(client).collect::<Vec<_>>(),
        "waiting_count": queue.waiting_count,
    })
}

fn queue_rows(queue: &LockQueue) -> Vec<Vec<String>> {
    let name = escape(&queue.name).to_string();
    let row = |kv: &KeyValue, state: &str| {
        let state = if kv.lease == 0 { "blocks" } else { state };
        vec![
            name.clone(),
            state.to_owned(),
            kv.create_revision.to_string(),
            escape(&kv.key).to_string(),
            escape(&truncate_value_to(VALUE_SHOWN_BYTES, &kv.value)).to_string(),
        ]
    };

    let mut rows: Vec<_> = queue.holders.iter().map(|kv| row(kv, "holds")).collect();
    rows.extend(queue.waiting.iter().map(|kv| row(kv, "waits")));

    let shown = queue.waiting.len() as u64;
    if queue.waiting_count > shown {
        let more = format!("and {} more", queue.waiting_count - shown);
        rows.push(vec![name, "waits".to_owned(), String::new(), more]);
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;
    use raft_kv::fake::FakeCluster;
    use raft_kv_client::Options;

    use super::*;

    #[tokio::test]
    async fn listing_finds_locks_despite_a_compaction_between_pages() {
        let cluster = FakeCluster::start(1).await;
        let client = Client::connect(cluster.endpoints(), Options::default())
            .unwrap()
            .timeout(Duration::from_secs(60));
        for number in 0..300 {
            client.put(format!("{number:04000}"), "").await.unwrap();
        }

        let before = cluster.requests(1);
        let mut names = pin!(find_lock_names(&client, Bytes::new()));
        assert!(names.as_mut().now_or_never().is_none());
        while cluster.requests(1) == before {
            tokio::task::yield_now().await;
        }
        let lock = client.lock("last").await.unwrap();
        client.compact(lock.token()).await.unwrap();

        assert_eq!(names.await.unwrap(), BTreeSet::from([Bytes::from("last")]));
    }
}
