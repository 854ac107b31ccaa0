//! The newest entries of the nodes' logs, in words for the page.
//!
//! Each node prints what it appends (`raft-kv serve --print-entries`). Entries with the same index
//! and term are equal in all logs (paper section 5.3), so one list serves all nodes. The status of
//! a node tells the page which of them it has.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::local::ABSENT_KEY;

/// How many entries are kept for a page that is opened later.
const ENTRIES_MAX: usize = 256;
/// How many sessions of the demo itself are remembered.
const SESSIONS_MAX: usize = 256;
/// How many characters of a key are shown.
const KEY_CHARS_MAX: usize = 40;
/// How many writes of a transaction are shown.
const WRITES_MAX: usize = 3;

#[derive(Default)]
pub(super) struct Entries {
    /// The entries by index and term, each with its sequence number in the feed.
    kept: BTreeMap<(u64, u64), (u64, Value)>,
    /// The sessions of the demo's own clients. Each of them starts by deleting [`ABSENT_KEY`].
    own_sessions: BTreeSet<u64>,
}

impl Entries {
    /// Adds a line that a node has printed, unless it is known or is no entry. `at` is none for an
    /// entry that is no news, because it is older than the page.
    pub(super) fn add(&mut self, line: &Value, number: u64, at: Option<u64>) {
        let (Some(index), Some(term)) = (line["index"].as_u64(), line["term"].as_u64()) else {
            return;
        };
        if self.kept.contains_key(&(index, term)) {
            return;
        }

        let session = line["session"].as_u64().filter(|session| *session != 0);
        if is_probe(line) {
            self.own_sessions.extend(session);
        }
        // The page reports its own writes already.
        let is_own = session.is_some_and(|session| self.own_sessions.contains(&session));

        let label = label(line);
        let entry = json!({
            "index": index, "term": term, "text": text(line), "label": label,
            "deletes": line["operation"] == "delete",
            "session": matches!(name(line), "register_session" | "end_session"),
            "at": at.filter(|_| label.is_some() && !is_own),
        });
        self.kept.insert((index, term), (number, entry));

        if self.kept.len() > ENTRIES_MAX {
            self.kept.pop_first();
        }
        if self.own_sessions.len() > SESSIONS_MAX {
            self.own_sessions.pop_first();
        }
    }

    /// The entries that were added after this number, in the order of the log.
    pub(super) fn after(&self, after: u64) -> Vec<&Value> {
        let new = self.kept.values().filter(|(number, _)| *number > after);
        new.map(|(_, entry)| entry).collect()
    }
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

/// The label of an entry's box on the page. `None` for an entry that no user has asked for.
fn label(line: &Value) -> Option<String> {
    match name(line) {
        _ if is_probe(line) => None,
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
        _ if is_probe(line) => "the demo checks that writes work",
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

/// The start of a key. Quotation marks and invisible characters are escaped, so that a key cannot
/// pose as other text.
fn printable(key: &Value) -> Option<String> {
    let key = match key["base64"].as_str() {
        Some(encoded) => format!("base64:{encoded}"),
        None => key.as_str()?.to_owned(),
    };

    let mut start: String = key.chars().take(KEY_CHARS_MAX).collect();
    if start.len() < key.len() {
        start.push('…');
    }
    Some(start.escape_debug().to_string().replace("\\'", "'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(index: u64, session: u64, operation: &str, key: &str) -> Value {
        json!({
            "index": index, "term": 1, "session": session, "operation": operation,
            "keys": {"key": key},
        })
    }

    #[test]
    fn shown_keys_are_shortened_and_escaped() {
        let long = "é".repeat(41);
        let shortened = format!("{}…", "é".repeat(40));

        for (key, shown) in [
            (json!("it's größer"), "it's größer"),
            (json!("a\"\n\u{202e}\\'"), r#"a\"\n\u{202e}\\'"#),
            (json!({"base64": "/w=="}), "base64:/w=="),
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
    fn only_new_writes_of_other_clients_are_shown_as_events() {
        let mut entries = Entries::default();
        entries.add(&command(1, 5, "put", "old"), 1, None);
        entries.add(&command(2, 6, "delete", ABSENT_KEY), 2, Some(20));
        entries.add(&command(3, 6, "put", "demo"), 3, Some(30));
        entries.add(&command(4, 7, "put", "demo"), 4, Some(40));
        // Another node prints the same entry.
        entries.add(&command(4, 7, "put", "demo"), 5, Some(50));

        let shown = entries.after(0).into_iter();
        let shown: Value = shown
            .map(|entry| json!([entry["label"], entry["at"]]))
            .collect();
        let expected = json!([["old", null], [null, null], ["demo", null], ["demo", 40]]);
        assert_eq!(shown, expected);
        assert!(entries.after(4).is_empty());
    }

    #[test]
    fn entry_list_drops_the_oldest_log_entries_beyond_its_limit() {
        let mut entries = Entries::default();
        for index in 1..=300 {
            entries.add(&command(index, 1, "put", "a"), index, None);
        }

        let kept = entries.after(0);
        assert_eq!(kept.len(), ENTRIES_MAX);
        assert_eq!(kept[0]["index"], 45);
    }
}
