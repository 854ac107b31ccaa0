//! Opens the input of `import`: a file, standard input, or a directory.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::Path;

use crate::context::Context;
use crate::export_format::{Coverage, Record, parse};
use crate::failure::{Failure, Outcome};
use crate::{import_directory, progress};

/// What to import.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) path: &'a Path,
    /// Whether the files of a directory keep their line endings, even if they have only one line.
    pub(crate) is_exact: bool,
}

/// Reads a file to its end, or standard input for `-`, and passes each record to `accept`. The
/// keys of a directory begin with `prefix`.
///
/// Only success shows that the input is complete. So `accept` must not do anything final.
pub(crate) fn read(
    context: &Context,
    source: Source<'_>,
    prefix: &[u8],
    accept: impl FnMut(Record) -> Outcome,
) -> Result<Coverage, Failure> {
    let path = source.path;
    context.check_not_shell_stdin(path)?;
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            let failure = Failure::usage("there are no keys to read");
            return Err(failure.hint("name a file that `export` wrote, or use a pipe"));
        }
        // Show no progress bar, because an `export` at the other end of the pipe shows its own.
        return parse(io::stdin().lock(), "standard input", accept);
    }

    if path.is_dir() {
        return Ok(Coverage {
            ignored: import_directory::read(source, prefix, accept)?,
            ..Coverage::default()
        });
    }

    let name = path.display().to_string();
    let open_failure = |error| Failure::usage(format!("cannot open {name}: {error}"));
    let file = File::open(path).map_err(open_failure)?;
    let bar = progress::bar_for_bytes("reading", file.metadata().map_err(open_failure)?.len());
    parse(bar.wrap_read(file), &name, accept)
}
