//! What a tab shows, and its address.
//!
//! An address contains at most one key. It has to fit into the head of a request, even if the key
//! is as long as possible and binary. So a long key is in base64, in a parameter such as `key64`.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use raft_kv_api::{KEY_BYTES_MAX, Revision};
use raft_node_http::Tab;

use super::{Error, KEYS, LOCKS};

/// The longest text to search for.
pub(super) const SEARCH_BYTES_MAX: usize = 256;
/// The longest key that is readable in an address.
const READABLE_BYTES_MAX: usize = 1024;
/// The bytes that are encoded. None of the others has a meaning in a query, or in HTML.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b':');

/// What a tab shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum View {
    /// The keys with a prefix that is empty, or ends with a slash.
    Folder(Bytes),
    /// A later part of a folder, which starts with this key or folder.
    From(Bytes),
    /// A value and its history.
    Key(Version),
    /// The keys that contain a text, starting with the key `from`.
    Search { text: String, from: Bytes },
    /// The locks, starting with the key `from`.
    Locks { from: Bytes },
}

/// A key at some time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) key: Bytes,
    /// The revision whose value is shown; 0 for the newest.
    pub(super) revision: Revision,
    /// The newest revision in the list of changes; 0 for no limit.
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

    /// The current value of a key.
    pub(super) fn key(key: &Bytes) -> Self {
        Self::Key(Version {
            key: key.clone(),
            revision: 0,
            history: 0,
        })
    }

    /// Parses the query of an address. It ignores unknown parameters.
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

    /// The address, for an attribute in HTML.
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

/// Forms send a space as a plus sign.
fn decode(value: &str) -> Vec<u8> {
    percent_decode_str(&value.replace('+', " ")).collect()
}

/// The key in a parameter; empty if there is none.
fn key_in(query: &str, name: &str) -> Result<Bytes, Error> {
    let key = match parameter(query, &format!("{name}64")) {
        Some(value) => BASE64_STANDARD
            .decode(value)
            .map_err(|_| Error::Address("a key is not in base64"))?,
        None => decode(parameter(query, name).unwrap_or_default()),
    };

    // A list continues at its last key with an additional zero byte.
    let length = match key.strip_suffix(&[0]) {
        Some(last) if name == "from" => last.len(),
        _ => key.len(),
    };
    if length > KEY_BYTES_MAX {
        return Err(Error::Address("a key is too long"));
    }
    Ok(key.into())
}

/// The revision in a parameter; 0 if there is none.
fn revision_in(query: &str, name: &str) -> Result<Revision, Error> {
    let parsed = parameter(query, name).map_or(Ok(0), str::parse);
    parsed.map_err(|_| Error::Address("a revision must be a number"))
}

/// A parameter, or nothing for an empty key.
fn with_key(name: &str, key: &[u8]) -> String {
    match key.len() {
        0 => String::new(),
        1..=READABLE_BYTES_MAX => format!("{name}={}", percent_encode(key, ENCODED)),
        _ => format!("{name}64={}", BASE64_STANDARD.encode(key)),
    }
}

/// A parameter, or nothing for the revision 0.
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
                // Browsers need the rest for their headers.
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
