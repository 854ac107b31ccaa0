//! Coverage marks: rare events that the runs of a campaign have to reach. If a mark is never hit,
//! the campaign has not tested that event.
//!
//! With `--marks`, a campaign fails unless it hits every mark. A new command or condition of the
//! store does not compile until it has a mark.

use std::collections::BTreeMap;

/// The number of hits of each mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks(BTreeMap<Mark, u64>);

/// Defines [`Mark`] with the list of all marks.
macro_rules! marks {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A rare event.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Mark {
            $($(#[$doc])* $name,)*
        }

        impl Mark {
            /// All marks.
            pub const ALL: [Self; [$(stringify!($name)),*].len()] = [$(Self::$name),*];
        }
    };
}

marks! {
    /// A node became the leader.
    Election,
    /// A leader lost its leadership while writes were open.
    LeaderDeposed,
    /// A follower truncated conflicting entries.
    LogCut,
    /// A follower rejected `AppendEntries` because it lacks the previous entry.
    Conflict,
    /// A machine lost power during a write.
    CrashInWrite,
    /// A machine lost power while its disk was idle.
    CrashAtRest,
    /// A log had an incomplete record at its end.
    TornTail,
    /// A node ended because its disk failed.
    DiskFailed,
    /// A disk was full, and later had space again.
    DiskFull,
    /// Several writes became durable with one sync.
    GroupCommit,
    /// A log started a new segment.
    SegmentChanged,
    /// A node read entries from its disk that were no longer in memory.
    LogFetched,
    /// A client sent a write again.
    Retried,
    /// A client does not know the outcome of an operation.
    Unknown,
    /// A node rejected a write because it was busy.
    Busy,
    /// A connection was closed because it was silent.
    Silence,
    /// A node refused a handshake.
    HandshakeRefused,
    /// A node closed a connection that did not speak the protocol.
    NotUnderstood,
    /// A connection was closed because of a wrong checksum.
    FrameDamaged,
    /// A node received a message of an earlier term.
    OldTerm,
    /// A node repaired its corrupt data directory.
    Repaired,
    /// A leader sent entries again that a node had acknowledged, and then lost.
    EntriesSentAgain,
    /// A node restarted from an old copy of its disk.
    RolledBack,
    /// The last write of a node was corrupted, and nothing proved that it had been complete.
    LastWriteCorrupted,
    /// A write of a sole voter was corrupted on a copy of its disk.
    SoleVoterWriteCorrupted,
    /// A disk rollback or a corrupt last write hit a leader.
    LeaderForgot,
    /// A leader proved to a node that it had forgotten entries.
    ForgettingProved,
    /// A node went on without a voter or its log, after the timeout of its survey.
    SurveyTimedOut,
    /// A leader stepped down, because its entries reached no quorum.
    ReplicationStalled,
    /// A node refused a restarted peer, whose earlier process still seemed to be connected.
    SecondProcessRefused,
    /// A node received all entries that it had lost to corruption.
    ClaimEnded,
    /// All voters had lost entries, and repaired each other without a leader.
    RepairedWithoutLeader,
    /// A node without a leader completed a snapshot from the files of any nodes.
    SnapshotRepaired,
    /// Corruption destroyed every copy of some data, and the nodes reported the loss.
    StoppedByDamage,
    /// A running node repaired corrupt values with copies from another node.
    ValuesRepaired,
    /// A running node replaced its corrupt files.
    ReplacedWhileRunning,
    /// A node received items of a checkpoint.
    ItemsFetched,
    /// A command waited for evicted values.
    ValuesLoaded,
    /// A node removed data files that it no longer needs.
    DataFilesRemoved,
    /// A node with a wiped disk was kept out.
    WipedKeptOut,
    /// A process was suspended for longer than the election timeout.
    LongPause,
    /// A follower presumed that a silent leader was dead, before its election timeout.
    LeaderSilent,
    /// A leader stepped down because its disk hung.
    StalledLeader,
    /// A leader applied entries before its own disk had them.
    AppliedBeforeDurable,
    /// A slow leader transferred leadership.
    SlowLeaderReplaced,
    /// The successor of a slow leader was slow too, and stayed.
    SlowSuccessorStayed,
    /// A follower or all nodes were slow, and the leader stayed.
    SlowNodesTolerated,
    /// A membership change was committed.
    MembershipChanged,
    /// A joint configuration was committed.
    Joint,
    /// A node learned that it was removed.
    Removed,
    /// A node without data joined the cluster.
    Joined,
    /// A member was added before its node ran, and the leader found that node.
    UnstartedMemberBound,
    /// An operator gave a member another address.
    MemberMoved,
    /// While the faults were frozen, `health` failed although a quorum responded to the leader.
    UnhealthyWithQuorum,
    /// While the faults were frozen, `health` passed, and `health --all` failed.
    HealthyButDegraded,
    /// A write committed after as many voters had stopped as `health --all` or the failure
    /// tolerance allowed.
    ToleratedStops,
    /// While the faults were frozen, a voter was removed without force, and a write committed.
    SafeRemoval,
    /// A leader started to transfer leadership.
    Transfer,
    /// A wiped node rejoined as a new member.
    Replaced,
    /// A leader began to replace a dead voter by a standby.
    VoterReplaced,
    /// A node took a snapshot.
    SnapshotTaken,
    /// A snapshot became valid in the log.
    SnapshotMarked,
    /// A node installed a snapshot from the leader.
    SnapshotInstalled,
    /// A new leader continued the snapshot transfer of the previous one.
    TransferResumed,
    /// A node started with a snapshot.
    SnapshotRestored,
    /// A log was compacted.
    LogPurged,
    /// A machine lost power while it wrote, read or received a snapshot.
    CrashInSnapshot,
    /// The cluster version was upgraded.
    VersionRaised,
    /// A command was executed that needs the newer cluster version.
    NewerCommand,
    /// A downgraded node stopped before a command that it does not know.
    TooOldStopped,
    /// A transaction was executed whose conditions held.
    Transaction,
    /// A transaction was executed whose conditions did not hold.
    TransactionElse,
    /// A client read an older revision.
    OlderRead,
    /// A client compacted the history.
    Compacted,
    /// A client tried to read a compacted revision.
    ReadCompacted,
    /// A node had revisions that were only in files at the end of a run.
    HistoryInFiles,
    /// A node fetched a history file from another one.
    HistoryFetched,
    /// A lease expired.
    LeaseExpired,
    /// A client held a lock.
    LockHeld,
    /// A lock passed from one client to another.
    LockHandedOver,
    /// Several clients held a semaphore at the same time.
    SemaphoreShared,
    /// A client at the back of a semaphore's queue knew only some of the older keys.
    SemaphoreBack,
    /// A guarded write was rejected, because the client had lost the lock.
    FormerHolder,
    /// A holder was told that another client deleted its key.
    LockKeyDeleted,
    /// A holder was told that another client deleted its key and put it again in one transaction.
    LockKeyReplaced,
    /// A holder was told that another client put its key again without the lease.
    LockLeaseRemoved,
    /// A client read its position in the queue of a lock again.
    LockKeyRead,
    /// A client got a lock while a former holder was not yet told that its key was changed.
    FormerHolderUntold,
    /// A client connected to a member that it discovered by itself.
    MemberFound,
    /// A watch continued on another node.
    WatchMoved,
    /// A watch ended because its revision was compacted.
    WatchCompacted,
    /// A watcher received a progress message.
    WatchProgress,
    /// The changes of a revision reached a watcher in several messages.
    WatchInParts,
    /// A watch paused because its client was slow.
    WatchRested,
    /// A user sent a command that it may not execute.
    Forbidden,
    /// A watch ended because its user may not watch these keys any more.
    WatchForbidden,
    /// The node loop served a read from memory.
    ReadInLoop,
    /// A thread added evicted values to the reply to a read.
    ReadOfEvicted,
    /// A thread served a long read from a copy of the store.
    ReadFromCopy,
    /// A token was revoked between the admission of a read and its response.
    RevokedWhileReading,
    /// The renewal of a lease waited for the next entry.
    RenewalWaited,
    /// The renewal of a lease was rejected, because the lease was gone.
    RenewalRefused,
    /// Fair queueing admitted a user's long write.
    LongWrite,
    /// The log has a command `Put`.
    CommandPut,
    /// The log has a command `Delete`.
    CommandDelete,
    /// The log has a command `Transaction`.
    CommandTransaction,
    /// The log has a command `Grant`.
    CommandGrant,
    /// The log has a command `Revoke`.
    CommandRevoke,
    /// The log has a command `Expire`.
    CommandExpire,
    /// The log has a command `Compact`.
    CommandCompact,
    /// The log has a command `SetClusterVersion`.
    CommandSetClusterVersion,
    /// The log has a command `SetAccess`.
    CommandSetAccess,
    /// The log has a command `LeaseCheckpoint`.
    CommandLeaseCheckpoint,
    /// The log has a command `SetAlarm`.
    CommandSetAlarm,
    /// The log has a command `SetFull`.
    CommandSetFull,
    /// A condition compares the field `Value`.
    ComparesValue,
    /// A condition compares the field `CreateRevision`.
    ComparesCreateRevision,
    /// A condition compares the field `ModRevision`.
    ComparesModRevision,
    /// A condition compares the field `Version`.
    ComparesVersion,
    /// A condition compares the field `Lease`.
    ComparesLease,
    /// A condition compares the field `LastChange`.
    ComparesLastChange,
    /// A condition has the relation `Equal`.
    RelationEqual,
    /// A condition has the relation `NotEqual`.
    RelationNotEqual,
    /// A condition has the relation `Less`.
    RelationLess,
    /// A condition has the relation `Greater`.
    RelationGreater,
    /// A condition is about a range of keys.
    ComparesRange,
    /// A put keeps the value of its key.
    PutKeepsValue,
    /// A put keeps the lease of its key.
    PutKeepsLease,
    /// A transaction that only reads was served without the log.
    ReadTransaction,
    /// An alarm rejected a command.
    AlarmRefused,
    /// A leader left requests in their queue, because its disk had too much to write.
    RequestsHeldBack,
    /// A round had no time for all committed entries.
    WorkLeft,
    /// A node that was told to stop closed its log.
    Stopped,
    /// A node that was told to stop transferred leadership.
    StoppedAfterTransfer,
    /// A node stopped before it could respond to all requests.
    StoppedWithOpen,
    /// A node had fetched the database of another one, and began to install it.
    DatabaseFetched,
    /// A power cut or a disk error was aimed at the installation of a fetched database.
    ReplacementDisturbed,
    /// After corruption, a node started with a database that was unreadable, or behind its
    /// snapshot.
    DatabaseLostState,
    /// A divergence check compared the whole states of two members.
    StatesCompared,
    /// All voters reported a divergence in one output of one member.
    OutputsDiffered,
    /// All voters reported that the state of one member had diverged.
    StatesDiffered,
}

impl Mark {
    /// The marks that only runs with a database reach.
    const OF_DATABASE: [Self; 3] = [
        Self::DatabaseFetched,
        Self::ReplacementDisturbed,
        Self::DatabaseLostState,
    ];

    /// The marks that runs with a database and runs with the store both reach.
    const OF_BOTH: [Self; 3] = [
        Self::StatesCompared,
        Self::OutputsDiffered,
        Self::StatesDiffered,
    ];

    /// Returns the marks that a campaign has to reach: one with a database, or one with the store.
    pub fn required(has_database: bool) -> impl Iterator<Item = Self> {
        let all = Self::ALL.into_iter();
        all.filter(move |mark| {
            Self::OF_BOTH.contains(mark) || Self::OF_DATABASE.contains(mark) == has_database
        })
    }
}

impl Marks {
    pub(crate) fn hit(&mut self, mark: Mark) {
        *self.0.entry(mark).or_default() += 1;
    }

    /// Returns the number of hits of a mark.
    #[must_use]
    pub fn count(&self, mark: Mark) -> u64 {
        self.0.get(&mark).copied().unwrap_or(0)
    }

    /// Returns the [required](Mark::required) marks that were never hit.
    pub fn missing(&self, has_database: bool) -> impl Iterator<Item = Mark> {
        Mark::required(has_database).filter(|mark| self.count(*mark) == 0)
    }

    /// Adds the hits of another run.
    pub fn add(&mut self, other: &Self) {
        for (&mark, count) in &other.0 {
            *self.0.entry(mark).or_default() += count;
        }
    }
}
