//! The statements of a transaction, and their results.

use std::sync::Arc;

use rusqlite::types::FromSql;

use crate::command::{BoundStatement, StatementResult, Value};
use crate::{Error, Params};

/// One statement of a [transaction](crate::Sqlite::transaction).
#[derive(Debug)]
pub struct Statement {
    sql: String,
    params: Params,
    expected_rows: Option<u64>,
}

impl Statement {
    /// A statement with the values for its placeholders.
    #[must_use]
    pub fn new(sql: impl Into<String>, params: impl Into<Params>) -> Self {
        Self {
            sql: sql.into(),
            params: params.into(),
            expected_rows: None,
        }
    }

    /// Lets the transaction fail with [`Error::UnexpectedRows`], unless this statement affects
    /// exactly this number of rows. For a `SELECT`, the rows that it returns count. So any
    /// condition can guard a transaction: `SELECT 1 WHERE …` with one expected row.
    #[must_use]
    pub fn expect_rows(mut self, rows: u64) -> Self {
        self.expected_rows = Some(rows);
        self
    }

    pub(crate) fn bind(self) -> Result<BoundStatement, Error> {
        Ok(BoundStatement {
            params: self.params.into_values(&self.sql)?,
            sql: self.sql,
            expected_rows: self.expected_rows,
        })
    }
}

/// The result of a statement.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Executed {
    /// The number of rows that the statement inserted, updated or deleted. Rows changed by triggers
    /// and foreign key actions do not count.
    pub rows_affected: u64,
    /// The rowid of the last row that the transaction has inserted so far, or 0.
    pub last_insert_rowid: i64,
    /// The rows of `RETURNING`, or of a `SELECT`.
    pub rows: Vec<ReturnedRow>,
}

impl Executed {
    pub(crate) fn new(result: StatementResult) -> Self {
        let columns: Arc<[String]> = result.columns.into();
        let row = |values| ReturnedRow {
            columns: columns.clone(),
            values,
        };
        Self {
            rows_affected: result.rows_affected,
            last_insert_rowid: result.last_insert_rowid,
            rows: result.rows.into_iter().map(row).collect(),
        }
    }
}

/// A row that a statement of a transaction has returned.
#[derive(Clone, Debug, PartialEq)]
pub struct ReturnedRow {
    columns: Arc<[String]>,
    values: Vec<Value>,
}

impl ReturnedRow {
    /// The value of a column, by its position from 0 or by its name.
    ///
    /// # Errors
    /// [`Error::Conversion`] if there is no such column, or its value cannot be converted to `T`.
    pub fn get<'a, T: FromSql>(&self, column: impl Into<Column<'a>>) -> Result<T, Error> {
        self.convert(column.into()).map_err(Error::Conversion)
    }

    /// The names of the columns.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    fn convert<T: FromSql>(&self, column: Column<'_>) -> rusqlite::Result<T> {
        use rusqlite::Error::{FromSqlConversionFailure, InvalidColumnIndex, InvalidColumnName};

        let index = match column {
            Column::Index(index) => index,
            Column::Name(name) => (self.columns.iter())
                .position(|column| column.eq_ignore_ascii_case(name))
                .ok_or_else(|| InvalidColumnName(name.to_owned()))?,
        };

        let value = self
            .values
            .get(index)
            .ok_or(InvalidColumnIndex(index))?
            .as_sql();
        T::column_result(value)
            .map_err(|error| FromSqlConversionFailure(index, value.data_type(), error.into()))
    }
}

/// A column of a [`ReturnedRow`]. Numbers and strings convert to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column<'a> {
    /// The position of the column, from 0.
    Index(usize),
    /// The name of the column, which is case-insensitive.
    Name(&'a str),
}

impl From<usize> for Column<'_> {
    fn from(index: usize) -> Self {
        Self::Index(index)
    }
}

impl<'a> From<&'a str> for Column<'a> {
    fn from(name: &'a str) -> Self {
        Self::Name(name)
    }
}
