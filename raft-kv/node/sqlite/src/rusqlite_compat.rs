//! Converts our `Value` to parameters and function results, for all supported versions of rusqlite.
//!
//! The method of `ToSql` has changed in 0.44, so no type of ours can implement that trait.

use rusqlite::ToSql;
use rusqlite::types::{self, ValueRef};

use crate::command::Value;

pub(crate) const INVALID_UTF8_MESSAGE: &str =
    "must return valid UTF-8 in a write; pass it valid text, and shorten text with substr()";

/// Wraps a value as a statement parameter. This works even for text that is not valid UTF-8.
pub(crate) fn to_parameter(value: ValueRef<'_>) -> impl ToSql {
    // Before rusqlite 0.44, this import shadows our `ToSqlOutput` with rusqlite's type.
    #[allow(unused_imports, reason = "it depends on the version")]
    use rusqlite::types::*;

    ToSqlOutput::Borrowed(value)
}

/// A stand-in for rusqlite's `ToSqlOutput`. Since rusqlite 0.44, a `ValueRef` needs no wrapper.
#[allow(dead_code, reason = "it depends on the version")]
struct ToSqlOutput;

#[allow(dead_code, non_snake_case, reason = "it stands in for a variant")]
impl ToSqlOutput {
    fn Borrowed(value: ValueRef<'_>) -> ValueRef<'_> {
        value
    }
}

/// Converts a value to the result of an SQL function in a write. Fails for text that is not valid
/// UTF-8, which rusqlite's owned values cannot hold.
pub(crate) fn to_function_result(function: &str, value: Value) -> rusqlite::Result<types::Value> {
    Ok(match value {
        Value::Null => types::Value::Null,
        Value::Integer(integer) => integer.into(),
        Value::Real(real) => real.into(),
        Value::Blob(blob) => Vec::from(blob).into(),
        Value::Text(text) => match String::from_utf8(text.into()) {
            Ok(text) => text.into(),
            Err(_) => {
                let reason = format!("{function}() {INVALID_UTF8_MESSAGE}");
                return Err(rusqlite::Error::UserFunctionError(reason.into()));
            }
        },
    })
}
