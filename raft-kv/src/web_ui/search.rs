//! The web UI's search for keys that contain a text. Values are not searched.

use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_api::KeyValue;
use raft_node_http::html::count_with_noun;

use super::store_reader::Reader;
use super::view_url::View;
use super::{Error, render};

/// The maximum number of search results on one page.
const RESULTS_MAX: usize = 100;

/// Renders the keys that contain `text`, starting at the key `from`. ASCII letters match
/// case-insensitively. A key also matches if the pages show it with that text, such as `\xff`.
pub(super) async fn render_results(
    reader: &Reader,
    text: &str,
    from: &Bytes,
) -> Result<String, Error> {
    let needle = text.to_ascii_lowercase();
    let has_escapes = needle.contains("\\x");
    let has_needle = |text: &str| text.to_ascii_lowercase().contains(&needle);

    let mut found = Vec::new();
    let visit = |kv: &KeyValue| {
        if has_needle(&String::from_utf8_lossy(&kv.key))
            || (has_escapes && has_needle(&render::key_text(&kv.key)))
        {
            if found.len() == RESULTS_MAX {
                return ControlFlow::Break(());
            }
            // Copy the key, because a slice would keep the whole reply in memory.
            found.push((Bytes::copy_from_slice(&kv.key), kv.mod_revision));
        }
        ControlFlow::Continue(())
    };
    let next_key = reader.scan(from, visit).await?;

    let keys: Vec<&[u8]> = found.iter().map(|(key, _)| &**key).collect();
    let mut rows = Vec::new();
    for ((key, revision), name) in found.iter().zip(render::distinct_names(&keys)) {
        let link = View::of_current_value(key).link(&name);
        rows.push(format!("<tr><td>{link}</td><td>{revision}</td></tr>\n"));
    }

    let count_text = count_with_noun(rows.len() as u64, "key", "keys");
    let scope = partial_scan_suffix(from, next_key.as_ref());
    // Show an escape as the visitor has typed it.
    let heading = format!(
        "<h2>{count_text} with “<bdi>{}</bdi>”{scope}</h2>",
        render::escaped_text(text).replace(r"\x5cx", r"\x")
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

/// The suffix for a result count if the scan covered only a part of the keys. Otherwise empty.
pub(super) fn partial_scan_suffix(from: &Bytes, next_key: Option<&Bytes>) -> &'static str {
    match next_key {
        Some(_) => " in this part",
        None if from.is_empty() => "",
        None => r#"<span class="later-part"> in this part</span>"#,
    }
}

/// Renders the pagination of a scan: where this page starts, and links to the first and the next
/// page. If the page is empty, the page's script continues with the next one.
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
            r#"<span class="later-part">This part starts at {from}. {}</span>"#,
            starting_at(Bytes::new()).link("Back to the start")
        );
    }

    if let Some(next_key) = next_key {
        let auto_follow_attribute = if is_empty { " data-follow" } else { "" };
        let href = starting_at(next_key).href();
        html += "<span>There may be more.</span>";
        html += &format!(r#"<a rel="next" href="{href}"{auto_follow_attribute}>Continue</a>"#);
    }
    format!(r#"<p class="pager">{html}</p>"#)
}
