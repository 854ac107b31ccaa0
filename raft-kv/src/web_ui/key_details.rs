//! The web UI's details pane for a key: its value, metadata and version history.
//!
//! Each version names the revision that wrote it, and the state right before that has the previous
//! version. So the history needs one read for each row, however long it is. It ends where the key
//! was created.

use raft_kv_api::{KeyValue, Revision};

use super::store_reader::Reader;
use super::view_url::{KeyAtRevision, View};
use super::{Error, change_preview, key_tree, render};

/// The maximum number of versions on one page of a key's history.
const HISTORY_ROWS_MAX: usize = 10;

/// Renders the value, metadata and history of a key.
pub(super) async fn render_key(
    reader: &Reader,
    selection: &KeyAtRevision,
) -> Result<String, Error> {
    let key = &selection.key;
    let heading = key_tree::render_path_heading(key);
    let current_value_link = View::of_current_value(key).link("Show the current value");

    let (kv, read_at) = match read_version(reader, selection).await {
        Ok(Some(found)) => found,
        Ok(None) => {
            let history = render_history(reader, selection, None).await?;
            return Ok(heading + &render_missing_key(selection) + &history);
        }
        Err(error @ (Error::Compacted { .. } | Error::Rejected(_))) => {
            let error = error.to_html();
            return Ok(format!(
                r#"{heading}{error}<p class="hint">{current_value_link}</p>"#
            ));
        }
        Err(error) => return Err(error),
    };

    let old_revision_notice = match selection.revision {
        0 => String::new(),
        revision => {
            format!(
                r#"<p class="past">This is the value at revision {revision}. {current_value_link}</p>"#
            )
        }
    };
    let metadata = render_metadata(&kv);
    let value = render::value_block(key, &kv.value, read_at);
    let history = render_history(reader, selection, Some(kv.mod_revision)).await?;
    Ok(format!(
        "{heading}{metadata}{old_revision_notice}{value}{history}"
    ))
}

/// Reads the selected version, and returns it with a revision at which the store has it.
async fn read_version(
    reader: &Reader,
    selection: &KeyAtRevision,
) -> Result<Option<(KeyValue, Revision)>, Error> {
    let KeyAtRevision { key, revision, .. } = selection;
    match reader.get(key, *revision).await {
        // A version outlives the compaction of its revision, until the key changes again.
        Err(Error::Compacted { oldest }) => match reader.get(key, oldest).await? {
            Some(kv) if kv.mod_revision <= *revision => Ok(Some((kv, oldest))),
            _ => Err(Error::Compacted { oldest }),
        },
        found => Ok(found?.map(|kv| (kv, *revision))),
    }
}

fn render_missing_key(selection: &KeyAtRevision) -> String {
    let message = match selection.revision {
        0 => "This key does not exist.".to_owned(),
        revision => format!("This key did not exist at revision {revision}."),
    };
    format!(r#"<p class="facts">{message}</p>"#)
}

fn render_metadata(kv: &KeyValue) -> String {
    let mut metadata = vec![
        render::size_text(&kv.value),
        format!("version {}", kv.version),
        format!("created at revision {}", kv.create_revision),
    ];
    if kv.lease != 0 {
        metadata.push(format!("expires with lease {:x}", kv.lease));
    }
    format!(
        r#"<p class="facts"><span>{}</span></p>"#,
        metadata.join("</span><span>")
    )
}

/// Renders the history table of a key, newest version first. `shown_revision` is the revision that
/// wrote the value on the page.
async fn render_history(
    reader: &Reader,
    selection: &KeyAtRevision,
    shown_revision: Option<Revision>,
) -> Result<String, Error> {
    let mut rows = String::new();
    let mut versions: Vec<KeyValue> = Vec::new();
    let mut older_revision = Some(selection.history_start);
    let mut end_notice = String::new();

    for _ in 0..HISTORY_ROWS_MAX {
        let Some(revision) = older_revision.take() else {
            break;
        };
        match reader.get(&selection.key, revision).await {
            Ok(Some(kv)) => {
                older_revision = (kv.version > 1).then(|| kv.mod_revision - 1);
                if older_revision.is_none() {
                    let command = render::cli_command_for_key("history", &selection.key);
                    end_notice = format!("To see whether it existed before: {command}");
                }
                versions.push(kv);
            }
            Ok(None) => {
                if revision == 0
                    && let Some(deleted_at) = reader.find_deletion_revision(&selection.key).await?
                {
                    rows += &format!(
                        "<tr><td>{deleted_at}</td><td></td><td><i>deleted</i></td><td></td></tr>\n"
                    );
                    older_revision = Some(deleted_at - 1);
                } else {
                    let command = render::cli_command_for_key("history", &selection.key);
                    end_notice = format!("To see whether it was deleted earlier: {command}");
                }
            }
            Err(error @ (Error::Compacted { .. } | Error::Rejected(_))) => {
                end_notice = render::escaped_line(error.to_string().as_bytes());
            }
            Err(error) => return Err(error),
        }
    }

    // The last row is compared with the first version of the next page, if that can be read.
    let beyond_page = match older_revision {
        Some(revision) => reader.get(&selection.key, revision).await.ok().flatten(),
        None => None,
    };
    for (position, kv) in versions.iter().enumerate() {
        let value = match versions.get(position + 1).or(beyond_page.as_ref()) {
            Some(previous) => change_preview::render_change(&kv.value, &previous.value),
            None => render::value_preview(&kv.value),
        };
        rows += &render_history_row(selection, kv, &value, shown_revision);
    }

    let mut table = String::new();
    if !rows.is_empty() {
        table += "<h3>History</h3>";
        table += &render::table("history", &["Revision", "Version", "Value", "Size"], &rows);
    }
    let links = render_history_links(selection, older_revision);
    Ok(format!(
        r#"{table}<p class="pager">{links}{end_notice}</p>"#
    ))
}

/// Renders the links to other pages of a history. The next page starts at `older_revision`.
fn render_history_links(selection: &KeyAtRevision, older_revision: Option<Revision>) -> String {
    let starting_at = |history_start| {
        View::Key(KeyAtRevision {
            history_start,
            ..selection.clone()
        })
    };
    let mut links = Vec::new();
    if selection.history_start != 0 {
        links.push(starting_at(0).link("Newest versions"));
    }
    if let Some(older_revision) = older_revision {
        links.push(starting_at(older_revision).link("Older versions"));
    }
    links.concat()
}

fn render_history_row(
    selection: &KeyAtRevision,
    kv: &KeyValue,
    value: &str,
    shown_revision: Option<Revision>,
) -> String {
    let revision = kv.mod_revision;
    let target = View::Key(KeyAtRevision {
        revision,
        ..selection.clone()
    });
    let link = target.link(&revision.to_string());
    let class = if Some(revision) == shown_revision {
        "shown"
    } else {
        "other"
    };

    format!(
        "<tr class=\"{class}\"><td>{link}</td><td>{}</td><td>{value}</td><td>{}</td></tr>\n",
        kv.version,
        render::size_text(&kv.value)
    )
}
