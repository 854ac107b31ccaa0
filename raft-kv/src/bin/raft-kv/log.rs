//! `raft-kv log`: dumps and verifies the write-ahead log of a stopped node.

mod format_entries;
mod tail_entries;

use std::io::{self, BufWriter, Write};
use std::ops::RangeInclusive;
use std::path::Path;

use raft_core::Index;
use raft_kv_api::{counted, escape_json};
use raft_kv_state::{ItemIds, Settings, Store};
use raft_log::advanced::peek_identity;
use raft_log::inspect::{InspectError, Inspection, Verified};
use raft_log::salvage::Remains;
use raft_log::{
    OpenError, OsFiles, OwnedRecord, Position, ReadError, SnapshotReadError, SnapshotReader,
};
use raft_node_disk::offline_verification::{Findings, IntactLog};
use raft_node_disk::{halt_file, restored_state};
use raft_node_machine::SessionTable;
use raft_node_machine::wire::read_head_and_ids;
use raft_node_protocol::StateKind;
use raft_node_protocol::release::TOOLKIT_VERSION_MAX;
use raft_node_replica::{RecoveredDisk, wire};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::flags::{DumpFlags, LogFormat, VerifyFlags};
use crate::{EXIT_DATA, EXIT_OTHER, EXIT_USAGE, Failure};
use format_entries::LogOwner;
pub(crate) use tail_entries::print_entries;

/// How many bytes of entries are read at a time.
const READ_BATCH_BYTES: usize = 1 << 20;

/// The hint for a directory that contains no write-ahead log.
const NO_LOG_HINT: &str = "give the --data-dir of a stopped node";

/// Runs `raft-kv log dump`, which lists the entries of an intact log.
pub(crate) fn dump(flags: &DumpFlags) -> Result<(), Failure> {
    let from = flags.from.unwrap_or(0);
    let to = flags.to.unwrap_or(u64::MAX);
    if from > to {
        let message = format!("--from {from} is higher than --to {to}: no entry is in this range");
        return Err(Failure::new(EXIT_USAGE, message));
    }

    let inspection = open_inspection(&flags.dir)?;
    let verified = match inspection.verify() {
        Ok(verified) => verified,
        Err(error) => return report_unreadable_log(flags.output, &inspection, &flags.dir, &error),
    };
    let owner = match wire::decode_identity(verified.identity.clone().into()) {
        Ok(identity) if identity.kind == StateKind::Store => LogOwner::Store,
        Ok(_) => LogOwner::OtherMachine,
        Err(_) => LogOwner::Unknown,
    };

    let mut out = BufWriter::new(io::stdout().lock());
    for record in read_records(&verified, from) {
        let record = record.map_err(|error| Failure::new(EXIT_DATA, error.to_string()))?;
        if record.index > to {
            break;
        }
        if let Err(error) = format_entries::entry_line(&record, owner).print(&mut out, flags.output)
        {
            return check_stdout_write(Err(error));
        }
    }
    check_stdout_write(out.flush())
}

/// Reads the records of a log from an index on. The caller must stop at the first error.
fn read_records(
    verified: &Verified<OsFiles>,
    from: u64,
) -> impl Iterator<Item = Result<OwnedRecord, ReadError>> {
    let mut unread_indexes = from.max(verified.recovery.first_index)..=verified.recovery.last_index;
    let mut batch = Vec::new().into_iter();
    std::iter::from_fn(move || {
        let index = unread_indexes.next()?;
        if batch.len() == 0 {
            match verified.reader.read(index, READ_BATCH_BYTES) {
                Ok(records) => batch = records.into_iter(),
                Err(error) => return Some(Err(error)),
            }
        }
        batch.next().map(Ok)
    })
}

/// Converts an error of writing to standard output to a [`Failure`]. A broken pipe is ignored.
fn check_stdout_write(result: io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::new(
            EXIT_OTHER,
            format!("cannot write to standard output: {error}"),
        )),
        _ => Ok(()),
    }
}

fn open_inspection(dir: &Path) -> Result<Inspection, Failure> {
    Inspection::open(dir).map_err(open_failure)
}

/// Converts an error of opening a data directory to a [`Failure`] with an exit status and a hint.
pub(crate) fn open_failure(error: InspectError) -> Failure {
    // A missing or empty directory is probably a wrong argument. A directory with other content, or
    // one in use, is a problem with the data.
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

/// Runs `raft-kv log verify`, which checks all files of a data directory for corruption.
pub(crate) fn verify(flags: &VerifyFlags) -> Result<(), Failure> {
    let inspection = open_inspection(&flags.dir)?;
    let format = flags.output;

    // Reject the directory of a database, which only its engine can check. A state machine in
    // memory has no files of its own.
    if let Some(kind) = state_kind(&flags.dir)
        && !matches!(kind, StateKind::Store | StateKind::Machine)
    {
        let dir = flags.dir.display();
        let message = format!("{dir} holds {kind}, which raft-kv cannot check");
        return report_failure(format, false, message, json!({ "code": "other_kind" }));
    }

    let (line, findings) = match inspection
        .verify()
        .map(|mut verified| verify_node_files(&mut verified, &inspection, &flags.dir))
    {
        Ok(Ok(checked)) => checked,
        Ok(Err(VerifyError::NotANode(reason))) => {
            let message = format!("the log is intact, but {reason}");
            return report_failure(format, true, message, json!({ "code": "not_a_node" }));
        }
        Ok(Err(VerifyError::OtherRelease(reason))) => {
            let message =
                format!("the log is intact, but another release has written it: {reason}");
            return report_failure(format, true, message, json!({ "code": "unknown_version" }));
        }
        Err(error) => return report_unreadable_log(format, &inspection, &flags.dir, &error),
    };

    let Some(first) = findings.files.first() else {
        return check_stdout_write(line.print(&mut io::stdout().lock(), format));
    };
    let code = format!("damaged_{}", first.kind.name());
    report_corrupt_files(format, &findings, json!({ "code": code }))
}

/// The kind of state in a directory. None if no file names it.
fn state_kind(dir: &Path) -> Option<StateKind> {
    let identity = match peek_identity(dir) {
        Ok(identity) => identity?,
        // If the identity cannot be read directly, take it from the log segments, which also
        // contain it.
        Err(_) => Remains::scan(OsFiles, dir).ok()?.identity().to_vec(),
    };
    Some(wire::decode_identity(identity.into()).ok()?.kind)
}

/// Reports a log that cannot be opened. If it is corrupt, lists the other corrupt files too.
fn report_unreadable_log(
    format: LogFormat,
    inspection: &Inspection,
    dir: &Path,
    error: &OpenError,
) -> Result<(), Failure> {
    let is_corruption = match error {
        OpenError::Io(failure) => failure.is_bad_sector(),
        error => matches!(error, OpenError::Corrupt { .. }),
    };
    if !is_corruption {
        return report_failure(format, false, error.to_string(), open_error_json(error));
    }

    let findings = Findings::collect(
        inspection,
        dir,
        Err(error),
        raft_kv_files::verify(dir, None),
    );
    report_corrupt_files(format, &findings, open_error_json(error))
}

/// Reports all corrupt files. `error` has the JSON fields that describe the first of them.
fn report_corrupt_files(
    format: LogFormat,
    findings: &Findings,
    mut error: Value,
) -> Result<(), Failure> {
    let descriptions: Vec<_> = findings
        .files
        .iter()
        .map(|file| file.description.as_str())
        .collect();
    let count = counted(descriptions.len(), "corrupt file");
    let message = format!("found {count}: {}", descriptions.join("; "));

    let files = findings.files.iter().map(
        |file| json!({ "kind": file.kind.name(), "name": file.name, "what": file.description }),
    );
    if let Some(fields) = error.as_object_mut() {
        fields.insert("files".into(), files.collect());
    }

    report_failure(format, false, message, error).map_err(|failure| Failure {
        hint: Some(crate::error_hints::for_corruption(findings).into()),
        ..failure
    })
}

/// Reports a directory that is corrupt or does not belong to a node. Prints a line if the format is
/// JSON, and returns the failure.
fn report_failure(
    format: LogFormat,
    is_log_intact: bool,
    message: String,
    mut error: Value,
) -> Result<(), Failure> {
    if let (LogFormat::Json, Some(fields)) = (format, error.as_object_mut()) {
        fields.insert("message".into(), json!(message));
        let line = json!({ "item": "log", "sound": is_log_intact, "error": error });
        check_stdout_write(writeln!(io::stdout(), "{line}"))?;
    }
    Err(Failure::new(EXIT_DATA, message))
}

/// The JSON fields that describe why a log cannot be opened.
fn open_error_json(error: &OpenError) -> Value {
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

/// Why the other files beside an intact log cannot be checked.
enum VerifyError {
    NotANode(String),
    OtherRelease(String),
}

/// Checks the content of an intact log as `serve` does, and then verifies the node's other files.
/// Returns the summary line and the corruption that was found.
fn verify_node_files(
    verified: &mut Verified<OsFiles>,
    inspection: &Inspection,
    dir: &Path,
) -> Result<(OutputLine, Findings), VerifyError> {
    if is_foreign_identity(&verified.identity) {
        let identity = format_foreign_identity(&verified.identity);
        return Err(VerifyError::NotANode(format!(
            "does not belong to raft-kv: its identity is {identity}"
        )));
    }

    let identity = wire::decode_identity(verified.identity.clone().into())
        .map_err(|error| VerifyError::OtherRelease(error.to_string()))?;

    let restored = SnapshotReader::open_file(&OsFiles, &restored_state::path(dir));
    if let Err(error @ SnapshotReadError::UnknownVersion { .. }) = restored {
        return Err(VerifyError::OtherRelease(error.to_string()));
    }

    let recovery = &verified.recovery;
    let snapshot = verified.snapshot.take();
    let mut item_ids = None;
    let read_head = |_| {
        let mut snapshot = snapshot.ok_or(io::ErrorKind::NotFound)?;
        let (head, encoded_ids) = read_head_and_ids(&mut snapshot)?;
        // The versions come first, because everything else of a newer release might look corrupt.
        check_versions(identity.kind, head.snapshot.last.index, &mut snapshot)?;
        item_ids = encoded_ids.map(ItemIds::decode).transpose()?;
        Ok(head)
    };
    let disk = raft_node_disk::recover_raft_state(recovery, &verified.reader, read_head).map_err(
        |error| {
            if error.is_other_version() {
                VerifyError::OtherRelease(error.to_string())
            } else {
                VerifyError::NotANode(format!("its content does not belong to a node: {error}"))
            }
        },
    )?;

    let log = IntactLog {
        // Expect a members file only after a clean stop with a few committed entries, because a
        // node writes it some time after it has applied the first entry.
        has_members_file: recovery.clean
            && disk
                .as_ref()
                .is_some_and(|disk| disk.hard_state.commit.0 > 2),
        has_one_voter: disk.as_ref().is_some_and(RecoveredDisk::has_one_voter),
    };

    let store_findings =
        raft_kv_files::verify(dir, Some((identity.incarnation, item_ids.as_ref())));
    let findings = Findings::collect(inspection, dir, Ok(&log), store_findings);

    let mut summary = summary_line(verified, &identity, disk);
    if halt_file::path(dir).exists() {
        summary.add("halted", true);
    }
    Ok((summary, findings))
}

/// Fails with [`io::ErrorKind::Unsupported`] if a newer release has written a snapshot's state.
fn check_versions(
    kind: StateKind,
    snapshot_index: Index,
    state: &mut dyn io::Read,
) -> io::Result<()> {
    match kind {
        StateKind::Store => Store::new(Settings::default()).check_versions(snapshot_index, state),
        kind => SessionTable::read_before_state(snapshot_index, kind, TOOLKIT_VERSION_MAX, state)
            .map(drop),
    }
}

/// The line that describes the intact log of a node.
fn summary_line(
    verified: &Verified<OsFiles>,
    identity: &wire::DirectoryIdentity,
    disk: Option<RecoveredDisk>,
) -> OutputLine {
    let recovery = &verified.recovery;
    let mut line = OutputLine::new("log");
    line.add("sound", true);
    line.add("node", identity.node.0);
    line.add("incarnation", format!("{:x}", identity.incarnation.0));
    if let Some(disk) = disk {
        line.add("cluster", disk.cluster.to_string());
        line.add("current_term", disk.hard_state.term.0);
        line.add(
            "voted_for",
            disk.hard_state.voted_for.map(format_entries::member_json),
        );
        line.add("commit", disk.hard_state.commit.0);
    }

    line.add("first_index", recovery.first_index);
    line.add("last_index", recovery.last_index);
    let snapshot = recovery.snapshot;
    line.add(
        "snapshot",
        snapshot.map(|id| json!({ "index": id.index, "term": id.term })),
    );

    // `recovery.boot` is the number of the next start.
    line.add("boots", recovery.boot - 1);
    line.add("segments", range_json(&verified.segments));
    line.add("segment_bytes", verified.bytes);
    line.add("end", position_json(verified.end));
    line.add("durable", position_json(verified.durable));
    line.add("clean", recovery.clean);
    line.add("superblock_copies", verified.superblock_copies);

    let trimmed = recovery.trimmed.as_ref().map(|tail| {
        json!({
            "file": tail.file.display().to_string(), "offset": tail.offset, "bytes": tail.bytes, "records": tail.records
        })
    });
    line.add("trimmed", trimmed);
    line
}

/// Whether a log's identity belongs to another application, and not to any release of raft-kv.
fn is_foreign_identity(identity: &[u8]) -> bool {
    let decoded = wire::decode_identity(identity.to_vec().into());
    decoded.is_err_and(|error| !raft_node_disk::is_other_format_version(&error))
}

/// Formats the log identity of another application: as quoted text if it is printable, else as hex.
fn format_foreign_identity(identity: &[u8]) -> String {
    match std::str::from_utf8(identity) {
        Ok(text) if !text.chars().any(char::is_control) => format!("{text:?}"),
        _ => {
            let digits = identity.iter().map(|byte| format!("{byte:02x}"));
            format!("0x{}", digits.collect::<String>())
        }
    }
}

/// One line of output of `raft-kv log`: its kind, and its fields in order.
pub(crate) struct OutputLine {
    kind: &'static str,
    fields: Vec<(&'static str, Value)>,
}

impl OutputLine {
    pub(crate) fn new(kind: &'static str) -> Self {
        Self {
            kind,
            fields: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, name: &'static str, value: impl Serialize) {
        self.fields.push((name, json!(value)));
    }

    /// Prints the line as text or JSON. The text format omits fields that are null.
    pub(crate) fn print(self, out: &mut impl Write, format: LogFormat) -> io::Result<()> {
        match format {
            LogFormat::Json => {
                let item = ("item".to_owned(), json!(self.kind));
                let fields = self
                    .fields
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value));
                let object: Map<String, Value> = std::iter::once(item).chain(fields).collect();
                out.write_all(escape_json(Value::from(object).to_string()).as_bytes())?;
            }
            LogFormat::Text => {
                out.write_all(self.kind.as_bytes())?;
                for (name, value) in self.fields.iter().filter(|(_, value)| !value.is_null()) {
                    write!(out, " {name}={}", format_text_value(value))?;
                }
            }
        }
        out.write_all(b"\n")
    }
}

/// Formats a value as text: a position as `segment:offset`, an entry as `index@term`, a range as
/// `first..last`, and others as in JSON.
fn format_text_value(value: &Value) -> String {
    for (first_field, second_field, separator) in [
        ("segment", "offset", ":"),
        ("index", "term", "@"),
        ("first", "last", ".."),
    ] {
        if let (Some(first_field), Some(second_field)) =
            (value.get(first_field), value.get(second_field))
        {
            return format!("{first_field}{separator}{second_field}");
        }
    }
    escape_json(value.to_string())
}

/// Converts a position in the log to JSON: the segment number and the byte offset.
fn position_json(position: Position) -> Value {
    json!({ "segment": position.segment, "offset": position.offset })
}

/// Converts a range to JSON with `first` and `last`, or to null if it is empty.
fn range_json(range: &RangeInclusive<u64>) -> Value {
    if range.is_empty() {
        return Value::Null;
    }
    json!({ "first": range.start(), "last": range.end() })
}
