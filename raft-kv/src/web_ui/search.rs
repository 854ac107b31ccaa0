//! The web UI's search for keys that contain a text. Values are not searched.

use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_api::{KeyValue, escape};
use raft_node_http::html::count_with_noun;
use raft_node_protocol::unescape;

use super::store_reader::Reader;
use super::view_url::View;
use super::{Error, render};

/// The maximum number of search results on one page.
const RESULTS_MAX: usize = 100;

/// Renders the keys that contain `text`, starting at the key `from`. ASCII letters match
/// case-insensitively, and the escape `\xNN` matches an unprintable byte.
pub(super) async fn render_results(
    reader: &Reader,
    text: &str,
    from: &Bytes,
) -> Result<String, Error> {
    let bytes = unescape(text.as_bytes());
    let needle = escape(&bytes).to_ascii_lowercase();

    let mut rows = Vec::new();
    let visit = |kv: &KeyValue| {
        if escape(&kv.key).to_ascii_lowercase().contains(&needle) {
            if rows.len() == RESULTS_MAX {
                return ControlFlow::Break(());
            }
            rows.push(render_result_row(kv));
        }
        ControlFlow::Continue(())
    };
    let next_key = reader.scan(from, visit).await?;

    let count_text = count_with_noun(rows.len() as u64, "key", "keys");
    let scope = partial_scan_suffix(from, next_key.as_ref());
    let heading = format!(
        "<h2>{count_text} with “{}”{scope}</h2>",
        render::truncated_line(&bytes)
    );
    let table = if rows.is_empty() {
        r#"<p class="hint">Values are not searched.</p>"#.to_owned()
    } else {
        render::table("found", &["Key", "Revision"], &rows.concat())
    };

    let starting_at = |from| View::Search {
        text: text.to_owned(),
        from,
    };
    let pager = render_pager(from, next_key, rows.is_empty(), starting_at);
    Ok(format!("{heading}{table}{pager}"))
}

fn render_result_row(kv: &KeyValue) -> String {
    let key = View::of_current_value(&kv.key).link(&render::truncated_line(&kv.key));
    format!("<tr><td>{key}</td><td>{}</td></tr>\n", kv.mod_revision)
}

/// The suffix for a result count if the scan covered only a part of the keys. Otherwise empty.
pub(super) fn partial_scan_suffix(from: &Bytes, next_key: Option<&Bytes>) -> &'static str {
    let is_complete = from.is_empty() && next_key.is_none();
    if is_complete { "" } else { " in this part" }
}

/// Renders the pagination of a scan: where this page starts, and links to the first and the next
/// page. If the page is empty, the browser follows the link to the next page automatically.
pub(super) fn render_pager(
    from: &Bytes,
    next_key: Option<Bytes>,
    is_empty: bool,
    starting_at: impl Fn(Bytes) -> View,
) -> String {
    let mut html = String::new();
    if !from.is_empty() {
        let from = render::truncated_line(from);
        html += &format!(
            "<span>This part starts at {from}. Earlier keys are not checked again.</span>"
        );
        html += &starting_at(Bytes::new()).link("Back to the start");
    }

    if let Some(next_key) = next_key {
        let auto_follow_attribute = if is_empty { " data-follow" } else { "" };
        let href = starting_at(next_key).href();
        html += "<span>There may be more.</span>";
        html += &format!(r#"<a rel="next" href="{href}"{auto_follow_attribute}>Continue</a>"#);
    }
    format!(r#"<p class="pager">{html}</p>"#)
}
