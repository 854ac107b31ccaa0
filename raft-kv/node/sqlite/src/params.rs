//! `Params`: converts the parameters of a statement to values that can be stored in a command.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{Connection, ToSql};

use crate::Error;
use crate::command::Value;
use crate::tokenizer::tokens;

/// The values for the placeholders of a statement, in their order or by their names.
///
/// Pass `()` for none, a tuple of up to 16 values such as `("Ann", 42)`, or an array or a `Vec` of
/// one type, such as `[id]`. A value is anything with rusqlite's [`ToSql`]. The results of
/// rusqlite's `params!` and `named_params!` convert too.
///
/// ```
/// # use raft_sqlite::Params;
/// let in_order = Params::new().with("Ann").with(42).with(None::<f64>);
/// let by_name = Params::new().named(":name", "Ann").named(":age", 42);
/// ```
#[derive(Debug)]
pub struct Params {
    values: rusqlite::Result<Vec<Value>>,
    names: Vec<String>,
}

impl Params {
    /// Creates an empty list of parameters.
    #[must_use]
    pub fn new() -> Self {
        Self {
            values: Ok(Vec::new()),
            names: Vec::new(),
        }
    }

    /// Appends a value. If it cannot be converted, the statement fails with [`Error::Conversion`].
    /// Named placeholders count in the order in which they first appear.
    #[must_use]
    pub fn with(mut self, value: impl ToSql) -> Self {
        self.values = self.values.and_then(|mut values| {
            values.push(to_value(&value)?);
            Ok(values)
        });
        self
    }

    /// Adds the value for a placeholder such as `:name`, `@name` or `$name`, including the prefix
    /// character. Unless each placeholder then has exactly one named value, and each value a
    /// placeholder, the statement fails with [`Error::Sql`].
    #[must_use]
    pub fn named(mut self, name: &str, value: impl ToSql) -> Self {
        self.names.push(name.to_owned());
        self.with(value)
    }

    /// The values in the order in which SQLite numbers the placeholders.
    pub(crate) fn into_values(self, sql: &str) -> Result<Vec<Value>, Error> {
        let values = self.values.map_err(Error::Conversion)?;
        if self.names.is_empty() {
            return Ok(values);
        }
        order_by_placeholders(self.names, values, sql).map_err(Error::Sql)
    }
}

fn order_by_placeholders(
    names: Vec<String>,
    values: Vec<Value>,
    sql: &str,
) -> Result<Vec<Value>, String> {
    let count = values.len();
    let mut unused_params: BTreeMap<String, Value> = names.into_iter().zip(values).collect();
    if unused_params.len() != count {
        return Err("if one parameter has a name, each needs a name of its own".into());
    }

    let mut seen = BTreeSet::new();
    let mut ordered = Vec::new();
    for token in tokens(sql) {
        if token.starts_with('?') {
            return Err(format!(
                "the parameters have names, so replace {token} by a name"
            ));
        }
        if token.starts_with([':', '@', '$']) && seen.insert(token) {
            let value = unused_params.remove(token);
            ordered.push(value.ok_or_else(|| format!("no parameter has the name {token}"))?);
        }
    }

    match unused_params.keys().next() {
        Some(name) => Err(format!("the statement has no placeholder {name}")),
        None => Ok(ordered),
    }
}

impl Default for Params {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: ToSql> FromIterator<T> for Params {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        values.into_iter().fold(Self::new(), Self::with)
    }
}

impl<T: ToSql, const N: usize> From<[T; N]> for Params {
    fn from(values: [T; N]) -> Self {
        Self::from_iter(values)
    }
}

impl<T: ToSql> From<Vec<T>> for Params {
    fn from(values: Vec<T>) -> Self {
        Self::from_iter(values)
    }
}

impl From<&[&dyn ToSql]> for Params {
    fn from(values: &[&dyn ToSql]) -> Self {
        Self::from_iter(values)
    }
}

impl From<&[(&str, &dyn ToSql)]> for Params {
    fn from(values: &[(&str, &dyn ToSql)]) -> Self {
        let add = |params: Self, (name, value)| params.named(name, value);
        values.iter().copied().fold(Self::new(), add)
    }
}

impl From<()> for Params {
    fn from((): ()) -> Self {
        Self::new()
    }
}

/// Implements `From` for the tuple of these types, and for all shorter ones.
macro_rules! from_tuples {
    () => {};
    ($first:ident $($rest:ident)*) => {
        impl<$first: ToSql, $($rest: ToSql),*> From<($first, $($rest,)*)> for Params {
            #[allow(non_snake_case, reason = "the values are named after their types")]
            fn from(($first, $($rest,)*): ($first, $($rest,)*)) -> Self {
                Self::new().with($first)$(.with($rest))*
            }
        }
        from_tuples!($($rest)*);
    };
}

from_tuples!(A B C D E F G H I J K L M N O P);

/// Converts a `ToSql` to our `Value`. The trait gives its value only to SQLite, so this selects the
/// value back from SQLite.
fn to_value(value: &dyn ToSql) -> rusqlite::Result<Value> {
    evaluate_scalar("SELECT ?", [value])
}

/// Returns the value of a `SELECT` without tables. It uses SQLite's own functions, in an empty
/// database of this thread.
pub(crate) fn evaluate_scalar(sql: &str, params: impl rusqlite::Params) -> rusqlite::Result<Value> {
    thread_local! {
        static EMPTY: OnceCell<Connection> = const { OnceCell::new() };
    }

    EMPTY.with(|empty| {
        let connection = match empty.get() {
            Some(connection) => connection,
            None => {
                let opened = Connection::open_in_memory()?;
                empty.get_or_init(|| opened)
            }
        };

        let mut statement = connection.prepare_cached(sql)?;
        statement.query_row(params, |row| row.get_ref(0).map(Value::from))
    })
}
