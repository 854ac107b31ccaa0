//! The encodings for divergence checks: the hash report that members exchange, and the output
//! hashes that a node records to check its replay after a restart.

use bytes::Bytes;
use raft_node_machine::hash::BuildInfo;
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

/// Limit on the number of hashes in a report.
const HASHES_PER_REPORT_MAX: usize = 256;

/// A member's recent hashes, for the divergence check. Each hash is paired with the index of its
/// entry, in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HashReport {
    /// The version of this report. It changes whenever the sender has something new for the
    /// receiver.
    pub stamp: u64,
    /// The stamp of the last report that the sender has received from the receiver.
    pub acknowledged_stamp: Option<u64>,
    /// Whether the receiver has not acknowledged the sender's current stamp yet.
    pub wants_reply: bool,
    /// The format of the hashes. Only hashes of the same format can be compared.
    pub format: u64,
    /// The id of the sender's series of hashes. It changes when the sender starts, and when its
    /// state is replaced.
    pub run_id: u64,
    /// Running sums of the hashes of command outputs, as `(log index, sum)`. They restart when
    /// `run_id` changes.
    #[serde(deserialize_with = "packed::list")]
    pub output_sums: Vec<(u64, u64)>,
    /// Hashes of the whole state.
    #[serde(deserialize_with = "packed::list")]
    pub state_hashes: Vec<(u64, u64)>,
    /// The known divergence between the sender and the receiver.
    pub difference: Option<Difference>,
    /// The last entry of the database that the sender has copied from another member; 0 for none.
    pub copied_at: u64,
}

/// A divergence between two members. Both keep it, so it outlasts the restart of either.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Difference {
    /// The index after which the divergence began.
    pub began_after: u64,
    /// The earliest index at which the divergence was observed.
    pub first_seen: u64,
    /// The latest index at which the divergence was observed.
    pub last_seen: u64,
    /// The XOR of both members' run ids when their outputs differed. None if only states differed.
    pub output_runs_xor: Option<u64>,
    /// The diverged node, if a majority agrees with the other node of the pair.
    pub outvoted_node: Option<u64>,
}

/// Encodes a hash report as the body of a frame.
#[must_use]
pub fn encode_hash_report(report: &HashReport) -> Bytes {
    append(vec![VERSION], report).into()
}

/// Decodes a hash report.
///
/// # Errors
/// If the bytes are truncated or malformed.
pub fn decode_hash_report(body: Bytes) -> Result<HashReport, DecodeError> {
    let what = "hash report";
    unpack(
        what,
        &Reader::new(what, body)?.take_rest(),
        HASHES_PER_REPORT_MAX,
    )
}

/// The hashes of a node's own outputs, as it keeps them for its next start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordedOutputHashes {
    pub cluster: [u8; 16],
    /// The build of the application that computed the outputs.
    pub build: BuildInfo,
    /// The term of the entry of the last sum.
    pub last_term: u64,
    /// Like [`HashReport::output_sums`], and also with the sums at recent snapshots.
    #[serde(deserialize_with = "packed::list")]
    pub sums: Vec<(u64, u64)>,
}

/// Encodes the content of the file `outputs`.
#[must_use]
pub fn encode_recorded_outputs(outputs: &RecordedOutputHashes) -> Vec<u8> {
    append(vec![VERSION], outputs)
}

/// Decodes the content of the file `outputs`.
///
/// # Errors
/// If the bytes are truncated or malformed.
pub fn decode_recorded_outputs(bytes: Bytes) -> Result<RecordedOutputHashes, DecodeError> {
    let what = "record of outputs";
    unpack(
        what,
        &Reader::new(what, bytes)?.take_rest(),
        HASHES_PER_REPORT_MAX,
    )
}
