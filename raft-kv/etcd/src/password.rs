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

use crate::error::{STOPPING, Status, TOO_MANY_REQUESTS, UNEXPECTED_REPLY};
use crate::{Call, ClientConnection, DEFAULT_TIMEOUT, FrontEnd, lock};

// The cost of Argon2id, as OWASP recommends. A change would invalidate all passwords.
const ARGON2_MEMORY_KIB: u32 = 19 * 1024;
const ARGON2_PASSES: u32 = 2;
const ARGON2_LANES: u32 = 1;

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
    let permit = acquire_hashing_permit(call).await?;
    let derived = spawn_blocking(move || {
        let _permit = permit;
        let mut salt = [0; 16];
        getrandom::fill(&mut salt).ok()?;
        let salt = u128::from_le_bytes(salt);

        Some(AccessToken {
            hash: derive_token(&user, &password, salt)?.hash(),
            created_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            expires_seconds: None,
            password_salt: Some(salt),
        })
    });

    let token = derived.await.map_err(|_| STOPPING)?;
    token.ok_or(UNEXPECTED_REPLY).map(Some)
}

/// Verifies a user's password, and returns the token. None if the password is wrong, or the user
/// has none.
pub(crate) async fn verify_password(
    call: &Call,
    user: String,
    password: String,
) -> Result<Option<Token>, Status> {
    // Catch up before taking the hashing permit, whose holder must not wait for another node.
    let _keep_cache_alive = call.front_end.password_hashing.verified_passwords();
    call.sync_users().await?;

    let token = call
        .front_end
        .token_for_password(user, password, call.connection.remote_ip)
        .await;
    Ok(token.filter(|token| (call.front_end.clients.auth_callbacks().is_token_valid)(token)))
}

impl FrontEnd {
    /// Derives the token of a password, with the salt that this node knows. The token is valid only
    /// if the password is correct.
    async fn token_for_password(
        self: &Arc<Self>,
        user: String,
        password: String,
        remote_ip: Option<IpAddr>,
    ) -> Option<Token> {
        let verified = self.password_hashing.verified_passwords();
        // Even a cached password waits for the permit. Otherwise, guesses could be tried at any
        // speed.
        let permit = self.password_hashing.acquire_permit(remote_ip).await?;

        // Hash even if the user has no password, so that timing does not reveal which users exist.
        let salt = (self.clients.auth_callbacks().password_salt)(&user).unwrap_or_default();
        let cache_key = (user.clone(), HMAC::mac(&password, salt.to_le_bytes()));
        if let Some(token) = lock(&verified).get(&cache_key) {
            return Some(token.clone());
        }

        let front_end = self.clone();
        let derived = spawn_blocking(move || {
            let _permit = permit;
            let token = derive_token(&user, &password, salt)?;
            if (front_end.clients.auth_callbacks().is_token_valid)(&token) {
                lock(&verified).insert(cache_key, token.clone());
            }
            Some(token)
        });
        derived.await.ok()?
    }

    /// Replaces a password in the Basic authentication of a request for the web UI or the metrics
    /// by its derived token, which the handler checks like any other. This needs no leader, because
    /// metrics matter most without one.
    pub async fn replace_password_with_token(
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

        let deriving =
            self.token_for_password(user.to_owned(), password.to_owned(), connection.remote_ip);
        let token = timeout(DEFAULT_TIMEOUT, deriving).await.ok()??;
        headers.insert(AUTHORIZATION, HeaderValue::from_str(token.secret()).ok()?);
        Some(())
    }
}

/// A cache of the tokens of verified passwords, keyed by the user and an HMAC of password and salt.
type VerifiedPasswords = Mutex<BTreeMap<(String, [u8; 32]), Token>>;

/// Limits password hashing to one thread, with fair queueing by client address, because anyone may
/// try to log in.
pub(crate) struct PasswordHashing {
    /// Addresses with the same hash share a queue.
    address_queues: [Semaphore; 64],
    address_hasher: RandomState,
    thread_permit: Arc<Semaphore>,
    /// The cache of verified passwords. Only logins in progress keep it alive, so that a fast hash
    /// of a password does not stay in memory.
    verified_passwords: Mutex<Weak<VerifiedPasswords>>,
}

impl PasswordHashing {
    pub(crate) fn new() -> Self {
        Self {
            address_queues: std::array::from_fn(|_| Semaphore::new(1)),
            address_hasher: RandomState::new(),
            thread_permit: Arc::new(Semaphore::new(1)),
            verified_passwords: Mutex::default(),
        }
    }

    /// Returns the cache of verified passwords, which lives as long as any caller keeps it. So
    /// concurrent logins with one password need only one Argon2id hash.
    fn verified_passwords(&self) -> Arc<VerifiedPasswords> {
        let mut shared = lock(&self.verified_passwords);
        let verified = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&verified);
        verified
    }

    async fn acquire_permit(&self, remote_ip: Option<IpAddr>) -> Option<OwnedSemaphorePermit> {
        let network = remote_ip.map(|remote_ip| match remote_ip.to_canonical() {
            IpAddr::V4(address) => address.to_bits().into(),
            // Queue IPv6 clients by their /64 network, because one machine can use all its
            // addresses.
            IpAddr::V6(address) => address.to_bits() >> 64 << 64,
        });
        let queue = self.address_hasher.hash_one(network) as usize % self.address_queues.len();
        let _queue_head = self.address_queues.get(queue)?.acquire().await;
        self.thread_permit.clone().acquire_owned().await.ok()
    }
}

/// Waits for the permit to hash a password, until the call's deadline. The hashing thread has to
/// hold the permit, because a client can cancel its request, but not the thread.
async fn acquire_hashing_permit(call: &Call) -> Result<OwnedSemaphorePermit, Status> {
    let acquiring = call
        .front_end
        .password_hashing
        .acquire_permit(call.connection.remote_ip);
    timeout_at(call.effective_deadline, acquiring)
        .await
        .ok()
        .flatten()
        .ok_or(TOO_MANY_REQUESTS)
}

fn derive_token(user: &str, password: &str, salt: u128) -> Option<Token> {
    let cost = Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, None).ok()?;
    let mut hash = [0; _];
    let salt = salt.to_le_bytes();
    let blocks = vec![Block::default(); cost.block_count()];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, cost)
        .hash_password_into_with_memory(password.as_bytes(), &salt, &mut hash, blocks)
        .ok()?;
    Some(Token::from_password_hash(user, &hash))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn login_flood_delays_another_address_by_one_hash_at_most() {
        let hashing = Arc::new(PasswordHashing::new());
        let address = |last| Some(IpAddr::from([10, 0, 0, last]));
        let hash_time = Duration::from_millis(30);
        for _ in 0..100 {
            let hashing = hashing.clone();
            tokio::spawn(async move {
                let _permit = hashing.acquire_permit(address(0)).await;
                tokio::time::sleep(hash_time).await;
            });
        }
        tokio::task::yield_now().await;
        assert_eq!(hashing.thread_permit.available_permits(), 0);

        // Some of these addresses may hash to the queue of the flood.
        let mut served = 0;
        for last in 1..=8 {
            let permit = tokio::time::timeout(3 * hash_time, hashing.acquire_permit(address(last)));
            served += usize::from(permit.await.is_ok());
        }
        assert!(served >= 4, "{served}");
    }

    /// The expected hash comes from the reference implementation of Argon2id.
    #[test]
    fn token_derived_from_a_password_is_stable() {
        let token = derive_token("web", "secret", 7).unwrap();
        assert_eq!(
            token.secret(),
            "rkv_web_bagozZ0JL2mpvMMc2sOKizHUahINBYE5SCy6SX4sMbR"
        );
        assert_eq!(Token::parse(token.secret()), Some(token));
    }
}
