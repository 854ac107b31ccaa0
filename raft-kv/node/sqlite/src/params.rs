//! Converts the parameters of a statement to values that can be sent.

use std::cell::OnceCell;

use rusqlite::{Connection, ToSql};

use crate::Error;
use crate::command::Value;

/// The values for the placeholders of a statement, in their order.
///
/// Pass `()` for none, a tuple of up to 16 values such as `("Ann", 42)`, or an array or a `Vec` of
/// one type, such as `[id]`. A value is anything with rusqlite's [`ToSql`]. Named placeholders are
/// numbered in the order in which they first appear.
///
/// ```
/// # use raft_sqlite::Params;
/// let params = Params::new().with("Ann").with(42).with(None::<f64>);
/// ```
#[derive(Debug)]
pub struct Params(rusqlite::Result<Vec<Value>>);

impl Params {
    /// No parameters.
    #[must_use]
    pub fn new() -> Self {
        Self(Ok(Vec::new()))
    }

    /// Appends a value. If it cannot be converted, the statement fails with [`Error::Conversion`].
    #[must_use]
    pub fn with(self, value: impl ToSql) -> Self {
        Self(self.0.and_then(|mut values| {
            values.push(convert(&value)?);
            Ok(values)
        }))
    }

    pub(crate) fn into_values(self) -> Result<Vec<Value>, Error> {
        self.0.map_err(Error::Conversion)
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

/// `ToSql` gives its value only to SQLite, so this asks SQLite to return it.
fn convert(value: &dyn ToSql) -> rusqlite::Result<Value> {
    evaluate("SELECT ?", &[value])
}

/// Returns the value of a `SELECT` without tables. It uses SQLite's own functions, in an empty
/// database of this thread.
pub(crate) fn evaluate(sql: &str, params: &[&dyn ToSql]) -> rusqlite::Result<Value> {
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
