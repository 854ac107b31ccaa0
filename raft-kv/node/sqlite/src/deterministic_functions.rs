//! Replaces the SQL functions whose results would differ between nodes.
//!
//! Time and random numbers come from the command. Because the functions themselves are replaced,
//! that also holds in defaults, triggers and views.
//!
//! No replacement has the flag `SQLITE_DETERMINISTIC`. So SQLite rejects them in indexes and
//! generated columns, where `'now'` in a row would corrupt the database.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi, params_from_iter};
use sha2::{Digest, Sha256};

use crate::command::{Command, Rejection, Value};
use crate::metered_functions::BYTES_PER_STEP;
use crate::params::evaluate_scalar;
use crate::rusqlite_compat::to_parameter;
use crate::sql_guard::SqlGuard;
use crate::writer::VALUE_BYTES_MAX;
use crate::{math_functions, rusqlite_compat};

/// The step cost of a date or time function. Each call runs a statement of its own.
const STEPS_PER_TIME_FUNCTION: u64 = 30;

/// The argument count with which SQLite accepts any number of arguments.
const VARIADIC: i32 = -1;

/// The flags of an SQL function that depends only on its arguments.
pub(crate) const PURE_FUNCTION_FLAGS: FunctionFlags = FunctionFlags::SQLITE_UTF8
    .union(FunctionFlags::SQLITE_DETERMINISTIC)
    .union(FunctionFlags::SQLITE_INNOCUOUS);

/// The number of different calls with `'now'` whose results are cached within a command.
const CACHED_TIME_CALLS_MAX: usize = 8;

/// The functions that fail in a write, with their numbers of arguments. They describe one node, or
/// reach outside the database.
const FORBIDDEN_FUNCTIONS: [(&str, i32); 14] = [
    ("fts3_tokenizer", 1),
    ("fts3_tokenizer", 2),
    ("fts5", 1),
    ("fts5_locale", 2),
    ("fts5_source_id", 0),
    ("load_extension", VARIADIC),
    ("rtreecheck", VARIADIC),
    ("sqlite_compileoption_get", 1),
    ("sqlite_compileoption_used", 1),
    ("sqlite_log", 2),
    ("sqlite_offset", 1),
    ("sqlite_source_id", 0),
    ("sqlite_version", 0),
    ("total_changes", 0),
];

/// The signature of one of SQLite's date and time functions.
#[derive(Clone, Copy)]
struct TimeFunction {
    name: &'static str,
    argument_count: i32,
    /// The name of the built-in function that computes the result.
    builtin: &'static str,
    /// The position of the first time argument. A format may come before it, and modifiers after
    /// it.
    first_time_argument: usize,
    time_argument_count: usize,
}

const TIME_FUNCTIONS: [TimeFunction; 10] = [
    TimeFunction::with_modifiers("date", 0),
    TimeFunction::with_modifiers("time", 0),
    TimeFunction::with_modifiers("datetime", 0),
    TimeFunction::with_modifiers("julianday", 0),
    TimeFunction::with_modifiers("unixepoch", 0),
    TimeFunction::with_modifiers("strftime", 1),
    TimeFunction::without_arguments("current_date", "date"),
    TimeFunction::without_arguments("current_time", "time"),
    TimeFunction::without_arguments("current_timestamp", "datetime"),
    TimeFunction {
        name: "timediff",
        argument_count: 2,
        builtin: "timediff",
        first_time_argument: 0,
        time_argument_count: 2,
    },
];

/// The deterministic replacements for SQLite's time and random functions, on one connection.
#[derive(Clone)]
pub(crate) struct DeterministicFunctions {
    lock_command_inputs: Arc<Mutex<CommandInputs>>,
    guard: SqlGuard,
}

/// The time and the random seed of the running command, and the state derived from them.
#[derive(Default)]
struct CommandInputs {
    now_ms: u64,
    seed: [u8; 16],
    random_blocks_used: u64,
    /// The results of recent calls with `'now'`. SQLite calls our functions again for each row,
    /// even with constant arguments.
    cached_calls: VecDeque<CachedTimeCall>,
}

struct CachedTimeCall {
    name: &'static str,
    arguments: Vec<Value>,
    result: Value,
}

impl DeterministicFunctions {
    pub(crate) fn install(connection: &Connection, guard: &SqlGuard) -> rusqlite::Result<Self> {
        let functions = Self {
            lock_command_inputs: Arc::default(),
            guard: guard.clone(),
        };

        functions.define_sql_function(connection, "random", 0, |this, _| Ok(this.random()))?;
        functions.define_sql_function(connection, "randomblob", 1, Self::random_blob)?;
        for function in TIME_FUNCTIONS {
            let call = move |this: &Self, context: &Context<'_>| {
                this.call_time_function(function, context)
            };
            functions.define_sql_function(
                connection,
                function.name,
                function.argument_count,
                call,
            )?;
        }
        for (name, arguments) in FORBIDDEN_FUNCTIONS {
            functions.define_sql_function(connection, name, arguments, move |this, _| {
                Err(this.reject(format!(
                    "{name}() is not allowed in a write, because it depends on the node"
                )))
            })?;
        }

        math_functions::install_exact_functions(connection)?;
        Ok(functions)
    }

    pub(crate) fn begin_command(&self, command: &Command) {
        *self.lock_command_inputs() = CommandInputs {
            now_ms: command.now_ms,
            seed: command.seed,
            ..CommandInputs::default()
        };
    }

    fn define_sql_function(
        &self,
        connection: &Connection,
        name: &'static str,
        argument_count: i32,
        call: impl Fn(&Self, &Context<'_>) -> rusqlite::Result<Value> + Send + 'static,
    ) -> rusqlite::Result<()> {
        let this = self.clone();
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function(name, argument_count, flags, move |context| {
            let result = call(&this, context).map_err(preserve_error_code)?;
            rusqlite_compat::to_function_result(name, result)
        })
    }

    fn random(&self) -> Value {
        let mut bytes = [0; 8];
        self.lock_command_inputs().fill_random(&mut bytes);
        // Like SQLite, avoid `i64::MIN`, for which `abs()` fails.
        Value::Integer(i64::from_le_bytes(bytes).max(-i64::MAX))
    }

    fn random_blob(&self, context: &Context<'_>) -> rusqlite::Result<Value> {
        let length = evaluate_scalar(
            "SELECT CAST(? AS INTEGER)",
            [to_parameter(context.get_raw(0))],
        )?;
        let length = match length {
            Value::Integer(length) if length > VALUE_BYTES_MAX.into() => {
                return Err(error_with_code(ffi::SQLITE_TOOBIG));
            }
            Value::Integer(length) if length > 0 => length as usize,
            _ => 1,
        };

        // Charge twice the usual cost per byte, because hashing is slower than copying.
        self.guard
            .charge_steps(2 * length as u64 / BYTES_PER_STEP)?;
        let mut bytes = vec![0; length];
        self.lock_command_inputs().fill_random(&mut bytes);
        Ok(Value::Blob(bytes.into()))
    }

    /// Calls a built-in date or time function, with the command's time in place of each way to say
    /// "now".
    fn call_time_function(
        &self,
        function: TimeFunction,
        context: &Context<'_>,
    ) -> rusqlite::Result<Value> {
        let given_arguments =
            || (0..context.len()).map(|index| Value::from(context.get_raw(index)));
        let is_same_call = |call: &&CachedTimeCall| {
            let mut cached_arguments = call.arguments.iter().enumerate();
            call.name == function.name
                && cached_arguments.len() == context.len()
                && cached_arguments.all(|(index, value)| value.as_sql() == context.get_raw(index))
        };
        if let Some(call) = self
            .lock_command_inputs()
            .cached_calls
            .iter()
            .find(is_same_call)
        {
            return Ok(call.result.clone());
        }

        self.guard.charge_steps(STEPS_PER_TIME_FUNCTION)?;
        let mut arguments: Vec<Value> = given_arguments().collect();
        if arguments.len() == function.first_time_argument {
            arguments.push(Value::Text("now".into()));
        }

        let mut modifiers = arguments
            .iter()
            .skip(function.first_time_argument + function.time_argument_count);
        if modifiers.any(|modifier| {
            equals_keyword(modifier, "localtime") || equals_keyword(modifier, "utc")
        }) {
            let reason = "the modifiers 'localtime' and 'utc' are not allowed in a write, because \
                       they depend on the node's time zone; store UTC, and convert it in queries";
            return Err(self.reject(reason.into()));
        }

        let mut uses_now = false;
        let mut wants_subsec = false;
        let times = arguments.iter_mut().skip(function.first_time_argument);
        for time in times.take(function.time_argument_count) {
            let is_subsec = equals_keyword(time, "subsec") || equals_keyword(time, "subsecond");
            if is_subsec || equals_keyword(time, "now") {
                *time = self.now()?;
                uses_now = true;
            }
            wants_subsec |= is_subsec;
        }
        if wants_subsec && function.argument_count == VARIADIC {
            arguments.push(Value::Text("subsec".into()));
        }

        let placeholders = vec!["?"; arguments.len()].join(",");
        let arguments = arguments.iter().map(Value::as_sql).map(to_parameter);
        let sql = format!("SELECT {}({placeholders})", function.builtin);
        let result = evaluate_scalar(&sql, params_from_iter(arguments))?;

        if uses_now {
            let calls = &mut self.lock_command_inputs().cached_calls;
            calls.push_front(CachedTimeCall {
                name: function.name,
                arguments: given_arguments().collect(),
                result: result.clone(),
            });
            calls.truncate(CACHED_TIME_CALLS_MAX);
        }
        Ok(result)
    }

    fn now(&self) -> rusqlite::Result<Value> {
        let seconds = self.lock_command_inputs().now_ms as f64 / 1000.0;
        evaluate_scalar("SELECT datetime(?, 'unixepoch', 'subsec')", [seconds])
    }

    fn reject(&self, reason: String) -> rusqlite::Error {
        self.guard.reject(Rejection::NotAllowed(reason));
        error_with_code(ffi::SQLITE_ERROR)
    }

    fn lock_command_inputs(&self) -> MutexGuard<'_, CommandInputs> {
        self.lock_command_inputs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl CommandInputs {
    /// Fills `bytes` with the next pseudorandom blocks. Block `n` is the SHA-256 of the seed and of
    /// `n` as 8 little-endian bytes. This is part of the format of commands.
    fn fill_random(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(32) {
            let hash = Sha256::new_with_prefix(self.seed);
            let block = hash
                .chain_update(self.random_blocks_used.to_le_bytes())
                .finalize();
            self.random_blocks_used += 1;
            chunk.copy_from_slice(block.split_at(chunk.len()).0);
        }
    }
}

impl TimeFunction {
    const fn with_modifiers(name: &'static str, first_time_argument: usize) -> Self {
        Self {
            name,
            argument_count: VARIADIC,
            builtin: name,
            first_time_argument,
            time_argument_count: 1,
        }
    }

    const fn without_arguments(name: &'static str, builtin: &'static str) -> Self {
        Self {
            name,
            argument_count: 0,
            builtin,
            first_time_argument: 0,
            time_argument_count: 1,
        }
    }
}

/// Whether writes replace the built-in function of this name, because its result may differ between
/// nodes.
pub(crate) fn is_replaced_builtin(name: &str) -> bool {
    matches!(name, "random" | "randomblob")
        || TIME_FUNCTIONS.iter().any(|function| function.name == name)
        || FORBIDDEN_FUNCTIONS
            .iter()
            .any(|(forbidden, _)| *forbidden == name)
        || math_functions::is_inexact(name)
}

/// Removes the message from an error that an SQL function returns, unless its code is
/// `SQLITE_ERROR`. SQLite would replace the code of an error that has a message, so running out of
/// memory would look like an error of the statement.
pub(crate) fn preserve_error_code(error: rusqlite::Error) -> rusqlite::Error {
    match error {
        error if error.sqlite_extended_error_code() == Some(ffi::SQLITE_ERROR) => error,
        rusqlite::Error::SqliteFailure(code, _) => rusqlite::Error::SqliteFailure(code, None),
        error => error,
    }
}

/// Whether `value` equals `word` for SQLite's time functions. They ignore letter case, accept
/// blobs, and stop at a zero byte.
fn equals_keyword(value: &Value, word: &str) -> bool {
    let (ValueRef::Text(bytes) | ValueRef::Blob(bytes)) = value.as_sql() else {
        return false;
    };
    let text = bytes.split(|&byte| byte == 0).next().unwrap_or_default();
    text.eq_ignore_ascii_case(word.as_bytes())
}

pub(crate) fn error_with_code(code: i32) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)
}
