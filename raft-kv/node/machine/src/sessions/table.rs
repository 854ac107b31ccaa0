//! The session table: the open client sessions, and the replies that they cache for retries.
//!
//! A command in a session is applied at most once, and all retries that get a reply get the same
//! one. Only log entries end a session, so it ends at the same entry on every replica.
//!
//! The bytes of a reply may differ between replicas, for example during an upgrade. So their size
//! decides only whether a retry gets the reply. It never ends a session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use raft_core::Index;
use raft_node_protocol::access::NAME_BYTES_MAX;
use raft_node_protocol::release::FormatVersions;
use raft_node_protocol::wire::{CommandSender, DecodeError, Encoded, SessionNumbers, packed};
use raft_node_protocol::{SessionId, SessionReply};
use serde::{Deserialize, Deserializer, Serialize};

use super::eviction::{SessionUsage, choose_victims};
use super::{EntryReply, SessionSettings};
use crate::hash::{HashItemKind, HashSum, ItemHash};

/// The number of bytes at the start of a reply that the state hash includes. The values in a longer
/// reply can be large, and are in the hash of the state machine already.
const HASHED_REPLY_BYTES: usize = 4096;
/// The approximate memory use of a cached reply, besides its own bytes.
const CACHED_REPLY_OVERHEAD_BYTES: u64 = 96;

/// A session's decision on whether to apply a command.
pub(super) enum CommandDecision {
    /// Do not apply the command, and send this reply.
    Reply(EntryReply),
    /// Apply the command, which its session has not seen before.
    Apply,
}

/// The record of an applied command, with its reply for retries.
#[derive(Clone, Serialize, Deserialize)]
struct CachedReply {
    sequence: u64,
    /// The state machine's output. `None` if it was dropped because of a memory limit.
    reply: Option<Encoded>,
    #[serde(skip)]
    hash: u64,
}

impl CachedReply {
    fn new(session: SessionId, sequence: u64, reply: Option<Encoded>) -> Self {
        let hash = ItemHash::new(HashItemKind::REPLY)
            .word(session)
            .word(sequence);
        let hash = match &reply {
            // Only the start is hashed, so that a large reply takes no longer than a small one.
            Some(reply) => hash.bytes(&reply.prefix(HASHED_REPLY_BYTES)),
            None => hash,
        };
        Self {
            sequence,
            reply,
            hash: hash.finish(),
        }
    }

    fn memory_bytes(&self) -> u64 {
        CACHED_REPLY_OVERHEAD_BYTES + self.reply.as_ref().map_or(0, Encoded::byte_count) as u64
    }

    fn reply(&self) -> EntryReply {
        let forgotten = EntryReply::Session(SessionReply::Forgotten);
        self.reply.clone().map_or(forgotten, EntryReply::Machine)
    }
}

/// An open session.
#[derive(Clone, Serialize, Deserialize)]
struct Session {
    id: SessionId,
    /// The user who may use the session. Empty until a named user has used it.
    owner: Bytes,
    /// The log index of the session's last command.
    last_used: u64,
    /// The client has the replies to all commands below this number.
    first_outstanding: u64,
    /// The lowest and the highest sequence number that was rejected for being too far ahead.
    /// Numbers between them that were not applied before are rejected for good. Otherwise a late
    /// duplicate of a rejected command could still be applied.
    rejected_range: Option<(u64, u64)>,
    /// The cached replies, in ascending order of their sequence numbers.
    #[serde(deserialize_with = "replies")]
    replies: VecDeque<CachedReply>,
    #[serde(skip)]
    reply_bytes: u64,
    /// The last entry at which this session's replies were dropped to free memory for other
    /// sessions.
    #[serde(skip)]
    replies_dropped_at: Index,
}

fn replies<'a, D: Deserializer<'a>>(from: D) -> Result<VecDeque<CachedReply>, D::Error> {
    packed::list(from).map(Vec::into)
}

impl Session {
    fn new(id: SessionId, owner: &[u8]) -> Self {
        Self {
            id,
            // Copy the name, because a slice would keep the whole command in memory.
            owner: Bytes::copy_from_slice(owner),
            last_used: id,
            first_outstanding: 1,
            rejected_range: None,
            replies: VecDeque::new(),
            reply_bytes: 0,
            replies_dropped_at: Index::ZERO,
        }
    }

    fn reply_count(&self) -> u64 {
        self.replies.len() as u64
    }

    /// The bytes of replies that the session can drop without forgetting which commands were
    /// applied.
    fn droppable_reply_bytes(&self) -> u64 {
        self.reply_bytes - self.reply_count() * CACHED_REPLY_OVERHEAD_BYTES
    }

    /// The hash of this session without its replies.
    fn hash(&self) -> u64 {
        let (low, high) = self.rejected_range.unwrap_or_default();
        let hash = ItemHash::new(HashItemKind::SESSION)
            .word(self.id)
            .word(self.last_used)
            .word(self.first_outstanding)
            .word(low)
            .word(high);
        match &self.owner[..] {
            [] => hash.finish(),
            owner => hash.bytes(owner).finish(),
        }
    }

    /// Whether a user may use the session. One without an owner is from a client without TLS, and
    /// goes to the first user who uses it.
    fn is_usable_by(&self, user: &[u8]) -> bool {
        self.owner.is_empty() || self.owner == user
    }

    /// Finds the cached reply to a command, or else the position at which to insert it.
    fn find_reply(&self, sequence: u64) -> Result<&CachedReply, usize> {
        let at = self
            .replies
            .partition_point(|cached| cached.sequence < sequence);
        self.replies
            .get(at)
            .filter(|cached| cached.sequence == sequence)
            .ok_or(at)
    }

    /// Decides whether the command with this sequence number is new, a retry, or too far ahead.
    fn classify_sequence_number(&mut self, sequence: u64, outstanding_max: u64) -> CommandDecision {
        let session_reply = |reply| CommandDecision::Reply(EntryReply::Session(reply));
        if sequence < self.first_outstanding {
            // Report the reply as forgotten: the client has acknowledged it, so it was discarded.
            return session_reply(SessionReply::Forgotten);
        }
        if let Ok(cached) = self.find_reply(sequence) {
            return CommandDecision::Reply(cached.reply());
        }

        let was_rejected = self
            .rejected_range
            .is_some_and(|(low, high)| (low..=high).contains(&sequence));
        if was_rejected || sequence - self.first_outstanding >= outstanding_max {
            // Record the number, so that a late duplicate of this command is rejected too.
            let (low, high) = self.rejected_range.unwrap_or((sequence, sequence));
            self.rejected_range = Some((low.min(sequence), high.max(sequence)));
            return session_reply(SessionReply::TooManyOutstanding);
        }
        CommandDecision::Apply
    }

    /// Whether a session with these fields can exist after the last applied entry.
    fn is_valid(&self, applied: u64, settings: &SessionSettings) -> bool {
        // The snapshot may be malicious, so check the invariants that hold after every command.
        let is_ascending = self
            .replies
            .iter()
            .is_sorted_by(|a, b| a.sequence < b.sequence);
        let is_outstanding = |cached: &CachedReply| {
            let ahead = cached.sequence.checked_sub(self.first_outstanding);
            ahead.is_some_and(|ahead| ahead < settings.outstanding_max)
        };
        let is_valid_rejected_range = |(low, high)| low <= high && high >= self.first_outstanding;

        (self.id..=applied).contains(&self.last_used)
            && self.owner.len() <= NAME_BYTES_MAX
            && self.first_outstanding >= 1
            && self.rejected_range.is_none_or(is_valid_rejected_range)
            && is_ascending
            && self.replies.iter().all(is_outstanding)
    }
}

/// Session ids by the log index of their last command, which is unique to each session.
type SessionsByLastUse = BTreeMap<u64, SessionId>;

/// An index of the open sessions by their owner, for fair eviction.
#[derive(Clone, Default)]
struct OwnerIndex {
    /// The sessions of each owner. Users without sessions have no entry.
    by_owner: BTreeMap<Bytes, SessionsByLastUse>,
    /// The owners by the number of their sessions.
    by_count: BTreeMap<usize, BTreeSet<Bytes>>,
}

impl OwnerIndex {
    /// Adds a session to those of its owner.
    fn add(&mut self, session: &Session) {
        let user_sessions = self.by_owner.entry(session.owner.clone()).or_default();
        user_sessions.insert(session.last_used, session.id);

        let count = user_sessions.len();
        self.update_session_count(&session.owner, count - 1, count);
    }

    /// Removes a session from those of its owner.
    fn remove(&mut self, session: &Session) {
        let user_sessions = self
            .by_owner
            .get_mut(&session.owner)
            .expect("each session is listed under its owner");
        user_sessions.remove(&session.last_used);

        let count = user_sessions.len();
        // Remove a user without sessions, or the map would grow with every user who ever had one.
        if count == 0 {
            self.by_owner.remove(&session.owner);
        }
        self.update_session_count(&session.owner, count + 1, count);
    }

    /// Moves an owner to its new session count in `by_count`.
    fn update_session_count(&mut self, owner: &Bytes, old_count: usize, new_count: usize) {
        if let Some(owners) = self.by_count.get_mut(&old_count) {
            owners.remove(owner);
            if owners.is_empty() {
                self.by_count.remove(&old_count);
            }
        }

        if new_count > 0 {
            let owners = self.by_count.entry(new_count).or_default();
            owners.insert(owner.clone());
        }
    }
}

/// The table of all open client sessions, as of one log entry. Clones share the sessions, and a
/// change copies only the affected one.
#[derive(Clone)]
pub struct SessionTable {
    pub(super) applied: Index,
    pub(super) toolkit_version: u8,
    settings: SessionSettings,
    sessions: BTreeMap<SessionId, Arc<Session>>,
    owners: OwnerIndex,
    /// The last entry at which the replies of any session were dropped to free memory.
    replies_dropped_at: Index,
    reply_count: u64,
    reply_bytes: u64,
    /// The sum of the hashes of all sessions, without their replies.
    pub(super) session_hash: HashSum,
    reply_hash: HashSum,
}

impl fmt::Debug for SessionTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionTable")
            .field("applied", &self.applied)
            .field("sessions", &self.session_count())
            .finish_non_exhaustive()
    }
}

impl SessionTable {
    /// Creates an empty table whose last applied entry is `applied`.
    #[must_use]
    pub fn new(settings: SessionSettings, applied: Index) -> Self {
        Self {
            applied,
            toolkit_version: FormatVersions::FIRST.toolkit,
            settings,
            sessions: BTreeMap::new(),
            owners: OwnerIndex::default(),
            replies_dropped_at: Index::ZERO,
            reply_count: 0,
            reply_bytes: 0,
            session_hash: HashSum::default(),
            reply_hash: HashSum::default(),
        }
    }

    /// The limits of the sessions.
    #[must_use]
    pub fn settings(&self) -> SessionSettings {
        self.settings
    }

    /// How many sessions are open.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn reply_bytes(&self) -> u64 {
        self.reply_bytes
    }

    pub(super) fn hash(&self) -> u64 {
        ItemHash::new(HashItemKind::WHOLE_STATE)
            .word(self.settings.sessions_max)
            .word(self.settings.outstanding_max)
            .word(self.settings.session_reply_bytes_max)
            .word(self.settings.reply_bytes_max)
            .word(
                self.session_hash
                    .value()
                    .wrapping_add(self.reply_hash.value()),
            )
            .finish()
    }

    /// Opens a session for a user. Its id is `index`, the index of the registering entry.
    pub(super) fn register(&mut self, index: u64, user: &[u8]) -> SessionId {
        self.insert(Session::new(index, user));
        self.enforce_session_limit(index);
        index
    }

    fn insert(&mut self, session: Session) {
        self.session_hash.add(session.hash());
        self.reply_count += session.reply_count();
        self.reply_bytes += session.reply_bytes;
        self.owners.add(&session);
        self.sessions.insert(session.id, Arc::new(session));
    }

    /// Decides whether to apply the command at this index. Also records the use of the session, and
    /// discards acknowledged replies.
    pub(super) fn begin_command(
        &mut self,
        index: u64,
        CommandSender { numbers, user }: CommandSender<'_>,
    ) -> CommandDecision {
        let Some(session) = self
            .sessions
            .get_mut(&numbers.session)
            .filter(|session| session.is_usable_by(user))
            .map(Arc::make_mut)
        else {
            return CommandDecision::Reply(EntryReply::Session(SessionReply::Expired));
        };

        // Take the session out of the table's hash, because hashed fields change below.
        self.session_hash.remove(session.hash());
        if session.owner.is_empty() && !user.is_empty() {
            self.owners.remove(session);
            session.owner = Bytes::copy_from_slice(user);
            self.owners.add(session);
        }

        // Move the session to its new position in the owner's index, which is ordered by last use.
        let user_sessions = self
            .owners
            .by_owner
            .get_mut(&session.owner)
            .expect("each session is listed under its owner");
        user_sessions.remove(&session.last_used);
        user_sessions.insert(index, session.id);
        session.last_used = index;

        // Cap the acknowledgement at this command's sequence number, because a client cannot have
        // the reply to the command that it is sending.
        let acknowledged = numbers.first_outstanding.min(numbers.sequence);
        if acknowledged > session.first_outstanding {
            session.first_outstanding = acknowledged;
            while let Some(cached) = session
                .replies
                .pop_front_if(|cached| cached.sequence < acknowledged)
            {
                session.reply_bytes -= cached.memory_bytes();
                self.reply_count -= 1;
                self.reply_bytes -= cached.memory_bytes();
                self.reply_hash.remove(cached.hash);
            }
            // Forget a rejected range that is wholly acknowledged, because such commands are never
            // applied again.
            session.rejected_range = session
                .rejected_range
                .filter(|&(_, high)| high >= acknowledged);
        }

        let decision =
            session.classify_sequence_number(numbers.sequence, self.settings.outstanding_max);
        self.session_hash.add(session.hash());
        decision
    }

    /// The cached reply to a command that was applied before, if its session still has a record of
    /// it.
    pub(super) fn cached_reply(
        &self,
        CommandSender { numbers, user }: CommandSender<'_>,
    ) -> Option<EntryReply> {
        let session = self.sessions.get(&numbers.session)?;
        if !session.is_usable_by(user) {
            return None;
        }
        session
            .find_reply(numbers.sequence)
            .ok()
            .map(CachedReply::reply)
    }

    /// Caches the reply to a newly applied command, for its retries.
    pub(super) fn cache_reply(&mut self, numbers: SessionNumbers, reply: &Encoded) {
        let Some(session) = self.sessions.get_mut(&numbers.session).map(Arc::make_mut) else {
            return;
        };
        let Err(at) = session.find_reply(numbers.sequence) else {
            return;
        };

        let fits = session.reply_bytes + reply.byte_count() as u64
            <= self.settings.session_reply_bytes_max;
        // Cache the reply only if it fits in the session's limit. Otherwise a retry gets
        // `Forgotten`.
        let reply = fits.then(|| reply.clone());
        let cached = CachedReply::new(session.id, numbers.sequence, reply);

        session.reply_bytes += cached.memory_bytes();
        self.reply_count += 1;
        self.reply_bytes += cached.memory_bytes();
        self.reply_hash.add(cached.hash);
        session.replies.insert(at, cached);

        let index = Index(session.last_used);
        self.enforce_reply_cache_limit(index, numbers.session);
    }

    /// Closes a session, if the user may use it.
    pub(super) fn end_as_user(&mut self, id: SessionId, user: &[u8]) -> SessionReply {
        if self
            .sessions
            .get(&id)
            .is_some_and(|session| session.is_usable_by(user))
        {
            self.end(id)
        } else {
            SessionReply::Expired
        }
    }

    /// Closes the sessions without an owner.
    pub(super) fn end_unowned_sessions(&mut self) {
        // Clone the ids, because `end` changes the table.
        let unowned = self.owners.by_owner.get(&b""[..]).cloned();
        for id in unowned.unwrap_or_default().into_values() {
            self.end(id);
        }
    }

    /// Closes a session, and discards its replies.
    pub(super) fn end(&mut self, id: SessionId) -> SessionReply {
        let Some(session) = self.sessions.remove(&id) else {
            return SessionReply::Expired;
        };

        self.owners.remove(&session);
        self.reply_count -= session.reply_count();
        self.reply_bytes -= session.reply_bytes;
        self.session_hash.remove(session.hash());
        for cached in &session.replies {
            self.reply_hash.remove(cached.hash);
        }
        SessionReply::Ended
    }

    /// Evicts sessions while there are too many. They always belong to the user with the most
    /// sessions, so that one user cannot evict the sessions of others. The session in use is never
    /// evicted.
    fn enforce_session_limit(&mut self, in_use: SessionId) {
        while self.sessions.len() as u64 > self.settings.sessions_max
            && let Some(oldest) = self.eviction_candidate(in_use)
        {
            self.end(oldest);
        }
    }

    /// Finds the least recently used session among the users with the most sessions.
    fn eviction_candidate(&self, in_use: SessionId) -> Option<SessionId> {
        let oldest = |owner| least_recently_used_except(self.owners.by_owner.get(owner)?, in_use);
        // If the users with the most sessions have only the session in use, continue with the next
        // users.
        let mut owners_by_count = self.owners.by_count.values().rev();
        let found = owners_by_count.find_map(|owners| owners.iter().filter_map(oldest).min());
        found.map(|(_, id)| id)
    }

    /// Evicts sessions if there are too many cached replies, and drops replies if they take too
    /// much memory.
    fn enforce_reply_cache_limit(&mut self, at: Index, in_use: SessionId) {
        // Limit the number of cache entries too: an entry stays for deduplication after its reply
        // is dropped, and takes memory.
        let count_max = self.settings.reply_bytes_max / 2 / CACHED_REPLY_OVERHEAD_BYTES;
        if self.reply_count > count_max {
            for id in self.choose_sessions_to_free(Session::reply_count, count_max, in_use) {
                self.end(id);
            }
        }

        if self.reply_bytes > self.settings.reply_bytes_max {
            let overhead = self.reply_count * CACHED_REPLY_OVERHEAD_BYTES;
            let content_max = self.settings.reply_bytes_max.saturating_sub(overhead);
            for id in
                self.choose_sessions_to_free(Session::droppable_reply_bytes, content_max, in_use)
            {
                self.drop_replies(at, id);
            }
        }
    }

    /// Chooses the sessions to evict or trim, so that the total `amount` of the others fits into
    /// `limit`. The session in use does not count.
    fn choose_sessions_to_free(
        &self,
        amount: fn(&Session) -> u64,
        limit: u64,
        in_use: SessionId,
    ) -> Vec<SessionId> {
        let others = self
            .sessions
            .values()
            .filter(|session| session.id != in_use);
        let usages = others.map(|session| SessionUsage {
            session: session.id,
            owner: &session.owner,
            last_used: session.last_used,
            amount: amount(session),
        });
        choose_victims(usages, limit, limit / self.settings.sessions_max.max(1))
    }

    /// Drops the content of a session's cached replies, and keeps only their sequence numbers.
    fn drop_replies(&mut self, at: Index, id: SessionId) {
        let session = Arc::make_mut(self.sessions.get_mut(&id).expect("the session is open"));
        let freed = session.droppable_reply_bytes();
        session.reply_bytes -= freed;
        self.reply_bytes -= freed;

        for cached in &mut session.replies {
            self.reply_hash.remove(cached.hash);
            *cached = CachedReply::new(id, cached.sequence, None);
            self.reply_hash.add(cached.hash);
        }
        session.replies_dropped_at = at;
        self.replies_dropped_at = at;
    }

    /// Writes the settings and all sessions. Equal tables give equal bytes.
    pub(super) fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_head(out)?;
        self.sessions
            .values()
            .try_for_each(|session| write_packed(&**session, out))
    }

    /// Writes the table's header: toolkit version, applied index, settings, session count and hash.
    pub(super) fn write_head(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let head = (
            self.applied.0,
            self.settings,
            self.sessions.len() as u64,
            self.hash(),
        );
        out.write_all(&[self.toolkit_version])?;
        write_packed(&head, out)
    }

    /// Writes one session. Writes nothing if it is not open.
    pub(super) fn write_session(&self, id: SessionId, out: &mut dyn io::Write) -> io::Result<()> {
        let session = self.sessions.get(&id);
        session.map_or(Ok(()), |session| write_packed(&**session, out))
    }

    /// Whether this session is open.
    #[must_use]
    pub fn contains(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    /// The ids of the sessions that entries after `index` have opened or changed.
    pub(super) fn ids_changed_after(&self, index: Index) -> Vec<SessionId> {
        // Dropping replies is rare, and is the only change to a session that is not in use. It
        // needs a full scan.
        if self.replies_dropped_at > index {
            let all = self.sessions.values();
            let changed = all.filter(|session| {
                session.last_used > index.0 || session.replies_dropped_at > index
            });
            return changed.map(|session| session.id).collect();
        }

        let sessions_by_owner = self.owners.by_owner.values();
        let used = sessions_by_owner.flat_map(|user_sessions| user_sessions.range(index.0 + 1..));
        used.map(|(_, &id)| id).collect()
    }

    /// Reads what [`write_to`](Self::write_to) has written, and nothing after it.
    pub(super) fn read_from(
        applied: Index,
        toolkit_version_max: u8,
        from: &mut dyn io::Read,
    ) -> io::Result<Self> {
        let mut version = 0;
        from.read_exact(std::slice::from_mut(&mut version))?;
        if version == 0 {
            return Err(invalid_data("its sessions have no version".into()));
        }
        if version > toolkit_version_max {
            let newer = DecodeError::NewerToolkit {
                version,
                supported: toolkit_version_max,
            };
            return Err(newer.into());
        }

        let (index, settings, count, hash): (u64, SessionSettings, u64, u64) = read_packed(from)?;
        // Reject a table from another log index, with which commands could be applied twice or
        // never.
        if index != applied.0 {
            let reason = format!("it is of index {index}, and was taken for {applied}");
            return Err(invalid_data(reason));
        }

        let mut table = Self::new(settings, applied).with_toolkit_version(version);
        let mut used = BTreeSet::new();
        for number in 1..=count {
            let mut session: Session = read_packed(from)?;
            let last = table.sessions.last_key_value().map_or(0, |(&id, _)| id);
            // Reject unordered ids, invalid sessions, and a duplicate `last_used`, by which
            // sessions are indexed.
            if session.id <= last
                || !used.insert(session.last_used)
                || !session.is_valid(index, &settings)
            {
                return Err(invalid_data(format!(
                    "session {number} in it contradicts itself"
                )));
            }

            session.reply_bytes = session.replies.iter().map(CachedReply::memory_bytes).sum();
            // Recompute the hashes of the replies, which the snapshot does not contain.
            for cached in &mut session.replies {
                *cached = CachedReply::new(session.id, cached.sequence, cached.reply.take());
                table.reply_hash.add(cached.hash);
            }
            table.insert(session);
        }

        if table.hash() == hash {
            Ok(table)
        } else {
            Err(invalid_data("its sessions do not match their hash".into()))
        }
    }
}

/// The least recently used session, except the one in use.
fn least_recently_used_except(
    by_use: &SessionsByLastUse,
    in_use: SessionId,
) -> Option<(u64, SessionId)> {
    let mut sessions = by_use.iter().map(|(&last_used, &id)| (last_used, id));
    sessions.find(|&(_, id)| id != in_use)
}

fn invalid_data(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Writes a packed value, prefixed with its length.
fn write_packed<T: Serialize>(value: &T, out: &mut dyn io::Write) -> io::Result<()> {
    let packed = packed::pack_contiguous(value);
    let length = u32::try_from(packed.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&packed)
}

fn read_packed<T: for<'a> Deserialize<'a>>(from: &mut dyn io::Read) -> io::Result<T> {
    use std::io::Read;

    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    // Do not allocate `length` bytes in advance: a corrupt length may be huge.
    let mut packed = Vec::new();
    from.take(length.into()).read_to_end(&mut packed)?;
    let packed = Bytes::from(packed);
    if packed.len() != length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    packed::unpack("session", &packed, packed.len())
        .map_err(|error| invalid_data(error.to_string()))
}

#[cfg(test)]
impl SessionTable {
    /// Asserts that the incrementally updated hashes, counters and indexes equal recomputed ones.
    pub(super) fn assert_invariants(&self) {
        // Recompute everything from scratch. Comparing replicas would not find a faulty incremental
        // update, because all of them make it.
        let mut hash = HashSum::default();
        let mut reply_hash = HashSum::default();
        let mut reply_bytes = 0;
        let mut counts_by_owner = BTreeMap::<&Bytes, usize>::new();

        for (&id, session) in &self.sessions {
            hash.add(session.hash());
            for cached in &session.replies {
                let again = CachedReply::new(id, cached.sequence, cached.reply.clone());
                reply_hash.add(again.hash);
            }

            let bytes: u64 = session.replies.iter().map(CachedReply::memory_bytes).sum();
            assert_eq!(session.reply_bytes, bytes);
            assert!(session.replies.len() as u64 <= self.settings.outstanding_max);

            let user_sessions = &self.owners.by_owner[&session.owner];
            assert_eq!(user_sessions.get(&session.last_used), Some(&id));

            *counts_by_owner.entry(&session.owner).or_default() += 1;
            reply_bytes += bytes;
        }

        assert_eq!(self.session_hash, hash);
        assert_eq!(self.reply_hash, reply_hash);
        assert_eq!(self.reply_bytes, reply_bytes);
        let counts = self.sessions.values().map(|session| session.reply_count());
        assert_eq!(self.reply_count, counts.sum::<u64>());

        let indexed_counts: BTreeMap<_, _> = self
            .owners
            .by_owner
            .iter()
            .map(|(owner, user_sessions)| (owner, user_sessions.len()))
            .collect();
        assert_eq!(indexed_counts, counts_by_owner);

        let mut by_count = BTreeMap::<usize, BTreeSet<Bytes>>::new();
        for (owner, count) in counts_by_owner {
            by_count.entry(count).or_default().insert(owner.clone());
        }
        assert_eq!(self.owners.by_count, by_count);
    }
}
