//! The web UI's tab for locks and elections, with their holders and waiters.
//!
//! The store has no list of locks. A key `NAME/LEASE` that is bound to that lease belongs to the
//! lock `NAME`, see [`lock_queue`]. A scan finds these keys. The list of leases would be shorter,
//! but a user only sees its own leases there.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_api::KeyValue;
use raft_kv_client::raw::lock_queue;
use raft_node_http::html::{command, count, with_separators};

use super::reader::Reader;
use super::view::View;
use super::{Error, search, show};

/// The maximum number of locks on one page.
const LOCKS_MAX: usize = 25;
/// The most waiting clients that are shown of each lock.
const WAITERS_MAX: usize = 5;

/// Renders the table of locks, starting at the key `from`.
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

/// Renders the table rows of a lock: its holders, then its waiters in queue order.
async fn lock(reader: &Reader, name: &[u8]) -> Result<String, Error> {
    let front = |limit| reader.query(lock_queue::front_query(name, limit + WAITERS_MAX));
    let mut queue = front(1).await?;
    let limit = queue
        .kvs
        .first()
        .map_or(1, |kv| lock_queue::limit(name, &kv.key));
    if limit > 1 {
        queue = front(limit).await?;
    }
    let holders = lock_queue::holder_count(name, &queue.kvs);
    let holds = match limit {
        1 => "● holds it".to_owned(),
        _ => format!("● holds 1 of {limit}"),
    };
    let folder = View::Folder(lock_queue::keys(name).start().clone());

    let mut rows = String::new();
    for (position, kv) in queue.kvs.iter().enumerate() {
        let cells = client(kv);
        rows += &if position == 0 {
            let name = folder.link(&show::short(name));
            format!(r#"<tr class="holder"><th scope="row">{name}</th><td>{holds}</td>{cells}</tr>"#)
        } else if position < holders {
            format!(r#"<tr class="holder"><td></td><td>{holds}</td>{cells}</tr>"#)
        } else {
            let number = position - holders + 1;
            format!(r#"<tr class="waiter"><td></td><td>waits, no. {number}</td>{cells}</tr>"#)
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

/// Renders the lease, value and fencing token of a lock's holder or waiter as table cells.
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
