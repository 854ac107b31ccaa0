//! The program's own functions and collations.
//!
//! Queries have all of them. The writer has exactly those that a command has *enabled*, so "no such
//! function" is an error on all nodes or on none. A node that lacks an enabled one stops.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use raft_node::database::Fault;
use rusqlite::Connection;
use rusqlite::functions::Context;
use rusqlite::types::Value;

use crate::command::ExtensionName;
use crate::failure::Failure;
use crate::functions::PURE;
use crate::{math, schema};

/// User-defined SQL functions and collations, for [`start_with`](crate::Sqlite::start_with).
///
/// ```
/// # use raft_sqlite::Extensions;
/// let extensions = Extensions::new()
///     .function("fold", 1, |arguments| {
///         let text: Option<String> = arguments.get(0)?;
///         Ok(text.map(|text| text.to_lowercase()))
///     })
///     .collation("by_length", |a, b| a.len().cmp(&b.len()));
/// ```
///
/// **Each must depend only on its arguments**, on all nodes and in all releases of your
/// application. To change an extension, add it under a new name. SQLite's built-in names are not
/// allowed, apart from `pow`, `sin` and the other mathematical functions that only queries have.
///
/// Queries can use a new extension at once. Writes can use it when all running members have been
/// started with the same names. From then on, a node that lacks it stops, so never remove one.
///
/// A panic in a write stops the node, which runs the write again after a restart.
#[derive(Clone, Default)]
pub struct Extensions(Arc<BTreeMap<ExtensionName, Arc<Install>>>);

type Install = dyn Fn(&Connection, Panics) -> rusqlite::Result<()> + Send + Sync;

/// Remembers that an extension of a connection has panicked. rusqlite would make that an error of
/// the statement, or the result of a comparison.
#[derive(Clone, Default)]
pub(crate) struct Panics(Arc<OnceLock<String>>);

/// The extensions of the writer.
pub(crate) struct Enabled {
    available: Extensions,
    installed: BTreeSet<ExtensionName>,
    pub(crate) panics: Panics,
}

impl Extensions {
    /// No functions and no collations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a scalar function with this number of arguments. Its error becomes the
    /// [`Error::Sql`](crate::Error::Sql) of the statement. The function `regexp` with two arguments
    /// defines the operator `REGEXP`.
    #[must_use]
    pub fn function<T: Into<Value>>(
        self,
        name: &str,
        arguments: u8,
        function: impl Fn(&Context<'_>) -> rusqlite::Result<T> + Send + Sync + 'static,
    ) -> Self {
        let key = ExtensionName::new(name, Some(arguments));
        let function = Arc::new(function);

        self.with(key.clone(), move |connection, panics| {
            let function = function.clone();
            let name = key.clone();
            connection.create_scalar_function(&*key.name, arguments.into(), PURE, move |context| {
                // Only the message is kept, because a code could claim that the disk is damaged.
                let call = || function(context).map(T::into).map_err(|it| it.to_string());
                let result = panics.catch(&name, call);
                let result = result.unwrap_or_else(|| Err("it panicked".into()));
                result.map_err(|why| {
                    let why = format!("{}(): {}", name.name, why.replace('\0', " "));
                    rusqlite::Error::UserFunctionError(why.into())
                })
            })
        })
    }

    /// Adds a collation. It must be a total order.
    #[must_use]
    pub fn collation(
        self,
        name: &str,
        compare: impl Fn(&str, &str) -> Ordering + Send + Sync + 'static,
    ) -> Self {
        let key = ExtensionName::new(name, None);
        let compare = Arc::new(compare);

        self.with(key.clone(), move |connection, panics| {
            let compare = compare.clone();
            let name = key.clone();
            connection.create_collation(&*key.name, move |one, other| {
                let order = panics.catch(&name, || compare(one, other));
                order.unwrap_or(Ordering::Equal)
            })
        })
    }

    fn with(
        mut self,
        name: ExtensionName,
        install: impl Fn(&Connection, Panics) -> rusqlite::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Arc::make_mut(&mut self.0).insert(name, Arc::new(install));
        self
    }

    pub(crate) fn names(&self) -> BTreeSet<ExtensionName> {
        self.0.keys().cloned().collect()
    }

    /// Gives a connection other than the writer all functions that a schema may need.
    pub(crate) fn install(&self, connection: &Connection) -> rusqlite::Result<Panics> {
        math::install_exact(connection)?;
        math::install_inexact(connection)?;

        let panics = Panics::default();
        for install in self.0.values() {
            install(connection, panics.clone())?;
        }
        Ok(panics)
    }
}

impl fmt::Debug for Extensions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Panics {
    /// After a panic, nothing that the connection has computed counts.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        match self.0.get() {
            Some(why) => Err(Failure::new(Fault::Other, why)),
            None => Ok(()),
        }
    }

    fn catch<T>(&self, name: &ExtensionName, call: impl FnOnce() -> T) -> Option<T> {
        // A sort goes on, and would print the panic for each row.
        if self.0.get().is_some() {
            return None;
        }

        let result = catch_unwind(AssertUnwindSafe(call));
        if result.is_err() {
            (self.0).get_or_init(|| format!("{name} has panicked; correct it in the program"));
        }
        result.ok()
    }
}

impl Enabled {
    /// Installs none yet. Fails now for one that would fail when it is enabled.
    pub(crate) fn new(available: &Extensions, writer: &Connection) -> Result<Self, Failure> {
        // A later SQLite may take the name of an enabled one. The program's then stays in force.
        for name in available.names().difference(&schema::extensions(writer)?) {
            if is_taken(name, writer)? {
                let why = format!("{name} is built in; give that of the program another name");
                return Err(Failure::new(Fault::Other, why));
            }
        }
        available.install(&Connection::open_in_memory()?)?;
        // Not before the schema is read, which may have an index with the `pow` of the program.
        math::refuse_inexact(writer)?;

        Ok(Self {
            available: available.clone(),
            installed: BTreeSet::new(),
            panics: Panics::default(),
        })
    }

    pub(crate) fn function_names(&self) -> Vec<String> {
        let functions = self.installed.iter().filter(|it| it.arguments.is_some());
        functions.map(|it| it.name.clone()).collect()
    }

    /// Lets the writer have those that its database names. A rollback may take some away.
    pub(crate) fn update(&mut self, writer: &Connection) -> Result<(), Failure> {
        let enabled = schema::extensions(writer)?;
        if enabled == self.installed {
            return Ok(());
        }

        for ExtensionName { name, arguments } in self.installed.difference(&enabled) {
            match *arguments {
                Some(arguments) => writer.remove_function(name.as_str(), arguments.into())?,
                None => writer.remove_collation(name.as_str())?,
            }
        }

        math::refuse_inexact(writer)?;
        for name in &enabled {
            let Some(install) = self.available.0.get(name) else {
                let why = format!(
                    "the cluster has enabled {name}, which this program lacks; start a release \
                     that has it in its `Extensions`"
                );
                return Err(Failure::new(Fault::Other, why));
            };
            install(writer, self.panics.clone())?;
        }

        self.installed = enabled;
        Ok(())
    }
}

/// Existing indexes may depend on what is built in, and parts of `ALTER TABLE` always use that.
fn is_taken(name: &ExtensionName, writer: &Connection) -> rusqlite::Result<bool> {
    if name.arguments.is_none() {
        return Ok(["binary", "nocase", "rtrim"].contains(&name.name.as_str()));
    }
    let select = "SELECT 1 FROM pragma_function_list WHERE name = ?";
    Ok(!math::is_inexact(&name.name) && writer.prepare(select)?.exists([&name.name])?)
}

impl ExtensionName {
    fn new(name: &str, arguments: Option<u8>) -> Self {
        let name = name.to_ascii_lowercase();
        Self { name, arguments }
    }
}

impl fmt::Display for ExtensionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(arguments) = self.arguments else {
            return write!(f, "the collation {}", self.name);
        };
        let arguments = vec!["?"; arguments.into()].join(", ");
        write!(f, "the function {}({arguments})", self.name)
    }
}
