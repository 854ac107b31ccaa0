//! Locks and elections, with their holders and queues.
//!
//! The store has no list of locks. A key `NAME/LEASE` that is bound to that lease belongs to the
//! lock `NAME`, see [`lock_queue`]. A scan finds these keys. The list of leases would be shorter,
//! but a user only sees its own leases there.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_api::{KeyValue, Query};
use raft_kv_client::raw::lock_queue;
use raft_node_http::html::{command, count, with_separators};

use super::reader::Reader;
use super::view::View;
use super::{Error, search, show};

/// The most locks in the list.
const LOCKS_MAX: usize = 25;
/// The most clients that are shown of each lock, including its holder.
const CLIENTS_MAX: u64 = 6;

/// Draws the locks, starting with the key `from`.
pub(super) async fn draw(reader: &Reader, from: &Bytes) -> Result<String, Error> {
    let mut names = BTreeSet::new();
    let visit = |kv: &KeyValue| {
        if let Some(name) = lock_queue::name(kv).filter(|name| !names.contains(*name)) {
            if names.len() == LOCKS_MAX {
                return ControlFlow::Break(());
            }
            names.insert(name.to_vec());
        }
        ControlFlow::Continue(())
    };
    let next = reader.scan(from, visit).await?;

    let mut rows = String::new();
    for name in &names {
        rows += &match lock(reader, name).await {
            Ok(rows) => rows,
            // The visitor may read only a part of the queue, or it is too long to be sorted.
            Err(error @ (Error::Denied(_) | Error::Refused(_))) => {
                let name = show::short(name);
                let error = error.html();
                format!(r#"<tr><th scope="row">{name}</th><td colspan="4">{error}</td></tr>"#)
            }
            Err(error) => return Err(error),
        };
    }

    let found = count(
        names.len() as u64,
        "lock or election",
        "locks and elections",
    );
    let list = if names.is_empty() {
        let command = command("raft-cli lock nightly -- sleep 60");
        format!(r#"<p class="hint">A lock is listed while a client holds it. Try: {command}</p>"#)
    } else {
        let headings = ["Name", "State", "Lease", "Value", "Token"];
        show::table("locks", &headings, &rows)
    };
    let scope = search::scope(from, next.as_ref());
    let pager = search::pager(from, next, names.is_empty(), |from| View::Locks { from });
    Ok(format!("<h2>{found}{scope}</h2>{list}{pager}"))
}

/// The rows of a lock: its holder, then the clients that wait, in the order of their turns.
async fn lock(reader: &Reader, name: &[u8]) -> Result<String, Error> {
    let query = Query {
        limit: CLIENTS_MAX,
        ..lock_queue::holder_query(name)
    };
    let queue = reader.query(query).await?;
    let folder = View::Folder(lock_queue::keys(name).start().clone());

    let mut rows = String::new();
    for (position, kv) in queue.kvs.iter().enumerate() {
        let cells = client(kv);
        rows += &if position == 0 {
            let name = folder.link(&show::short(name));
            format!(
                r#"<tr class="holder"><th scope="row">{name}</th><td>● holds it</td>{cells}</tr>"#
            )
        } else {
            format!(r#"<tr class="waiter"><td></td><td>waits, no. {position}</td>{cells}</tr>"#)
        };
    }

    if queue.more {
        let others = queue.count.saturating_sub(queue.kvs.len() as u64);
        let others = folder.link(&format!(
            "and {} more",
            with_separators(&others.to_string())
        ));
        rows += &format!(r#"<tr class="waiter"><td></td><td colspan="4">{others}</td></tr>"#);
    }
    Ok(rows)
}

/// The cells about the key of a client.
fn client(kv: &KeyValue) -> String {
    let lease = match kv.lease {
        0 => "none".to_owned(),
        lease => format!("{lease:x}"),
    };
    let lease = View::key(&kv.key).link(&lease);
    let value = show::preview(&kv.value);
    format!(
        "<td>{lease}</td><td>{value}</td><td>{}</td>",
        kv.create_revision
    )
}
