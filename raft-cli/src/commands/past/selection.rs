//! The keys that a command is about: one key, a prefix, or all.

use std::ffi::OsString;
use std::fmt;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::KeyRange;

use crate::output::{printable, quote};
use crate::values::name;

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(super) struct Selection {
    /// One key
    #[arg(value_parser = name())]
    key: Option<OsString>,
    /// Select all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Select every key
    #[arg(long)]
    all: bool,
}

impl Selection {
    pub(super) fn keys(&self) -> KeyRange {
        let bytes = |text: &OsString| Bytes::copy_from_slice(text.as_encoded_bytes());
        match (&self.key, &self.prefix) {
            (Some(key), _) => KeyRange::Key(bytes(key)),
            (None, Some(prefix)) => KeyRange::Prefix(bytes(prefix)),
            (None, None) => KeyRange::Prefix(Bytes::new()),
        }
    }

    pub(super) fn is_empty_prefix(&self) -> bool {
        self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty())
    }

    /// What to say if a single key gives no result, because it was probably meant as a prefix.
    pub(super) fn prefix_advice(&self) -> String {
        match &self.key {
            Some(key) => {
                let key = printable(&quote(key));
                format!("; for the keys that start with it, use --prefix {key}")
            }
            None => String::new(),
        }
    }
}

/// Formats the arguments that select the same keys in another command.
impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.key, &self.prefix) {
            (Some(key), _) => f.write_str(&printable(&quote(key))),
            (None, Some(prefix)) if !prefix.is_empty() => {
                write!(f, "--prefix {}", printable(&quote(prefix)))
            }
            (None, _) => f.write_str("--all"),
        }
    }
}
