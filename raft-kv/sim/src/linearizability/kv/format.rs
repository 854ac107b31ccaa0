//! Describes requests and replies in one line, including the values.

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Condition, Delete, DeleteReply, Field, KeyRange, KeyValue, Operation, Put,
    PutReply, Query, QueryReply, SortBy,
};

use super::{Input, Output};

pub(super) fn describe(input: &Input, output: Option<&Output>) -> String {
    let input = match input {
        Input::Read(query) => describe_query(query),
        Input::Write(operation) => describe_write(operation),
        Input::Lease(request) => format!("{request:?}"),
    };

    match output {
        None => format!("{input} -> ?"),
        Some(output) => format!("{input} -> {}", describe_output(output)),
    }
}

fn describe_query(query: &Query) -> String {
    let mut text = format!("get {}", keys(&query.keys));

    for (set, word) in [
        (query.keys_only, " keys-only"),
        (query.count_only, " count-only"),
        (query.reverse, " reverse"),
    ] {
        if set {
            text += word;
        }
    }

    if query.sort_by != SortBy::Key {
        text += &format!(" by {:?}", query.sort_by);
    }

    for (number, word) in [
        (query.limit, "limit"),
        (query.min_create_revision, "created from"),
        (query.max_create_revision, "created to"),
        (query.min_mod_revision, "changed from"),
        (query.max_mod_revision, "changed to"),
    ] {
        if number > 0 {
            text += &format!(" {word} {number}");
        }
    }

    text
}

fn describe_write(operation: &Operation) -> String {
    match operation {
        Operation::Put(
            Put {
                key, value, lease, ..
            },
            conditions,
        ) => {
            let lease = if *lease == 0 {
                String::new()
            } else {
                format!(" lease {lease}")
            };
            format!(
                "put {} {}{lease}{}",
                bytes(key),
                bytes(value),
                describe_conditions(conditions)
            )
        }
        Operation::Delete(Delete { keys: range, .. }, conditions) => {
            format!("delete {}{}", keys(range), describe_conditions(conditions))
        }
        other => format!("{other:?}"),
    }
}

fn describe_conditions(conditions: &[Condition]) -> String {
    let mut text = String::new();
    for Condition {
        keys,
        relation,
        field,
    } in conditions
    {
        let key = keys.start();
        let key = bytes(key);
        text += &match field {
            Field::Value(value) => format!(" if {key} {relation:?} {}", bytes(value)),
            field => format!(" if {key} {relation:?} {field:?}"),
        };
    }
    text
}

fn describe_output(output: &Output) -> String {
    match output {
        Output::Read { reply, revision } => {
            let at = revision.map_or_else(String::new, |revision| format!(" @{revision}"));
            format!("{}{at}", describe_query_reply(reply))
        }
        Output::Lease {
            lease_reply,
            revision,
        } => {
            let at = revision.map_or_else(String::new, |revision| format!(" @{revision}"));
            format!("{lease_reply:?}{at}")
        }
        Output::Write(CommandReply::Put(PutReply { revision, previous })) => {
            format!("@{revision}{}", list(", before ", previous.iter()))
        }
        Output::Write(CommandReply::Deleted(DeleteReply {
            count,
            revision,
            previous,
        })) => format!("{count} @{revision}{}", list(", before ", previous)),
        Output::Write(CommandReply::ConditionFailed { current, revision }) => {
            let current = current
                .as_ref()
                .map_or_else(|| "absent".to_owned(), key_value);
            format!("failed @{revision}, {current}")
        }
        Output::Write(other) => format!("{other:?}"),
        Output::NoSuchLease => "no such lease".to_owned(),
        Output::Session(reply) => format!("Session({reply:?})"),
    }
}

fn describe_query_reply(reply: &QueryReply) -> String {
    let more = if reply.more { ", more" } else { "" };
    let left_out = reply.count != reply.kvs.len() as u64;
    let count = if left_out {
        format!("{} keys", reply.count)
    } else {
        String::new()
    };

    match (reply.kvs.is_empty(), left_out) {
        (true, false) => "absent".to_owned(),
        (true, true) => format!("{count}{more}"),
        _ => format!(
            "{}{}{count}{more}",
            list("", &reply.kvs),
            if left_out { " of " } else { "" }
        ),
    }
}

fn list<'a>(before: &str, kvs: impl IntoIterator<Item = &'a KeyValue>) -> String {
    let kvs: Vec<String> = kvs.into_iter().map(key_value).collect();
    if kvs.is_empty() {
        String::new()
    } else {
        format!("{before}{}", kvs.join(" "))
    }
}

pub(super) fn key_value(kv: &KeyValue) -> String {
    format!(
        "{}={}({},{},v{})",
        bytes(&kv.key),
        bytes(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version
    )
}

fn keys(range: &KeyRange) -> String {
    match range {
        KeyRange::Key(key) => bytes(key),
        KeyRange::Prefix(prefix) => format!("{}*", bytes(prefix)),
        KeyRange::Range(from, to) => {
            format!(
                "{}..{}",
                bytes(from),
                to.as_ref().map_or_else(String::new, bytes)
            )
        }
    }
}

fn bytes(bytes: &Bytes) -> String {
    bytes.escape_ascii().to_string()
}
