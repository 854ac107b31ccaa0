//! Password authentication. The store only knows tokens, so a node derives a token from each
//! password.
//!
//! The access document has the salt, and the hash of the token. An attacker who steals it has to
//! compute Argon2id for each guess. A client that knows the password gets the token when it logs
//! in.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::UNIX_EPOCH;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use base64::prelude::{BASE64_STANDARD, Engine};
use hmac_sha256::HMAC;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use raft_kv_api::AccessToken;
use raft_kv_api::access::Token;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{timeout, timeout_at};

use crate::error::{STOPPING, Status, TOO_MANY_REQUESTS, UNEXPECTED};
use crate::{Call, ClientConnection, FrontEnd, TIMEOUT, lock};

// The cost of Argon2id, as OWASP recommends. A change would invalidate all passwords.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;

/// Derives the token for a new password, with a random salt. None if the password is empty.
pub(crate) async fn new_token(
    call: &Call,
    user: &str,
    password: String,
) -> Result<Option<AccessToken>, Status> {
    if password.is_empty() {
        return Ok(None);
    }

    let user = user.to_owned();
    let permit = turn(call).await?;
    let derived = spawn_blocking(move || {
        let _permit = permit;
        let mut salt = [0; 16];
        getrandom::fill(&mut salt).ok()?;
        let salt = u128::from_le_bytes(salt);

        Some(AccessToken {
            hash: derive(&user, &password, salt)?.hash(),
            created_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            expires_seconds: None,
            password_salt: Some(salt),
        })
    });

    let token = derived.await.map_err(|_| STOPPING)?;
    token.ok_or(UNEXPECTED).map(Some)
}

/// Verifies a user's password, and returns the token. None if the password is wrong, or the user
/// has none.
pub(crate) async fn check(
    call: &Call,
    user: String,
    password: String,
) -> Result<Option<Token>, Status> {
    // Catch up before taking the hashing permit, whose holder must not wait for another node.
    let _among_logins = call.front_end.passwords.accepted();
    call.learn_users().await?;

    let deriving = call
        .front_end
        .token_of(user, password, call.connection.remote);
    let token = match call.deadline {
        Some(deadline) => (timeout_at(deadline, deriving).await).map_err(|_| TOO_MANY_REQUESTS)?,
        None => deriving.await,
    };
    Ok(token.filter(|token| (call.front_end.clients.login().has_token)(token)))
}

impl FrontEnd {
    /// Derives the token of a password, with the salt that this node knows. The token is valid only
    /// if the password is correct.
    async fn token_of(
        self: &Arc<Self>,
        user: String,
        password: String,
        from: Option<IpAddr>,
    ) -> Option<Token> {
        let accepted = self.passwords.accepted();
        // Even a cached password waits for the permit. Otherwise, guesses could be tried at any
        // speed.
        let turn = self.passwords.wait(from).await?;

        // Hash even if the user has no password, so that timing does not reveal which users exist.
        let salt = (self.clients.login().password_salt)(&user).unwrap_or_default();
        let attempt = (user.clone(), HMAC::mac(&password, salt.to_le_bytes()));
        if let Some(token) = lock(&accepted).get(&attempt) {
            return Some(token.clone());
        }

        let front_end = self.clone();
        let derived = spawn_blocking(move || {
            let _turn = turn;
            let token = derive(&user, &password, salt)?;
            if (front_end.clients.login().has_token)(&token) {
                lock(&accepted).insert(attempt, token.clone());
            }
            Some(token)
        });
        derived.await.ok()?
    }

    /// Replaces a password in the Basic authentication of a request for the web UI or the metrics
    /// by its derived token, which the handler checks like any other. This needs no leader, because
    /// metrics matter most without one.
    pub async fn replace_password(
        self: &Arc<Self>,
        headers: &mut HeaderMap,
        connection: &ClientConnection,
    ) -> Option<()> {
        let basic = headers.get(AUTHORIZATION)?.to_str().ok()?;
        let basic = BASE64_STANDARD
            .decode(basic.strip_prefix("Basic ")?.trim())
            .ok()?;
        let (user, password) = str::from_utf8(&basic).ok()?.split_once(':')?;
        if !connection.security.tls || Token::parse(password).is_some() {
            return None;
        }

        let deriving = self.token_of(user.to_owned(), password.to_owned(), connection.remote);
        let token = timeout(TIMEOUT, deriving).await.ok()??;
        headers.insert(AUTHORIZATION, HeaderValue::from_str(token.secret()).ok()?);
        Some(())
    }
}

/// A cache of the tokens of verified passwords, keyed by the user and an HMAC of password and salt.
type Accepted = Mutex<BTreeMap<(String, [u8; 32]), Token>>;

/// Limits password hashing to one thread, with fair queueing by client address, because anyone may
/// try to log in.
pub(crate) struct Passwords {
    /// Addresses with the same hash share a queue.
    queues: [Semaphore; 64],
    hasher: RandomState,
    thread: Arc<Semaphore>,
    /// The cache of verified passwords. Only logins in progress keep it alive, so that a fast hash
    /// of a password does not stay in memory.
    accepted: Mutex<Weak<Accepted>>,
}

impl Passwords {
    pub(crate) fn new() -> Self {
        Self {
            queues: std::array::from_fn(|_| Semaphore::new(1)),
            hasher: RandomState::new(),
            thread: Arc::new(Semaphore::new(1)),
            accepted: Mutex::default(),
        }
    }

    /// Returns the cache of verified passwords, which lives as long as any caller keeps it. So
    /// concurrent logins with one password need only one Argon2id hash.
    fn accepted(&self) -> Arc<Accepted> {
        let mut shared = lock(&self.accepted);
        let accepted = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&accepted);
        accepted
    }

    async fn wait(&self, from: Option<IpAddr>) -> Option<OwnedSemaphorePermit> {
        let network = from.map(|from| match from.to_canonical() {
            IpAddr::V4(address) => address.to_bits().into(),
            // One machine can use all addresses of a /64 network.
            IpAddr::V6(address) => address.to_bits() >> 64 << 64,
        });
        let queue = self.hasher.hash_one(network) as usize % self.queues.len();
        let _is_first = self.queues.get(queue)?.acquire().await;
        self.thread.clone().acquire_owned().await.ok()
    }
}

/// Waits for the permit to hash a password, until the call's deadline. The hashing thread has to
/// hold the permit, because a client can cancel its request, but not the thread.
async fn turn(call: &Call) -> Result<OwnedSemaphorePermit, Status> {
    let acquiring = call.front_end.passwords.wait(call.connection.remote);
    timeout_at(call.ends, acquiring)
        .await
        .ok()
        .flatten()
        .ok_or(TOO_MANY_REQUESTS)
}

fn derive(user: &str, password: &str, salt: u128) -> Option<Token> {
    let cost = Params::new(MEMORY_KIB, PASSES, LANES, None).ok()?;
    let mut hash = [0; _];
    let salt = salt.to_le_bytes();
    let blocks = vec![Block::default(); cost.block_count()];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, cost)
        .hash_password_into_with_memory(password.as_bytes(), &salt, &mut hash, blocks)
        .ok()?;
    Some(Token::derived(user, &hash))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_delays_another_address_by_one_password() {
        let turns = Arc::new(Passwords::new());
        let address = |last| Some(IpAddr::from([10, 0, 0, last]));
        let hashed = Duration::from_millis(30);
        for _ in 0..100 {
            let turns = turns.clone();
            tokio::spawn(async move {
                let _turn = turns.wait(address(0)).await;
                tokio::time::sleep(hashed).await;
            });
        }
        tokio::task::yield_now().await;
        assert_eq!(turns.thread.available_permits(), 0);

        // Some of these addresses may hash to the queue of the flood.
        let mut served = 0;
        for last in 1..=8 {
            let turn = tokio::time::timeout(3 * hashed, turns.wait(address(last)));
            served += usize::from(turn.await.is_ok());
        }
        assert!(served >= 4, "{served}");
    }

    /// The expected hash comes from the reference implementation of Argon2id.
    #[test]
    fn a_password_always_gives_the_same_token() {
        let token = derive("web", "secret", 7).unwrap();
        assert_eq!(
            token.secret(),
            "rkv_web_bagozZ0JL2mpvMMc2sOKizHUahINBYE5SCy6SX4sMbR"
        );
        assert_eq!(Token::parse(token.secret()), Some(token));
    }
}
