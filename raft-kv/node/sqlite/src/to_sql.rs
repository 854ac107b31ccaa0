//! Passes our values to each version of rusqlite that this crate accepts.
//!
//! The method of `ToSql` has changed in 0.44, so no type of ours can implement that trait.

use rusqlite::ToSql;
use rusqlite::types::{self, ValueRef};

use crate::command::Value;

pub(crate) const NEEDS_UTF8: &str =
    "must return valid UTF-8 in a write; pass it valid text, and shorten text with substr()";

/// A parameter, even for text that is not valid UTF-8.
pub(crate) fn parameter(value: ValueRef<'_>) -> impl ToSql {
    // Before 0.44, this hides the type below by that of rusqlite.
    #[allow(unused_imports, reason = "it depends on the version")]
    use rusqlite::types::*;

    ToSqlOutput::Borrowed(value)
}

/// Since 0.44, a `ValueRef` needs no wrapper.
#[allow(dead_code, reason = "it depends on the version")]
struct ToSqlOutput;

#[allow(dead_code, non_snake_case, reason = "it stands in for a variant")]
impl ToSqlOutput {
    fn Borrowed(value: ValueRef<'_>) -> ValueRef<'_> {
        value
    }
}

/// The result of a function in a write. rusqlite can own text only if it is valid UTF-8.
pub(crate) fn result(function: &str, value: Value) -> rusqlite::Result<types::Value> {
    Ok(match value {
        Value::Null => types::Value::Null,
        Value::Integer(integer) => integer.into(),
        Value::Real(real) => real.into(),
        Value::Blob(blob) => Vec::from(blob).into(),
        Value::Text(text) => match String::from_utf8(text.into()) {
            Ok(text) => text.into(),
            Err(_) => {
                let why = format!("{function}() {NEEDS_UTF8}");
                return Err(rusqlite::Error::UserFunctionError(why.into()));
            }
        },
    })
}
