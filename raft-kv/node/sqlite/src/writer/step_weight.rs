//! Computes the step weight of a statement: how many times each of its steps counts towards the
//! step limit.
//!
//! One step may copy, compare or parse a whole value. So a statement that may do that to a long
//! value for each row gets fewer steps. These rules are part of the format of commands.

use std::collections::BTreeMap;

use rusqlite::types::ValueRef;

use crate::command::{Value, encoded_bytes_max};
use crate::tokenizer::{first_keyword, tokens};

/// The size up to which a value costs no extra steps. It exceeds the size of SQLite's lookaside
/// buffers, in which SQLite does not check lengths.
pub(super) const UNWEIGHTED_VALUE_BYTES_MAX: i32 = 2 << 10;
const VALUE_BYTES_PER_STEP_WEIGHT: u64 = 512;

/// The table-valued JSON functions. Each parses its argument once for all rows that it returns.
const JSON_TABLE_FUNCTIONS: [&str; 4] = ["json_each", "json_tree", "jsonb_each", "jsonb_tree"];

const QUERY_KEYWORDS: [&str; 2] = ["SELECT", "WITH"];

/// The keywords after which a subquery is a list or a table, and not a value that is computed for
/// each row.
const KEYWORDS_BEFORE_ONE_TIME_SUBQUERY: [&str; 4] = ["IN", "FROM", "AS", "MATERIALIZED"];

/// The step weight for a statement that handles values of this size.
pub(super) fn step_weight_for_value_size(bytes: u64) -> u64 {
    if bytes <= u64::from(UNWEIGHTED_VALUE_BYTES_MAX.cast_unsigned()) {
        return 1;
    }
    bytes / VALUE_BYTES_PER_STEP_WEIGHT
}

/// The step weight for the longest parameter that the statement may use for each row that it reads.
pub(super) fn step_weight_for_params(sql: &str, params: &[Value]) -> u64 {
    let weight =
        |value: &Value| step_weight_for_value_size(encoded_bytes_max(value.as_sql()) as u64);
    if params.iter().all(|value| weight(value) == 1) {
        return 1;
    }

    let tokens: Vec<&str> = tokens(sql).collect();
    let is_insert = matches!(first_keyword(sql).as_str(), "INSERT" | "REPLACE");
    let search_start = first_per_row_token_index(&tokens);

    let mut highest_weight = params
        .iter()
        .map(step_weight_for_numeric_prefix)
        .max()
        .unwrap_or(1);
    for (position, index) in placeholders(&tokens) {
        let (before, after) = surrounding_tokens(&tokens, position);
        let is_stored =
            position < search_start && (is_insert || is_column_assignment(before, after));
        if !is_stored && !is_json_parsed_once(before) {
            highest_weight = highest_weight.max(params.get(index).map_or(1, weight));
        }
    }
    highest_weight
}

/// The step weight for the numeric prefix of a text. SQLite may convert the prefix to a number for
/// each row, and the quota does not bound that work.
fn step_weight_for_numeric_prefix(value: &Value) -> u64 {
    let ValueRef::Text(text) = value.as_sql() else {
        return 1;
    };
    let is_numeric = |byte: &&u8| b"0123456789+-.eE \t\n\x0b\x0c\r".contains(byte);
    step_weight_for_value_size(text.iter().take_while(is_numeric).count() as u64)
}

/// Whether the text has a `UNION` without `ALL`, which keeps all its rows in a temporary file.
pub(super) fn has_distinct_union(sql: &str) -> bool {
    let mut pairs = tokens(sql).zip(tokens(sql).skip(1));
    pairs.any(|(first, second)| is_one_of(first, &["UNION"]) && !is_one_of(second, &["ALL"]))
}

/// The position of the first token that SQLite may evaluate for rows that it only reads.
fn first_per_row_token_index(tokens: &[&str]) -> usize {
    let mut previous = "";
    for (position, token) in tokens.iter().enumerate() {
        if is_one_of(token, &["SELECT", "WHERE"]) {
            return position;
        }
        // Count all tokens as evaluated per row in `UPDATE … FROM`, which first copies the new
        // values of all rows to a temporary file.
        if is_one_of(token, &["FROM"]) && !is_one_of(previous, &["DISTINCT"]) {
            return 0;
        }
        previous = token;
    }
    tokens.len()
}

/// The tokens before and after a placeholder, excluding a call of `json()` or `jsonb()` around it.
fn surrounding_tokens<'a>(
    tokens: &'a [&'a str],
    position: usize,
) -> (&'a [&'a str], &'a [&'a str]) {
    match tokens.split_at(position) {
        ([before @ .., name, "("], [_, ")", after @ ..]) if is_one_of(name, &["json", "jsonb"]) => {
            (before, after)
        }
        (before, [_, after @ ..]) => (before, after),
        (_, []) => unreachable!("the placeholder is one of the tokens"),
    }
}

/// Whether the value between these tokens is the new value of a column.
fn is_column_assignment(before: &[&str], after: &[&str]) -> bool {
    let next = after.first();
    matches!(before, [.., start, _, "="] if is_one_of(start, &["SET", ","]))
        && next.is_none_or(|next| is_one_of(next, &[",", ";", "WHERE", "RETURNING"]))
}

/// Whether the value after these tokens is the argument of a JSON table that is read only once. A
/// join, or a subquery in an expression, parses it again for each row.
fn is_json_parsed_once(before: &[&str]) -> bool {
    let [query @ .., from, table, "("] = before else {
        return false;
    };
    is_one_of(from, &["FROM"])
        && is_one_of(table, &JSON_TABLE_FUNCTIONS)
        && open_subqueries_run_once(query)
}

/// Whether each subquery that is still open after `tokens` is of a kind that usually runs only
/// once.
fn open_subqueries_run_once(tokens: &[&str]) -> bool {
    let mut closed_depth = 0_usize;
    let mut is_subquery = false;
    for pair in tokens.windows(2).rev() {
        match pair {
            [_, ")"] => closed_depth += 1,
            [_, "("] if closed_depth > 0 => closed_depth -= 1,
            [before, "("]
                if is_subquery && !is_one_of(before, &KEYWORDS_BEFORE_ONE_TIME_SUBQUERY) =>
            {
                return false;
            }
            [_, "("] => is_subquery = false,
            [_, word] if closed_depth == 0 && is_one_of(word, &QUERY_KEYWORDS) => {
                is_subquery = true;
            }
            _ => {}
        }
    }
    true
}

/// The position of each placeholder, with the index of its parameter.
fn placeholders(tokens: &[&str]) -> Vec<(usize, usize)> {
    let mut named = BTreeMap::new();
    let mut highest_number = 0_usize;
    let mut positions = Vec::new();

    for (position, token) in tokens.iter().enumerate() {
        let next = highest_number.saturating_add(1);
        let number = match token.split_at_checked(1) {
            Some(("?", digits)) => digits.parse().unwrap_or(next),
            Some((":" | "@" | "$" | "#", _)) => *named.entry(token).or_insert(next),
            _ => continue,
        };
        highest_number = highest_number.max(number);
        positions.push((position, number.saturating_sub(1)));
    }
    positions
}

fn is_one_of(token: &str, words: &[&str]) -> bool {
    words.iter().any(|word| token.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If a weight rose, a later release could reject an acknowledged write when it replays the
    /// log.
    #[test]
    fn step_weights_match_golden_values() {
        assert_eq!(
            [2048, 2049, 1 << 20].map(step_weight_for_value_size),
            [1, 4, 2048]
        );

        let params = [Value::from(ValueRef::Blob(&[0; 10 << 10]))];
        for (sql, weight) in [
            ("INSERT INTO t VALUES (?)", 1),
            ("INSERT INTO t SELECT ? FROM u", 20),
            ("UPDATE t SET x = json(?) WHERE y", 1),
            ("UPDATE t SET x = ? FROM u", 20),
            ("UPDATE t SET x = coalesce(?, x)", 20),
            ("INSERT INTO t (x) SELECT abs(value) FROM json_each(?)", 1),
            ("UPDATE t SET x = value FROM json_each(?) WHERE y = key", 1),
            (
                "WITH j AS (SELECT key FROM json_tree(?)) SELECT * FROM j",
                1,
            ),
            (
                "SELECT EXISTS (SELECT 1), 1 IN (SELECT 1 FROM json_each(?))",
                1,
            ),
            (
                "DELETE FROM t WHERE EXISTS (SELECT x FROM json_each(?))",
                20,
            ),
            ("UPDATE t SET x = (SELECT abs(x) FROM json_each(?))", 20),
            ("SELECT (SELECT 1 FROM (SELECT 1 FROM json_each(?)))", 20),
            (
                "SELECT (WITH j AS (SELECT 1 FROM json_each(?)) SELECT * FROM j)",
                20,
            ),
            ("SELECT (x OR y IN (SELECT 1 FROM json_each(?)))", 1),
            ("INSERT INTO t SELECT 1 FROM u JOIN json_each(?)", 20),
            ("INSERT INTO t SELECT 1 FROM u, json_each(?)", 20),
        ] {
            assert_eq!(step_weight_for_params(sql, &params), weight, "{sql}");
        }
    }
}
