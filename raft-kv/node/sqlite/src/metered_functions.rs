//! Charges steps for the functions that can do much work in one step of SQLite.
//!
//! Some take time in proportion to the product of their arguments' lengths, and others make a large
//! value from small ones. SQLite's own function still computes each result, in an empty database.
//! The step costs decide which commands fail, so they are part of the format of commands.

use std::sync::{Arc, Mutex, PoisonError};

use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;

use crate::command::Value;
use crate::deterministic_functions::preserve_error_code;
use crate::sql_guard::SqlGuard;
use crate::writer::VALUE_BYTES_MAX;
use crate::{json_depth, rusqlite_compat};

const STEPS_PER_CALL: u64 = 10;
/// Reading, writing or comparing this number of bytes takes about as long as a step.
pub(crate) const BYTES_PER_STEP: u64 = 32;
/// SQLite's subtype that marks text as JSON, so that other functions do not quote it.
const JSON_SUBTYPE: u32 = b'J' as u32;

const JSON_DEPTH_MAX: u64 = 1000;

/// The metered functions, each with its name, its number of arguments (-1 for any) and its cost
/// model.
const METERED_FUNCTIONS: [(&str, i32, CostModel); 16] = [
    ("like", 2, CostModel::Pattern(b'%')),
    ("like", 3, CostModel::Pattern(b'%')),
    ("glob", 2, CostModel::Pattern(b'*')),
    ("instr", 2, CostModel::Search),
    ("replace", 3, CostModel::Search),
    ("trim", 2, CostModel::CharacterSet),
    ("ltrim", 2, CostModel::CharacterSet),
    ("rtrim", 2, CostModel::CharacterSet),
    ("unhex", 2, CostModel::CharacterSet),
    ("json_patch", 2, CostModel::JsonPatch),
    ("jsonb_patch", 2, CostModel::JsonPatch),
    ("json_pretty", 1, CostModel::JsonIndent),
    ("json_pretty", 2, CostModel::JsonIndent),
    ("printf", -1, CostModel::Linear),
    ("format", -1, CostModel::Linear),
    ("zeroblob", 1, CostModel::Linear),
];

/// The work that a function does in addition to reading its arguments and writing its result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CostModel {
    /// Tries the pattern after this wildcard at each position of the second argument.
    Pattern(u8),
    /// Compares the second argument at each position of the first one, many bytes at a time.
    Search,
    /// Looks for each character of the first argument in the second one.
    CharacterSet,
    /// Looks for each key of the second argument among all others.
    JsonPatch,
    /// Indents each line of JSON once per nesting level. Before 3.55, SQLite checks the length of
    /// the result only at the end.
    JsonIndent,
    Linear,
}

pub(crate) fn install(connection: &Connection, guard: &SqlGuard) -> rusqlite::Result<()> {
    let empty_database = Connection::open_in_memory()?;
    empty_database.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    // Use the database's encoding, which decides how a blob is converted to text.
    let encoding: String = connection.query_row("PRAGMA encoding", [], |row| row.get(0))?;
    empty_database.pragma_update(None, "encoding", encoding)?;
    let empty_database = Arc::new(Mutex::new(empty_database));

    for (name, arguments, cost_model) in METERED_FUNCTIONS {
        let mut flags = FunctionFlags::SQLITE_UTF8
            | FunctionFlags::SQLITE_INNOCUOUS
            | FunctionFlags::SQLITE_DETERMINISTIC;
        flags.set(
            FunctionFlags::SQLITE_RESULT_SUBTYPE,
            cost_model == CostModel::JsonPatch,
        );

        let empty_database = empty_database.clone();
        let guard = guard.clone();
        connection.create_scalar_function(name, arguments, flags, move |context| {
            guard.charge_steps(cost_model.worst_case_steps(context))?;
            let empty_database = empty_database
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let result =
                call_builtin(&empty_database, name, context).map_err(preserve_error_code)?;
            guard.charge_steps(byte_length(result.as_sql()) / BYTES_PER_STEP)?;

            let is_json = cost_model == CostModel::JsonPatch && matches!(result, Value::Text(_));
            let result = rusqlite_compat::to_function_result(name, result)?;
            Ok((result, is_json.then_some(JSON_SUBTYPE)))
        })?;
    }
    Ok(())
}

impl CostModel {
    /// The worst-case step cost of a call. Short patterns and character sets cost nothing extra,
    /// because ordinary texts are far from the worst case.
    fn worst_case_steps(self, context: &Context<'_>) -> u64 {
        let argument = |index| context.get_raw(index);
        let size = |index| byte_length(argument(index));

        let comparisons = match self {
            Self::Pattern(wildcard) => {
                let pattern_tail = value_bytes(argument(0))
                    .iter()
                    .skip_while(|&&byte| byte != wildcard);
                size(1) * (pattern_tail.count() as u64).saturating_sub(64)
            }
            Self::Search => size(0).saturating_sub(size(1)) * (size(1) / 64),
            Self::CharacterSet => size(0) * size(1).saturating_sub(64),
            Self::JsonPatch => {
                let patch_keys = json_keys_max(argument(1));
                8 * patch_keys * (patch_keys + json_keys_max(argument(0)))
            }
            Self::JsonIndent => 8 * indentation_bytes_max(context),
            Self::Linear => 0,
        };

        let argument_bytes: u64 = (0..context.len()).map(size).sum();
        STEPS_PER_CALL + (argument_bytes + comparisons) / BYTES_PER_STEP
    }
}

fn call_builtin(
    empty_database: &Connection,
    name: &str,
    context: &Context<'_>,
) -> rusqlite::Result<Value> {
    let placeholders = vec!["?"; context.len()].join(",");
    let mut select = empty_database.prepare_cached(&format!("SELECT {name}({placeholders})"))?;

    let arguments =
        (0..context.len()).map(|index| rusqlite_compat::to_parameter(context.get_raw(index)));
    select.query_row(rusqlite::params_from_iter(arguments), |row| {
        row.get_ref(0).map(Value::from)
    })
}

/// An upper bound on the number of keys in JSON or JSONB.
fn json_keys_max(json: ValueRef<'_>) -> u64 {
    match json {
        ValueRef::Text(text) => text.iter().filter(|&&byte| byte == b':').count() as u64,
        other => byte_length(other) / 2,
    }
}

/// An upper bound on the number of bytes with which `json_pretty` indents its lines.
fn indentation_bytes_max(context: &Context<'_>) -> u64 {
    let count = |signs: &[u8]| match context.get_raw(0) {
        ValueRef::Text(text) => text.iter().filter(|byte| signs.contains(byte)).count() as u64,
        other => byte_length(other),
    };
    let containers = count(b"[{");
    let lines = count(b",") + 2 * containers;
    let depth = match context.get_raw(0) {
        ValueRef::Text(text) => json_depth::nesting_depth(text).unwrap_or(containers),
        _ => containers,
    };

    let indent = if context.len() > 1 {
        context.get_raw(1)
    } else {
        ValueRef::Null
    };
    let bytes_per_level = match indent {
        ValueRef::Null => 4,
        ValueRef::Integer(_) | ValueRef::Real(_) => 32,
        other => byte_length(other),
    };
    lines * depth.min(JSON_DEPTH_MAX) * bytes_per_level
}

fn byte_length(value: ValueRef<'_>) -> u64 {
    value_bytes(value).len() as u64
}

fn value_bytes(value: ValueRef<'_>) -> &[u8] {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes,
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => &[],
    }
}
