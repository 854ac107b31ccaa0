//! Opens the keys that `import` and `diff` read: a file, or standard input.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::Path;

use bytes::Bytes;

use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::key_file::{Record, parse};
use crate::progress;

/// Reads a file to its end, or standard input for `-`, and passes each record to `accept`.
///
/// Only success shows that the input is complete. So `accept` must not do anything final. If the
/// input has exactly one export, the result is its prefix.
pub(crate) fn read(
    context: &Context,
    path: &Path,
    accept: impl FnMut(Record) -> Outcome,
) -> Result<Option<Bytes>, Failure> {
    context.check_input(path)?;
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            let failure = Failure::usage("there are no keys to read");
            return Err(failure.hint("name a file that `export` wrote, or use a pipe"));
        }
        // No bar, because an `export` at the other end of the pipe shows its own.
        return parse(io::stdin().lock(), "standard input", accept);
    }

    let name = path.display().to_string();
    let unopened = |error| Failure::usage(format!("cannot open {name}: {error}"));
    let file = File::open(path).map_err(unopened)?;
    let bar = progress::bytes("reading", file.metadata().map_err(unopened)?.len());
    parse(bar.wrap_read(file), &name, accept)
}
