//! The web UI's details pane for a key: its value, metadata and version history.
//!
//! Each version names the revision that wrote it, and the state right before that has the previous
//! version. So the history needs one read for each row, however long it is. It ends where the key
//! was created.

use raft_kv_api::{KeyValue, Revision};

use super::reader::Reader;
use super::view::{Version, View};
use super::{Error, show, tree};

/// The maximum number of versions on one page of a key's history.
const VERSIONS_MAX: usize = 10;

/// Renders the value, metadata and history of a key.
pub(super) async fn draw(reader: &Reader, version: &Version) -> Result<String, Error> {
    let key = &version.key;
    let heading = tree::heading(key);
    let current = View::key(key).link("Show the current value");

    let kv = match reader.get(key, version.revision).await {
        Ok(Some(kv)) => kv,
        Ok(None) => {
            let history = history(reader, version, None).await?;
            return Ok(heading + &missing(version) + &history);
        }
        Err(error @ (Error::Compacted { .. } | Error::Refused(_))) => {
            let error = error.html();
            return Ok(format!(r#"{heading}{error}<p class="hint">{current}</p>"#));
        }
        Err(error) => return Err(error),
    };

    let past = match version.revision {
        0 => String::new(),
        revision => {
            format!(r#"<p class="past">This is the value at revision {revision}. {current}</p>"#)
        }
    };
    let facts = facts(&kv);
    let value = show::value(key, &kv.value);
    let history = history(reader, version, Some(kv.mod_revision)).await?;
    Ok(format!("{heading}{facts}{past}{value}{history}"))
}

fn missing(version: &Version) -> String {
    let words = match version.revision {
        0 => "This key does not exist.".to_owned(),
        revision => format!("This key did not exist at revision {revision}."),
    };
    format!(r#"<p class="facts">{words}</p>"#)
}

fn facts(kv: &KeyValue) -> String {
    let mut facts = vec![
        show::size(&kv.value),
        format!("version {}", kv.version),
        format!("created at revision {}", kv.create_revision),
    ];
    if kv.lease != 0 {
        facts.push(format!("expires with lease {:x}", kv.lease));
    }
    format!(
        r#"<p class="facts"><span>{}</span></p>"#,
        facts.join("</span><span>")
    )
}

/// Renders the history table of a key, newest version first. `shown_revision` is the revision that
/// wrote the value on the page.
async fn history(
    reader: &Reader,
    version: &Version,
    shown: Option<Revision>,
) -> Result<String, Error> {
    let mut rows = String::new();
    // Each version with the revision at which it was read.
    let mut versions: Vec<(KeyValue, Revision)> = Vec::new();
    let mut older = Some(version.history);
    let mut end = String::new();

    for _ in 0..VERSIONS_MAX {
        let Some(revision) = older.take() else { break };
        match reader.get(&version.key, revision).await {
            Ok(Some(kv)) => {
                older = (kv.version > 1).then(|| kv.mod_revision - 1);
                if older.is_none() {
                    let command = show::command_for("history", &version.key);
                    end = format!("To see whether it existed before: {command}");
                }
                versions.push((kv, revision));
            }
            Ok(None) => {
                if revision == 0
                    && let Some(deleted) = reader.deletion(&version.key).await?
                {
                    rows += &format!(
                        "<tr><td>{deleted}</td><td></td><td><i>deleted</i></td><td></td></tr>\n"
                    );
                    older = Some(deleted - 1);
                } else {
                    let command = show::command_for("history", &version.key);
                    end = format!("To see whether it was deleted earlier: {command}");
                }
            }
            Err(error @ (Error::Compacted { .. } | Error::Refused(_))) => {
                end = show::line(error.to_string().as_bytes());
            }
            Err(error) => return Err(error),
        }
    }

    for (position, (kv, read_at)) in versions.iter().enumerate() {
        let value = match versions.get(position + 1) {
            Some((previous, _)) => show::changed_part(&kv.value, &previous.value),
            None => show::preview(&kv.value),
        };
        rows += &row(version, kv, &value, *read_at, shown);
    }

    let starting_at = |history| {
        View::Key(Version {
            history,
            ..version.clone()
        })
    };
    let mut links = Vec::new();
    if version.history != 0 {
        links.push(starting_at(0).link("Newest versions"));
    }
    if let Some(older) = older {
        links.push(starting_at(older).link("Older versions"));
    }

    let mut table = String::new();
    if !rows.is_empty() {
        table += "<h3>History</h3>";
        table += &show::table("history", &["Revision", "Version", "Value", "Size"], &rows);
    }
    Ok(format!(
        r#"{table}<p class="pager">{}{end}</p>"#,
        links.concat()
    ))
}

fn row(
    version: &Version,
    kv: &KeyValue,
    value: &str,
    read_at: Revision,
    shown: Option<Revision>,
) -> String {
    let revision = kv.mod_revision;
    // Link to the revision that was read, because the revision that wrote the value may be
    // compacted.
    let target = View::Key(Version {
        revision: read_at,
        ..version.clone()
    });
    let link = target.link(&revision.to_string());
    let class = if Some(revision) == shown {
        "shown"
    } else {
        "other"
    };

    format!(
        "<tr class=\"{class}\"><td>{link}</td><td>{}</td><td>{value}</td><td>{}</td></tr>\n",
        kv.version,
        show::size(&kv.value)
    )
}
