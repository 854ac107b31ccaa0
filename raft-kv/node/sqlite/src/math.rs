//! SQLite's mathematical functions. They are defined here, because some builds of SQLite lack them.
//!
//! Writes may use only the *exact* functions, for which IEEE 754 fixes each bit of the result. The
//! last digits of the *inexact* functions depend on the system's C library.

use std::f64::consts::PI;

use rusqlite::functions::FunctionFlags;
use rusqlite::types::{self, ValueRef};
use rusqlite::{Connection, Result};

use crate::command::Value;
use crate::functions::{PURE, keep_code};
use crate::params::evaluate;
use crate::to_sql::parameter;

type Function<const ARGUMENTS: usize> = (&'static str, fn([f64; ARGUMENTS]) -> f64);

const INEXACT_UNARY: [Function<1>; 17] = [
    ("acos", |[x]| x.acos()),
    ("acosh", |[x]| x.acosh()),
    ("asin", |[x]| x.asin()),
    ("asinh", |[x]| x.asinh()),
    ("atan", |[x]| x.atan()),
    ("atanh", |[x]| x.atanh()),
    ("cos", |[x]| x.cos()),
    ("cosh", |[x]| x.cosh()),
    ("exp", |[x]| x.exp()),
    ("sin", |[x]| x.sin()),
    ("sinh", |[x]| x.sinh()),
    ("tan", |[x]| x.tan()),
    ("tanh", |[x]| x.tanh()),
    ("ln", |[x]| positive(x).ln()),
    ("log", |[x]| positive(x).log10()),
    ("log10", |[x]| positive(x).log10()),
    ("log2", |[x]| positive(x).log2()),
];
const INEXACT_BINARY: [Function<2>; 4] = [
    ("atan2", |[y, x]| y.atan2(x)),
    ("log", |[base, x]| positive(x).ln() / positive(base.ln())),
    ("pow", |[x, y]| x.powf(y)),
    ("power", |[x, y]| x.powf(y)),
];

pub(crate) const ONLY_IN_QUERIES: &str = "pow(), ln(), sin() and the like are not allowed in a \
    write, because their last digits differ between systems; pass the result as a parameter, or \
    define a portable one in `Extensions`";

pub(crate) fn is_inexact(name: &str) -> bool {
    inexact().any(|(inexact, _)| inexact == name)
}

/// The names of the inexact functions, each with its number of arguments.
fn inexact() -> impl Iterator<Item = (&'static str, i32)> {
    let unary = INEXACT_UNARY.iter().map(|(name, _)| (*name, 1));
    unary.chain(INEXACT_BINARY.iter().map(|(name, _)| (*name, 2)))
}

pub(crate) fn install_inexact(connection: &Connection) -> Result<()> {
    for (name, compute) in INEXACT_UNARY {
        define(connection, name, compute)?;
    }
    for (name, compute) in INEXACT_BINARY {
        define(connection, name, compute)?;
    }
    Ok(())
}

/// Replaces the inexact functions with stubs that fail. This catches the calls that the authorizer
/// does not see, such as in a column default.
pub(crate) fn refuse_inexact(connection: &Connection) -> Result<()> {
    for (name, arguments) in inexact() {
        connection.create_scalar_function(name, arguments, FunctionFlags::SQLITE_UTF8, |_| {
            Err::<f64, _>(rusqlite::Error::UserFunctionError(ONLY_IN_QUERIES.into()))
        })?;
    }
    Ok(())
}

pub(crate) fn install_exact(connection: &Connection) -> Result<()> {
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

/// Defines an SQL function that rounds a real number, and returns an integer unchanged.
fn define_rounding(connection: &Connection, name: &str, round: fn(f64) -> f64) -> Result<()> {
    connection.create_scalar_function(name, 1, PURE, move |context| {
        Ok(match number(context.get_raw(0))? {
            Value::Real(real) => types::Value::Real(round(real)),
            Value::Integer(integer) => types::Value::Integer(integer),
            _ => types::Value::Null,
        })
    })
}

/// Defines an SQL function of `N` real numbers. SQLite turns a result of NaN into NULL.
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

fn positive(x: f64) -> f64 {
    if x > 0.0 { x } else { f64::NAN }
}

/// Converts a value to a number. Returns NULL unless the value is a number, or a text that consists
/// of one.
fn number(value: ValueRef<'_>) -> Result<Value> {
    match value {
        ValueRef::Null | ValueRef::Blob(_) => Ok(Value::Null),
        ValueRef::Integer(_) | ValueRef::Real(_) => Ok(value.into()),
        ValueRef::Text(_) => {
            // The comparison holds only if the whole text is a number.
            let convert = "SELECT CASE WHEN CAST(?1 AS NUMERIC) = ?1 THEN ?1 * 1 END";
            evaluate(convert, [parameter(value)]).map_err(keep_code)
        }
    }
}
