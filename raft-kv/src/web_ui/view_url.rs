//! The views of the web UI's tabs, and their URLs.
//!
//! A URL contains at most one key, and must fit into the HTTP request head even if that key is
//! binary and has the maximum length. So a long key is encoded in base64, in a parameter such as
//! `key64`.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use raft_kv_api::{KEY_BYTES_MAX, Revision};
use raft_node_http::Tab;

use super::{Error, KEYS_TAB, LOCKS_TAB, render};

/// The maximum length of a search text, in the UTF-16 units that a browser counts.
pub(super) const SEARCH_LENGTH_MAX: usize = 256;
/// The longest key that a URL contains in percent-encoding. Longer keys use base64.
const PERCENT_ENCODED_KEY_BYTES_MAX: usize = 1024;
/// The bytes that are percent-encoded in a URL. No other byte is special in a query or in HTML.
const PERCENT_ENCODED_BYTES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b':');

/// A page of the tabs for keys and locks, as selected by the URL's query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum View {
    /// The keys with a prefix that is empty, or ends with a slash.
    Folder(Bytes),
    /// A later page of a folder, which starts at this key or subfolder.
    FolderFrom(Bytes),
    /// A value and its history.
    Key(KeyAtRevision),
    /// The keys that contain a text, starting with the key `from`.
    Search { text: String, from: Bytes },
    /// The locks, starting with the key `from`.
    Locks { from: Bytes },
    /// The queue of one lock, without its first `skip` clients.
    Queue { name: Bytes, skip: usize },
}

/// A key, with the revisions at which the page shows its value and its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyAtRevision {
    pub(super) key: Bytes,
    /// The revision whose value is shown; 0 for the newest.
    pub(super) revision: Revision,
    /// The revision at which the history table starts; 0 for the newest.
    pub(super) history_start: Revision,
}

impl View {
    /// The text of the search field.
    pub(super) fn search_text(&self) -> &str {
        match self {
            Self::Search { text, .. } => text,
            _ => "",
        }
    }

    /// What the view shows, for the title of its window.
    pub(super) fn subject(&self) -> String {
        match self {
            Self::Folder(path) | Self::FolderFrom(path) | Self::Queue { name: path, .. } => {
                render::title_text(path)
            }
            Self::Key(version) => render::title_text(&version.key),
            Self::Search { text, .. } => format!("“{}”", render::title_text(text.as_bytes())),
            Self::Locks { .. } => String::new(),
        }
    }

    /// The view of a key's current value.
    pub(super) fn of_current_value(key: &Bytes) -> Self {
        Self::Key(KeyAtRevision {
            key: key.clone(),
            revision: 0,
            history_start: 0,
        })
    }

    /// Parses the query string of a URL. Unknown parameters are ignored.
    pub(super) fn parse(tab: Tab, query: &str) -> Result<Self, Error> {
        let from = parse_key_parameter(query, "from")?;
        if tab == LOCKS_TAB {
            let name = parse_key_parameter(query, "lock")?;
            if name.is_empty() {
                return Ok(Self::Locks { from });
            }
            let skip = query_parameter(query, "skip").map_or(Ok(0), str::parse);
            let skip = skip.map_err(|_| Error::InvalidUrl("a position must be a number"))?;
            return Ok(Self::Queue { name, skip });
        }

        let text = parse_key_parameter(query, "search")?;
        let text = String::from_utf8_lossy(&text).into_owned();
        if text.encode_utf16().count() > SEARCH_LENGTH_MAX {
            return Err(Error::InvalidUrl("the text to search for is too long"));
        }
        if !text.is_empty() {
            return Ok(Self::Search { text, from });
        }

        let key = parse_key_parameter(query, "key")?;
        if !key.is_empty() {
            return Ok(Self::Key(KeyAtRevision {
                key,
                revision: parse_revision_parameter(query, "revision")?,
                history_start: parse_revision_parameter(query, "history")?,
            }));
        }

        if !from.is_empty() {
            return Ok(Self::FolderFrom(from));
        }
        let folder = parse_key_parameter(query, "folder")?;
        if !folder.is_empty() && !folder.ends_with(b"/") {
            return Err(Error::InvalidUrl("a folder must end with a slash"));
        }
        Ok(Self::Folder(folder))
    }

    /// The URL of this view, escaped for an HTML attribute.
    pub(super) fn href(&self) -> String {
        let (tab, mut parameters) = match self {
            Self::Folder(folder) => (KEYS_TAB, vec![format_key_parameter("folder", folder)]),
            Self::FolderFrom(path) => (KEYS_TAB, vec![format_key_parameter("from", path)]),
            Self::Key(version) => {
                let key = format_key_parameter("key", &version.key);
                let revision = format_number_parameter("revision", version.revision);
                let history = format_number_parameter("history", version.history_start);
                (KEYS_TAB, vec![key, revision, history])
            }
            Self::Search { text, from } => {
                // In percent-encoding, a long text and a long key would not fit together.
                let search = if text.len() > SEARCH_LENGTH_MAX {
                    format!("search64={}", BASE64_STANDARD.encode(text))
                } else {
                    format_key_parameter("search", text.as_bytes())
                };
                (KEYS_TAB, vec![search, format_key_parameter("from", from)])
            }
            Self::Locks { from } => (LOCKS_TAB, vec![format_key_parameter("from", from)]),
            Self::Queue { name, skip } => {
                let skip = format_number_parameter("skip", *skip as u64);
                (LOCKS_TAB, vec![format_key_parameter("lock", name), skip])
            }
        };

        parameters.retain(|parameter| !parameter.is_empty());
        if parameters.is_empty() {
            tab.path.to_owned()
        } else {
            format!("{}?{}", tab.path, parameters.join("&amp;"))
        }
    }

    /// A link to this view. `label` is HTML.
    pub(super) fn link(&self, label: &str) -> String {
        format!(r#"<a href="{}">{label}</a>"#, self.href())
    }
}

fn query_parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    let mut parameters = query.split('&');
    parameters.find_map(|parameter| parameter.strip_prefix(name)?.strip_prefix('='))
}

/// Decodes a percent-encoded query value. HTML forms send a space as a plus sign.
fn decode_query_value(value: &str) -> Vec<u8> {
    percent_decode_str(&value.replace('+', " ")).collect()
}

/// Parses the key in the query parameter `name`. Empty if the parameter is absent.
fn parse_key_parameter(query: &str, name: &str) -> Result<Bytes, Error> {
    let key = match query_parameter(query, &format!("{name}64")) {
        Some(value) => BASE64_STANDARD
            .decode(value)
            .map_err(|_| Error::InvalidUrl("a key is not in base64"))?,
        None => decode_query_value(query_parameter(query, name).unwrap_or_default()),
    };

    // `from` may be one byte longer than a key: a list continues at its last key plus a zero byte.
    let length = match key.strip_suffix(&[0]) {
        Some(last) if name == "from" => last.len(),
        _ => key.len(),
    };
    if length > KEY_BYTES_MAX {
        return Err(Error::InvalidUrl("a key is too long"));
    }
    Ok(key.into())
}

/// Parses the revision in the query parameter `name`. 0 if the parameter is absent.
fn parse_revision_parameter(query: &str, name: &str) -> Result<Revision, Error> {
    let parsed = query_parameter(query, name).map_or(Ok(0), str::parse);
    parsed.map_err(|_| Error::InvalidUrl("a revision must be a number"))
}

/// Formats a key as a query parameter. Returns an empty string for an empty key.
fn format_key_parameter(name: &str, key: &[u8]) -> String {
    match key.len() {
        0 => String::new(),
        1..=PERCENT_ENCODED_KEY_BYTES_MAX => {
            format!("{name}={}", percent_encode(key, PERCENT_ENCODED_BYTES))
        }
        _ => format!("{name}64={}", BASE64_STANDARD.encode(key)),
    }
}

/// Formats a number as a query parameter. Returns an empty string for 0.
fn format_number_parameter(name: &str, number: u64) -> String {
    match number {
        0 => String::new(),
        _ => format!("{name}={number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_view_url_round_trips_and_fits_into_a_request_head() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        let longest = all_bytes.repeat(KEY_BYTES_MAX / 256);

        for key in [b"a b+c&key=%41#\"<".to_vec(), all_bytes, longest] {
            let key = Bytes::from(key);
            let from = Bytes::from([&key[..], &[0]].concat());
            let search = |letter: &str| View::Search {
                text: letter.repeat(SEARCH_LENGTH_MAX),
                from: from.clone(),
            };
            let views = [
                View::Folder([&key[1..], b"/"].concat().into()),
                View::FolderFrom(key.clone()),
                View::Queue {
                    name: key.clone(),
                    skip: 100,
                },
                View::Key(KeyAtRevision {
                    key,
                    revision: 7,
                    history_start: u64::MAX,
                }),
                search("<"),
                search("語"),
                View::Locks { from },
            ];

            for view in views {
                let href = view.href();
                assert!(!href.contains(['"', '<', '#', ' ']), "{href}");
                // Leave 1,500 bytes of the request head for the browser's headers.
                assert!(href.len() < raft_node_http::REQUEST_HEAD_BYTES_MAX - 1500);

                let (path, query) = href.split_once('?').unwrap();
                let tab = if path == LOCKS_TAB.path {
                    LOCKS_TAB
                } else {
                    KEYS_TAB
                };
                assert_eq!(View::parse(tab, &query.replace("&amp;", "&")), Ok(view));
            }
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        let long_key = format!("key={}", "k".repeat(KEY_BYTES_MAX + 1));
        let long_text = format!("search={}", "k".repeat(SEARCH_LENGTH_MAX + 1));
        for query in [
            "key=k&revision=-1",
            "key64=!",
            "folder=a",
            &long_key,
            &long_text,
        ] {
            let parsed = View::parse(KEYS_TAB, query);
            assert!(matches!(parsed, Err(Error::InvalidUrl(_))), "{query}");
        }
    }
}
