//! SQLite's mathematical functions, as far as IEEE 754 fixes each bit of their results.
//!
//! They are defined here, because only some builds of SQLite have them.

use std::f64::consts::PI;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result};

use crate::command::Value;
use crate::functions::{PURE, keep_code};
use crate::params::evaluate;

/// The last digits of these depend on the system's C library.
pub(crate) const INEXACT: [&str; 20] = [
    "acos", "acosh", "asin", "asinh", "atan", "atan2", "atanh", "cos", "cosh", "exp", "ln", "log",
    "log10", "log2", "pow", "power", "sin", "sinh", "tan", "tanh",
];

pub(crate) fn install(connection: &Connection) -> Result<()> {
    define_rounding(connection, "ceil", f64::ceil)?;
    define_rounding(connection, "ceiling", f64::ceil)?;
    define_rounding(connection, "floor", f64::floor)?;
    define_rounding(connection, "trunc", f64::trunc)?;

    define(connection, "pi", |[]| PI)?;
    define(connection, "sqrt", |[x]| x.sqrt())?;
    define(connection, "degrees", |[x]| x * (180.0 / PI))?;
    define(connection, "radians", |[x]| x * (PI / 180.0))?;
    define(connection, "mod", |[x, y]| x % y)
}

/// An integer stays an integer.
fn define_rounding(connection: &Connection, name: &str, round: fn(f64) -> f64) -> Result<()> {
    connection.create_scalar_function(name, 1, PURE, move |context| {
        Ok(match number(context.get_raw(0))? {
            Value::Real(real) => Value::Real(round(real)),
            other => other,
        })
    })
}

/// SQLite turns a result of NaN into NULL.
fn define<const N: usize>(
    connection: &Connection,
    name: &str,
    compute: fn([f64; N]) -> f64,
) -> Result<()> {
    connection.create_scalar_function(name, N as i32, PURE, move |context| {
        let mut arguments = [0.0; N];
        for (index, argument) in arguments.iter_mut().enumerate() {
            *argument = match number(context.get_raw(index))? {
                Value::Integer(integer) => integer as f64,
                Value::Real(real) => real,
                _ => return Ok(None),
            };
        }
        Ok(Some(compute(arguments)))
    })
}

/// NULL unless the value is a number, or a text that consists of one.
fn number(value: ValueRef<'_>) -> Result<Value> {
    match value {
        ValueRef::Null | ValueRef::Blob(_) => Ok(Value::Null),
        ValueRef::Integer(_) | ValueRef::Real(_) => Ok(value.into()),
        ValueRef::Text(_) => {
            // The comparison converts the text only if nothing of it is left over.
            let convert = "SELECT CASE WHEN CAST(?1 AS NUMERIC) = ?1 THEN ?1 * 1 END";
            evaluate(convert, &[&Value::from(value)]).map_err(keep_code)
        }
    }
}
