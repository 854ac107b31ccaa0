//! SQLite's mathematical functions. They are defined here, because some builds of SQLite lack them.
//!
//! Writes may use only the *exact* functions, for which IEEE 754 fixes each bit of the result. The
//! last digits of the *inexact* functions depend on the system's C library.

use std::f64::consts::PI;

use rusqlite::functions::FunctionFlags;
use rusqlite::types::{self, ValueRef};
use rusqlite::{Connection, Result};

use crate::command::Value;
use crate::deterministic_functions::{PURE_FUNCTION_FLAGS, preserve_error_code};
use crate::params::evaluate_scalar;
use crate::rusqlite_compat::to_parameter;

type MathFunction<const ARGUMENTS: usize> = (&'static str, fn([f64; ARGUMENTS]) -> f64);

const INEXACT_UNARY_FUNCTIONS: [MathFunction<1>; 17] = [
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
    ("ln", |[x]| positive_or_nan(x).ln()),
    ("log", |[x]| positive_or_nan(x).log10()),
    ("log10", |[x]| positive_or_nan(x).log10()),
    ("log2", |[x]| positive_or_nan(x).log2()),
];
const INEXACT_BINARY_FUNCTIONS: [MathFunction<2>; 4] = [
    ("atan2", |[y, x]| y.atan2(x)),
    ("log", |[base, x]| {
        positive_or_nan(x).ln() / positive_or_nan(base.ln())
    }),
    ("pow", |[x, y]| x.powf(y)),
    ("power", |[x, y]| x.powf(y)),
];

pub(crate) const ONLY_IN_QUERIES_MESSAGE: &str = "pow(), ln(), sin() and the like are not allowed in a \
    write, because their last digits differ between systems; pass the result as a parameter, or \
    define a portable one in `Extensions`";

pub(crate) fn is_inexact(name: &str) -> bool {
    inexact_functions().any(|(inexact, _)| inexact == name)
}

/// The names of the inexact functions, each with its number of arguments.
fn inexact_functions() -> impl Iterator<Item = (&'static str, i32)> {
    let unary = INEXACT_UNARY_FUNCTIONS.iter().map(|(name, _)| (*name, 1));
    unary.chain(INEXACT_BINARY_FUNCTIONS.iter().map(|(name, _)| (*name, 2)))
}

pub(crate) fn install_inexact_functions(connection: &Connection) -> Result<()> {
    for (name, compute) in INEXACT_UNARY_FUNCTIONS {
        define_function(connection, name, compute)?;
    }
    for (name, compute) in INEXACT_BINARY_FUNCTIONS {
        define_function(connection, name, compute)?;
    }
    Ok(())
}

/// Replaces the inexact functions with stubs that fail. This catches the calls that the authorizer
/// does not see, such as in a column default.
pub(crate) fn disable_inexact_functions(connection: &Connection) -> Result<()> {
    for (name, arguments) in inexact_functions() {
        connection.create_scalar_function(name, arguments, FunctionFlags::SQLITE_UTF8, |_| {
            Err::<f64, _>(rusqlite::Error::UserFunctionError(
                ONLY_IN_QUERIES_MESSAGE.into(),
            ))
        })?;
    }
    Ok(())
}

pub(crate) fn install_exact_functions(connection: &Connection) -> Result<()> {
    define_rounding(connection, "ceil", f64::ceil)?;
    define_rounding(connection, "ceiling", f64::ceil)?;
    define_rounding(connection, "floor", f64::floor)?;
    define_rounding(connection, "trunc", f64::trunc)?;

    define_function(connection, "pi", |[]| PI)?;
    define_function(connection, "sqrt", |[x]| x.sqrt())?;
    define_function(connection, "degrees", |[x]| x * (180.0 / PI))?;
    define_function(connection, "radians", |[x]| x * (PI / 180.0))?;
    define_function(connection, "mod", |[x, y]| x % y)
}

/// Defines an SQL function that rounds a real number, and returns an integer unchanged.
fn define_rounding(connection: &Connection, name: &str, round: fn(f64) -> f64) -> Result<()> {
    connection.create_scalar_function(name, 1, PURE_FUNCTION_FLAGS, move |context| {
        Ok(match to_number(context.get_raw(0))? {
            Value::Real(real) => types::Value::Real(round(real)),
            Value::Integer(integer) => types::Value::Integer(integer),
            _ => types::Value::Null,
        })
    })
}

/// Defines an SQL function of `N` real numbers. SQLite turns a result of NaN into NULL.
fn define_function<const N: usize>(
    connection: &Connection,
    name: &str,
    compute: fn([f64; N]) -> f64,
) -> Result<()> {
    connection.create_scalar_function(name, N as i32, PURE_FUNCTION_FLAGS, move |context| {
        let mut arguments = [0.0; N];
        for (index, argument) in arguments.iter_mut().enumerate() {
            *argument = match to_number(context.get_raw(index))? {
                Value::Integer(integer) => integer as f64,
                Value::Real(real) => real,
                _ => return Ok(None),
            };
        }
        Ok(Some(compute(arguments)))
    })
}

fn positive_or_nan(x: f64) -> f64 {
    if x > 0.0 { x } else { f64::NAN }
}

/// Converts a value to a number. Returns NULL unless the value is a number, or a text that consists
/// of one.
fn to_number(value: ValueRef<'_>) -> Result<Value> {
    match value {
        ValueRef::Null | ValueRef::Blob(_) => Ok(Value::Null),
        ValueRef::Integer(_) | ValueRef::Real(_) => Ok(value.into()),
        ValueRef::Text(_) => {
            // Let SQLite convert the text. The comparison in this query holds only if the whole
            // text is a number.
            let convert = "SELECT CASE WHEN CAST(?1 AS NUMERIC) = ?1 THEN ?1 * 1 END";
            evaluate_scalar(convert, [to_parameter(value)]).map_err(preserve_error_code)
        }
    }
}
