//! Incarnations: random numbers that distinguish a data directory from an earlier one at the same
//! path.
//!
//! The incarnation is a suffix of the log's identity. So it is durable before the first record, and
//! it cannot change.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;

use crate::error::OpenError;
use crate::log::Log;
use crate::open::{Recovery, peek_identity};
use crate::options::Options;

impl Log {
    /// Like [`Log::open`], but also returns the *incarnation* of the directory: a random number
    /// that is drawn when the log is created, and is never 0. With it, a cluster can recognize a
    /// node that has lost its disk.
    ///
    /// The log's identity is [`Options::identity`] and 17 more bytes: `#` and the incarnation in 16
    /// hexadecimal digits. Always open such a log with this function.
    ///
    /// # Errors
    /// See [`Log::open`]. [`OpenError::ForeignIdentity`] also if the log has no incarnation.
    pub fn open_with_incarnation(
        dir: impl AsRef<Path>,
        mut options: Options,
    ) -> Result<(Log, Recovery, u64), OpenError> {
        let dir = dir.as_ref();
        let incarnation = match peek_identity(dir)? {
            None => random_incarnation(),
            Some(stored) => parse_incarnation(&stored, &options.identity).ok_or_else(|| {
                OpenError::ForeignIdentity {
                    dir: dir.to_path_buf(),
                    stored,
                    given: [&options.identity, b"#<incarnation>".as_slice()].concat(),
                }
            })?,
        };

        // If another process has created the log meanwhile, `Log::open` fails with
        // `ForeignIdentity`.
        let suffix = format!("#{incarnation:016x}");
        options.identity.extend(suffix.bytes());
        let (log, recovery) = Log::open(dir, options)?;
        Ok((log, recovery, incarnation))
    }
}

fn random_incarnation() -> u64 {
    // Use a `RandomState` as the source of randomness, because the operating system seeds it.
    RandomState::new().build_hasher().finish().max(1)
}

/// Parses the incarnation from an identity that starts with `name`.
fn parse_incarnation(identity: &[u8], name: &[u8]) -> Option<u64> {
    let digits = identity.strip_prefix(name)?.strip_prefix(b"#")?;
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
