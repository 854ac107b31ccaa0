//! Standard output, as text or as JSON.
//!
//! Keys and values come from other users. At a terminal, their control characters become `\xNN`.
//! Otherwise, a key could hide lines or type commands. A pipe or a file gets the exact bytes.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::pin::pin;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use raft_kv_api::{KeyValue, escape, escape_json};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::arg_parsers::format_lease_id;
use crate::cluster_options::ClusterOptions;
use crate::system;

/// How often to check whether the reader of standard output has closed the pipe.
const READER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a command may wait at a terminal before it prints a note about the wait.
pub(crate) const SILENT_WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum number of bytes of a value that a human-readable list shows.
pub(crate) const SHOWN_VALUE_BYTES_MAX: usize = 60;

/// The values of `--output`.
// With doc comments on the variants, the help of every command would be three times as long.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    #[value(aliases = ["simple", "table"])]
    Text,
    Json,
}

/// Standard output. A failed write is an error, because no output may get lost silently.
pub(crate) struct Output {
    format: Format,
    is_terminal: bool,
    /// Whether control characters become `\xNN`.
    escapes_control_characters: bool,
    out: BufWriter<Stdout>,
    /// The connection options to add to suggested commands. Empty in the shell.
    pub(crate) cluster_options: ClusterOptions,
}

impl Output {
    pub(crate) fn new(format: Format) -> Output {
        let is_terminal = io::stdout().is_terminal();
        Output {
            format,
            is_terminal,
            escapes_control_characters: is_terminal,
            out: BufWriter::with_capacity(64 << 10, io::stdout()),
            cluster_options: ClusterOptions::default(),
        }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Runs `print` with control characters escaped, even for a pipe. Use it for output that people
    /// read in a log.
    pub(crate) fn with_escaping<T>(&mut self, print: impl FnOnce(&mut Output) -> T) -> T {
        self.escapes_control_characters = true;
        let printed = print(self);
        self.escapes_control_characters = self.is_terminal;
        printed
    }

    /// Formats an error or a hint for printing: adds the connection options to the commands in
    /// `text`, and replaces control characters.
    pub(crate) fn format_advice(&self, text: &str) -> String {
        replace_control_characters(&self.cluster_options.add_to_commands_in(text))
    }

    /// Writes bytes unchanged, also to a terminal.
    pub(crate) fn write_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)
    }

    /// Writes text or a value. At a terminal, escapes all control characters except line breaks and
    /// tabs.
    pub(crate) fn write_text(&mut self, text: impl AsRef<[u8]>) -> io::Result<()> {
        let text = text.as_ref();
        // Pipes and files get the exact bytes. Only a terminal would act on escape sequences in
        // them.
        if !self.escapes_control_characters {
            return self.write_raw(text);
        }

        for part in text.split_inclusive(|byte| b"\n\t".contains(byte)) {
            let end = usize::from(part.ends_with(b"\n") || part.ends_with(b"\t"));
            let (part, end) = part.split_at(part.len() - end);
            self.write_raw(escape(part).as_bytes())?;
            self.write_raw(end)?;
        }
        Ok(())
    }

    /// Writes a single value and a newline.
    pub(crate) fn write_value(&mut self, value: &[u8]) -> io::Result<()> {
        self.write_text(value)?;
        self.write_raw(b"\n")
    }

    /// Writes a line of text.
    pub(crate) fn write_line(&mut self, text: impl fmt::Display) -> io::Result<()> {
        self.write_value(text.to_string().as_bytes())
    }

    /// Writes keys and values on one line, with tabs between them.
    pub(crate) fn write_fields(&mut self, fields: &[&[u8]]) -> io::Result<()> {
        for (number, field) in fields.iter().enumerate() {
            if number > 0 {
                self.write_raw(b"\t")?;
            }
            if self.escapes_control_characters {
                self.write_raw(escape(field).as_bytes())?;
            } else {
                self.write_raw(field)?;
            }
        }
        self.write_raw(b"\n")
    }

    /// Like [`write_fields`](Self::write_fields), for a line with a key and no value. A key with a
    /// line break is escaped even for a pipe, where the rest of it would pass for another key.
    pub(crate) fn write_key_fields(&mut self, fields: &[&[u8]]) -> io::Result<()> {
        if self.escapes_control_characters || !fields.iter().any(|field| field.contains(&b'\n')) {
            return self.write_fields(fields);
        }
        self.with_escaping(|output| output.write_fields(fields))
    }

    /// Writes a JSON value on one line.
    pub(crate) fn write_json(&mut self, value: &Value) -> io::Result<()> {
        // JSON is escaped for pipes too, because escaping does not change the decoded value.
        self.write_raw(escape_json(value.to_string()).as_bytes())?;
        self.write_raw(b"\n")
    }

    /// Writes a result: as a line of text, or with `-o json` as a JSON value.
    pub(crate) fn write_result(&mut self, text: impl fmt::Display, json: &Value) -> io::Result<()> {
        if self.is_json() {
            self.write_json(json)
        } else {
            self.write_line(text)
        }
    }

    /// Flushes the buffered output, so that a process that reads from a pipe sees it at once.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Waits until the reader of standard output closes the pipe. In `watch a | head -1`, this ends the
/// watch before the next change, which may come days later.
pub(crate) async fn wait_for_stdout_closed() {
    while system::stdout_has_reader() {
        sleep(READER_CHECK_INTERVAL).await;
    }
}

/// Replaces control characters. Text from a node must stay on one line, and must not control the
/// terminal.
pub(crate) fn replace_control_characters(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Prints a line that starts with `note:` on standard error. Write errors are ignored.
pub(crate) fn print_note(text: impl fmt::Display) {
    let _ = writeln!(
        io::stderr(),
        "note: {}",
        replace_control_characters(&text.to_string())
    );
}

/// Like [`print_note`], but only if standard error is a terminal.
pub(crate) fn print_note_at_terminal(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        print_note(text);
    }
}

/// Awaits `work`. After [`SILENT_WAIT_MAX`], prints a "waiting for" note at a terminal.
pub(crate) async fn with_waiting_note<T>(
    description: impl fmt::Display,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    if let Ok(done) = timeout(SILENT_WAIT_MAX, &mut work).await {
        return done;
    }

    print_note_at_terminal(format_args!("waiting for {description}"));
    work.await
}

/// Truncates a value to [`SHOWN_VALUE_BYTES_MAX`], and marks the cut with an ellipsis.
pub(crate) fn truncate_value(value: &[u8]) -> Cow<'_, [u8]> {
    truncate_value_to(SHOWN_VALUE_BYTES_MAX, value)
}

/// Truncates a value to at most `bytes_max` bytes, and marks the cut with an ellipsis.
pub(crate) fn truncate_value_to(bytes_max: usize, value: &[u8]) -> Cow<'_, [u8]> {
    if value.len() <= bytes_max {
        return value.into();
    }

    // Cut at a UTF-8 character boundary, or the partial character would be printed as escapes.
    let starts_character = |at: &usize| value.get(*at).is_some_and(|byte| byte & 0xc0 != 0x80);
    let end = (bytes_max - 3..=bytes_max).rfind(starts_character);
    let (start, _) = value.split_at(end.unwrap_or(bytes_max));
    [start, "…".as_bytes()].concat().into()
}

/// Converts a key or value to JSON: a string if it is UTF-8, otherwise `{"base64": "..."}`.
pub(crate) fn bytes_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    }
}

/// Converts a key-value to JSON, with its revisions and its lease.
pub(crate) fn kv_json(kv: &KeyValue) -> Value {
    json!({
        "key": bytes_json(&kv.key),
        "value": bytes_json(&kv.value),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": if kv.lease == 0 { Value::Null } else { json!(format_lease_id(kv.lease)) },
    })
}

/// Like [`kv_json`], but without the field `value`.
pub(crate) fn kv_json_without_value(kv: &KeyValue) -> Value {
    let mut object = kv_json(kv);
    if let Some(fields) = object.as_object_mut() {
        fields.remove("value");
    }
    object
}

/// Adds a field to a JSON object.
pub(crate) fn add_json_field(object: &mut Value, field: &str, value: Value) {
    if let Some(fields) = object.as_object_mut() {
        fields.insert(field.to_owned(), value);
    }
}

/// Formats a key for a message.
pub(crate) struct DisplayKey<'a>(pub(crate) &'a [u8]);

impl fmt::Display for DisplayKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", escape(self.0))
    }
}

/// Formats rows under a heading, with two spaces between columns. The columns named in `numeric`
/// are aligned to the right.
pub(crate) fn format_table(heading: &[&str], numeric: &[&str], rows: &[Vec<String>]) -> String {
    let widths = column_widths(heading, rows);
    let heading_row: Vec<String> = heading.iter().map(|name| (*name).to_owned()).collect();

    let mut text = String::new();
    for row in std::iter::once(&heading_row).chain(rows) {
        let columns = row.iter().zip(&widths).zip(heading);
        let cells = columns.map(|((cell, &width), name)| {
            if numeric.contains(name) {
                format!("{cell:>width$}")
            } else {
                format!("{cell:<width$}")
            }
        });
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Returns the width of each column: the width of its widest cell or its heading.
pub(crate) fn column_widths(heading: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let width = |column: usize, name: &str| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        // Count characters instead of bytes, to match the width on the screen.
        let widths = cells.map(|cell| cell.chars().count());
        widths.max().unwrap_or(0).max(name.chars().count())
    };
    let columns = heading.iter().enumerate();
    columns.map(|(column, name)| width(column, name)).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn bytes_that_are_not_utf8_become_base64() {
        assert_eq!(bytes_json("ü\n".as_bytes()), json!("ü\n"));
        assert_eq!(bytes_json(&[0xff]), json!({"base64": "/w=="}));
        let kv = KeyValue {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(b"\xff"),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: 31,
        };
        assert_eq!(
            kv_json(&kv),
            json!({
                "key": "a", "value": {"base64": "/w=="}, "create_revision": 2, "mod_revision": 3,
                "version": 2, "lease": "1f"
            })
        );
    }

    #[test]
    fn long_value_is_truncated_at_a_character_boundary() {
        let text =
            |value: String| String::from_utf8(truncate_value(value.as_bytes()).into()).unwrap();
        assert_eq!(text("a".repeat(60)), "a".repeat(60));
        assert_eq!(text("a".repeat(61)), "a".repeat(60) + "…");
        assert_eq!(
            text(format!("a{}", "€".repeat(20))),
            format!("a{}…", "€".repeat(19))
        );
    }

    #[test]
    fn control_characters_become_spaces() {
        assert_eq!(replace_control_characters("a\nb\x1b[31m"), "a b [31m");
    }

    #[test]
    fn table_columns_are_as_wide_as_their_widest_cell() {
        let rows = [
            vec!["1".to_owned(), "leader".into(), "9".into()],
            vec!["12".into(), "ü".into(), "100".into()],
        ];
        assert_eq!(
            format_table(&["ID", "ROLE", "LAG"], &["ID", "LAG"], &rows),
            "ID  ROLE    LAG\n 1  leader    9\n12  ü       100\n"
        );
    }
}
