//! The message with which members compare their outputs and states, and the record with which a
//! node compares its outputs after a restart.

use bytes::Bytes;
use raft_node_machine::hash::Build;
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

/// The most hashes in a report.
const HASHES_MAX: usize = 256;

/// The recent hashes of a member. Each has the index of its entry, in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HashReport {
    /// Changes whenever the sender has something new for the receiver.
    pub stamp: u64,
    /// The stamp of the last report in the other direction.
    pub heard: Option<u64>,
    /// Whether the sender lacks such a confirmation of its present stamp.
    pub wants_reply: bool,
    /// Only hashes of the same format can be compared.
    pub format: u64,
    /// Changes when the sender starts, and when its state is replaced.
    pub run: u64,
    /// Sums of the hashes of all outputs in this run.
    #[serde(deserialize_with = "packed::list")]
    pub outputs: Vec<(u64, u64)>,
    /// Hashes of the whole state.
    #[serde(deserialize_with = "packed::list")]
    pub states: Vec<(u64, u64)>,
    /// How the sender and the receiver differ.
    pub difference: Option<Difference>,
    /// The last entry of the database that the sender has copied from another member; 0 for none.
    pub copied_at: u64,
}

/// A difference between two members. Both keep it, so it outlasts the restart of either.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Difference {
    /// It began after this entry.
    pub after: u64,
    /// It had begun at this entry.
    pub first_seen: u64,
    /// The newest entry at which it has shown.
    pub last_seen: u64,
    /// If outputs have differed: the XOR of the runs of both members at that time.
    pub outputs_in: Option<u64>,
    /// One of the two nodes, if a majority agrees with the other one.
    pub outvoted: Option<u64>,
}

/// Encodes a report as the body of a frame.
#[must_use]
pub fn encode_hash_report(report: &HashReport) -> Bytes {
    append(vec![VERSION], report).into()
}

/// Decodes a report.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_hash_report(body: Bytes) -> Result<HashReport, DecodeError> {
    let what = "hash report";
    unpack(what, &Reader::new(what, body)?.rest_taken(), HASHES_MAX)
}

/// The hashes of a node's own outputs, as it keeps them for its next start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordedOutputs {
    pub cluster: [u8; 16],
    /// The code that has computed the outputs.
    pub build: Build,
    /// The term of the entry of the last sum.
    pub last_term: u64,
    /// Like [`HashReport::outputs`], and also with the sums at recent snapshots.
    #[serde(deserialize_with = "packed::list")]
    pub sums: Vec<(u64, u64)>,
}

/// Encodes the content of the file `outputs`.
#[must_use]
pub fn encode_recorded_outputs(outputs: &RecordedOutputs) -> Vec<u8> {
    append(vec![VERSION], outputs)
}

/// Decodes the content of the file `outputs`.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_recorded_outputs(bytes: Bytes) -> Result<RecordedOutputs, DecodeError> {
    let what = "record of outputs";
    unpack(what, &Reader::new(what, bytes)?.rest_taken(), HASHES_MAX)
}
