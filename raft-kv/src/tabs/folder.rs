//! The web UI's details pane for a folder: its first keys, with previews of their values.

use bytes::Bytes;
use raft_kv_api::KeyValue;
use raft_node_http::html::{command, count};

use super::reader::{Reader, Span};
use super::view::View;
use super::{Error, show, tree};

/// The maximum number of keys in the table of a folder.
const KEYS_MAX: usize = 15;
/// The table of a folder reads no further values once it has read this many bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// Renders the key count and the table of a folder, starting at the key `from`.
pub(super) async fn draw(reader: &Reader, folder: &Bytes, from: &Bytes) -> Result<String, Error> {
    let heading = tree::heading(folder);
    let span = Span::of_prefix(folder);
    let total = reader.count(span.clone()).await?;
    let limited = if reader.is_limited() {
        " that you may read"
    } else {
        ""
    };

    if total == 0 {
        let hint = if folder.is_empty() && !reader.is_limited() {
            format!(" Add one: {}", command("raft-cli put app/colour red"))
        } else {
            String::new()
        };
        return Ok(format!(
            r#"{heading}<p class="hint">There are no keys{limited}.{hint}</p>"#
        ));
    }

    let kvs = first_values(reader, span.starting_at(from)).await?;
    let mut facts = count(total, "key", "keys") + limited;
    if (kvs.len() as u64) < total {
        facts += &format!("; the table has {}", kvs.len());
    }

    let rows: String = kvs.iter().map(|kv| row(folder, kv)).collect();
    let table = show::table("values", &["Key", "Value", "Revision"], &rows);
    Ok(format!(r#"{heading}<p class="facts">{facts}</p>{table}"#))
}

async fn first_values(reader: &Reader, mut rest: Option<Span>) -> Result<Vec<KeyValue>, Error> {
    let mut kvs = Vec::new();
    let mut bytes = 0;
    while let Some(span) = rest
        && kvs.len() < KEYS_MAX
        && bytes < READ_BYTES_MAX
    {
        let chunk = reader.values(&span, (KEYS_MAX - kvs.len()) as u64).await?;
        bytes += chunk.kvs.iter().map(|kv| kv.value.len()).sum::<usize>();
        kvs.extend(chunk.kvs);
        rest = chunk.rest;
    }
    Ok(kvs)
}

fn row(folder: &[u8], kv: &KeyValue) -> String {
    let name = kv.key.strip_prefix(folder).filter(|name| !name.is_empty());
    let key = View::key(&kv.key).link(&show::short(name.unwrap_or(&kv.key)));
    let value = show::preview(&kv.value);
    let revision = kv.mod_revision;
    format!("<tr><td>{key}</td><td>{value}</td><td>{revision}</td></tr>\n")
}
