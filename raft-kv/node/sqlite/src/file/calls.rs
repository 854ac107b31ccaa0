//! Finds calls of the replaced functions, which refuse their arguments only when they run.

use crate::functions::is_replaced;
use crate::tokens::tokens;

/// After these, a name with parentheses is a table or a module.
const BEFORE_TABLES: [&str; 7] = [
    ".",
    "into",
    "recursive",
    "references",
    "table",
    "using",
    "with",
];

/// A query for each such call in the SQL of a table or trigger. Its arguments are `NULL`, apart from
/// plain strings.
pub(super) fn as_queries(sql: &str) -> Vec<String> {
    let sql = sql.to_ascii_lowercase();
    let tokens = Vec::from_iter(tokens(&sql));
    let mut queries = Vec::new();

    let mut rest = tokens.as_slice();
    while let [before, after @ ..] = rest {
        if let [name, "(", inside @ ..] = after
            && is_replaced(name)
            && !BEFORE_TABLES.contains(before)
        {
            queries.push(format!("SELECT {name}({})", arguments(inside).join(", ")));
        }
        rest = after;
    }
    queries
}

/// `tokens` begin after the opening parenthesis.
fn arguments<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let mut arguments = Vec::new();
    let mut current = None;
    let mut depth = 0;

    for &token in tokens {
        match token {
            ")" if depth == 0 => break,
            "," if depth == 0 => {
                arguments.extend(current.take());
                continue;
            }
            "(" => depth += 1,
            ")" => depth -= 1,
            _ => {}
        }
        let is_plain_string = current.is_none() && token.starts_with('\'');
        current = Some(if is_plain_string { token } else { "NULL" });
    }
    arguments.extend(current);
    arguments
}
