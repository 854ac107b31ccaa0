//! The web UI's tab for locks and elections, with their holders and waiters.
//!
//! The store has no list of locks. A key `NAME/LEASE` that is bound to that lease belongs to the
//! lock `NAME`, see [`lock_queue`]. A scan finds these keys. The list of leases would be shorter,
//! but a user only sees its own leases there.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_api::{KeyValue, Query};
use raft_kv_client::raw::lock_queue;
use raft_node_http::html::{copyable_command, count_with_noun, with_thousands_separators};

use super::store_reader::Reader;
use super::view_url::View;
use super::{Error, render, search};

/// The maximum number of locks on one page.
const LOCKS_PER_PAGE_MAX: usize = 25;
/// The most waiting clients that are shown of each lock in the list of locks.
const WAITERS_SHOWN_MAX: usize = 5;
/// The most clients on one page of a single lock's queue.
const QUEUE_ROWS_MAX: usize = 100;
const HEADINGS: [&str; 5] = ["Name", "State", "Lease", "Value", "Token"];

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
    let labels = render::distinct_names(&Vec::from_iter(names.iter().map(Vec::as_slice)));
    for (name, label) in names.iter().zip(labels) {
        rows += &match render_front_rows(reader, name, &label).await {
            Ok(rows) => rows,
            // Show the error in the lock's row if the visitor may read only a part of its queue, or
            // the queue is too long to be sorted.
            Err(error @ (Error::Denied(_) | Error::Rejected(_))) => {
                let error = error.to_html();
                format!(r#"<tr><th scope="row">{label}</th><td colspan="4">{error}</td></tr>"#)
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
        render::table("locks", &HEADINGS, &rows)
    };
    let scope = search::partial_scan_suffix(from, next_key.as_ref());
    let pager = search::render_pager(from, next_key, names.is_empty(), |from| View::Locks {
        from,
    });
    Ok(format!("<h2>{count_text}{scope}</h2>{list}{pager}"))
}

/// Renders one page of a lock's queue, without its first `skip` clients.
pub(super) async fn render_queue(
    reader: &Reader,
    name: &Bytes,
    skip: usize,
) -> Result<String, Error> {
    let front = Front::read(reader, name).await?;
    let clients = read_queue_page(reader, name, skip).await?;
    let page_at = |skip| View::Queue {
        name: name.clone(),
        skip,
    };

    let mut links = String::new();
    if skip > 0 {
        links += &page_at(skip.saturating_sub(QUEUE_ROWS_MAX)).link("Previous");
    }
    let end = skip.saturating_add(clients.len());
    if !clients.is_empty() && (end as u64) < front.client_count {
        links += &page_at(end).link("More");
    }

    let rows = front.render_rows(&render::truncated_line(name), &clients, skip);
    let table = render::table("locks", &HEADINGS, &rows);
    let holder_count = front.holder_count as u64;
    let waiter_count = front.client_count.saturating_sub(holder_count);
    let holders = count_with_noun(holder_count, "holder", "holders");
    let waiters = count_with_noun(waiter_count, "waiting client", "waiting clients");
    let name = render::escaped_key_name(name);
    Ok(format!(
        r#"<h2 class="path">{name}</h2><p class="facts">{holders}, {waiters}</p>{table}<p class="pager">{links}</p>"#
    ))
}

/// Reads the clients of a queue that follow the first `skip`.
async fn read_queue_page(
    reader: &Reader,
    name: &[u8],
    mut skip: usize,
) -> Result<Vec<KeyValue>, Error> {
    let mut min_create_revision = 0;
    // The keys to skip may not fit into one reply.
    while skip > 0 {
        let query = Query {
            min_create_revision,
            keys_only: true,
            ..lock_queue::front_query(name, skip)
        };
        let skipped = reader.query(query).await?.kvs;
        let Some(last) = skipped.last() else {
            return Ok(Vec::new());
        };
        min_create_revision = last.create_revision + 1;
        skip = skip.saturating_sub(skipped.len());
    }

    let query = Query {
        min_create_revision,
        ..lock_queue::front_query(name, QUEUE_ROWS_MAX)
    };
    Ok(reader.query(query).await?.kvs)
}

/// Renders the rows of a lock in the list of locks. `label` is its name as HTML.
async fn render_front_rows(reader: &Reader, name: &[u8], label: &str) -> Result<String, Error> {
    let front = Front::read(reader, name).await?;
    let whole_queue = View::Queue {
        name: Bytes::copy_from_slice(name),
        skip: 0,
    };
    let mut rows = front.render_rows(&whole_queue.link(label), &front.clients, 0);

    let others = front
        .client_count
        .saturating_sub(front.clients.len() as u64);
    if others > 0 {
        let others = with_thousands_separators(&others.to_string());
        let link = whole_queue.link(&format!("and {others} more"));
        rows += &format!(r#"<tr class="waiter"><td></td><td colspan="4">{link}</td></tr>"#);
    }
    Ok(rows)
}

/// The front of a lock's queue.
struct Front {
    /// The holders, and the first waiters.
    clients: Vec<KeyValue>,
    /// The number of clients in the whole queue.
    client_count: u64,
    holder_count: usize,
    /// How many clients may hold the lock at once.
    limit: usize,
}

impl Front {
    async fn read(reader: &Reader, name: &[u8]) -> Result<Self, Error> {
        let read = |limit| reader.query(lock_queue::front_query(name, limit + WAITERS_SHOWN_MAX));
        let mut queue = read(1).await?;
        let first = queue.kvs.first();
        let limit = first.map_or(1, |kv| lock_queue::limit(name, &kv.key));
        if limit > 1 {
            queue = read(limit).await?;
        }

        Ok(Self {
            holder_count: lock_queue::holder_count(name, &queue.kvs),
            client_count: queue.count,
            clients: queue.kvs,
            limit,
        })
    }

    /// Renders a table row for each of `clients`, which follow `skip` others in the queue. The first
    /// row begins with the HTML `label`.
    fn render_rows(&self, label: &str, clients: &[KeyValue], skip: usize) -> String {
        let mut rows = String::new();
        for (row, kv) in clients.iter().enumerate() {
            let (class, state) = match (skip + row).checked_sub(self.holder_count) {
                Some(ahead) => ("waiter", format!("waits, no. {}", ahead + 1)),
                None if self.limit == 1 => ("holder", "● holds it".to_owned()),
                None => ("holder", format!("● holds 1 of {}", self.limit)),
            };
            let name = match row {
                0 => format!(r#"<th scope="row">{label}</th>"#),
                _ => "<td></td>".to_owned(),
            };
            let cells = render_client_cells(kv);
            rows += &format!(r#"<tr class="{class}">{name}<td>{state}</td>{cells}</tr>"#);
        }
        rows
    }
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
