//! Tokens, which authenticate a client without a certificate.
//!
//! A token is a random secret that the command line creates. The cluster stores only its SHA-256
//! hash, which is enough for a random secret. Users cannot choose tokens. Clients of etcd can
//! choose passwords, and a node derives a token from each with a slow hash function.

use std::{fmt, io};

use serde::{Deserialize, Serialize};

use super::check_name;

/// The prefix of every token, by which secret scanners recognize leaked tokens.
const TOKEN_PREFIX: &str = "rkv_";
/// The number of random letters and digits in a token, enough for 2^256 different secrets.
const SECRET_LENGTH_CHARS: usize = 43;
const ALPHABET: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// An authentication token. Its `Debug` output does not contain the secret.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Token {
    text: String,
    user: String,
}

/// The SHA-256 hash of a token.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct TokenHash([u8; 32]);

impl Token {
    /// Creates a token for a user, from the random numbers of the operating system.
    ///
    /// # Errors
    /// If the operating system provides no random numbers.
    pub fn generate(user: &str) -> io::Result<Self> {
        let mut text = format!("{TOKEN_PREFIX}{user}_");
        let length = text.len() + SECRET_LENGTH_CHARS;

        while text.len() < length {
            let mut byte = [0];
            getrandom::fill(&mut byte).map_err(io::Error::other)?;
            // Discard values beyond the alphabet, so that all letters are equally likely.
            let letter = byte.first().map(|byte| usize::from(byte & 63));
            if let Some(letter) = letter.and_then(|letter| ALPHABET.get(letter)) {
                text.push(char::from(*letter));
            }
        }

        let user = user.to_owned();
        Ok(Self { text, user })
    }

    /// Creates the token of a user from the hash of a password.
    #[must_use]
    pub fn from_password_hash(user: &str, hash: &[u8; SECRET_LENGTH_CHARS]) -> Self {
        let letter = |byte: &u8| ALPHABET.get(usize::from(*byte) % ALPHABET.len());
        let letters = hash.iter().filter_map(letter);
        let secret: String = letters.copied().map(char::from).collect();
        Self {
            text: format!("{TOKEN_PREFIX}{user}_{secret}"),
            user: user.to_owned(),
        }
    }

    /// Parses a token, ignoring spaces and newlines around it. Returns `None` if the text is not a
    /// token.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        // The name may contain underscores, and the secret does not.
        let (user, secret) = text.strip_prefix(TOKEN_PREFIX)?.rsplit_once('_')?;
        let is_secret = secret.len() == SECRET_LENGTH_CHARS
            && secret.bytes().all(|letter| letter.is_ascii_alphanumeric());

        (is_secret && check_name(user).is_ok()).then(|| Self {
            text: text.to_owned(),
            user: user.to_owned(),
        })
    }

    /// The user that the token belongs to.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The token's secret text. Never log it, and show it only to its user.
    #[must_use]
    pub fn secret(&self) -> &str {
        &self.text
    }

    /// The token's hash, which the cluster stores instead of the secret.
    #[must_use]
    pub fn hash(&self) -> TokenHash {
        TokenHash::of(&self.text)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

impl TokenHash {
    /// The hash of the text of a token.
    pub fn of(secret: &str) -> Self {
        Self(hmac_sha256::Hash::hash(secret.as_bytes()))
    }

    /// The first digits of the hash, which name the token in lists and commands.
    #[must_use]
    pub fn id(&self) -> String {
        let first = self.0.iter().take(4);
        first.map(|byte| format!("{byte:02x}")).collect()
    }

    /// The whole hash in hexadecimal digits.
    #[must_use]
    pub fn to_hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Parses a hash in the format of [`to_hex`](Self::to_hex).
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        let mut hash = [0; 32];
        if text.len() != 64 || !text.is_ascii() {
            return None;
        }
        for (at, byte) in hash.iter_mut().enumerate() {
            *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
        }
        Some(Self(hash))
    }
}

/// Compares hashes in constant time.
impl PartialEq for TokenHash {
    fn eq(&self, other: &Self) -> bool {
        let bytes = self.0.iter().zip(&other.0);
        // No early return, because the time would show how many bytes are equal.
        bytes.fold(0, |different, (a, b)| different | (a ^ b)) == 0
    }
}

impl Eq for TokenHash {}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenHash({}…)", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_names_its_user_and_debug_output_hides_the_secret() {
        let token = Token::generate("my-app").unwrap();
        let text = token.secret().to_owned();
        assert!(text.starts_with("rkv_my-app_"), "{text}");
        assert_eq!(Token::parse(&format!("{text}\n")), Some(token.clone()));
        assert_eq!(token.user(), "my-app");
        let secret = &text["rkv_my-app_".len()..];
        assert!(!format!("{token:?} {:?}", token.hash()).contains(secret));
        assert_ne!(Token::generate("my-app").unwrap().hash(), token.hash());
        assert_eq!(
            TokenHash::from_hex(&token.hash().to_hex()),
            Some(token.hash())
        );
        let other = Token::generate("My_app_").unwrap();
        assert_eq!(Token::parse(other.secret()), Some(other));
        // etcd CVE-2020-15115: a password may have one character. Nobody can choose a token.
        for bad in [
            "",
            "rkv_web_x",
            &text[1..],
            &format!("{text}x"),
            &text.replace("my-app", "my app"),
            &text.replace("my-app", ""),
        ] {
            assert_eq!(Token::parse(bad), None, "{bad}");
        }
    }
}
