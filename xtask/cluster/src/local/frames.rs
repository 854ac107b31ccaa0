//! Recognizes the messages between nodes in the bytes of a connection.
//!
//! xtask does not link the other crates. So this module has its own parser for the few bytes that
//! it needs, as specified in `raft-net-tcp/src/frame_format.rs` and
//! `raft-kv/node/replica/src/wire_format.rs`.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

/// Bytes before the first frame.
const PREAMBLE_BYTES: usize = 8;
const HEADER_BYTES: usize = 24;
/// The kind of frame that has a Raft message.
const ENVELOPE: u8 = 1;
/// How many bytes of an envelope are needed: up to the flag that says whether a vote is granted.
const ENVELOPE_BYTES: usize = 85;

/// The messages of an election: `PreVote`, `RequestVote`, their responses, and `TimeoutNow`.
const ELECTION_MESSAGES: [u8; 5] = [1, 2, 3, 4, 10];

/// A Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    /// The number of its type in `raft-kv/node/replica/src/wire_format.rs`.
    pub number: u8,
    /// The sender's term.
    pub term: u64,
    /// Whether the vote is granted. None if it is not a response to a candidate.
    pub granted: Option<bool>,
}

impl Message {
    pub(crate) const PRE_VOTE: u8 = 1;
    pub(crate) const PRE_VOTE_RESPONSE: u8 = 2;
    pub(crate) const REQUEST_VOTE: u8 = 3;
    pub(crate) const REQUEST_VOTE_RESPONSE: u8 = 4;
    pub(crate) const APPEND_ENTRIES: u8 = 5;
    pub(crate) const HEARTBEAT: u8 = 7;
    pub(crate) const TIMEOUT_NOW: u8 = 10;
}

/// Messages that one node sent to another.
#[derive(Clone, Copy, Debug)]
pub struct MessageReport {
    /// The sender.
    pub from: u8,
    /// The receiver.
    pub to: u8,
    /// The last of these messages.
    pub message: Message,
    /// The number of messages of this type since the last report.
    pub count: u32,
    /// Whether the messages are held back because one of the nodes is isolated.
    pub lost: bool,
}

/// How often messages of one type are reported for a connection. Those of an election are always
/// reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(350);

/// Reports the messages in one direction of a connection.
pub(super) struct Reporter {
    from: u8,
    to: u8,
    reports: Sender<MessageReport>,
    reader: FrameReader,
    /// The messages since the last report, by type.
    seen: BTreeMap<u8, PendingReport>,
}

struct PendingReport {
    message: Message,
    count: u32,
    is_new: bool,
    reported_at: Option<Instant>,
}

impl Reporter {
    pub(super) fn new(from: u8, to: u8, reports: Sender<MessageReport>) -> Reporter {
        Reporter {
            from,
            to,
            reports,
            reader: FrameReader::new(),
            seen: BTreeMap::new(),
        }
    }

    /// Parses the next bytes. Returns whether they have an `AppendEntries`.
    pub(super) fn read(&mut self, bytes: &[u8]) -> bool {
        let mut has_entries = false;
        self.reader.read(bytes, |message| {
            has_entries |= message.number == Message::APPEND_ENTRIES;

            let seen = self.seen.entry(message.number).or_insert(PendingReport {
                message,
                count: 0,
                is_new: true,
                reported_at: None,
            });

            seen.message = message;
            seen.is_new = true;
            seen.count += 1;
        });
        has_entries
    }

    /// Reports what was read since the last call.
    pub(super) fn report(&mut self, lost: bool) {
        let now = Instant::now();
        for seen in self.seen.values_mut().filter(|seen| seen.is_new) {
            seen.is_new = false;

            let recent = seen
                .reported_at
                .is_some_and(|at| now - at < REPORT_INTERVAL);
            if recent && !lost && !ELECTION_MESSAGES.contains(&seen.message.number) {
                continue;
            }

            // Sending fails when the page has ended.
            let _ = self.reports.send(MessageReport {
                from: self.from,
                to: self.to,
                message: seen.message,
                count: seen.count,
                lost,
            });

            seen.count = 0;
            seen.reported_at = Some(now);
        }
    }
}

/// The part of the connection that comes next.
enum Section {
    /// Not needed: the preamble, or the rest of a body.
    Skipped,
    Header,
    Envelope {
        body_bytes: usize,
    },
}

/// Parses one direction of a connection. Keeps only the start of each message.
pub(super) struct FrameReader {
    section: Section,
    /// How many bytes of this part are still missing.
    missing_bytes: usize,
    kept: Vec<u8>,
}

impl FrameReader {
    pub(super) fn new() -> FrameReader {
        FrameReader {
            section: Section::Skipped,
            missing_bytes: PREAMBLE_BYTES,
            kept: Vec::with_capacity(ENVELOPE_BYTES),
        }
    }

    /// Parses the next bytes. Calls `found` for each message whose start is complete.
    pub(super) fn read(&mut self, mut bytes: &[u8], mut found: impl FnMut(Message)) {
        while !bytes.is_empty() {
            let (these, rest) = bytes.split_at(self.missing_bytes.min(bytes.len()));
            bytes = rest;
            self.missing_bytes -= these.len();
            if !matches!(self.section, Section::Skipped) {
                self.kept.extend_from_slice(these);
            }

            while self.missing_bytes == 0 {
                if matches!(self.section, Section::Envelope { .. }) {
                    message(&self.kept).into_iter().for_each(&mut found);
                }
                (self.section, self.missing_bytes) = self.next_section();
                self.kept.clear();
            }
        }
    }

    /// The next part after a complete one, and its length.
    fn next_section(&self) -> (Section, usize) {
        match (&self.section, self.kept.as_slice()) {
            (Section::Skipped, _) => (Section::Header, HEADER_BYTES),
            (Section::Header, [a, b, c, d, kind, ..]) => {
                let body_bytes = u32::from_le_bytes([*a, *b, *c, *d]) as usize;
                match *kind {
                    ENVELOPE => (
                        Section::Envelope { body_bytes },
                        body_bytes.min(ENVELOPE_BYTES),
                    ),
                    _ => (Section::Skipped, body_bytes),
                }
            }
            (Section::Envelope { body_bytes }, kept) => (Section::Skipped, body_bytes - kept.len()),
            (Section::Header, _) => unreachable!("a complete header has 24 bytes"),
        }
    }
}

fn message(envelope: &[u8]) -> Option<Message> {
    let number = *envelope.get(1)?;
    let term = envelope.get(60..68)?.try_into().ok()?;
    let granted = envelope.get(84).map(|granted| *granted == 1);

    Some(Message {
        number,
        term: u64::from_le_bytes(term),
        granted: granted.filter(|_| matches!(number, 2 | 4)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The envelopes in the golden files of raft-kv.
    fn golden_envelopes() -> Vec<Vec<u8>> {
        let source =
            include_str!("../../../../raft-kv/node/replica/tests/wire/samples/envelopes.rs");
        let texts = source.split('"').skip(1).step_by(2);
        let envelopes = texts.filter(|text| text.starts_with("01 "));

        let decode = |text: &str| {
            let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
            let byte = |pair: &[u32]| u8::try_from(16 * pair[0] + pair[1]).unwrap();
            digits.chunks(2).map(byte).collect()
        };
        envelopes.map(decode).collect()
    }

    fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
        let mut header = u32::try_from(body.len()).unwrap().to_le_bytes().to_vec();
        header.push(kind);
        header.resize(HEADER_BYTES, 0xff);
        [&header, body].concat()
    }

    #[test]
    fn messages_are_recognized_however_the_stream_is_split() {
        let mut bytes = b"rafttcp\x01".to_vec();
        bytes.extend(frame(0xf0, &[1; 72]));
        for envelope in golden_envelopes() {
            bytes.extend(frame(ENVELOPE, &envelope));
            bytes.extend(frame(0xf2, &[]));
        }

        let numbers = [
            1, 2, 3, 10, 13, 4, 6, 6, 5, 6, 9, 7, 8, 8, 6, 11, 12, 12, 14, 15,
        ];
        let expected = numbers.map(|number| Message {
            number,
            term: 7,
            granted: [(2, true), (4, false)]
                .into_iter()
                .find_map(|(response, granted)| (response == number).then_some(granted)),
        });

        let read = |chunks: &mut dyn Iterator<Item = &[u8]>| {
            let mut reader = FrameReader::new();
            let mut found = Vec::new();
            chunks.for_each(|chunk| reader.read(chunk, |message| found.push(message)));
            found
        };

        for cut in 0..=bytes.len() {
            let (start, end) = bytes.split_at(cut);
            assert_eq!(
                read(&mut [start, end].into_iter()),
                expected,
                "cut at {cut}"
            );
        }
        assert_eq!(read(&mut bytes.chunks(1)), expected);
    }
}
