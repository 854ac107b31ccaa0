//! The arguments that select the keys of `history`, `diff` and `revert`: one key, a prefix, or all.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::KeyRange;

use crate::arg_parsers::{non_empty_name_parser, print_no_match_hint};

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct KeySelection {
    /// One key
    #[arg(value_parser = non_empty_name_parser())]
    pub(crate) key: Option<OsString>,
    /// Select all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Select every key
    #[arg(long)]
    all: bool,
}

impl KeySelection {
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

    /// Prints a hint on what to type instead, after a command has found nothing.
    pub(super) fn print_hint_for_no_match(&self) {
        print_no_match_hint(&self.keys());
    }
}
