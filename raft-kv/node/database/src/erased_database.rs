//! `ErasedDatabase`: erases the type of a [`Database`], so that the node's code is compiled only
//! once for all database types.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{fmt, io};

use raft_node_replica::panic_message;

use crate::{Batch, Database, Fault, Image, Scan};

/// A type-erased error of a database, or an I/O error on its files.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) fault: Fault,
    pub(crate) reason: String,
}

impl Failure {
    pub(crate) fn other(reason: impl fmt::Display) -> Self {
        Self {
            fault: Fault::Other,
            reason: reason.to_string(),
        }
    }

    pub(crate) fn corrupt(reason: impl fmt::Display) -> Self {
        Self {
            fault: Fault::Corrupt,
            reason: reason.to_string(),
        }
    }

    /// Prefixes the error message with the operation that has failed.
    pub(crate) fn context(self, what: impl fmt::Display) -> Self {
        let reason = format!("{what}: {}", self.reason);
        Self { reason, ..self }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self {
            fault: Fault::of_io(&error),
            reason: error.to_string(),
        }
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        let kind = match failure.fault {
            Fault::Full => io::ErrorKind::StorageFull,
            Fault::Corrupt | Fault::Other => io::ErrorKind::Other,
        };
        Self::new(kind, failure.reason)
    }
}

/// A type-erased [`Database::Reader`].
pub(crate) type AnyReader = Box<dyn Any + Send + Sync>;

/// An object-safe [`Database`], with type-erased errors and reader. Panics become errors.
pub(crate) trait ErasedDatabase: Send {
    fn apply(&mut self, batch: Batch<'_>) -> Result<(), Failure>;
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Failure>;
    fn sync(&mut self) -> Result<(), Failure>;
    fn image(&mut self) -> Result<Image, Failure>;
    fn scan(&mut self) -> Result<Scan<Failure>, Failure>;
    fn reader(&mut self) -> Result<AnyReader, Failure>;
}

impl<D: Database> ErasedDatabase for D {
    fn apply(&mut self, batch: Batch<'_>) -> Result<(), Failure> {
        call_application::<D, _>(|| Database::apply(self, batch))
    }

    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
        call_application::<D, _>(|| Database::records(self))
    }

    fn sync(&mut self) -> Result<(), Failure> {
        call_application::<D, _>(|| Database::sync(self))
    }

    fn image(&mut self) -> Result<Image, Failure> {
        call_application::<D, _>(|| Database::image(self))
    }

    fn scan(&mut self) -> Result<Scan<Failure>, Failure> {
        let scan = call_application::<D, _>(|| Database::scan(self))?;
        Ok(Scan::new(|out| {
            call_application::<D, _>(|| scan.write_to(out))
        }))
    }

    fn reader(&mut self) -> Result<AnyReader, Failure> {
        Ok(Box::new(call_application::<D, _>(|| {
            Database::reader(self)
        })?))
    }
}

/// Runs application code, and converts its error or panic into a [`Failure`], so that the thread
/// survives a panic.
pub(crate) fn call_application<D: Database, T>(
    run: impl FnOnce() -> Result<T, D::Error>,
) -> Result<T, Failure> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(Failure {
            fault: D::fault(&error),
            reason: error.to_string(),
        }),
        Err(panic) => {
            let message = panic_message(&*panic);
            Err(Failure::other(format_args!("it panicked: {message}")))
        }
    }
}
