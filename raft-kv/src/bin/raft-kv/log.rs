//! `raft-kv log`: shows and checks the log of a stopped node.

mod filter;
mod items;

use std::io::{self, BufWriter, Write};
use std::ops::{ControlFlow, RangeInclusive};
use std::path::Path;

use raft_kv::api::escape_json;
use raft_kv::wire;
use raft_log::inspect::{InspectError, Inspection, Verified};
use raft_log::{OpenError, OsFiles, Position};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::flags::{DumpFlags, LogFormat, VerifyFlags};
use crate::{EXIT_DATA, EXIT_OTHER, EXIT_USAGE, Failure};
use filter::Filter;

/// Size of the output buffer.
const OUTPUT_BYTES: usize = 64 * 1024;

/// The hint if there is no log.
const NO_LOG_HINT: &str = "give the --data-dir of a stopped node";

/// Lists the records, and then checks the whole log. The list alone would not show all damage.
pub(crate) fn dump(flags: &DumpFlags) -> Result<(), Failure> {
    let inspection = open(&flags.dir)?;
    let mut chosen = Filter::new(flags.from, flags.to, items::owner(&inspection))?;
    let mut out = BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock());
    let listed = inspection.dump(|item| {
        let mut lines = chosen.lines(&item).into_iter();
        match lines.try_for_each(|line| line.print(&mut out, flags.output)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(error),
        }
    });
    let listed = listed.map_err(|error| Failure::new(EXIT_DATA, error.to_string()))?;
    let written = match listed {
        ControlFlow::Continue(()) => out.flush(),
        ControlFlow::Break(error) => Err(error),
    };
    if written.is_err() {
        return printed(written);
    }
    let Err(error) = inspection.verify() else {
        return Ok(());
    };
    let dir = flags.dir.display();
    let hint = if chosen.is_all() {
        format!("`raft-kv log verify {dir}` has no more details; the list shows the intact records")
    } else {
        format!("`raft-kv log dump {dir}` without a range lists everything")
    };
    refused(
        &mut out,
        flags.output,
        false,
        error.to_string(),
        damage(&error),
        hint,
    )
}

/// A closed pipe is no failure.
fn printed(result: io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::new(
            EXIT_OTHER,
            format!("cannot write to standard output: {error}"),
        )),
        _ => Ok(()),
    }
}

fn open(dir: &Path) -> Result<Inspection, Failure> {
    Inspection::open(dir).map_err(not_open)
}

/// The failure if a directory cannot be read.
pub(crate) fn not_open(error: InspectError) -> Failure {
    let (status, message, hint) = match error {
        InspectError::Missing { dir } => (
            EXIT_USAGE,
            format!("there is no directory {}", dir.display()),
            NO_LOG_HINT,
        ),
        InspectError::Empty { dir } => (
            EXIT_USAGE,
            format!("{} is empty: it holds no log", dir.display()),
            NO_LOG_HINT,
        ),
        InspectError::Open(OpenError::NotALog { dir, found }) => (
            EXIT_DATA,
            format!(
                "{} holds no log, but other files such as {found:?}",
                dir.display()
            ),
            NO_LOG_HINT,
        ),
        InspectError::Open(OpenError::Locked { dir }) => (
            EXIT_DATA,
            format!("{} is in use by another process", dir.display()),
            "stop the node first, or use `raft-cli status` for a running node",
        ),
        error => return Failure::new(EXIT_DATA, error.to_string()),
    };
    Failure {
        hint: Some(hint.into()),
        ..Failure::new(status, message)
    }
}

/// Checks the log.
pub(crate) fn verify(flags: &VerifyFlags) -> Result<(), Failure> {
    let inspection = open(&flags.dir)?;
    let dir = flags.dir.display();
    let (sound, message, fields, hint) = match inspection.verify() {
        Ok(mut verified) => match node(&mut verified) {
            Ok(line) => return printed(line.print(&mut io::stdout().lock(), flags.output)),
            Err(message) => {
                let hint = format!("`raft-kv log dump {dir}` lists its content");
                (true, message, json!({ "code": "not_a_node" }), hint)
            }
        },
        Err(error) => {
            let hint = format!("`raft-kv log dump {dir}` lists the intact and the damaged records");
            (false, error.to_string(), damage(&error), hint)
        }
    };
    let mut out = io::stdout().lock();
    refused(&mut out, flags.output, sound, message, fields, hint)
}

/// Reports a log from which no node can start, intact or not: with a line for programs, a message
/// and an exit status.
fn refused(
    out: &mut impl Write,
    format: LogFormat,
    sound: bool,
    message: String,
    mut error: Value,
    hint: String,
) -> Result<(), Failure> {
    if let (LogFormat::Json, Some(fields)) = (format, error.as_object_mut()) {
        fields.insert("message".into(), json!(message));
        let line = json!({ "item": "log", "sound": sound, "error": error });
        printed(writeln!(out, "{line}").and_then(|()| out.flush()))?;
    }
    Err(Failure {
        hint: Some(hint),
        ..Failure::new(EXIT_DATA, message)
    })
}

/// The fields of an error.
fn damage(error: &OpenError) -> Value {
    match error {
        OpenError::Corrupt {
            file,
            offset,
            index,
            what,
        } => {
            // A missing file has no offset.
            let offset = (!what.affects_whole_file()).then_some(offset);
            json!({ "code": "damaged", "file": file.display().to_string(), "offset": offset, "index": index })
        }
        OpenError::UnknownVersion { file, found, .. } => {
            json!({ "code": "unknown_version", "file": file.display().to_string(), "found": found })
        }
        _ => json!({ "code": "unreadable" }),
    }
}

/// Checks an intact log like `serve`, and returns the summary.
fn node(verified: &mut Verified<OsFiles>) -> Result<Line, String> {
    if items::is_foreign(&verified.identity) {
        let identity = items::foreign(&verified.identity);
        return Err(format!(
            "the log is intact, but does not belong to raft-kv: its identity is {identity}"
        ));
    }
    let identity = wire::decode_identity(verified.identity.clone().into())
        .map_err(|error| format!("the log is intact, but does not belong to a node: {error}"))?;
    let recovery = &verified.recovery;
    let snapshot = verified.snapshot.take();
    let head = |_| match snapshot {
        Some(mut snapshot) => wire::read_snapshot_head(&mut snapshot),
        None => Err(std::io::ErrorKind::NotFound.into()),
    };
    let disk = raft_kv::node::recovered(recovery, &verified.reader, head).map_err(|error| {
        format!("the log is intact, but its content does not belong to a node: {error}")
    })?;
    let mut line = Line::new("log");
    line.add("sound", true);
    line.add("node", identity.node.0);
    line.add("incarnation", format!("{:x}", identity.incarnation.0));
    if let Some(disk) = disk {
        line.add("cluster", disk.cluster.to_string());
        items::hard_state(&mut line, &disk.hard_state);
    }
    line.add("first_index", recovery.first_index);
    line.add("last_index", recovery.last_index);
    let snapshot = recovery.snapshot;
    line.add(
        "snapshot",
        snapshot.map(|id| json!({ "index": id.index, "term": id.term })),
    );
    // This is the number of the next start.
    line.add("boots", recovery.boot - 1);
    line.add("segments", numbers(&verified.segments));
    line.add("segment_bytes", verified.bytes);
    line.add("end", position(verified.end));
    line.add("durable", position(verified.durable));
    line.add("clean", recovery.clean);
    line.add("superblock_copies", verified.superblock_copies);
    let trimmed = recovery.trimmed.as_ref().map(|tail| {
        json!({
            "file": tail.file.display().to_string(), "offset": tail.offset, "bytes": tail.bytes, "records": tail.records
        })
    });
    line.add("trimmed", trimmed);
    Ok(line)
}

/// The kind of line, and its fields in order.
pub(crate) struct Line {
    item: &'static str,
    fields: Vec<(&'static str, Value)>,
}

impl Line {
    pub(crate) fn new(item: &'static str) -> Self {
        Self {
            item,
            fields: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, name: &'static str, value: impl Serialize) {
        self.fields.push((name, json!(value)));
    }

    /// Prints the line. Text leaves out fields that are null.
    pub(crate) fn print(self, out: &mut impl Write, format: LogFormat) -> io::Result<()> {
        match format {
            LogFormat::Json => {
                let item = ("item".to_owned(), json!(self.item));
                let fields = self
                    .fields
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value));
                let object: Map<String, Value> = std::iter::once(item).chain(fields).collect();
                out.write_all(escape_json(Value::from(object).to_string()).as_bytes())?;
            }
            LogFormat::Text => {
                out.write_all(self.item.as_bytes())?;
                for (name, value) in self.fields.iter().filter(|(_, value)| !value.is_null()) {
                    write!(out, " {name}={}", brief(value))?;
                }
            }
        }
        out.write_all(b"\n")
    }
}

/// Formats a value as text: a position as `segment:offset`, an entry as `index@term`, a range as
/// `first..last`, and others as in JSON.
fn brief(value: &Value) -> String {
    for (one, two, between) in [
        ("segment", "offset", ":"),
        ("index", "term", "@"),
        ("first", "last", ".."),
    ] {
        if let (Some(one), Some(two)) = (value.get(one), value.get(two)) {
            return format!("{one}{between}{two}");
        }
    }
    escape_json(value.to_string())
}

/// A position in the log.
pub(crate) fn position(position: Position) -> Value {
    json!({ "segment": position.segment, "offset": position.offset })
}

/// The first and the last number of a range. Null if it is empty.
pub(crate) fn numbers(numbers: &RangeInclusive<u64>) -> Value {
    if numbers.is_empty() {
        return Value::Null;
    }
    json!({ "first": numbers.start(), "last": numbers.end() })
}
