//! The web UI's details pane for a folder: its first keys, with previews of their values.

use bytes::Bytes;
use raft_kv_api::KeyValue;
use raft_node_http::html::{copyable_command, count_with_noun};

use super::store_reader::{Reader, Span};
use super::view_url::View;
use super::{Error, key_tree, render};

/// The maximum number of keys in the table of a folder.
const TABLE_ROWS_MAX: usize = 15;
/// The table of a folder reads no further values once it has read this many bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// Renders the key count and the table of a folder, starting at the key `from`.
pub(super) async fn render_folder(
    reader: &Reader,
    folder: &Bytes,
    from: &Bytes,
) -> Result<String, Error> {
    let heading = key_tree::render_path_heading(folder);
    let span = Span::of_prefix(folder);
    let total = reader.count_keys(span.clone()).await?;
    let permission_note = if reader.may_read_only_some_keys() {
        " that you may read"
    } else {
        ""
    };

    if total == 0 {
        let hint = if folder.is_empty() && !reader.may_read_only_some_keys() {
            format!(
                " Add one: {}",
                copyable_command("raft-cli put app/colour red")
            )
        } else {
            String::new()
        };
        return Ok(format!(
            r#"{heading}<p class="hint">There are no keys{permission_note}.{hint}</p>"#
        ));
    }

    let kvs = read_first_values(reader, span.part_from_key(from)).await?;
    let mut count_text = count_with_noun(total, "key", "keys") + permission_note;
    if (kvs.len() as u64) < total {
        count_text += &format!(". The table shows only {} of them.", kvs.len());
    }

    let names: Vec<&[u8]> = kvs.iter().map(|kv| name_in(folder, &kv.key)).collect();
    let rows = kvs.iter().zip(render::distinct_names(&names));
    let rows: String = rows.map(|(kv, name)| render_key_row(kv, &name)).collect();
    let table = render::table("values", &["Key", "Value", "Revision"], &rows);
    Ok(format!(
        r#"{heading}<p class="facts">{count_text}</p>{table}"#
    ))
}

async fn read_first_values(
    reader: &Reader,
    mut remaining: Option<Span>,
) -> Result<Vec<KeyValue>, Error> {
    let mut kvs = Vec::new();
    let mut bytes = 0;
    while let Some(span) = remaining
        && kvs.len() < TABLE_ROWS_MAX
        && bytes < READ_BYTES_MAX
    {
        let chunk = reader
            .read_keys_with_values(&span, (TABLE_ROWS_MAX - kvs.len()) as u64)
            .await?;
        bytes += chunk.kvs.iter().map(|kv| kv.value.len()).sum::<usize>();
        kvs.extend(chunk.kvs);
        remaining = chunk.remaining;
    }
    Ok(kvs)
}

/// A key without its folder, or the whole key if it is the folder's own prefix.
fn name_in<'a>(folder: &[u8], key: &'a [u8]) -> &'a [u8] {
    let name = key.strip_prefix(folder).filter(|name| !name.is_empty());
    name.unwrap_or(key)
}

fn render_key_row(kv: &KeyValue, name: &str) -> String {
    let key = View::of_current_value(&kv.key).link(name);
    let value = render::value_preview(&kv.value);
    let revision = kv.mod_revision;
    format!("<tr><td>{key}</td><td>{value}</td><td>{revision}</td></tr>\n")
}
