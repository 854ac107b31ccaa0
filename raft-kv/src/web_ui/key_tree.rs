//! The web UI's key tree, in which a slash ends the name of a folder. The selected folder and its
//! ancestors are expanded.
//!
//! Listing a folder skips the keys within its subfolders. So the cost depends on the number of
//! rows, and not on the number of keys.

use bytes::Bytes;
use raft_node_http::html::with_thousands_separators;

use super::store_reader::{Reader, Span};
use super::view_url::View;
use super::{Error, render};

/// The maximum number of rows on one page of a folder.
const ROWS_PER_PAGE_MAX: usize = 50;
/// The maximum number of expanded folder levels. Ancestors above them are omitted.
const EXPANDED_LEVELS_MAX: usize = 6;

/// A key or a subfolder.
#[derive(PartialEq, Eq)]
struct Row {
    /// The whole key, or the prefix of the subfolder.
    path: Bytes,
    is_folder: bool,
}

/// One page of a folder's keys and subfolders.
struct FolderPage {
    rows: Vec<Row>,
    /// The view of the previous page. None on the first page.
    previous_page: Option<View>,
    /// The path of the first row of the next page. None on the last page.
    next_page_start: Option<Bytes>,
}

/// The folder that contains a key: the key's prefix up to and including its last slash.
pub(super) fn folder_of(key: &Bytes) -> Bytes {
    let slash = key.iter().rposition(|&byte| byte == b'/');
    key.slice(..slash.map_or(0, |slash| slash + 1))
}

/// The parent folder of a key or a folder. A trailing slash in `path` is ignored.
pub(super) fn parent_folder(path: &Bytes) -> Bytes {
    folder_of(&path.slice(..path.len().saturating_sub(1)))
}

/// Renders the path of a key or a folder as a heading, with links to its nearest ancestors.
pub(super) fn render_path_heading(path: &Bytes) -> String {
    if path.is_empty() {
        return "<h2>All keys</h2>".into();
    }

    let mut folder = parent_folder(path);
    let mut html = render::escaped_key_name(&path.slice(folder.len()..));
    for _ in 0..EXPANDED_LEVELS_MAX {
        if folder.is_empty() {
            break;
        }
        let outer = parent_folder(&folder);
        let name = render::escaped_line(&folder.slice(outer.len()..));
        html = View::Folder(folder).link(&name) + &html;
        folder = outer;
    }
    format!(
        r#"<h2 class="path">{}{html}</h2>"#,
        render::escaped_line(&folder)
    )
}

/// Renders the key tree with `folder` expanded, at the page that includes the row `wanted`.
pub(super) async fn render_tree(
    reader: &Reader,
    folder: &Bytes,
    wanted: &Bytes,
    view: &View,
) -> Result<String, Error> {
    let page = match view {
        View::FolderFrom(_) => list_folder_page(reader, folder, wanted).await?,
        _ => list_page_containing(reader, folder, wanted).await?,
    };
    let mut html = render_level(reader, folder, &page, None, view).await?;

    // Go up through the ancestors, and nest each folder's list in a row of its parent's list.
    let mut inner = folder.clone();
    for _ in 1..EXPANDED_LEVELS_MAX {
        if inner.is_empty() {
            break;
        }
        let outer = parent_folder(&inner);
        let page = list_page_containing(reader, &outer, &inner).await?;
        html = render_level(reader, &outer, &page, Some((&inner, &html)), view).await?;
        inner = outer;
    }

    let root_link = render_tree_link(&View::Folder(Bytes::new()), "root", "All keys", view);
    if inner.is_empty() {
        return Ok(root_link + &html);
    }
    let name = render::truncated_line(&inner);
    let outermost = render_tree_link(&View::Folder(inner), "folder open", &name, view);
    Ok(format!("{root_link}<ul><li>{outermost}{html}</li></ul>"))
}

/// Lists the first page of a folder if it has the row `wanted`, or else the page that starts there.
async fn list_page_containing(
    reader: &Reader,
    folder: &Bytes,
    wanted: &Bytes,
) -> Result<FolderPage, Error> {
    let first = list_folder_page(reader, folder, folder).await?;
    if first
        .next_page_start
        .as_ref()
        .is_some_and(|next| next <= wanted)
    {
        list_folder_page(reader, folder, wanted).await
    } else {
        Ok(first)
    }
}

async fn list_folder_page(
    reader: &Reader,
    folder: &Bytes,
    from: &Bytes,
) -> Result<FolderPage, Error> {
    let mut page = FolderPage {
        rows: Vec::new(),
        previous_page: find_previous_page(reader, folder, from).await?,
        next_page_start: None,
    };

    let mut remaining = Span::of_prefix(folder).part_from_key(from);
    while let Some(span) = remaining {
        let chunk = reader
            .read_keys(&span, ROWS_PER_PAGE_MAX as u64 + 1)
            .await?;
        for kv in chunk.kvs {
            let row = row_containing_key(folder, &kv.key);
            if page.rows.last() == Some(&row) {
                continue;
            }
            if page.rows.len() == ROWS_PER_PAGE_MAX {
                page.next_page_start = Some(row.path);
                return Ok(page);
            }
            page.rows.push(row);
        }

        // Skip the other keys of the last subfolder.
        remaining = chunk.remaining;
        if let Some(last) = page.rows.last().filter(|row| row.is_folder) {
            remaining =
                remaining.and_then(|remaining| remaining.part_after(&Span::of_prefix(&last.path)));
        }
    }
    Ok(page)
}

/// The view of the page that ends before the row `from`. None if no row is before it.
async fn find_previous_page(
    reader: &Reader,
    folder: &Bytes,
    from: &Bytes,
) -> Result<Option<View>, Error> {
    // The rows before `from`, the nearest first.
    let mut rows: Vec<Row> = Vec::new();

    let mut remaining = Span::of_prefix(folder).part_before_key(from);
    while let Some(span) = remaining {
        let chunk = reader
            .read_last_keys(&span, ROWS_PER_PAGE_MAX as u64 + 1)
            .await?;
        rows.extend(
            chunk
                .kvs
                .iter()
                .map(|kv| row_containing_key(folder, &kv.key)),
        );
        rows.dedup();
        if let Some([first, _, ..]) = rows.get(ROWS_PER_PAGE_MAX - 1..) {
            return Ok(Some(View::FolderFrom(first.path.clone())));
        }

        // Skip the other keys of the last subfolder.
        remaining = chunk.remaining;
        if let Some(last) = rows.last() {
            remaining = remaining.and_then(|remaining| remaining.part_before_key(&last.path));
        }
    }
    Ok(rows.first().map(|_| View::Folder(folder.clone())))
}

/// The row under which `key` appears in `folder`: the key itself, or the subfolder that contains
/// it.
fn row_containing_key(folder: &[u8], key: &[u8]) -> Row {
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
async fn render_level(
    reader: &Reader,
    folder: &Bytes,
    page: &FolderPage,
    open: Option<(&Bytes, &str)>,
    view: &View,
) -> Result<String, Error> {
    let mut items = Vec::new();
    if let Some(previous) = &page.previous_page {
        let previous = previous.href();
        items.push(format!(
            r#"<a class="more" rel="prev" href="{previous}">Previous</a>"#
        ));
    }

    let names = page
        .rows
        .iter()
        .map(|row| row.path.split_at(folder.len()).1);
    let names = render::distinct_names(&Vec::from_iter(names));
    for (Row { path, is_folder }, name) in page.rows.iter().zip(names) {
        // A key may end with a slash. Then it has no name within its folder.
        let name = if path == folder {
            "<i>no name</i>".into()
        } else {
            name
        };
        if !is_folder {
            items.push(render_tree_link(
                &View::of_current_value(path),
                "key",
                &name,
                view,
            ));
            continue;
        }

        let key_count = reader.count_keys(Span::of_prefix(path)).await?;
        let label = format!(
            "{name}<small>{}</small>",
            with_thousands_separators(&key_count.to_string())
        );
        let target = View::Folder(path.clone());
        items.push(match open {
            Some((open, list)) if open == path => {
                render_tree_link(&target, "folder open", &label, view) + list
            }
            _ => render_tree_link(&target, "folder", &label, view),
        });
    }

    if let Some(next) = &page.next_page_start {
        let next = View::FolderFrom(next.clone()).href();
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
fn render_tree_link(target: &View, class: &str, label: &str, current_view: &View) -> String {
    let is_current = match (target, current_view) {
        (View::Key(target), View::Key(current_view)) => target.key == current_view.key,
        (View::Folder(folder), View::FolderFrom(path)) => *folder == parent_folder(path),
        _ => target == current_view,
    };
    let current = if is_current {
        r#" aria-current="true" autofocus"#
    } else {
        ""
    };
    let href = target.href();
    format!(r#"<a class="{class}" href="{href}"{current}>{label}</a>"#)
}
