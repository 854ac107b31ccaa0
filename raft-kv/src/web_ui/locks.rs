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
use raft_node_http::html::{copyable_command, count_with_noun, with_thousands_separators};

use super::store_reader::Reader;
use super::view_url::View;
use super::{Error, render, search};

/// The maximum number of locks on one page.
const LOCKS_PER_PAGE_MAX: usize = 25;
/// The most waiting clients that are shown of each lock.
const WAITERS_SHOWN_MAX: usize = 5;

/// Renders the table of locks, starting at the key `from`.
pub(super) async fn render_locks(reader: &Reader, from: &Bytes) -> Result<String, Error> {
    let mut names = BTreeSet::new();
    let visit = |kv: &KeyValue| {
        if let Some(name) = lock_queue::lock_name(kv).filter(|name| !names.contains(*name)) {
            if names.len() == LOCKS_PER_PAGE_MAX {
                return ControlFlow::Break(());
            }
            names.insert(name.to_vec());
        }
        ControlFlow::Continue(())
    };
    let next_key = reader.scan(from, visit).await?;

    let mut rows = String::new();
    for name in &names {
        rows += &match render_lock_rows(reader, name).await {
            Ok(rows) => rows,
            // Show the error in the lock's row if the visitor may read only a part of its queue, or
            // the queue is too long to be sorted.
            Err(error @ (Error::Denied(_) | Error::Rejected(_))) => {
                let name = render::truncated_line(name);
                let error = error.to_html();
                format!(r#"<tr><th scope="row">{name}</th><td colspan="4">{error}</td></tr>"#)
            }
            Err(error) => return Err(error),
        };
    }

    let count_text = count_with_noun(
        names.len() as u64,
        "lock or election",
        "locks and elections",
    );
    let list = if names.is_empty() {
        let command = copyable_command("raft-cli lock nightly -- sleep 60");
        format!(r#"<p class="hint">A lock is listed while a client holds it. Try: {command}</p>"#)
    } else {
        let headings = ["Name", "State", "Lease", "Value", "Token"];
        render::table("locks", &headings, &rows)
    };
    let scope = search::partial_scan_suffix(from, next_key.as_ref());
    let pager = search::render_pager(from, next_key, names.is_empty(), |from| View::Locks {
        from,
    });
    Ok(format!("<h2>{count_text}{scope}</h2>{list}{pager}"))
}

/// Renders the table rows of a lock: its holders, then its waiters in queue order.
async fn render_lock_rows(reader: &Reader, name: &[u8]) -> Result<String, Error> {
    let read_queue_front =
        |limit| reader.query(lock_queue::front_query(name, limit + WAITERS_SHOWN_MAX));
    let mut queue = read_queue_front(1).await?;
    let limit = queue
        .kvs
        .first()
        .map_or(1, |kv| lock_queue::limit(name, &kv.key));
    if limit > 1 {
        queue = read_queue_front(limit).await?;
    }
    let holder_count = lock_queue::holder_count(name, &queue.kvs);
    let holder_label = match limit {
        1 => "● holds it".to_owned(),
        _ => format!("● holds 1 of {limit}"),
    };
    let folder = View::Folder(lock_queue::queue_range(name).start().clone());

    let mut rows = String::new();
    for (position, kv) in queue.kvs.iter().enumerate() {
        let cells = render_client_cells(kv);
        rows += &if position == 0 {
            let name = folder.link(&render::truncated_line(name));
            format!(
                r#"<tr class="holder"><th scope="row">{name}</th><td>{holder_label}</td>{cells}</tr>"#
            )
        } else if position < holder_count {
            format!(r#"<tr class="holder"><td></td><td>{holder_label}</td>{cells}</tr>"#)
        } else {
            let number = position - holder_count + 1;
            format!(r#"<tr class="waiter"><td></td><td>waits, no. {number}</td>{cells}</tr>"#)
        };
    }

    if queue.more {
        let others = queue.count.saturating_sub(queue.kvs.len() as u64);
        let others = folder.link(&format!(
            "and {} more",
            with_thousands_separators(&others.to_string())
        ));
        rows += &format!(r#"<tr class="waiter"><td></td><td colspan="4">{others}</td></tr>"#);
    }
    Ok(rows)
}

/// Renders the lease, value and fencing token of a lock's holder or waiter as table cells.
fn render_client_cells(kv: &KeyValue) -> String {
    let lease = match kv.lease {
        0 => "none".to_owned(),
        lease => format!("{lease:x}"),
    };
    let lease = View::of_current_value(&kv.key).link(&lease);
    let value = render::value_preview(&kv.value);
    format!(
        "<td>{lease}</td><td>{value}</td><td>{}</td>",
        kv.create_revision
    )
}
