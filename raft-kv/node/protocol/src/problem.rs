//! Problems: conditions of a node or a cluster that an operator should know about.
//!
//! Code matches on the [`ProblemKind`], so the text can be reworded freely. A library only says
//! what has happened. The binary knows its flags and commands, and adds them with an [`Advisor`].

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::wire::packed;

/// A condition of a node or of the cluster that an operator should know about.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of the problem, for code to match on.
    #[serde(with = "packed::extensible")]
    pub kind: ProblemKind,
    /// A human-readable description of the problem.
    pub text: String,
    /// What the operator can do about the problem, if an [`Advisor`] has supplied advice.
    pub advice: Option<String>,
}

/// The kind of a [`Problem`], with the details that an [`Advisor`] needs. A field named `tls` says
/// whether the cluster uses TLS.
// The position of a variant is its number on the wire, so new ones come last.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ProblemKind {
    /// A problem without a specific kind, or of a kind that only a newer release knows.
    #[default]
    Other,
    /// The status of the nodes has more details than the text of the problem.
    DetailsInStatus,
    /// The disk is full. This raises the alarm NOSPACE.
    DiskFull,
    /// An fsync takes so long that writes are slow.
    DiskSlow,
    /// A disk operation does not return.
    DiskHangs,
    /// A background task has failed.
    TaskFailed,
    /// A file is corrupt, and has not been repaired yet.
    #[serde(rename = "FileDamaged")]
    FileCorrupt,
    /// The node has lost entries, and no other node has them.
    EntriesLost,
    /// Applying a log entry requires a corrupt value, and no node has an intact copy.
    EntryNeedsLostValue,
    /// No node has a copy of the current value of a key.
    ValueLost,
    /// No node has a copy of a value in the history.
    OldValueLost,
    /// No node has a copy of this revision of the history.
    HistoryLost { revision: u64 },
    /// The data takes at least 80 % of the storage quota.
    StateNearLimit,
    /// The data has reached the storage quota.
    StateFull,
    /// A user has used at least 80 % of its storage quota.
    ShareNearLimit,
    /// The node could not load its renewed certificates.
    #[serde(rename = "CertificatesUnused")]
    CertificateReloadFailed,
    /// The certificate of the node expires soon.
    CertificateExpires,
    /// Authentication is enabled, but the node does not use TLS.
    NeedsTls,
    /// The node uses TLS, but is configured to accept plaintext connections too.
    TlsMigration,
    /// Only one of two nodes uses TLS, or one rejects the certificate of the other.
    TlsMismatch,
    /// Another node has a different list of initial members.
    InitialMembersDiffer,
    /// Another node was not restored in the same way as this one.
    RestoredDifferently,
    /// The list of initial members differs from the membership.
    InitialMembersOutdated,
    /// The node runs, and the membership does not contain it.
    NotAMember,
    /// The node is waiting to be added to the cluster.
    Joining {
        node: u64,
        address: String,
        voter: bool,
    },
    /// The request is possible only after the new node has been started to join the cluster.
    MustJoin,
    /// The leader makes the requested membership change only if it is forced.
    NeedsForce,
    /// The node reaches no other member.
    Isolated,
    /// No member reaches the node at its address in the membership.
    #[serde(rename = "Unheard")]
    UnreachableAtAddress { node: u64 },
    /// The leader is much slower than most members.
    SlowLeader,
    /// The automatic replacement of dead voters by standbys is paused.
    ReplacementsPaused,
    /// A member seems to run at `address`, but the membership lists a different address for it.
    MemberMoved { node: u64, address: String },
    /// A member has a new data directory, and may not have been started to join.
    MemberWiped { node: u64, address: String },
    /// A standby has a new data directory. The leader adds it again automatically.
    StandbyWiped,
    /// A node with another data directory runs instead of a member.
    MemberReplaced {
        node: u64,
        address: String,
        standby: bool,
    },
    /// No process accepts connections at the address of a member.
    MemberDown {
        node: u64,
        address: String,
        tls: bool,
    },
    /// An initial member does not respond. `cluster` lists all initial members, as in
    /// `1=host:port,2=host:port`.
    InitialMemberDown {
        node: u64,
        address: String,
        tls: bool,
        cluster: String,
    },
    /// A member was added, and its node has not started yet.
    MemberUnstarted {
        node: u64,
        address: String,
        tls: bool,
        promotable: bool,
    },
    /// A member runs, but is unhealthy. Its own status may say why.
    #[serde(rename = "MemberUnwell")]
    MemberUnhealthy { address: String },
    /// A member has not applied all committed entries.
    MemberBehind,
    /// Replica divergence: two members have applied the same entries with different results.
    #[serde(rename = "DifferentData")]
    ReplicaDivergence,
    /// An admin has raised an alarm.
    AlarmRaised,
    /// The history takes at least 80 % of its limit.
    HistoryNearLimit,
    /// A user has reached its storage quota.
    ShareUsed,
    /// A backup needs a quorum, but too few voters respond.
    BackupNeedsMajority,
    /// The request is possible only if no node accepts plaintext connections.
    NeedsTlsEverywhere,
    /// The node cannot hash its state, so the divergence check cannot cover it.
    #[serde(rename = "NotComparable")]
    DivergenceCheckImpossible,
    /// A command needs a version to which the cluster has not been upgraded yet.
    NeedsUpgrade,
    /// The node has restarted. It waits for responses from the other voters before it takes part,
    /// in case its own disk has lost writes.
    AwaitsVoters,
    /// The certificate of a client has only a common name, which the node was not told to trust.
    CommonNameIgnored,
    /// Quorum loss: so many voters have lost their data that the remaining voters are not a quorum.
    QuorumWiped,
    /// The node listens on a loopback address by accident.
    ListensOnLoopback,
    /// The members reject the node, because another process with its id runs at its member's
    /// address.
    DuplicateProcess,
    /// The leader's heartbeats arrive, but its entries reach no quorum, unless they are very small.
    ReplicationStalled,
    /// The node has reached its limit on the connections of clients.
    TooManyConnections,
    /// A user has reached its share of the node's connections.
    TooManyUserConnections,
    /// Authentication is disabled, so every certificate has full access.
    AccessOpen,
    /// The certificates of some clients expire soon.
    ClientCertificatesExpire,
    /// Some tokens expire soon.
    TokensExpire,
    /// The members differ in one of their [`SecuritySettings`](crate::SecuritySettings).
    SecuritySettingDiffers,
}

impl ProblemKind {
    /// Creates a problem of this kind, without advice.
    pub fn with_text(self, text: impl Into<String>) -> Problem {
        Problem {
            kind: self,
            text: text.into(),
            advice: None,
        }
    }

    /// Describes a disk problem that makes a node unhealthy, without naming any file or data.
    /// Returns `None` for all other problems.
    #[must_use]
    pub fn disk_fault(&self) -> Option<&'static str> {
        match self {
            Self::DiskHangs => Some("the disk hangs"),
            Self::TaskFailed => Some("a background task has failed"),
            Self::FileCorrupt => Some("a file is corrupt"),
            _ => None,
        }
    }
}

impl Problem {
    /// Creates a problem of the kind [`ProblemKind::Other`].
    pub fn other(text: impl Into<String>) -> Self {
        ProblemKind::Other.with_text(text)
    }

    /// Replaces a text that quotes a key, for a client that may not read all keys.
    pub fn hide_keys(&mut self) {
        let what = match self.kind {
            ProblemKind::EntryNeedsLostValue => {
                "an entry cannot be applied, because it reads a corrupt value"
            }
            ProblemKind::ValueLost => "a value is corrupt",
            ProblemKind::OldValueLost => "the history has a corrupt value",
            _ => return,
        };
        self.text = format!("{what}, and no node that answers has a copy. Start all nodes");
    }

    /// Formats several problems on one line.
    #[must_use]
    pub fn join(problems: &[Self]) -> String {
        let texts: Vec<String> = problems.iter().map(Self::to_string).collect();
        texts.join("; ")
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.advice {
            Some(advice) => write!(f, "{}; {advice}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

/// Creates a boxed problem from a text. Errors box their problem to keep `Result`s small.
impl From<String> for Box<Problem> {
    fn from(text: String) -> Self {
        Box::new(Problem::other(text))
    }
}

impl From<&str> for Box<Problem> {
    fn from(text: &str) -> Self {
        Box::new(Problem::other(text))
    }
}

/// Supplies the advice that tells the operators of an application how to solve a problem. Commands
/// in the advice are in backticks. The default advisor gives no advice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
// `PartialEq` only lets settings be compared. No decision depends on whether two advisors are
// equal.
#[allow(unpredictable_function_pointer_comparisons)]
pub struct Advisor(Option<fn(&ProblemKind) -> Option<String>>);

impl Advisor {
    /// Creates an advisor that calls `advice` with the kind of each problem.
    #[must_use]
    pub const fn new(advice: fn(&ProblemKind) -> Option<String>) -> Self {
        Self(Some(advice))
    }

    /// Returns the advice for a kind of problem, if there is any.
    #[must_use]
    pub fn advice(self, kind: &ProblemKind) -> Option<String> {
        self.0.and_then(|advice| advice(kind))
    }

    /// Adds advice to a problem that has none. Advice that the reporting node has already added is
    /// kept.
    #[must_use]
    pub fn advise(self, mut problem: Problem) -> Problem {
        if problem.advice.is_none() {
            problem.advice = self.advice(&problem.kind);
        }
        problem
    }
}
