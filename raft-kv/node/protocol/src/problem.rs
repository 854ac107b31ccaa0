//! What is wrong with a node or a cluster.
//!
//! Code decides by the [`ProblemKind`], so anybody may reword a text. A library only says what has
//! happened. The program knows its flags and commands, and adds them with an [`Advisor`].

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::wire::packed;

/// Something that an operator should know.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Problem {
    /// What has happened, for programs.
    #[serde(with = "packed::extensible")]
    pub kind: ProblemKind,
    /// What has happened, for people.
    pub text: String,
    /// What to type, if a program has said so.
    pub advice: Option<String>,
}

/// The problems that a program can tell apart, with what its advice needs. `tls` is whether the
/// cluster uses TLS.
// The position of a variant is its number on the wire, so new ones come last.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ProblemKind {
    /// None of the others, or a kind that only a newer release knows.
    #[default]
    Other,
    /// The status of the nodes says more than this text.
    DetailsInStatus,
    /// The disk is full. This raises the alarm NOSPACE.
    DiskFull,
    /// A sync takes so long that writes are slow.
    DiskSlow,
    /// A disk operation does not return.
    DiskHangs,
    /// A task in the background has failed.
    TaskFailed,
    /// A file is damaged, and is not repaired yet.
    FileDamaged,
    /// The node has lost entries, and no other node has them.
    EntriesLost,
    /// An entry reads a damaged value of which no node has a copy.
    EntryNeedsLostValue,
    /// No node has a copy of the present value of a key.
    ValueLost,
    /// No node has a copy of a value in the history.
    OldValueLost,
    /// No node has a copy of this revision of the history.
    HistoryLost { revision: u64 },
    /// The data takes at least 80 % of its limit.
    StateNearLimit,
    /// The data has reached its limit.
    StateFull,
    /// A user has used at least 80 % of its share of the data.
    ShareNearLimit,
    /// A renewal of the certificates has failed.
    CertificatesUnused,
    /// The certificate of the node expires soon.
    CertificateExpires,
    /// Access is closed, and the node has no TLS.
    NeedsTls,
    /// The node has TLS, and is set to accept connections without it too.
    TlsMigration,
    /// Only one of two nodes uses TLS, or one refuses the certificate of the other.
    TlsMismatch,
    /// Another node has another list of initial members.
    InitialMembersDiffer,
    /// Another node was not restored in the same way as this one.
    RestoredDifferently,
    /// The list of initial members differs from the membership.
    InitialMembersOutdated,
    /// The node runs, and the membership does not contain it.
    NotAMember,
    /// The node waits to be added.
    Joining {
        node: u64,
        address: String,
        voter: bool,
    },
    /// A node must be started to join, before the request is possible.
    MustJoin,
    /// The leader makes this change of the membership only if it is forced.
    NeedsForce,
    /// The node reaches no other member.
    Isolated,
    /// No member reaches the node at its address in the membership.
    Unheard { node: u64 },
    /// The leader is much slower than most members.
    SlowLeader,
    /// Standbys replace no voter at present.
    ReplacementsPaused,
    /// A member answers at this address, and the membership has another.
    MemberMoved { node: u64, address: String },
    /// A member has a new data directory, and may not have been started to join.
    MemberWiped { node: u64, address: String },
    /// A standby has a new data directory. The leader adds it again automatically.
    StandbyWiped,
    /// A node with another data directory runs in the place of a member.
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
    /// An initial member does not answer. `cluster` lists all of them: `1=host:port,2=host:port`.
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
    /// A member runs, but does not work as it should. Its own status may say why.
    MemberUnwell { address: String },
    /// A member has not applied all committed entries.
    MemberBehind,
    /// Two members have applied the same entries with different results.
    DifferentData,
    /// An admin has raised an alarm.
    AlarmRaised,
    /// The history takes at least 80 % of its limit.
    HistoryNearLimit,
    /// A user has used all of its share of the data.
    ShareUsed,
    /// A backup needs a majority, and none answers.
    BackupNeedsMajority,
    /// A request is possible only if all nodes take nothing but TLS.
    NeedsTlsEverywhere,
    /// The node cannot hash its state, so the members cannot compare it.
    NotComparable,
    /// A command needs a version that is not in force yet.
    NeedsUpgrade,
    /// The node has restarted, and waits for the other voters before it takes part.
    AwaitsVoters,
    /// The certificate of a client has only a common name, which the node was not told to trust.
    CommonNameIgnored,
    /// So many voters have lost their data that the others are no quorum.
    QuorumWiped,
    /// The node listens on a loopback address by accident.
    ListensOnLoopback,
}

impl ProblemKind {
    /// A problem of this kind, without advice.
    pub fn with_text(self, text: impl Into<String>) -> Problem {
        Problem {
            kind: self,
            text: text.into(),
            advice: None,
        }
    }

    /// If this makes a node unhealthy because of its disk: words for it that name no file and no data.
    #[must_use]
    pub fn disk_fault(&self) -> Option<&'static str> {
        match self {
            Self::DiskHangs => Some("the disk hangs"),
            Self::TaskFailed => Some("a background task has failed"),
            Self::FileDamaged => Some("a file is corrupt"),
            _ => None,
        }
    }
}

impl Problem {
    /// A problem that no program needs to recognize.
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

    /// Puts several problems on one line.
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

/// Errors box their problem, so that the results of all other requests stay small.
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

/// Says what the operators of a program can type to solve a problem. Commands are in backticks. The
/// default gives no advice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
// Settings can be compared. No decision depends on whether two advisors are equal.
#[allow(unpredictable_function_pointer_comparisons)]
pub struct Advisor(Option<fn(&ProblemKind) -> Option<String>>);

impl Advisor {
    /// Takes the advice from this function.
    #[must_use]
    pub const fn new(advice: fn(&ProblemKind) -> Option<String>) -> Self {
        Self(Some(advice))
    }

    /// The advice for this kind, if there is any.
    #[must_use]
    pub fn advice(self, kind: &ProblemKind) -> Option<String> {
        self.0.and_then(|advice| advice(kind))
    }

    /// Adds advice to a problem that has none. That of the node's own program takes precedence.
    #[must_use]
    pub fn advise(self, mut problem: Problem) -> Problem {
        if problem.advice.is_none() {
            problem.advice = self.advice(&problem.kind);
        }
        problem
    }
}
