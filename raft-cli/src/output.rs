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

use crate::cluster_options::ClusterOptions;
use crate::system;
use crate::values::format_lease_id;

/// How often to check whether somebody still reads standard output.
const READER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a command may wait at a terminal before it says what for.
pub(crate) const SILENT_WAIT_MAX: Duration = Duration::from_secs(1);
/// The most bytes of a value in a list for a person.
pub(crate) const SHOWN_BYTES: usize = 60;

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
    escapes: bool,
    out: BufWriter<Stdout>,
    /// What the commands in advice need. The shell needs none.
    pub(crate) cluster_options: ClusterOptions,
}

impl Output {
    pub(crate) fn new(format: Format) -> Output {
        let is_terminal = io::stdout().is_terminal();
        Output {
            format,
            is_terminal,
            escapes: is_terminal,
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

    /// Prints as at a terminal, even to a pipe. This is for output that people read in a log.
    pub(crate) fn escaped<T>(&mut self, print: impl FnOnce(&mut Output) -> T) -> T {
        self.escapes = true;
        let printed = print(self);
        self.escapes = self.is_terminal;
        printed
    }

    /// Prepares a line for printing that may advise commands.
    pub(crate) fn advice(&self, text: &str) -> String {
        printable(&self.cluster_options.complete(text))
    }

    /// Writes bytes unchanged, also to a terminal.
    pub(crate) fn raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)
    }

    /// Writes text or a value. At a terminal, it keeps its line breaks and tabs.
    pub(crate) fn text(&mut self, text: impl AsRef<[u8]>) -> io::Result<()> {
        let text = text.as_ref();
        // Pipes and files get the exact bytes. Only a terminal would act on escape sequences in
        // them.
        if !self.escapes {
            return self.raw(text);
        }

        for part in text.split_inclusive(|byte| b"\n\t".contains(byte)) {
            let end = usize::from(part.ends_with(b"\n") || part.ends_with(b"\t"));
            let (part, end) = part.split_at(part.len() - end);
            self.raw(escape(part).as_bytes())?;
            self.raw(end)?;
        }
        Ok(())
    }

    /// Writes a single value and a newline.
    pub(crate) fn value(&mut self, value: &[u8]) -> io::Result<()> {
        self.text(value)?;
        self.raw(b"\n")
    }

    /// Writes a line of text.
    pub(crate) fn line(&mut self, text: impl fmt::Display) -> io::Result<()> {
        self.value(text.to_string().as_bytes())
    }

    /// Writes keys and values on one line, with tabs between them.
    pub(crate) fn fields(&mut self, fields: &[&[u8]]) -> io::Result<()> {
        for (number, field) in fields.iter().enumerate() {
            if number > 0 {
                self.raw(b"\t")?;
            }
            if self.escapes {
                self.raw(escape(field).as_bytes())?;
            } else {
                self.raw(field)?;
            }
        }
        self.raw(b"\n")
    }

    /// Writes a JSON value on one line.
    pub(crate) fn json(&mut self, value: &Value) -> io::Result<()> {
        // Escaped for pipes too, because the value stays the same.
        self.raw(escape_json(value.to_string()).as_bytes())?;
        self.raw(b"\n")
    }

    /// Writes a result: as a line of text, or with `-o json` as a JSON value.
    pub(crate) fn result(&mut self, text: impl fmt::Display, json: &Value) -> io::Result<()> {
        if self.is_json() {
            self.json(json)
        } else {
            self.line(text)
        }
    }

    /// Writes what is buffered, so that a program that reads from a pipe sees it at once.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Waits until nobody reads standard output any more. In `watch a | head -1`, this ends the watch
/// before the next change, which may come days later.
pub(crate) async fn reader_gone() {
    while system::stdout_has_reader() {
        sleep(READER_CHECK_INTERVAL).await;
    }
}

/// Replaces control characters. Text from a node must stay on one line, and must not control the
/// terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Tells the user something on standard error. If that fails, the command still succeeds.
pub(crate) fn note(text: impl fmt::Display) {
    let _ = writeln!(io::stderr(), "note: {}", printable(&text.to_string()));
}

/// Like [`note`], for what only a person at a terminal needs to know.
pub(crate) fn note_at_terminal(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        note(text);
    }
}

/// Waits for `work`. If that takes a while, tells a person at a terminal what the command waits for.
pub(crate) async fn waiting_for<T>(what: impl fmt::Display, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(done) = timeout(SILENT_WAIT_MAX, &mut work).await {
        return done;
    }

    note_at_terminal(format_args!("waiting for {what}"));
    work.await
}

/// The start of a long value, with an ellipsis.
pub(crate) fn shortened(value: &[u8]) -> Cow<'_, [u8]> {
    shortened_to(SHOWN_BYTES, value)
}

/// At most `max` bytes from the start of a value, with an ellipsis if there are more.
pub(crate) fn shortened_to(max: usize, value: &[u8]) -> Cow<'_, [u8]> {
    if value.len() <= max {
        return value.into();
    }

    // A cut within a character of UTF-8 would show its bytes as numbers.
    let starts_character = |at: &usize| value.get(*at).is_some_and(|byte| byte & 0xc0 != 0x80);
    let end = (max - 3..=max).rfind(starts_character);
    let (start, _) = value.split_at(end.unwrap_or(max));
    [start, "…".as_bytes()].concat().into()
}

/// A key or value in JSON: a string if it is UTF-8, otherwise `{"base64": "..."}`.
pub(crate) fn bytes_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    }
}

/// A key-value in JSON, with its revisions and its lease.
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

/// Adds a field to a JSON object.
pub(crate) fn add(object: &mut Value, field: &str, value: Value) {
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
pub(crate) fn table(heading: &[&str], numeric: &[&str], rows: &[Vec<String>]) -> String {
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

/// The width of each column, which is that of its widest cell.
pub(crate) fn column_widths(heading: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let width = |column: usize, name: &str| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        // Characters and not bytes, because that is what people see.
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
    fn a_long_value_is_cut_between_characters() {
        let text = |value: String| String::from_utf8(shortened(value.as_bytes()).into()).unwrap();
        assert_eq!(text("a".repeat(60)), "a".repeat(60));
        assert_eq!(text("a".repeat(61)), "a".repeat(60) + "…");
        assert_eq!(
            text(format!("a{}", "€".repeat(20))),
            format!("a{}…", "€".repeat(19))
        );
    }

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(printable("a\nb\x1b[31m"), "a b [31m");
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [
            vec!["1".to_owned(), "leader".into(), "9".into()],
            vec!["12".into(), "ü".into(), "100".into()],
        ];
        assert_eq!(
            table(&["ID", "ROLE", "LAG"], &["ID", "LAG"], &rows),
            "ID  ROLE    LAG\n 1  leader    9\n12  ü       100\n"
        );
    }
}
