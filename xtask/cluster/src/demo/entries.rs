//! The newest entries of the nodes' logs, in words for the page.
//!
//! Each node prints what it appends (`raft-kv serve --print-entries`). Entries with the same index
//! and term are equal in all logs (paper section 5.3), so one list serves all nodes. The status of
//! a node tells the page which of them it has.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::observed::Status;
use crate::local::ABSENT_KEY;

/// How many entries are kept. The page shows the last 32 indexes, where logs may differ.
const ENTRIES_MAX: usize = 96;
/// How many characters are shown at each end of a long key.
const KEY_END_CHARS: usize = 40;
/// How many writes of a transaction are shown.
const WRITES_MAX: usize = 3;

/// Where an entry comes from. This decides what the story tells of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The start of the demo, or an earlier run. The story tells nothing.
    Startup,
    /// A write of the page, which has its own lines. The story adds only a retry.
    Page,
    /// Another client, or the cluster itself.
    Other,
}

struct Entry {
    origin: Origin,
    text: String,
    label: Option<String>,
    deletes: bool,
    /// Whether the entry opens or ends a session.
    is_session: bool,
    /// The session and the sequence number of a client's command. A retry has the same ones.
    request: Option<(u64, u64)>,
    /// Whether the story is still to tell of the entry's commit.
    is_news: bool,
    is_known_committed: bool,
    /// The index of the committed entry of which this one is a retry.
    retry_of: Option<u64>,
}

#[derive(Default)]
pub(super) struct Entries {
    /// The entries by index and term.
    kept: BTreeMap<(u64, u64), Entry>,
    /// For each term, the last of its entries that is known to be committed. So are all before it.
    committed_up_to: BTreeMap<u64, u64>,
}

impl Entries {
    /// Adds a line that a node has printed, unless the entry is known.
    pub(super) fn add(&mut self, index: u64, term: u64, line: &Value, origin: Origin) {
        self.kept.entry((index, term)).or_insert_with(|| {
            let label = label(line);
            let request = line["session"].as_u64().zip(line["sequence"].as_u64());
            Entry {
                origin,
                text: text(line),
                deletes: line["operation"] == "delete" && !is_probe(line),
                is_session: matches!(name(line), "register_session" | "end_session"),
                request: request.filter(|(session, sequence)| *session != 0 && *sequence != 0),
                is_news: origin == Origin::Other && label.is_some() && !is_test_write(line),
                label,
                is_known_committed: false,
                retry_of: None,
            }
        });

        if self.kept.len() > ENTRIES_MAX {
            self.kept.pop_first();
        }
    }

    /// Learns from the status of a node which entries are committed.
    pub(super) fn note_committed(&mut self, status: &Status) {
        let mut end = status.commit.min(status.last);
        for &(first, term) in status.recent.iter().rev() {
            if first <= end {
                let known = self.committed_up_to.entry(term).or_default();
                *known = end.max(*known);
                end = first - 1;
            }
        }
    }

    pub(super) fn is_committed(&self, index: u64, term: u64) -> bool {
        let end = self.committed_up_to.get(&term);
        end.is_some_and(|end| index <= *end)
    }

    /// The index and the description of each entry that the story should now tell as committed.
    pub(super) fn take_committed_news(&mut self) -> Vec<(u64, String)> {
        let mut first_attempts = BTreeMap::new();
        let mut news = Vec::new();

        for (&(index, term), entry) in &mut self.kept {
            let committed_up_to = self.committed_up_to.get(&term);
            if committed_up_to.is_none_or(|end| index > *end) {
                continue;
            }
            let first_attempt = entry
                .request
                .map(|request| *first_attempts.entry(request).or_insert(index));
            if std::mem::replace(&mut entry.is_known_committed, true) {
                continue;
            }

            entry.retry_of = first_attempt.filter(|first| *first != index);
            if let Some(first) = entry.retry_of {
                entry.text = format!(
                    "a retry of entry {first}, whose client had no response. Both have the same \
                     number in the client's session, so the nodes apply only the first"
                );
            }
            let is_new_retry = entry.retry_of.is_some() && entry.origin != Origin::Startup;
            if entry.is_news || is_new_retry {
                news.push((index, entry.text.clone()));
            }
        }
        news
    }

    pub(super) fn to_json(&self) -> Value {
        let entry = |((index, term), entry): (&(u64, u64), &Entry)| {
            json!({
                "index": index, "term": term, "text": entry.text, "label": entry.label,
                "deletes": entry.deletes, "session": entry.is_session,
                "retry": entry.retry_of.is_some(),
            })
        };
        self.kept.iter().map(entry).collect()
    }
}

/// Whether the entry only tests that the cluster commits.
fn is_test_write(line: &Value) -> bool {
    is_probe(line) || name(line) == "test_write"
}

/// Whether this is the write with which the demo checks that the cluster works.
fn is_probe(line: &Value) -> bool {
    line["operation"] == "delete" && line["keys"] == json!({ "key": ABSENT_KEY })
}

/// The operation of a command, or the type of another entry.
fn name(line: &Value) -> &str {
    let name = line["operation"].as_str().or(line["type"].as_str());
    name.unwrap_or_default()
}

/// The puts and deletes of an entry. Each has an `operation` and `keys`.
fn writes(line: &Value) -> &[Value] {
    match name(line) {
        "put" | "delete" => std::slice::from_ref(line),
        _ => line["writes"].as_array().map_or(&[], Vec::as_slice),
    }
}

/// The label of an entry's box on the page. `None` for the bookkeeping of leaders and clients.
fn label(line: &Value) -> Option<String> {
    match name(line) {
        _ if is_test_write(line) => Some("(test)".to_owned()),
        "put" | "delete" | "transaction" => {
            let shown = writes(line).iter().take(WRITES_MAX);
            let keys: Vec<String> = shown.map(|write| short_keys(&write["keys"])).collect();
            Some(keys.join(", "))
        }
        name @ ("grant" | "revoke" | "expire" | "compact") => Some(format!("({name})")),
        _ => None,
    }
}

/// Describes an entry in words. A command may still be rejected when the nodes apply it.
fn text(line: &Value) -> String {
    let text = match name(line) {
        _ if is_probe(line) => "a test write of the demo, which changes nothing",
        "test_write" => "a test write of a health check or a status page, which changes nothing",
        "put" | "delete" | "transaction" => return text_of_writes(line),
        "noop" => "a new leader begins its term",
        "membership" => "the members of the cluster",
        "register_session" => "a client opens its session",
        "end_session" => "a client ends its session",
        "grant" => "grant a lease",
        "revoke" => "revoke a lease, and delete its keys",
        "expire" => "revoke the expired leases, and delete their keys",
        "compact" => "compact the history",
        other => return other.replace('_', " "),
    };
    text.to_owned()
}

fn text_of_writes(line: &Value) -> String {
    let writes = writes(line);
    let shown = writes.iter().take(WRITES_MAX);
    let mut parts: Vec<String> = shown
        .map(|write| format!("{} {}", name(write), keys_in_words(&write["keys"])))
        .collect();

    if writes.len() > WRITES_MAX {
        parts.push(format!("and {} more", writes.len() - WRITES_MAX));
    }
    if line["conditional"] == true {
        parts.push("depending on conditions".to_owned());
    }

    let text = parts.join(", ");
    if name(line) == "transaction" {
        format!("in one transaction, {text}")
    } else {
        text
    }
}

fn short_keys(keys: &Value) -> String {
    match ["key", "prefix", "from"].map(|field| printable(&keys[field])) {
        [Some(key), ..] => key,
        [_, Some(prefix), _] => format!("{prefix}*"),
        [.., from] => format!("{}…", from.unwrap_or_default()),
    }
}

fn keys_in_words(keys: &Value) -> String {
    match ["key", "prefix", "from", "to"].map(|field| printable(&keys[field])) {
        [Some(key), ..] => format!("\"{key}\""),
        [_, Some(prefix), ..] if !prefix.is_empty() => format!("the prefix \"{prefix}\""),
        [.., Some(from), Some(to)] => format!("the keys from \"{from}\" to before \"{to}\""),
        [.., Some(from), None] if !from.is_empty() => format!("all keys from \"{from}\" on"),
        _ => "all keys".to_owned(),
    }
}

/// A key, or both ends of a long one. Quotation marks and invisible characters are escaped, so that
/// a key cannot pose as other text.
fn printable(key: &Value) -> Option<String> {
    let key = match key["base64"].as_str() {
        Some(encoded) => format!("base64:{encoded}"),
        None => key.as_str()?.to_owned(),
    };

    let mut chars: Vec<char> = key.chars().collect();
    if chars.len() > 2 * KEY_END_CHARS {
        chars.drain(KEY_END_CHARS..chars.len() - KEY_END_CHARS);
        chars.insert(KEY_END_CHARS, '…');
    }

    // `escape_debug` would also escape combining marks, which many scripts need.
    let mut shown = String::new();
    for c in chars {
        if matches!(c, '"' | '\\') || is_invisible(c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    Some(shown)
}

/// Whether a character is a control character, an unusual space, or "default ignorable" in Unicode.
/// The web UI has the same list, but the demo links none of our crates.
fn is_invisible(c: char) -> bool {
    let is_ignorable = matches!(
        u32::from(c),
        0xad | 0x34f | 0x61c | 0x115f..=0x1160 | 0x17b4..=0x17b5 | 0x180b..=0x180f
            | 0x200b..=0x200f | 0x202a..=0x202e | 0x2060..=0x206f | 0x3164 | 0xfe00..=0xfe0f
            | 0xfeff | 0xffa0 | 0xfff0..=0xfffb | 0x1bca0..=0x1bca3 | 0x1d173..=0x1d17a
            | 0xe0000..=0xe0fff
    );
    is_ignorable || c.is_control() || (c.is_whitespace() && c != ' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(session: u64, key: &str) -> Value {
        json!({"session": session, "sequence": 1, "operation": "put", "keys": {"key": key}})
    }

    fn committed(commit: u64, recent: &[(u64, u64)]) -> Status {
        Status {
            commit,
            last: 9,
            recent: recent.to_vec(),
            ..Status::default()
        }
    }

    #[test]
    fn shown_keys_are_shortened_and_escaped() {
        let longest_whole = "é".repeat(80);
        let long = format!("{longest_whole}1");
        let shortened = format!("{}…{}1", "é".repeat(40), "é".repeat(39));

        for (key, shown) in [
            (json!("it's größer"), "it's größer"),
            (json!("a\"\n\u{202e}\\'"), r#"a\"\n\u{202e}\\'"#),
            (json!({"base64": "/w=="}), "base64:/w=="),
            (json!("हिन्दी"), "हिन्दी"),
            (json!(longest_whole), &longest_whole),
            (json!(long), &shortened),
        ] {
            assert_eq!(printable(&key).unwrap(), shown);
        }
    }

    #[test]
    fn description_of_a_transaction_lists_its_first_writes() {
        let delete = |keys| json!({"operation": "delete", "keys": keys});
        let writes = [
            json!({"prefix": "a/"}),
            json!({"from": "b", "to": "c"}),
            json!({"from": "", "to": null}),
            json!({"key": "d"}),
        ];
        let line =
            json!({"operation": "transaction", "writes": writes.map(delete), "conditional": true});

        assert_eq!(label(&line).unwrap(), "a/*, b…, …");
        assert_eq!(
            text(&line),
            "in one transaction, delete the prefix \"a/\", delete the keys from \"b\" to before \
             \"c\", delete all keys, and 1 more, depending on conditions"
        );
    }

    #[test]
    fn new_write_is_told_once_when_it_is_committed() {
        let mut entries = Entries::default();
        entries.add(1, 1, &put(5, "old"), Origin::Startup);
        entries.add(2, 1, &json!({"operation": "test_write"}), Origin::Other);
        entries.add(3, 1, &put(6, "new"), Origin::Other);
        entries.add(4, 1, &put(7, "replaced"), Origin::Other);
        assert_eq!(entries.take_committed_news(), []);

        entries.note_committed(&committed(4, &[(1, 1), (4, 2)]));
        assert_eq!(entries.take_committed_news(), [(3, r#"put "new""#.into())]);
        assert_eq!(entries.to_json()[1]["label"], "(test)");

        // Another node prints the same entry.
        entries.add(3, 1, &put(6, "new"), Origin::Other);
        assert_eq!(entries.take_committed_news(), []);
    }

    #[test]
    fn second_committed_entry_of_a_request_is_explained_as_a_retry() {
        for (recent, is_retry) in [([(1, 1), (2, 2)], true), ([(1, 2), (2, 2)], false)] {
            let mut entries = Entries::default();
            entries.add(1, 1, &put(5, "a"), Origin::Page);
            entries.add(3, 2, &put(5, "a"), Origin::Page);
            entries.note_committed(&committed(3, &recent));

            let news = entries.take_committed_news();
            let is_explained = |(_, text): &(u64, String)| text.starts_with("a retry of entry 1");
            assert_eq!(news.iter().any(is_explained), is_retry);
        }
    }

    #[test]
    fn retry_of_an_earlier_run_is_marked_but_not_told() {
        let mut entries = Entries::default();
        entries.add(1, 1, &put(5, "a"), Origin::Startup);
        entries.add(2, 1, &put(5, "a"), Origin::Startup);
        entries.note_committed(&committed(2, &[(1, 1)]));

        assert_eq!(entries.take_committed_news(), []);
        assert_eq!(entries.to_json()[1]["retry"], true);
    }

    #[test]
    fn entry_list_drops_the_oldest_log_entries_beyond_its_limit() {
        let mut entries = Entries::default();
        for index in 1..=100 {
            entries.add(index, 1, &put(1, "a"), Origin::Startup);
        }

        assert_eq!(entries.kept.len(), ENTRIES_MAX);
        assert_eq!(entries.to_json()[0]["index"], 5);
    }
}
