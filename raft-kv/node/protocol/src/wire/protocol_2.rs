//! The encoding of the status in protocol 2 (release 0.1.0): packed, so that only its position
//! identifies a field.
//!
//! These layouts never change. If a status gets a field, the compiler asks for it here. List it
//! with `#[serde(skip)]`. Then a client of 0.1.0 does not receive the field, and in the status of a
//! node of 0.1.0 it has its default.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::packed;
use crate::{
    AccessMode, Activity, Alarm, LeaderHint, MemberStatus, NodeRole, NodeStatus, Problem,
    StoreCounts,
};

#[derive(Serialize, Deserialize)]
#[serde(remote = "NodeStatus")]
struct StatusLayout {
    id: u64,
    incarnation: u64,
    boot: u64,
    role: NodeRole,
    leader: Option<LeaderHint>,
    term: u64,
    commit: u64,
    applied: u64,
    first: u64,
    last: u64,
    access: Option<AccessMode>,
    disk_bytes: u64,
    state_bytes: u64,
    state_max: u64,
    share_percent: u64,
    #[serde(deserialize_with = "packed::list")]
    hashes: Vec<(u64, u64)>,
    hash_format: u64,
    syncs: u64,
    version: String,
    cluster_version: u16,
    cluster_version_max: u16,
    #[serde(skip)]
    toolkit_version: Option<u8>,
    held_back: String,
    #[serde(deserialize_with = "packed::list")]
    replacements: Vec<Problem>,
    #[serde(deserialize_with = "packed::list")]
    problems: Vec<Problem>,
    election_timeout_ms: u64,
    #[serde(with = "ActivityLayout")]
    activity: Activity,
    certificate_days: Option<u64>,
    #[serde(rename = "takes_plain")]
    accepts_plaintext: bool,
    #[serde(with = "members")]
    members: Vec<MemberStatus>,
    #[serde(deserialize_with = "crate::alarm::known_alarms")]
    alarms: Vec<Alarm>,
    #[serde(with = "counts")]
    store: Option<StoreCounts>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "MemberStatus")]
struct MemberLayout {
    id: u64,
    incarnation: u64,
    address: String,
    voter: bool,
    promotable: bool,
    standby: bool,
    match_index: u64,
    silent_ms: Option<u64>,
    has_full_disk: bool,
    #[serde(skip)]
    priority: u8,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Activity")]
struct ActivityLayout {
    reads: u64,
    writes: u64,
    write_p99_us: Option<u64>,
    last_backup_seconds: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "StoreCounts")]
struct CountsLayout {
    keys: u64,
    leases: u64,
    watches: u64,
    undo_bytes_max: u64,
}

/// A serde adapter that encodes the status in a reply with the layout of protocol 2.
pub(crate) mod status {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(status: &NodeStatus, to: S) -> Result<S::Ok, S::Error> {
        StatusLayout::serialize(status, to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Box<NodeStatus>, D::Error> {
        StatusLayout::deserialize(from).map(Box::new)
    }
}

/// A serde adapter that encodes a list of members with the layout of protocol 2.
pub(crate) mod members {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Member(#[serde(with = "MemberLayout")] MemberStatus);

    pub(crate) fn serialize<S: Serializer>(
        members: &[MemberStatus],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(members.iter().cloned().map(Member))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<MemberStatus>, D::Error> {
        let members: Vec<Member> = packed::list(from)?;
        Ok(members.into_iter().map(|member| member.0).collect())
    }
}

/// A serde adapter that encodes the store's optional counts with the layout of protocol 2.
mod counts {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Counts(#[serde(with = "CountsLayout")] StoreCounts);

    pub(super) fn serialize<S: Serializer>(
        counts: &Option<StoreCounts>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        counts.map(Counts).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<StoreCounts>, D::Error> {
        let counts = Option::<Counts>::deserialize(from)?;
        Ok(counts.map(|counts| counts.0))
    }
}
