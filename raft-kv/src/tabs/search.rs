//! The web UI's search for keys that contain a text. Values are not searched.

use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_api::{KeyValue, escape};
use raft_node_http::html::count;
use raft_node_protocol::unescape;

use super::reader::Reader;
use super::view::View;
use super::{Error, show};

/// The maximum number of search results on one page.
const FOUND_MAX: usize = 100;

/// Renders the keys that contain `text`, starting at the key `from`. ASCII letters match
/// case-insensitively, and the escape `\xNN` matches an unprintable byte.
pub(super) async fn draw(reader: &Reader, text: &str, from: &Bytes) -> Result<String, Error> {
    let bytes = unescape(text.as_bytes());
    let wanted = escape(&bytes).to_ascii_lowercase();

    let mut rows = Vec::new();
    let visit = |kv: &KeyValue| {
        if escape(&kv.key).to_ascii_lowercase().contains(&wanted) {
            if rows.len() == FOUND_MAX {
                return ControlFlow::Break(());
            }
            rows.push(row(kv));
        }
        ControlFlow::Continue(())
    };
    let next = reader.scan(from, visit).await?;

    let found = count(rows.len() as u64, "key", "keys");
    let scope = scope(from, next.as_ref());
    let heading = format!("<h2>{found} with “{}”{scope}</h2>", show::short(&bytes));
    let table = if rows.is_empty() {
        r#"<p class="hint">Values are not searched.</p>"#.to_owned()
    } else {
        show::table("found", &["Key", "Revision"], &rows.concat())
    };

    let starting_at = |from| View::Search {
        text: text.to_owned(),
        from,
    };
    let pager = pager(from, next, rows.is_empty(), starting_at);
    Ok(format!("{heading}{table}{pager}"))
}

fn row(kv: &KeyValue) -> String {
    let key = View::key(&kv.key).link(&show::short(&kv.key));
    format!("<tr><td>{key}</td><td>{}</td></tr>\n", kv.mod_revision)
}

/// The suffix for a result count if the scan covered only a part of the keys. Otherwise empty.
pub(super) fn scope(from: &Bytes, next: Option<&Bytes>) -> &'static str {
    let is_complete = from.is_empty() && next.is_none();
    if is_complete { "" } else { " in this part" }
}

/// Renders the pagination of a scan: where this page starts, and links to the first and the next
/// page. If the page is empty, the browser follows the link to the next page automatically.
pub(super) fn pager(
    from: &Bytes,
    next: Option<Bytes>,
    is_empty: bool,
    starting_at: impl Fn(Bytes) -> View,
) -> String {
    let mut html = String::new();
    if !from.is_empty() {
        let from = show::short(from);
        html += &format!(
            "<span>This part starts at {from}. Earlier keys are not checked again.</span>"
        );
        html += &starting_at(Bytes::new()).link("Back to the start");
    }

    if let Some(next) = next {
        let follow = if is_empty { " data-follow" } else { "" };
        let href = starting_at(next).href();
        html += "<span>There may be more.</span>";
        html += &format!(r#"<a rel="next" href="{href}"{follow}>Continue</a>"#);
    }
    format!(r#"<p class="pager">{html}</p>"#)
}
