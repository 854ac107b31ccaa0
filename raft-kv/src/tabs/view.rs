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

use super::{Error, KEYS, LOCKS};

/// The maximum length of a search text, in bytes.
pub(super) const SEARCH_BYTES_MAX: usize = 256;
/// The longest key that a URL contains in percent-encoding. Longer keys use base64.
const READABLE_BYTES_MAX: usize = 1024;
/// The bytes that are percent-encoded in a URL. No other byte is special in a query or in HTML.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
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
    From(Bytes),
    /// A value and its history.
    Key(Version),
    /// The keys that contain a text, starting with the key `from`.
    Search { text: String, from: Bytes },
    /// The locks, starting with the key `from`.
    Locks { from: Bytes },
}

/// A key, with the revisions at which the page shows its value and its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) key: Bytes,
    /// The revision whose value is shown; 0 for the newest.
    pub(super) revision: Revision,
    /// The revision at which the history table starts; 0 for the newest.
    pub(super) history: Revision,
}

impl View {
    /// The text of the search field.
    pub(super) fn searched(&self) -> &str {
        match self {
            Self::Search { text, .. } => text,
            _ => "",
        }
    }

    /// The view of a key's current value.
    pub(super) fn key(key: &Bytes) -> Self {
        Self::Key(Version {
            key: key.clone(),
            revision: 0,
            history: 0,
        })
    }

    /// Parses the query string of a URL. Unknown parameters are ignored.
    pub(super) fn parse(tab: Tab, query: &str) -> Result<Self, Error> {
        let from = key_in(query, "from")?;
        if tab == LOCKS {
            return Ok(Self::Locks { from });
        }

        let text = decode(parameter(query, "search").unwrap_or_default());
        if text.len() > SEARCH_BYTES_MAX {
            return Err(Error::Address("the text to search for is too long"));
        }
        if !text.is_empty() {
            let text = String::from_utf8_lossy(&text).into_owned();
            return Ok(Self::Search { text, from });
        }

        let key = key_in(query, "key")?;
        if !key.is_empty() {
            return Ok(Self::Key(Version {
                key,
                revision: revision_in(query, "revision")?,
                history: revision_in(query, "history")?,
            }));
        }

        if !from.is_empty() {
            return Ok(Self::From(from));
        }
        let folder = key_in(query, "folder")?;
        if !folder.is_empty() && !folder.ends_with(b"/") {
            return Err(Error::Address("a folder must end with a slash"));
        }
        Ok(Self::Folder(folder))
    }

    /// The URL of this view, escaped for an HTML attribute.
    pub(super) fn href(&self) -> String {
        let (tab, mut parameters) = match self {
            Self::Folder(folder) => (KEYS, vec![with_key("folder", folder)]),
            Self::From(path) => (KEYS, vec![with_key("from", path)]),
            Self::Key(version) => {
                let key = with_key("key", &version.key);
                let revision = with_revision("revision", version.revision);
                let history = with_revision("history", version.history);
                (KEYS, vec![key, revision, history])
            }
            Self::Search { text, from } => {
                let search = with_key("search", text.as_bytes());
                (KEYS, vec![search, with_key("from", from)])
            }
            Self::Locks { from } => (LOCKS, vec![with_key("from", from)]),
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

fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    let mut parameters = query.split('&');
    parameters.find_map(|parameter| parameter.strip_prefix(name)?.strip_prefix('='))
}

/// Decodes a percent-encoded query value. HTML forms send a space as a plus sign.
fn decode(value: &str) -> Vec<u8> {
    percent_decode_str(&value.replace('+', " ")).collect()
}

/// Parses the key in the query parameter `name`. Empty if the parameter is absent.
fn key_in(query: &str, name: &str) -> Result<Bytes, Error> {
    let key = match parameter(query, &format!("{name}64")) {
        Some(value) => BASE64_STANDARD
            .decode(value)
            .map_err(|_| Error::Address("a key is not in base64"))?,
        None => decode(parameter(query, name).unwrap_or_default()),
    };

    // `from` may be one byte longer than a key: a list continues at its last key plus a zero byte.
    let length = match key.strip_suffix(&[0]) {
        Some(last) if name == "from" => last.len(),
        _ => key.len(),
    };
    if length > KEY_BYTES_MAX {
        return Err(Error::Address("a key is too long"));
    }
    Ok(key.into())
}

/// Parses the revision in the query parameter `name`. 0 if the parameter is absent.
fn revision_in(query: &str, name: &str) -> Result<Revision, Error> {
    let parsed = parameter(query, name).map_or(Ok(0), str::parse);
    parsed.map_err(|_| Error::Address("a revision must be a number"))
}

/// Formats a key as a query parameter. Returns an empty string for an empty key.
fn with_key(name: &str, key: &[u8]) -> String {
    match key.len() {
        0 => String::new(),
        1..=READABLE_BYTES_MAX => format!("{name}={}", percent_encode(key, ENCODED)),
        _ => format!("{name}64={}", BASE64_STANDARD.encode(key)),
    }
}

/// Formats a revision as a query parameter. Returns an empty string for revision 0.
fn with_revision(name: &str, revision: Revision) -> String {
    match revision {
        0 => String::new(),
        _ => format!("{name}={revision}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_view_has_an_address_that_fits_into_a_request() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        let longest = all_bytes.repeat(KEY_BYTES_MAX / 256);

        for key in [b"a b+c&key=%41#\"<".to_vec(), all_bytes, longest] {
            let key = Bytes::from(key);
            let from = Bytes::from([&key[..], &[0]].concat());
            let text = "<".repeat(SEARCH_BYTES_MAX);
            let views = [
                View::Folder([&key[1..], b"/"].concat().into()),
                View::From(key.clone()),
                View::Key(Version {
                    key,
                    revision: 7,
                    history: u64::MAX,
                }),
                View::Search {
                    text,
                    from: from.clone(),
                },
                View::Locks { from },
            ];

            for view in views {
                let href = view.href();
                assert!(!href.contains(['"', '<', '#', ' ']), "{href}");
                // Leave 1,500 bytes of the request head for the browser's headers.
                assert!(href.len() < raft_node_http::HEAD_BYTES_MAX - 1500);

                let (path, query) = href.split_once('?').unwrap();
                let tab = if path == LOCKS.path { LOCKS } else { KEYS };
                assert_eq!(View::parse(tab, &query.replace("&amp;", "&")), Ok(view));
            }
        }
    }

    #[test]
    fn bad_addresses_are_refused() {
        let long_key = format!("key={}", "k".repeat(KEY_BYTES_MAX + 1));
        let long_text = format!("search={}", "k".repeat(SEARCH_BYTES_MAX + 1));
        for query in [
            "key=k&revision=-1",
            "key64=!",
            "folder=a",
            &long_key,
            &long_text,
        ] {
            let parsed = View::parse(KEYS, query);
            assert!(matches!(parsed, Err(Error::Address(_))), "{query}");
        }
    }
}
