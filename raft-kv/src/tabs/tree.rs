//! The web UI's key tree, in which a slash ends the name of a folder. The selected folder and its
//! ancestors are expanded.
//!
//! Listing a folder skips the keys within its subfolders. So the cost depends on the number of
//! rows, and not on the number of keys.

use bytes::Bytes;
use raft_node_http::html::with_separators;

use super::reader::{Reader, Span};
use super::view::View;
use super::{Error, show};

/// The maximum number of rows on one page of a folder.
const ROWS_MAX: usize = 50;
/// The maximum number of expanded folder levels. Ancestors above them are omitted.
const LEVELS_MAX: usize = 6;

/// A key or a subfolder.
#[derive(PartialEq, Eq)]
struct Row {
    /// The whole key, or the prefix of the subfolder.
    path: Bytes,
    is_folder: bool,
}

/// One page of a folder's keys and subfolders.
struct Listing {
    rows: Vec<Row>,
    /// Whether this is the first page of the folder.
    is_first: bool,
    /// The path of the first row of the next page. None on the last page.
    next: Option<Bytes>,
}

/// The folder that contains a key: the key's prefix up to and including its last slash.
pub(super) fn folder_of(key: &Bytes) -> Bytes {
    let slash = key.iter().rposition(|&byte| byte == b'/');
    key.slice(..slash.map_or(0, |slash| slash + 1))
}

/// The parent folder of a key or a folder. A trailing slash in `path` is ignored.
pub(super) fn parent(path: &Bytes) -> Bytes {
    folder_of(&path.slice(..path.len().saturating_sub(1)))
}

/// Renders the path of a key or a folder as a heading, with links to its nearest ancestors.
pub(super) fn heading(path: &Bytes) -> String {
    if path.is_empty() {
        return "<h2>All keys</h2>".into();
    }

    let mut folder = parent(path);
    let mut html = show::name(&path.slice(folder.len()..));
    for _ in 0..LEVELS_MAX {
        if folder.is_empty() {
            break;
        }
        let outer = parent(&folder);
        let name = show::line(&folder.slice(outer.len()..));
        html = View::Folder(folder).link(&name) + &html;
        folder = outer;
    }
    format!(r#"<h2 class="path">{}{html}</h2>"#, show::line(&folder))
}

/// Renders the key tree with `folder` expanded, at the page that includes the row `wanted`.
pub(super) async fn draw(
    reader: &Reader,
    folder: &Bytes,
    wanted: &Bytes,
    view: &View,
) -> Result<String, Error> {
    let listing = list_with(reader, folder, wanted).await?;
    let mut html = level(reader, folder, &listing, None, view).await?;

    // Go up through the ancestors, and nest each folder's list in a row of its parent's list.
    let mut inner = folder.clone();
    for _ in 1..LEVELS_MAX {
        if inner.is_empty() {
            break;
        }
        let outer = parent(&inner);
        let listing = list_with(reader, &outer, &inner).await?;
        html = level(reader, &outer, &listing, Some((&inner, &html)), view).await?;
        inner = outer;
    }

    let all = link(&View::Folder(Bytes::new()), "root", "All keys", view);
    if inner.is_empty() {
        return Ok(all + &html);
    }
    let name = show::short(&inner);
    let outermost = link(&View::Folder(inner), "folder open", &name, view);
    Ok(format!("{all}<ul><li>{outermost}{html}</li></ul>"))
}

/// Lists the first page of a folder if it has the row `wanted`, or else the page that starts there.
async fn list_with(reader: &Reader, folder: &Bytes, wanted: &Bytes) -> Result<Listing, Error> {
    let first = list(reader, folder, folder).await?;
    if first.next.as_ref().is_some_and(|next| next <= wanted) {
        list(reader, folder, wanted).await
    } else {
        Ok(first)
    }
}

async fn list(reader: &Reader, folder: &Bytes, from: &Bytes) -> Result<Listing, Error> {
    let mut listing = Listing {
        rows: Vec::new(),
        is_first: from == folder,
        next: None,
    };

    let mut rest = Span::of_prefix(folder).starting_at(from);
    while let Some(span) = rest {
        let chunk = reader.keys(&span, ROWS_MAX as u64 + 1).await?;
        for kv in chunk.kvs {
            let row = row_of(folder, &kv.key);
            if listing.rows.last() == Some(&row) {
                continue;
            }
            if listing.rows.len() == ROWS_MAX {
                listing.next = Some(row.path);
                return Ok(listing);
            }
            listing.rows.push(row);
        }

        // Skip the other keys of the last subfolder.
        rest = chunk.rest;
        if let Some(last) = listing.rows.last().filter(|row| row.is_folder) {
            rest = rest.and_then(|rest| rest.after(&Span::of_prefix(&last.path)));
        }
    }
    Ok(listing)
}

/// The row under which `key` appears in `folder`: the key itself, or the subfolder that contains
/// it.
fn row_of(folder: &[u8], key: &[u8]) -> Row {
    let mut name = key.iter().skip(folder.len());
    let slash = name.position(|&byte| byte == b'/');
    let end = slash.map_or(key.len(), |slash| folder.len() + slash + 1);
    Row {
        // Copy the path, because a slice would keep the whole reply in memory.
        path: Bytes::copy_from_slice(key.split_at(end).0),
        is_folder: slash.is_some(),
    }
}

/// Renders one level of the key tree. `open` is the path and the HTML of the expanded subfolder.
async fn level(
    reader: &Reader,
    folder: &Bytes,
    listing: &Listing,
    open: Option<(&Bytes, &str)>,
    view: &View,
) -> Result<String, Error> {
    let mut items = Vec::new();
    if !listing.is_first {
        let start = View::Folder(folder.clone()).href();
        items.push(format!(
            r#"<a class="more" href="{start}">Back to the first</a>"#
        ));
    }

    for Row { path, is_folder } in &listing.rows {
        // A key may end with a slash. Then it has no name within its folder.
        let name = match path.slice(folder.len()..) {
            name if name.is_empty() => "<i>no name</i>".into(),
            name => show::short(&name),
        };
        if !is_folder {
            items.push(link(&View::key(path), "key", &name, view));
            continue;
        }

        let keys = reader.count(Span::of_prefix(path)).await?;
        let label = format!(
            "{name}<small>{}</small>",
            with_separators(&keys.to_string())
        );
        let target = View::Folder(path.clone());
        items.push(match open {
            Some((open, list)) if open == path => link(&target, "folder open", &label, view) + list,
            _ => link(&target, "folder", &label, view),
        });
    }

    if let Some(next) = &listing.next {
        let next = View::From(next.clone()).href();
        items.push(format!(
            r#"<a class="more" rel="next" href="{next}">More</a>"#
        ));
    }
    let items: String = items
        .iter()
        .map(|item| ["<li>", item, "</li>\n"].concat())
        .collect();
    Ok(format!("<ul>{items}</ul>"))
}

/// Renders a link in the key tree. The link to the current view gets the focus, so that the browser
/// scrolls to it.
fn link(target: &View, class: &str, label: &str, shown: &View) -> String {
    let is_current = match (target, shown) {
        (View::Key(target), View::Key(shown)) => target.key == shown.key,
        (View::Folder(folder), View::From(path)) => *folder == parent(path),
        _ => target == shown,
    };
    let current = if is_current {
        r#" aria-current="true" autofocus"#
    } else {
        ""
    };
    let href = target.href();
    format!(r#"<a class="{class}" href="{href}"{current}>{label}</a>"#)
}
