//! Sessions over a state machine that counts what it applies.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;
use raft_node_protocol::wire::SessionNumbers;
use raft_node_protocol::{OpaqueCommand, StateKind};

use super::*;

type Command = raft_node_protocol::Command<OpaqueCommand>;

/// How many commands it has applied. A reply is the command after that number.
#[derive(Clone, Debug, Default)]
struct Counter(u64);

thread_local! {
    /// The entries that a [`Counter`] of this test has skipped.
    static SKIPPED: RefCell<Vec<LogId>> = const { RefCell::new(Vec::new()) };
}

impl StateMachine for Counter {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        self.0 += 1;
        Ok([&self.0.to_le_bytes()[..], command].concat().into())
    }

    fn skip(&mut self, at: LogId) {
        SKIPPED.with_borrow_mut(|skipped| skipped.push(at));
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.0)
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.0;
        StateSnapshot::new(move |out| out.write_all(&state.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.0 = u64::from_le_bytes(state);
        Ok(())
    }
}

impl HostedMachine for Counter {
    const KIND: StateKind = StateKind::Machine;

    fn apply_as_user(
        &mut self,
        at: LogId,
        _: &[u8],
        command: &Bytes,
    ) -> Result<Encoded, ApplyError> {
        self.apply(at, command)
    }

    fn allows_session_command(&self, _: &[u8], _: bool) -> bool {
        true
    }

    fn is_auth_enabled(&self) -> bool {
        false
    }
}

/// A command of any state machine, as the log holds it.
fn command(
    user: &'static str,
    session: u64,
    sequence: u64,
    first_outstanding: u64,
    content: &[u8],
) -> Bytes {
    let front = Command {
        session,
        sequence,
        first_outstanding,
        principal: user.into(),
        ..Command::register_session()
    };
    let mut bytes = wire::encode_command(&front).to_vec();
    // The last byte says whether the state machine's command follows.
    *bytes.last_mut().unwrap() = 1;
    bytes.extend_from_slice(content);
    bytes.into()
}

fn next_log_id(sessions: &Sessions<Counter>) -> LogId {
    LogId::new(sessions.applied().0 + 1, 1)
}

fn register(sessions: &mut Sessions<Counter>, user: &'static str) -> u64 {
    let at = next_log_id(sessions);
    let register = Command {
        principal: user.into(),
        ..Command::register_session()
    };
    match sessions
        .apply(at, &wire::encode_command(&register))
        .unwrap()
    {
        EntryReply::Session(SessionReply::Registered { session }) => session,
        other => panic!("{other:?}"),
    }
}

#[test]
fn entry_without_a_command_calls_skip_on_the_state_machine() {
    let mut sessions = Sessions::new(Counter::default(), SessionSettings::default());
    register(&mut sessions, "");

    let at = next_log_id(&sessions);
    sessions.skip(at);
    assert_eq!(SKIPPED.take(), [at]);
    assert_eq!(sessions.applied(), at.index);
}

#[test]
fn retried_command_is_applied_once_with_any_state_machine() {
    let mut sessions = Sessions::new(Counter::default(), SessionSettings::default());
    let session = register(&mut sessions, "");
    let first = command("", session, 1, 1, b"a");
    let at = next_log_id(&sessions);
    let reply = sessions.apply(at, &first).unwrap();
    assert_eq!(
        reply,
        EntryReply::Machine(Bytes::from_static(b"\x01\0\0\0\0\0\0\0a").into())
    );
    let at = next_log_id(&sessions);
    assert_eq!(sessions.apply(at, &first), Ok(reply));
    assert_eq!(sessions.0, 1);
    // A leader's own command is in no session, and has no number.
    for applied in 2..4 {
        let at = next_log_id(&sessions);
        let own = sessions.encode_leader_command(&Bytes::from_static(b"b"));
        assert!(matches!(
            sessions.apply(at, &own),
            Ok(EntryReply::Machine(_))
        ));
        assert_eq!(sessions.0, applied);
    }
}

/// Keeps a reply for a new session of a user. Returns the session.
fn open_session_with_reply(
    table: &mut SessionTable,
    index: u64,
    user: &[u8],
    reply_bytes: usize,
) -> SessionNumbers {
    let numbers = SessionNumbers {
        session: table.register(index, user),
        sequence: 1,
        first_outstanding: 1,
    };
    table.begin_command(index + 1, CommandSender { numbers, user });
    table.cache_reply(numbers, &Bytes::from(vec![0; reply_bytes]).into());
    table.assert_invariants();
    numbers
}

/// Otherwise, a command of 30 bytes that returns a large value would cost every node much time.
#[test]
fn session_hash_covers_only_the_start_of_a_long_reply() {
    let hash = |length: usize, changed: usize| {
        let mut reply = vec![7; length];
        reply[changed] = 8;
        let parts = reply.chunks(1000).map(Bytes::copy_from_slice);
        let kept = [
            Encoded::from(parts.collect::<Vec<_>>()),
            Bytes::from(reply).into(),
        ];
        let [in_parts, whole] = kept.map(|reply| {
            let mut table = SessionTable::new(SessionSettings::default(), Index::ZERO);
            let session = table.register(1, b"");
            let numbers = SessionNumbers {
                session,
                sequence: 1,
                first_outstanding: 1,
            };
            table.cache_reply(numbers, &reply);
            table.hash()
        });
        assert_eq!(in_parts, whole);
        whole
    };
    assert_ne!(hash(5000, 0), hash(5000, 4095));
    assert_eq!(hash(5000, 4096), hash(1 << 20, 99_999));
}

#[test]
fn user_with_many_sessions_does_not_evict_other_users() {
    let settings = SessionSettings {
        sessions_max: 10,
        // The fair share is 1000 bytes.
        reply_bytes_max: 10_000,
        ..SessionSettings::default()
    };
    for reply_bytes in [0, 800, 5000] {
        let mut table = SessionTable::new(settings, Index::ZERO);
        let web = open_session_with_reply(&mut table, 1, b"web", 2000);
        for index in 2..30 {
            open_session_with_reply(&mut table, 2 * index, b"greedy", reply_bytes);
        }
        let user = b"web";
        let sender = CommandSender { numbers: web, user };
        let cached = table.cached_reply(sender);
        assert!(
            matches!(cached, Some(EntryReply::Machine(_))),
            "with {reply_bytes} bytes"
        );
        // The replies of the last session may come on top.
        assert!(table.session_count() <= 10 && table.reply_bytes() <= 10_000 + 5100);
    }
}

/// Ten sessions, with the ids 1 to 10. They may keep 52 replies.
fn small_table() -> SessionTable {
    let settings = SessionSettings {
        reply_bytes_max: 10_000,
        ..SessionSettings::default()
    };
    let mut table = SessionTable::new(settings, Index(10));
    for index in 1..=10 {
        table.register(index, b"");
    }
    table
}

/// Passes a command that acknowledges no reply. Returns whether it was applied.
fn apply_unacknowledged(
    table: &mut SessionTable,
    session: u64,
    sequence: u64,
    reply_bytes: usize,
) -> bool {
    let numbers = SessionNumbers {
        session,
        sequence,
        first_outstanding: 1,
    };
    let sender = CommandSender { numbers, user: b"" };

    let mut is_applied = false;
    let reply = table.apply_once(table.applied().next(), sender, || {
        is_applied = true;
        Ok(vec![0; reply_bytes].into())
    });
    reply.unwrap();
    table.assert_invariants();
    is_applied
}

#[test]
fn the_size_of_replies_never_decides_whether_a_command_is_applied() {
    let mut small_replies = small_table();
    let mut large_replies = small_table();

    // Each command is repeated in the next round.
    for sequence in (1..=9).flat_map(|sequence| [sequence; 2]) {
        for session in 1..=10 {
            let is_applied = apply_unacknowledged(&mut small_replies, session, sequence, 1);
            assert_eq!(
                apply_unacknowledged(&mut large_replies, session, sequence, 1000),
                is_applied
            );
            assert_eq!(
                small_replies.hash_without_replies(0),
                large_replies.hash_without_replies(0)
            );
            assert!(large_replies.reply_bytes() <= 10_000 + sequence * 1100);
        }
    }
    assert!(
        small_replies.session_count() < 10,
        "the number of replies is limited"
    );
}

#[test]
fn session_whose_replies_are_dropped_counts_as_changed() {
    let mut table = small_table();
    let mut stored: BTreeMap<_, _> = table.encode_sessions_changed_after(Index::ZERO).collect();

    for session in 1..=10 {
        let before = table.applied();
        apply_unacknowledged(&mut table, session, 1, 3000);
        stored.extend(table.encode_sessions_changed_after(before));
    }
    assert!(table.reply_bytes() < 5 * 3000);

    let mut chunks = Vec::new();
    table.encode_head(&mut chunks);
    chunks.extend(stored.into_values().flatten());
    let mut loaded =
        SessionTable::from_chunks(table.applied(), table.toolkit_version(), &chunks).unwrap();
    assert!(!apply_unacknowledged(&mut loaded, 1, 1, 0));
    assert!(apply_unacknowledged(&mut loaded, 1, 2, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    /// What is kept up to date step by step is what a new calculation gives, and a snapshot brings
    /// all of it back.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn a_snapshot_contains_the_sessions(
        steps in prop::collection::vec((0..12_u8, 1..12_u64, 1..8_u64, 0..900_usize), 1..80),
        first_corrupt_byte in 0..16_usize,
    ) {
        let settings = SessionSettings {
            sessions_max: 4,
            outstanding_max: 5,
            session_reply_bytes_max: 2000,
            reply_bytes_max: 3000,
        };
        let mut sessions = Sessions::new(Counter::default(), settings);
        let mut open = vec![("", register(&mut sessions, ""))];
        for (kind, sequence, first, bytes) in steps {
            let (user, session) = open[open.len() - 1 - usize::from(kind) % open.len().min(5)];
            let payload = match kind {
                0 => {
                    let user = ["", "web", "worker"][bytes % 3];
                    open.push((user, register(&mut sessions, user)));
                    continue;
                }
                1 => wire::encode_command(&Command {
                    principal: user.into(),
                    ..Command::end_session(session)
                }),
                // The first user of a session without an owner gets it.
                2 => command("web", session, sequence, first, b""),
                _ => command(user, session, sequence, first, &vec![kind; bytes]),
            };
            let at = next_log_id(&sessions);
            sessions.apply(at, &payload).unwrap();
            sessions.table.assert_invariants();
        }
        let mut written = Vec::new();
        sessions.snapshot().write_to(&mut written).unwrap();
        let mut restored = sessions.empty();
        let last = LogId::new(sessions.applied().0, 1);
        restored.restore(last, &mut &written[..]).unwrap();
        restored.table.assert_invariants();
        prop_assert_eq!(restored.state_hash(), sessions.state_hash());
        let mut again = Vec::new();
        restored.snapshot().write_to(&mut again).unwrap();
        prop_assert_eq!(again, written.clone());
        // All corruption is detected, except in the state machine's own 8 bytes. Each case corrupts
        // one of 16 bytes.
        for at in (first_corrupt_byte..written.len() - 8).step_by(16) {
            let mut corrupt = written.clone();
            corrupt[at] ^= 1;
            prop_assert!(sessions.empty().restore(last, &mut &corrupt[..]).is_err(), "byte {}", at);
        }
    }
}

#[test]
fn the_toolkit_version_rises_only_as_far_as_the_release_supports_and_never_falls() {
    let mut table = SessionTable::new(SessionSettings::default(), Index::ZERO);
    let at = |index| LogId::new(index, 1);

    let error = table.upgrade_toolkit_version(at(1), 4, 3).unwrap_err();
    assert!(error.0.contains("toolkit version 4"), "{error}");
    assert_eq!((table.applied(), table.toolkit_version()), (Index::ZERO, 1));

    table.upgrade_toolkit_version(at(1), 3, 3).unwrap();
    table.upgrade_toolkit_version(at(2), 2, 3).unwrap();
    // A restored cluster keeps the formats of its backup.
    table.restart_at(Index(100));
    assert_eq!(table.toolkit_version(), 3);
}
