//! Finds the calls of replaced functions in a schema. Those functions reject their arguments only
//! when they run, so an import has to try each call.

use crate::deterministic_functions::is_replaced_builtin;
use crate::tokenizer::tokens;

/// The tokens after which a name with parentheses is a table or a module, and not a function call.
const TOKENS_BEFORE_TABLE_NAME: [&str; 7] = [
    ".",
    "into",
    "recursive",
    "references",
    "table",
    "using",
    "with",
];

/// Returns a `SELECT` for each call of a replaced function in the SQL of a table or trigger. All
/// arguments except string literals become `NULL`.
pub(super) fn function_calls_as_selects(sql: &str) -> Vec<String> {
    let sql = sql.to_ascii_lowercase();
    let tokens = Vec::from_iter(tokens(&sql));
    let mut queries = Vec::new();

    let mut rest = tokens.as_slice();
    while let [before, after @ ..] = rest {
        if let [name, "(", inside @ ..] = after
            && is_replaced_builtin(name)
            && !TOKENS_BEFORE_TABLE_NAME.contains(before)
        {
            queries.push(format!(
                "SELECT {name}({})",
                literal_arguments(inside).join(", ")
            ));
        }
        rest = after;
    }
    queries
}

/// The arguments of a call, with `NULL` for all but string literals. `tokens` begin after the
/// opening parenthesis.
fn literal_arguments<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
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
