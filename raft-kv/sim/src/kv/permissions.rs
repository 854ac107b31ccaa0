//! Users with limited permissions, and an admin who changes the permissions. The model decides key
//! by key what a user may do. It shares only the document and [`KeyRange::contains`] with the
//! store.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_kv_api::access::{ADMIN, Caller, TokenHash};
use raft_kv_api::{
    Access, AccessToken, Change, CommandReply, Condition, Event, KeyGrant, KeyRange, KeyValue,
    KvReply, Operation, Permissions, Rejection, Reply, Role, SetAccess, Step, StepReply,
    Transaction, User, WatchReply,
};
use raft_kv_client::raw::machine::{RequestOutcome, Submission};

use crate::event_queue::Time;
use crate::invariants::Violation;
use crate::random::{Purpose, random_delay, rng_stream};
use crate::setup::Setup;

/// Keys with which the model compares a range and the grants. There is one in each gap between the
/// grants.
const KEYS: [&str; 20] = [
    "a", "key", "key0", "key0\0", "key1", "key1\0", "key2", "key2\0", "key3", "key3\0", "keyz",
    "l", "many", "many0", "many1", "many2", "many3", "many3\0", "manyz", "z",
];

/// Returns whether the users of a run have names and permissions. The clients that hold locks are
/// admins, because their checks need every reply. The first of them changes the permissions.
pub(super) fn has_users(setup: &Setup) -> bool {
    let mut rng = rng_stream(setup.seed, Purpose::Coordination, 1 << 17);
    setup.coordination.lockers > 0 && rng.bool()
}

/// Returns the number of the first client that holds locks.
fn first_locker(setup: &Setup) -> usize {
    setup.clients + setup.coordination.transactors
}

/// Returns the name of a client's user. It is empty if there is no access control.
fn user_name(setup: &Setup, client: usize) -> Bytes {
    let lockers = first_locker(setup)..first_locker(setup) + setup.coordination.lockers;
    match has_users(setup) {
        false => Bytes::new(),
        true if lockers.contains(&client) => Bytes::from_static(ADMIN.as_bytes()),
        true => format!("u{client}").into(),
    }
}

/// Returns the identity of a client. Every second user authenticates with a token, whose text is
/// its name.
pub(super) fn caller(setup: &Setup, client: usize) -> Caller {
    let user = user_name(setup, client);
    let has_token = !user.is_empty() && user != ADMIN && client % 2 == 1;
    let token = has_token.then(|| TokenHash::of(&String::from_utf8_lossy(&user)));
    Caller {
        user,
        token,
        ..Caller::default()
    }
}

/// An admin that changes the permissions of all users from time to time.
pub(super) struct PermissionsAdmin {
    rng: Rng,
    users: Vec<String>,
    next_at: Time,
    version: u64,
}

impl PermissionsAdmin {
    /// Creates the admin of a run, if this client has that role.
    pub(super) fn of(setup: &Setup, client: usize) -> Option<Self> {
        if !has_users(setup) || client != first_locker(setup) {
            return None;
        }

        Some(Self {
            rng: rng_stream(setup.seed, Purpose::Coordination, (1 << 17) + 1),
            users: (0..setup.clients())
                .map(|user| format!("u{user}"))
                .collect(),
            next_at: Duration::from_secs(3),
            version: 0,
        })
    }

    pub(super) fn next_at(&self) -> Time {
        self.next_at
    }

    /// Returns the admin's next request, if it is time for one.
    pub(super) fn next_request(&mut self, now: Time) -> Option<Submission> {
        if now < self.next_at {
            return None;
        }

        self.next_at = now + random_delay(&mut self.rng, Duration::from_secs(4));
        let access = self.draw();
        let set = SetAccess::new(self.version, &access);
        Some(Submission::Write(Operation::SetAccess(set)))
    }

    /// Takes the version of the access document from a reply, if the reply has one.
    pub(super) fn on_request_ended(&mut self, end: &RequestOutcome) {
        if let RequestOutcome::Replied {
            reply: Reply::Command(reply),
            ..
        } = end
            && let CommandReply::AccessSet(version)
            | CommandReply::Rejected(Rejection::AccessChanged { version }) = reply
        {
            self.version = *version;
        }
    }

    fn draw(&mut self) -> Access {
        let all = Role {
            grants: vec![KeyGrant {
                permissions: Permissions::ReadWrite,
                keys: KeyRange::Prefix(Bytes::new()),
            }],
            ..Role::default()
        };

        let mut user = |name: &String| User {
            // Sometimes revoked, until the next change.
            tokens: match self.rng.u8(0..4) {
                0 => Vec::new(),
                _ => vec![token(name)],
            },
            grants: (0..self.rng.usize(0..=3))
                .map(|_| grant(&mut self.rng))
                .collect(),
            roles: match self.rng.u8(0..3) {
                0 => ["all".to_owned()].into(),
                _ => [].into(),
            },
            ..User::default()
        };
        let users: BTreeMap<String, User> = self
            .users
            .iter()
            .map(|name| (name.clone(), user(name)))
            .collect();

        Access {
            // Authentication is usually enabled, because hardly anything is rejected without it.
            auth_enabled: self.rng.u8(0..4) > 0,
            users,
            roles: [("all".to_owned(), all)].into(),
            ..Access::default()
        }
    }
}

/// Creates a user's token. It never expires, because that would depend on the real clock.
fn token(user: &str) -> AccessToken {
    AccessToken {
        hash: TokenHash::of(user),
        created_seconds: 0,
        expires_seconds: None,
        password_salt: None,
    }
}

fn grant(rng: &mut Rng) -> KeyGrant {
    let keys = match rng.u8(0..5) {
        0 => KeyRange::Key("key0".into()),
        1 => KeyRange::Prefix("key".into()),
        2 => KeyRange::Prefix("many".into()),
        3 => KeyRange::Range("key1".into(), Some("many2".into())),
        _ => KeyRange::Range("many2".into(), None),
    };
    let permissions = [
        Permissions::Read,
        Permissions::Write,
        Permissions::ReadWrite,
    ][rng.usize(0..3)];
    KeyGrant { permissions, keys }
}

/// Returns whether a caller needs no token, or has a valid one.
pub(super) fn is_authenticated(access: &Access, caller: &Caller) -> bool {
    let user = access.users.get(&*String::from_utf8_lossy(&caller.user));
    caller.token.is_none_or(|hash| {
        user.is_some_and(|user| user.tokens.iter().any(|token| token.hash == hash))
    })
}

/// Returns whether a user may read or write a key.
fn may_access(access: &Access, user: &[u8], key: &[u8], permits: fn(Permissions) -> bool) -> bool {
    if !access.auth_enabled || user == ADMIN.as_bytes() {
        return true;
    }

    let name = String::from_utf8_lossy(user);
    let Some(user) = access.users.get(&*name) else {
        return false;
    };

    let of_roles = user
        .roles
        .iter()
        .flat_map(|role| &access.roles[role].grants);
    let mut grants = user.grants.iter().chain(of_roles);
    grants.any(|grant| permits(grant.permissions) && grant.keys.contains(key))
}

fn may_access_range(
    access: &Access,
    user: &[u8],
    keys: &KeyRange,
    permits: fn(Permissions) -> bool,
) -> bool {
    let within = KEYS.iter().filter(|key| keys.contains(key.as_bytes()));
    // Check key by key, because the store's comparison of ranges is what is under test.
    within
        .into_iter()
        .all(|key| may_access(access, user, key.as_bytes(), permits))
}

/// Returns whether a user may execute an operation.
pub(super) fn allows(access: &Access, user: &[u8], operation: &Operation) -> bool {
    let step = |step| allows_step(access, user, &step);
    match operation {
        Operation::Put(put, conditions) => {
            allows_conditions(access, user, conditions) && step(Step::Put(put.clone()))
        }
        Operation::Delete(delete, conditions) => {
            allows_conditions(access, user, conditions) && step(Step::Delete(delete.clone()))
        }
        Operation::Transaction(transaction) => step(Step::Transaction(transaction.clone())),
        // Everything else is for admins here.
        _ => !access.auth_enabled || user == ADMIN.as_bytes(),
    }
}

fn allows_conditions(access: &Access, user: &[u8], conditions: &[Condition]) -> bool {
    conditions.iter().all(|condition| match &condition.keys {
        KeyRange::Key(key) => may_access(access, user, key, Permissions::allows_read),
        range => may_access_range(access, user, range, Permissions::allows_read),
    })
}

fn allows_step(access: &Access, user: &[u8], step: &Step) -> bool {
    match step {
        Step::Put(put) => {
            // Keeping the value or the lease reveals whether the key exists.
            let reads = put.want_previous || put.keep_value || put.keep_lease;
            may_access(access, user, &put.key, Permissions::allows_write)
                && (!reads || may_access(access, user, &put.key, Permissions::allows_read))
        }
        Step::Delete(delete) => {
            may_access_range(access, user, &delete.keys, Permissions::allows_write)
                && (!delete.want_previous
                    || may_access_range(access, user, &delete.keys, Permissions::allows_read))
        }
        Step::Get(query) => may_access_range(access, user, &query.keys, Permissions::allows_read),
        Step::Transaction(Transaction {
            conditions,
            then,
            otherwise,
        }) => {
            let mut steps = then.iter().chain(otherwise);
            allows_conditions(access, user, conditions)
                && steps.all(|step| allows_step(access, user, step))
        }
    }
}

/// The keys that a reply or a watch message has disclosed to a user.
pub(super) struct DisclosedKeys {
    caller: Caller,
    /// The last entry in the state that served the request.
    pub(super) applied: u64,
    keys: Vec<Bytes>,
}

impl DisclosedKeys {
    pub(super) fn new(caller: &Caller, applied: u64, reply: &KvReply) -> Self {
        let kvs = match reply {
            KvReply::Query(reply) => reply.kvs.iter().collect(),
            KvReply::Transaction(Ok(reply)) => key_values_in_steps(&reply.steps),
            KvReply::Watch(WatchReply::Changes { changes, .. }) => key_values_in_changes(changes),
            _ => Vec::new(),
        };

        Self {
            caller: caller.clone(),
            applied,
            keys: kvs.iter().map(|kv| kv.key.clone()).collect(),
        }
    }

    /// Checks that the token was valid, and that the user could read every key (I21). `access` is
    /// the document in the state that served the request.
    pub(super) fn check(&self, access: &Access) -> Result<(), Violation> {
        let user = &self.caller.user;
        let name = String::from_utf8_lossy(user);
        let has_valid_token = is_authenticated(access, &self.caller);

        let is_secret = |key: &&Bytes| {
            !has_valid_token || !may_access(access, user, key, Permissions::allows_read)
        };
        let Some(key) = self.keys.iter().find(is_secret) else {
            return Ok(());
        };
        Err(Violation {
            invariant: "I21 a user learns only what it may read",
            what: format!(
                "user {name} was shown {key:?} after entry {}, with the rights {access:?}",
                self.applied
            ),
        })
    }
}

fn key_values_in_steps(steps: &[StepReply]) -> Vec<&KeyValue> {
    let kvs = steps.iter().flat_map(|step| match step {
        StepReply::Got(found) => found.kvs.iter().collect(),
        StepReply::Transaction { steps, .. } => key_values_in_steps(steps),
        StepReply::Put { .. } | StepReply::Deleted { .. } => Vec::new(),
    });
    kvs.collect()
}

fn key_values_in_changes(changes: &[Change]) -> Vec<&KeyValue> {
    let events = changes.iter().flat_map(|change| &change.events);
    let kvs = events.map(|event| match event {
        Event::Put { kv, .. } => kv,
        Event::Deleted { previous } => previous,
    });
    kvs.collect()
}
