//! The application's user-defined SQL functions and collations, called extensions.
//!
//! Queries can use all extensions. The writer has exactly those that a command has *enabled*, so
//! "no such function" is an error on all nodes or on none. A node that lacks an enabled extension
//! stops.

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
use crate::deterministic_functions::PURE_FUNCTION_FLAGS;
use crate::error_classification::Failure;
use crate::{math_functions, schema};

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
pub struct Extensions(Arc<BTreeMap<ExtensionName, Arc<InstallFn>>>);

type InstallFn = dyn Fn(&Connection, PanicTracker) -> rusqlite::Result<()> + Send + Sync;

/// Records the first panic of an extension on a connection. rusqlite alone would turn the panic
/// into an error of the statement, or into the result of a comparison.
#[derive(Clone, Default)]
pub(crate) struct PanicTracker(Arc<OnceLock<String>>);

/// The extensions on the writer's connection, which has only those that the cluster has enabled.
pub(crate) struct EnabledExtensions {
    available: Extensions,
    installed: BTreeSet<ExtensionName>,
    pub(crate) panics: PanicTracker,
}

impl Extensions {
    /// Creates an empty set of functions and collations.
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
        argument_count: u8,
        function: impl Fn(&Context<'_>) -> rusqlite::Result<T> + Send + Sync + 'static,
    ) -> Self {
        let key = ExtensionName::new(name, Some(argument_count));
        let function = Arc::new(function);

        self.with_installer(key.clone(), move |connection, panics| {
            let function = function.clone();
            let name = key.clone();
            connection.create_scalar_function(
                &*key.name,
                argument_count.into(),
                PURE_FUNCTION_FLAGS,
                move |context| {
                    // Keep only the message, because an error code could falsely report disk
                    // corruption.
                    let call = || {
                        function(context)
                            .map(T::into)
                            .map_err(|error| error.to_string())
                    };
                    let result = panics
                        .catch_panic(&name, call)
                        .unwrap_or_else(|| Err("it panicked".into()));
                    result.map_err(|reason| {
                        let reason = format!("{}(): {}", name.name, reason.replace('\0', " "));
                        rusqlite::Error::UserFunctionError(reason.into())
                    })
                },
            )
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

        self.with_installer(key.clone(), move |connection, panics| {
            let compare = compare.clone();
            let name = key.clone();
            connection.create_collation(&*key.name, move |one, other| {
                panics
                    .catch_panic(&name, || compare(one, other))
                    .unwrap_or(Ordering::Equal)
            })
        })
    }

    fn with_installer(
        mut self,
        name: ExtensionName,
        install: impl Fn(&Connection, PanicTracker) -> rusqlite::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Arc::make_mut(&mut self.0).insert(name, Arc::new(install));
        self
    }

    pub(crate) fn names(&self) -> BTreeSet<ExtensionName> {
        self.0.keys().cloned().collect()
    }

    /// Installs the math functions and all extensions on a connection other than the writer's,
    /// because the schema may need them.
    pub(crate) fn install(&self, connection: &Connection) -> rusqlite::Result<PanicTracker> {
        math_functions::install_exact_functions(connection)?;
        math_functions::install_inexact_functions(connection)?;

        let panics = PanicTracker::default();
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

impl PanicTracker {
    /// Fails if an extension has panicked, because the connection's results are then invalid.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        match self.0.get() {
            Some(reason) => Err(Failure::new(Fault::Other, reason)),
            None => Ok(()),
        }
    }

    fn catch_panic<T>(&self, name: &ExtensionName, call: impl FnOnce() -> T) -> Option<T> {
        // Skip calls after a panic. A sort continues, and would print the panic for each row.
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

impl EnabledExtensions {
    /// Validates the available extensions without installing them on the writer. An invalid
    /// extension thus fails at startup, and not when it is enabled.
    pub(crate) fn new(available: &Extensions, writer: &Connection) -> Result<Self, Failure> {
        // Skip the enabled extensions. If a later SQLite adds a built-in function of the same name,
        // the application's function stays in force.
        for name in available
            .names()
            .difference(&schema::enabled_extensions(writer)?)
        {
            if is_builtin_name(name, writer)? {
                let reason = format!("{name} is built in; give that of the program another name");
                return Err(Failure::new(Fault::Other, reason));
            }
        }
        available.install(&Connection::open_in_memory()?)?;
        // Disable the inexact math functions only after the schema is loaded, because an index may
        // use the application's own `pow`.
        math_functions::disable_inexact_functions(writer)?;

        Ok(Self {
            available: available.clone(),
            installed: BTreeSet::new(),
            panics: PanicTracker::default(),
        })
    }

    pub(crate) fn function_names(&self) -> Vec<String> {
        self.installed
            .iter()
            .filter(|extension| extension.argument_count.is_some())
            .map(|function| function.name.clone())
            .collect()
    }

    /// Installs and removes extensions, so that the writer has exactly those that the database
    /// lists as enabled. A rollback may have disabled some.
    pub(crate) fn sync_with_database(&mut self, writer: &Connection) -> Result<(), Failure> {
        let enabled = schema::enabled_extensions(writer)?;
        if enabled == self.installed {
            return Ok(());
        }

        for ExtensionName {
            name,
            argument_count,
        } in self.installed.difference(&enabled)
        {
            match *argument_count {
                Some(argument_count) => {
                    writer.remove_function(name.as_str(), argument_count.into())?;
                }
                None => writer.remove_collation(name.as_str())?,
            }
        }

        math_functions::disable_inexact_functions(writer)?;
        for name in &enabled {
            let Some(install) = self.available.0.get(name) else {
                let reason = format!(
                    "the cluster has enabled {name}, which this program lacks; start a release \
                     that has it in its `Extensions`"
                );
                return Err(Failure::new(Fault::Other, reason));
            };
            install(writer, self.panics.clone())?;
        }

        self.installed = enabled;
        Ok(())
    }
}

/// Whether SQLite has a built-in function or collation of this name that an extension must not
/// replace. Existing indexes may depend on the built-in one, and parts of `ALTER TABLE` always use
/// it.
fn is_builtin_name(name: &ExtensionName, writer: &Connection) -> rusqlite::Result<bool> {
    if name.argument_count.is_none() {
        return Ok(["binary", "nocase", "rtrim"].contains(&name.name.as_str()));
    }
    let select = "SELECT 1 FROM pragma_function_list WHERE name = ?";
    Ok(!math_functions::is_inexact(&name.name) && writer.prepare(select)?.exists([&name.name])?)
}

impl ExtensionName {
    fn new(name: &str, argument_count: Option<u8>) -> Self {
        let name = name.to_ascii_lowercase();
        Self {
            name,
            argument_count,
        }
    }
}

impl fmt::Display for ExtensionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(arguments) = self.argument_count else {
            return write!(f, "the collation {}", self.name);
        };
        let arguments = vec!["?"; arguments.into()].join(", ");
        write!(f, "the function {}({arguments})", self.name)
    }
}
