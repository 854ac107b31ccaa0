//! Reads the values and the JSON documents that commands take from a file or standard input.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use bytes::Bytes;
use clap::Args;
use raft_kv_api::VALUE_BYTES_MAX;
use raft_kv_command_line::text_file;

use crate::context::Context;
use crate::failure::{Failure, read_failure};
use crate::output::print_note;
use crate::system;

/// The maximum size of a transaction or of the users and roles in JSON. A request has at most
/// 2 MiB, and an escaped byte takes up to six, as in `\u0000`.
const DOCUMENT_BYTES_MAX: usize = 12 << 20;

/// The options that say whether an argument is a value, or the name of a file.
#[derive(Args, Debug, Clone, Copy)]
pub(crate) struct ValueSource {
    // This is a switch without a value of its own. Otherwise, a script's text could be
    // `--file=.env`, and would still name a file.
    /// Take the value for the name of a file, as FILE or @FILE, and store its exact bytes
    #[arg(long)]
    file: bool,
    /// Store the value as it is, even if it starts with @ or is -
    #[arg(long, conflicts_with = "file")]
    literal: bool,
}

impl ValueSource {
    /// Returns the value that `argument` stands for.
    pub(crate) fn read(self, context: &mut Context, argument: OsString) -> Result<Bytes, Failure> {
        let argument = argument.into_encoded_bytes();
        let path = match argument.as_slice() {
            _ if self.literal => return Ok(argument.into()),
            [b'@', path @ ..] | path if self.file => path,
            b"-" => b"-",
            [b'@', ..] => {
                let failure = Failure::usage("the value starts with @, so it could name a file");
                return Err(
                    failure.hint("add --file to store that file, or --literal to store the text")
                );
            }
            _ => return Ok(argument.into()),
        };

        let path = system::os_string(path.to_vec());
        let read = |source: &mut dyn Read| text_file::read_bytes(source, VALUE_BYTES_MAX);
        if context.is_shell && path == "-" {
            let failure = Failure::usage("the shell reads its commands from standard input");
            return Err(failure.hint("use --file FILE, or add --literal to store the text -"));
        }

        let value = read_with(context, &path, read)?;
        // Either the command before the pipe has failed, or a script's text happens to be `-`.
        if value.is_empty() && !self.file {
            let failure = Failure::usage("the value - means standard input, which is empty");
            return Err(failure
                .hint("add --file to allow an empty input, or --literal to store the text -"));
        }
        Ok(value.into())
    }
}

/// Reads a JSON document from a file, or from standard input for `-`.
pub(crate) fn read_document(context: &mut Context, path: &OsStr) -> Result<String, Failure> {
    read_with(context, path, |source| {
        text_file::read_text(source, DOCUMENT_BYTES_MAX)
    })
}

fn read_with<T>(
    context: &mut Context,
    path: &OsStr,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> Result<T, Failure> {
    context.check_not_shell_stdin(Path::new(path))?;
    let content = if path == "-" {
        if io::stdin().is_terminal() {
            print_note("reading standard input; Ctrl-D ends it");
        }
        read(&mut io::stdin().lock()).map_err(|error| read_failure("standard input", &error))
    } else {
        let name = path.display().to_string();
        let mut file = File::open(path)
            .map_err(|error| Failure::usage(format!("cannot open {name}: {error}")))?;
        read(&mut file).map_err(|error| read_failure(&name, &error))
    };

    // `--timeout` applies to the cluster, not to the process that writes the input.
    context.restart_deadline();
    content
}
